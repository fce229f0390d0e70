//! The snapshots of the daemon's state that the control task publishes for the admin API.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::{ArcSwap, ArcSwapOption};
use phalanx_advertise::{Advertisements, Advertiser, BgpSpeaker, KernelRoutes};
use phalanx_config::{BackendSpec, EffectiveServices, ServiceSpec, counted};
use phalanx_control::overrides::Overrides;
use phalanx_control::{ChangedFlows, CompletedHandshakes, Control, TableRanking};
use phalanx_decisions::backends::{HealthStatusHandle, HealthTable};
use phalanx_flow::member::Liveness;
use phalanx_flow::{BackendId, MemberId, Record};
use phalanx_forwarder::ServiceKey;
use phalanx_membership::{ClusterView, View};
use phalanx_replication::{Ranking as _, TransferProgress};
use phalanx_services::{Configured, Effective};
use phalanx_status::{Holders, Lease, Problems, Readiness, named};

/// The counters that the daemon's tasks and threads maintain for the admin API.
#[derive(Clone, Debug, Default)]
pub(crate) struct DriverCounters {
    /// The gossip counters.
    pub membership: phalanx_membership::Counters,
    /// The number of hand-off echoes (probes of the packet path between members) that were lost, by peer.
    pub echoes_lost: BTreeMap<MemberId, u64>,
    /// The number of successful configuration reloads.
    pub reloads: u64,
    /// The number of configuration reloads that were refused.
    pub reloads_refused: u64,
    /// Transfer tables that were fully acknowledged.
    pub transfers_done: u64,
    /// The number of flow record transfers that were abandoned because the receiving member was gone.
    pub transfers_given_up: u64,
    /// Flows found by a scan, after events were lost or a restart.
    pub found_by_scan: u64,
    /// Ended flows that were removed early to make room in the flow table.
    pub evicted_flows: u64,
    /// Dormant flows that were removed to make room.
    pub evicted_dormant_flows: u64,
    /// The probes that precede a reset.
    pub probes: phalanx_control::ProbeCounters,
    /// The SYNs that were tried again.
    pub retries: phalanx_control::RetryCounters,
    /// The probes to servers with source NAT.
    pub server_probes: phalanx_control::ServerProbeCounters,
    /// The lengths of the control task's unbounded inboxes, by name.
    pub inboxes: Vec<(&'static str, usize)>,
    /// Replication lags behind the traffic.
    pub is_behind: bool,
}

/// A snapshot of the daemon's state. Parts that change only by a reload or a health check are shared between snapshots.
pub(crate) struct Status {
    /// When the snapshot was taken.
    pub at: Instant,
    /// The members that share this member's row table.
    pub view: Arc<View>,
    /// The members of all sites.
    pub cluster: Arc<ClusterView>,
    /// The site of each live or lost member that does not share this member's row table.
    pub remote_sites: BTreeMap<MemberId, String>,
    /// The services of all sites. With `owner_site = "local"`, `services` and `configured` have only this site's share.
    pub all_sites: Effective,
    /// The services, with overrides applied.
    pub services: EffectiveServices,
    /// The values of the configuration file and the catalog, without overrides.
    pub configured: Arc<Configured>,
    /// The overrides that operators have set.
    pub overrides: Arc<Overrides>,
    /// The health of the backends.
    pub health: Arc<HealthTable>,
    /// The members and backends that have no next hop.
    pub unresolved: Vec<IpAddr>,
    /// A service whose own server has yet to pass its check after this member's start.
    pub awaited_server: Option<String>,
    /// The percentage of its weight that each backend in slow start has.
    pub slow_start: HashMap<(ServiceKey, BackendId), u32>,
    /// The number of hash slots that are pinned to each backend.
    pub pins: Arc<phalanx_control::PinCounts>,
    /// When each backend last recovered from a failed check.
    pub recoveries: Arc<phalanx_control::Recoveries>,
    /// The number of flows that wait for their eviction by a rebalance, by service.
    pub evictions: BTreeMap<ServiceKey, u64>,
    /// The current row table, which gives the owner and backups of each hash bucket of flows.
    pub table: Arc<TableRanking>,
    /// Whether a single owner is left after the loss of the others.
    pub has_sole_survivor: bool,
    /// The number of flows whose records their backup has not acknowledged.
    pub unprotected: u64,
    /// Whether some of the unacknowledged flows are no longer new.
    pub lacks_backups: bool,
    /// The counters of flow record repair between owners and backups.
    pub repair: phalanx_control::RepairCounters,
    /// The replication counters.
    pub replication: phalanx_replication::Counters,
    /// Records waiting to be sent or acknowledged.
    pub replication_pending: u64,
    /// The progress of the flow record transfers to other members that are under way.
    pub transfers: Vec<TransferProgress>,
    /// The number of membership view changes since the daemon started.
    pub view_changes: u64,
    /// The counters of the daemon's tasks and threads.
    pub counters: DriverCounters,
    /// Members that failed without leaving and have not returned, each with its address and the time of its failure.
    pub lost: Vec<(MemberId, Option<IpAddr>, Instant)>,
}

impl Status {
    /// Takes the values that the core and the services have. The others are empty.
    pub(super) fn of(now: Instant, core: &Control, effective: &Effective) -> Self {
        let replicator = core.replicator();
        Self {
            at: now,
            view: Arc::clone(core.view()),
            cluster: Arc::default(),
            remote_sites: BTreeMap::new(),
            all_sites: effective.of_all_sites().clone(),
            services: effective.services.clone(),
            configured: Arc::clone(&effective.configured),
            overrides: Arc::default(),
            health: Arc::default(),
            unresolved: Vec::new(),
            awaited_server: None,
            slow_start: HashMap::new(),
            pins: Arc::clone(core.pin_counts()),
            recoveries: Arc::clone(core.recoveries()),
            evictions: core.evictions_left(),
            table: core.planner().rows.current(),
            has_sole_survivor: core.planner().rows.has_sole_survivor(),
            unprotected: replicator.unprotected() as u64,
            lacks_backups: replicator.lacks_backups(now),
            repair: core.counters().repair,
            replication: *replicator.counters(),
            replication_pending: replicator.pending() as u64,
            transfers: replicator.transfers().collect(),
            view_changes: core.counters().view_changes,
            counters: DriverCounters::default(),
            lost: Vec::new(),
        }
    }

    /// The digest of the view, or `None` while the member sends or awaits transfer tables.
    pub(super) fn settled_view(&self) -> Option<u64> {
        (self.view.pending.is_none() && self.transfers.is_empty()).then_some(self.view.digest.0)
    }

    /// Whether a backend's weight and health let it take new connections.
    pub(super) fn is_in_use(&self, service: &ServiceSpec, backend: &BackendSpec) -> bool {
        backend.effective_weight() > 0 && self.health.is_usable(service.key(), service.backend_id(backend))
    }

    /// Whether a backend is ejected because its handshakes fail.
    pub(super) fn is_ejected(&self, service: &ServiceSpec, backend: &BackendSpec) -> bool {
        phalanx_decisions::handshakes::ejection::is_ejected(Instant::now(), service, backend, &self.overrides)
    }

    /// Returns true if `on_recovery = "stay"` keeps the backend drained.
    pub(super) fn is_on_standby(&self, service: &ServiceSpec, backend: &BackendSpec) -> bool {
        phalanx_decisions::actions::has_standby_drain(Instant::now(), service, backend, &self.overrides)
    }

    /// The owner and the backups of a record's flow.
    pub(super) fn holders(&self, record: &Record) -> Holders {
        self.table.holders(self.table.row_of(&record.key, record.created_at))
    }
}

/// The state shared by the control task and the admin API.
pub(crate) struct DaemonState {
    /// The latest status snapshot.
    pub status: ArcSwap<Status>,
    /// The member's current problems.
    pub problems: Problems,
    /// The lease that lets this member own flows.
    pub lease: Arc<Lease>,
    /// Whether the member is ready and safe to lose.
    pub readiness: Arc<Readiness>,
    /// The results of the health checks.
    pub checks: HealthStatusHandle,
    /// The handshakes that the control task has seen complete.
    pub completed_handshakes: CompletedHandshakes,
    /// The flows that have changed since the last count.
    pub changed_flows: ChangedFlows,
    /// The kernel routes that advertise the VIPs, if `member.route_table` is set.
    pub routes: Option<KernelRoutes>,
    /// The BGP speaker.
    pub bgp: BgpSpeaker,
    /// Decides which VIPs this member advertises.
    pub advertiser: Arc<Advertiser>,
    /// The host's side of asking its firewall.
    pub firewall: phalanx_host::firewall::Firewall,
    /// What the member tells its peers about that firewall.
    pub firewall_report: ArcSwap<super::firewall_tests::FirewallReport>,
    /// The state of the Kubernetes controller, if it runs.
    pub kubernetes: ArcSwapOption<KubernetesStatus>,
}

impl DaemonState {
    /// Replaces the snapshot of member `local`, and updates the readiness and the advertised VIPs from it.
    pub(super) fn publish(&self, status: Status, local: MemberId) {
        let report = |vips: &Advertisements| {
            let risks = loss_risks(&status, local).into_iter().chain(vips.loss_risk());
            self.readiness.update(status.at, Arc::clone(&status.view), risks.collect());
        };
        // Advertising depends on the readiness, and the loss risks depend on advertising.
        let before = self.advertiser.current();
        report(&before);
        let after = self.advertiser.poll(status.at);
        if !Arc::ptr_eq(&before, &after) {
            report(&after);
        }
        self.status.store(Arc::new(status));
    }
}

/// The state of the Kubernetes controller.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KubernetesStatus {
    /// It has read all objects once.
    pub is_synced: bool,
    /// It receives their changes.
    pub is_api_up: bool,
    /// It holds the Lease.
    pub is_allocator: bool,
    /// The number of problems that keep Services from being served as written.
    pub problems: u64,
    /// No BGP peer applies to any node.
    pub selects_no_node: bool,
}

/// Lists the reasons why connections could break if the member died now.
pub(super) fn loss_risks(status: &Status, local: MemberId) -> Vec<String> {
    let mut reasons = Vec::new();
    if is_only_owner(status, local) {
        reasons.push("no other member is available as a backup".to_owned());
    }
    // A second server would never pass, and a restart of the daemon leaves the primary running.
    let services = status.services.iter().filter(|service| !service.is_primary_only());
    let served = phalanx_decisions::backends::server_roles::served_only_by(local, services, &status.health);
    reasons
        .extend(served.map(|service| format!("no other member has a usable server for service {service}")));
    if let Some(service) = &status.awaited_server {
        reasons.push(format!("this member's server for service {service} is not in use yet"));
    }
    reasons.extend(replication_risks(status, local));
    reasons
}

/// Returns true if the flows of member `local` have all the backups that the cluster can give them.
pub(super) fn is_replicated(status: &Status, local: MemberId) -> bool {
    is_only_owner(status, local) && status.view.pending.is_none()
        || replication_risks(status, local).is_empty()
}

fn is_only_owner(status: &Status, local: MemberId) -> bool {
    status.table.table.members().iter().all(|owner| owner.id == local)
}

/// Lists the [`loss_risks`] that end by themselves, if there is another owner.
fn replication_risks(status: &Status, local: MemberId) -> Vec<String> {
    let mut reasons = Vec::new();
    let has_backup = !is_only_owner(status, local);
    if status.counters.is_behind {
        reasons.push("replication is behind, so new connections may have no backup".to_owned());
    }
    if status.lacks_backups && has_backup {
        let flows = counted(
            status.unprotected as usize,
            "flow is not acknowledged by its backup yet",
            "flows are not acknowledged by their backup yet",
        );
        reasons.push(flows);
    }
    let waiting: usize = status.transfers.iter().map(|transfer| transfer.total - transfer.acked).sum();
    if waiting > 0 {
        let records = counted(waiting, "flow record is", "flow records are");
        reasons.push(format!("{records} still being transferred"));
    }
    if status.view.pending.is_some() {
        reasons.push("a membership change is in progress".to_owned());
    }
    if let Some(suspect) = status.view.members.iter().find(|member| member.liveness != Liveness::Alive) {
        reasons.push(format!(
            "member {} is suspected, and may be the backup of this member's flows",
            named(suspect.id)
        ));
    }
    reasons
}

/// Lists facts that may interest the operator but put no connection at risk. A host that is switched off has no
/// connections.
pub(super) fn notes(status: &Status) -> Vec<String> {
    let mut notes = Vec::new();
    if !status.unresolved.is_empty() {
        let hosts: Vec<String> = status.unresolved.iter().map(IpAddr::to_string).collect();
        notes.push(format!(
            "no next hop for {}: the host is down, or there is no route to it",
            hosts.join(", ")
        ));
    }
    notes
}
