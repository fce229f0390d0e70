//! A simulated member: its daemon, forwarder and clocks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_control::leave_sequence::LeaveSequence;
use phalanx_control::nat_reply_exchange::NatReplyExchange;
use phalanx_control::overrides::OverrideExchange;
use phalanx_control::planner::REMAPPED;
use phalanx_control::{
    Control, Planner, PlannerSettings, SavedHolds, Service, Settings as ControlSettings, SharedTables,
    Snapshot,
};
use phalanx_decisions::backends::CheckResult;
use phalanx_flow::{BackendId, MemberId, MemberSlot, Method};
use phalanx_forwarder::{Handoff, ServiceSettings};
use phalanx_membership::{Config, Digest, Echoes, KeyRing, Membership, Metadata, SharedSettings, View};
use phalanx_replication::{Policy, Replicator};

use super::backend_verdicts::{BackendChecks, member_services};
use super::catalog_driver;
use super::event::Event;
use crate::forwarder::SimForwarder;
use crate::member::Decisions;
use crate::member::gossip::{self, STARTS_APART};
use crate::settings::Settings;
use crate::surroundings::Checks;

/// Far fewer records than the daemon reads in one turn, so that scans of the simulator's small tables take several.
const SCAN_SLICE: usize = 24;

/// Longer than any absence in a schedule, and short enough that held sources expire within a run.
const ABSENCE_LIMIT: Duration = Duration::from_secs(60);

/// The IPv4 VIP of the TCP and UDP services.
pub const VIP_V4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);

/// The IPv6 VIP of the TCP and UDP services.
pub const VIP_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 1);

/// The port of the TCP service.
pub const TCP_PORT: u16 = 443;
/// The port of the UDP service.
pub const UDP_PORT: u16 = 4433;

/// The port of the tunnels to the backends.
pub(super) const GUE_PORT: u16 = 6080;

/// The port of NAT backends.
pub(super) const NAT_PORT: u16 = 8443;

/// The maximum number of seeds. In a smaller cluster every member is a seed.
const SEEDS: usize = 16;

/// Wall-clock time when virtual time starts.
pub(super) const WALL_MS: u64 = 1_800_000_000_000;

/// The state of a daemon, which is lost when it exits.
pub struct Process {
    /// The membership state machine.
    pub membership: Membership,
    /// The control plane.
    pub control: Control,
    /// The membership view that was last applied.
    pub last_view: Arc<View>,
    pub(super) slots: BTreeMap<MemberId, MemberSlot>,
    pub(super) echoes: Echoes,
    /// The open streams, by the peer's node index.
    pub(super) links: BTreeMap<usize, u64>,
    pub(super) dialling: BTreeSet<usize>,
    pub(super) wake: Option<Duration>,
    pub(super) tick: Option<Duration>,
    /// An [`Event::View`] is scheduled.
    pub(super) view_due: bool,
    pub(super) metadata: Metadata,
    pub(super) catalog: Option<catalog_driver::Driver>,
    pub(crate) decisions: Decisions,
    pub(super) leave: LeaveSequence,
    pub(super) observer: super::observation::Observer,
    pub(super) nat_exchange: NatReplyExchange,
    pub(super) checks: BackendChecks,
    /// When a slow start gives a backend its next weight.
    pub(super) next_slow_start_step: Option<Instant>,
}

/// A member's host.
pub struct Node {
    /// The member's ID.
    pub id: MemberId,
    pub(super) address: SocketAddr,
    /// The daemon, while it runs.
    pub process: Option<Process>,
    /// The forwarder with its tables. It may outlive the daemon.
    pub forwarder: Option<Arc<SimForwarder>>,
    /// Increases with each daemon start. Events for an earlier daemon are ignored.
    pub(super) life: u64,
    /// Increases with each new flow table.
    pub boot: u64,
    pub(super) stalled: Option<Vec<Event>>,
    pub(super) stalls: u64,
    /// Only the daemon is paused, and the forwarder keeps running.
    pub(super) keeps_forwarding: bool,
    /// The router cannot reach the host.
    pub(crate) is_unplugged: bool,
    pub(crate) gateway_fault: Option<crate::surroundings::GatewayFault>,
    /// The host's partition. Members reach each other only within a group.
    pub group: u32,
    pub(super) slow: Duration,
    pub(crate) weight: u32,
    pub(super) site: String,
    pub(super) cache: bool,
    pub(super) cramped: Option<usize>,
    pub(super) drift_ppm: i64,
    pub(super) skew_ms: i64,
    /// For each backend, whether this member's configuration lets it take new flows.
    pub(super) is_enabled: Vec<bool>,
    /// The dead backends whose failure has reached this member's checks.
    pub(super) noticed_dead: BTreeSet<usize>,
    /// The backends to which this member's path is broken.
    pub(crate) unreachable: BTreeSet<usize>,
    /// What becomes of its checks of working backends.
    pub(super) checks: Checks,
    /// The backends that the other members' configurations have and this one lacks.
    pub(super) lacks: Range<usize>,
    pub(super) leaving: bool,
    /// The checkpoint that the last daemon saved with its pinned flow tables.
    pub(super) checkpoint: Option<Snapshot>,
    /// The holds that the same daemon saved, and when.
    pub(super) saved_holds: Option<(SavedHolds, Duration)>,
    /// The time of the last start, or the end of the last pause.
    pub steady_since: Duration,
    /// The time at which it stopped forwarding, if it is dead or paused.
    pub silent_since: Option<Duration>,
    /// The last time its daemon ran the membership state machine, which renews the lease.
    pub last_run: Duration,
}

impl Process {
    /// Returns the remaining lease at time `clock`.
    pub(super) fn lease_left(&self, clock: Instant) -> Duration {
        let until = self.membership.lease_valid_until();
        until.map(|until| until.saturating_duration_since(clock)).unwrap_or_default()
    }
}

impl Node {
    /// Returns the dead backends to which the member must send no SYN. Without its daemon it has an old plan, and
    /// without a usable backend it fails open.
    pub fn avoided_backends(&self) -> BTreeSet<usize> {
        let process = self.process.as_ref().filter(|process| self.runs() && !process.fails_open());
        process.map(|process| &process.unhealthy_backends() & &self.noticed_dead).unwrap_or_default()
    }

    /// Returns true if this member's daemon finds the backend unhealthy.
    pub fn finds_unhealthy(&self, backend: usize) -> bool {
        self.process.as_ref().is_some_and(|process| process.unhealthy_backends().contains(&backend))
    }

    /// Returns what this member's check of a backend gets.
    pub(super) fn check_outcome(&self, backend: usize) -> CheckResult {
        let is_silent =
            self.is_unplugged || self.noticed_dead.contains(&backend) || self.unreachable.contains(&backend);
        match self.checks {
            _ if is_silent => CheckResult::Silent,
            Checks::Dropped => CheckResult::Silent,
            Checks::Fail => CheckResult::Rejected,
            Checks::Pass => CheckResult::Passed,
        }
    }

    /// Returns true if the daemon is running and not paused.
    pub fn runs(&self) -> bool {
        self.process.is_some() && self.stalled.is_none()
    }

    /// Returns the start counter of its daemon.
    pub fn life(&self) -> u64 {
        self.life
    }

    /// Returns true if it is paused.
    pub fn is_stalled(&self) -> bool {
        self.stalled.is_some()
    }

    /// Returns true if it has an undersized flow table.
    pub fn is_cramped(&self) -> bool {
        self.cramped.is_some()
    }

    /// Returns this member's clock at virtual time `at`.
    pub(crate) fn clock(&self, epoch: Instant, at: Duration) -> Instant {
        epoch + self.elapsed(at)
    }

    fn elapsed(&self, at: Duration) -> Duration {
        let nanos = at.as_nanos() as i128;
        Duration::from_nanos((nanos + nanos * i128::from(self.drift_ppm) / 1_000_000).max(0) as u64)
    }

    /// Returns the virtual time at which this member's clock shows `then`, rounded up.
    pub(super) fn when(&self, epoch: Instant, then: Instant) -> Duration {
        let shown = then.saturating_duration_since(epoch).as_nanos() as i128;
        let nanos = shown * 1_000_000 / i128::from(1_000_000 + self.drift_ppm);
        Duration::from_nanos(nanos as u64) + Duration::from_nanos(2)
    }

    /// Sets the forwarder's clock.
    pub(super) fn sync_forwarder_clock(&self, at: Duration) {
        if let Some(forwarder) = &self.forwarder {
            forwarder.set_elapsed(self.elapsed(at));
        }
    }
}

/// Returns the gossip address of `node`.
pub(super) fn address(node: usize) -> SocketAddr {
    let [_, a, b, c] = (node as u32 + 1).to_be_bytes();
    SocketAddr::from(([10, a, b, c], gossip::PORT))
}

/// Returns the node with this gossip address.
pub(super) fn at_address(address: SocketAddr) -> Option<usize> {
    let IpAddr::V4(ip) = address.ip() else { return None };
    let [_, a, b, c] = ip.octets();
    (u32::from_be_bytes([0, a, b, c]) as usize).checked_sub(1)
}

/// Returns the ID of the backend with this index in the services of `vip`. A NAT backend has the VIP's address family.
pub fn backend_id(settings: &Settings, vip: IpAddr, backend: usize) -> BackendId {
    let host = backend as u8 + 1;
    let address = match vip {
        IpAddr::V6(_) if settings.nat || settings.snat => {
            Ipv6Addr::new(0x2001, 0xdb8, 3, 0, 0, 0, 0, host.into()).into()
        }
        _ => Ipv4Addr::new(198, 51, 100, host).into(),
    };
    let method = method(settings);
    BackendId::new(address, method, if method == Method::Gue { GUE_PORT } else { NAT_PORT })
}

/// Returns the forwarding method of all services.
pub(super) const fn method(settings: &Settings) -> Method {
    match settings {
        Settings { nat: true, .. } => Method::Nat,
        Settings { snat: true, .. } => Method::Snat,
        _ => Method::Gue,
    }
}

/// Returns the index of a backend.
pub fn backend_number(id: &BackendId) -> usize {
    usize::from(id.address[15]) - 1
}

/// Returns the index of the backend with this address.
pub(super) fn number_of_address(address: IpAddr) -> usize {
    backend_number(&BackendId::new(address, Method::Gue, GUE_PORT))
}

/// Returns the VIPs.
pub(super) fn addresses(settings: &Settings) -> Vec<IpAddr> {
    let both = [IpAddr::V4(VIP_V4), IpAddr::V6(VIP_V6)];
    both.into_iter().take(if settings.ipv6 > 0.0 { 2 } else { 1 }).collect()
}

/// Returns true if the member's TCP services lack this backend because it is drained. That is so with NAT, where it
/// makes the backend's replies depend on retained entries. UDP flows would be evicted.
fn is_removed(settings: &Settings, node: &Node, backend: usize) -> bool {
    let is_usable = |other: usize| {
        node.is_enabled[other] && !node.lacks.contains(&other) && !node.noticed_dead.contains(&other)
    };
    settings.nat
        && !node.is_enabled[backend]
        && !node.noticed_dead.contains(&backend)
        && (0..node.is_enabled.len()).any(is_usable)
}

/// Returns the backends that the member's services with this IP protocol have.
pub(super) fn listed_backends(settings: &Settings, node: &Node, protocol: u8) -> Vec<usize> {
    let is_left_out = |backend: usize| {
        node.lacks.contains(&backend)
            || protocol == phalanx_flow::key::TCP && is_removed(settings, node, backend)
    };
    (0..node.is_enabled.len()).filter(|backend| !is_left_out(*backend)).collect()
}

/// Returns the services, for the planner.
pub(super) fn services(settings: &Settings, node: &Node) -> Vec<Service> {
    let backends = |vip, protocol| {
        listed_backends(settings, node, protocol)
            .into_iter()
            .map(|backend| backend_id(settings, vip, backend))
            .collect()
    };
    let prefix = |vip: IpAddr| match (vip, settings.has_affinity_by_prefix()) {
        (IpAddr::V4(_), true) => 24,
        (IpAddr::V4(_), false) => 32,
        (IpAddr::V6(_), true) => 112,
        (IpAddr::V6(_), false) => 128,
    };
    let ports = [(TCP_PORT, phalanx_flow::key::TCP), (UDP_PORT, phalanx_flow::key::UDP)];
    addresses(settings)
        .into_iter()
        .flat_map(|address| ports.map(|(port, protocol)| (address, port, protocol)))
        .map(|(address, port, protocol)| Service {
            settings: ServiceSettings {
                address,
                port,
                last_port: port,
                protocol,
                affinity: settings.affinity.then(|| prefix(address)),
                allowed_sources: Arc::default(),
                denied_sources: Arc::default(),
                direct_clients: Arc::default(),
                source: (if address.is_ipv4() { "203.0.113.16/28" } else { "2001:db8:4::8/125" })
                    .parse()
                    .ok()
                    .filter(|_| settings.snat),
                mss: None,
                idle: settings.idle,
                dormant: settings.dormant(),
                linger: settings.linger,
                reset_linger: settings.reset_linger,
                half_open: settings.half_open,
                fragment: false,
                is_stateless: false,
                asks_firewall: false,
                has_picks: settings.balance.least_connections && protocol == phalanx_flow::key::TCP,
                replicate_syn: settings.near,
            },
            backends: backends(address, protocol),
            previous: None,
            gateway: None,
            interface: None,
            is_on_members: false,
            has_one_active: false,
            retries: 2,
            logs_connections: false,
            fails_fast: settings.fault == Some(crate::faults::Fault::RefusalNotWithheld),
            affinity_timeout: settings
                .balance
                .affinity_timeout
                .filter(|_| settings.fault != Some(crate::faults::Fault::PinsIgnored)),
        })
        .collect()
}

/// Returns a stand-in for the digest of the member's backend lists.
pub(super) fn list_digest(settings: &Settings, node: &Node) -> Digest {
    let removed = (0..node.is_enabled.len()).filter(|backend| is_removed(settings, node, *backend));
    Digest(removed.fold(node.lacks.len() as u64, |digest, backend| digest | 0x100 << backend))
}

/// Starts the daemon of `node`. It adopts the node's forwarder, or creates a new one.
pub(super) fn start(
    settings: &Settings,
    node: &mut Node,
    tables: &Arc<SharedTables>,
    epoch: Instant,
    now: Duration,
    rng_seed: u64,
) -> Result<Process, String> {
    let fixed = PlannerSettings {
        local: node.id,
        address: node.address.ip(),
        seed: settings.hash_seed,
        scoring: settings.scoring,
        rows: settings.rows,
        site_rule: settings.site_rule,
        sites: settings.site_names().into(),
        site: node.site.clone(),
        backups: settings.backups,
        handoff: Handoff {
            port: 6081,
            cookie: 1,
            old_cookie: None,
            fragment: false,
            uses_cache_fill: settings.uses_cache_fill,
        },
        replicate_syn: settings.replicate_syn,
    };
    let clock = node.clock(epoch, now);
    let mut planner = Planner::new(fixed).map_err(|error| error.to_string())?.sharing(Arc::clone(tables));
    if let Some(forwarder) = &node.forwarder {
        // Records refer to backends by index, so the adopted indexes must be kept.
        for backend in &forwarder.plan().plan.backends {
            planner.register(backend.id);
        }
    }
    planner.set_services(&services(settings, node));
    if let Some(forwarder) = &node.forwarder {
        // The daemon stores the reply table in its checkpoint.
        planner.retain_nat_replies(forwarder.plan().plan.nat_replies.iter().copied());
    }
    let mut decisions = Decisions::new(node.id, node.address.ip(), epoch, OverrideExchange::default());
    let mut checks = BackendChecks::default();
    let configured = member_services(settings, node, decisions.overrides.overrides(), clock);
    checks.reload(&mut decisions, clock, configured, |backend| node.check_outcome(backend));
    let selection = decisions.select(clock);
    decisions.handle_in_force(clock, &selection);
    for (service, usable) in selection.usable.iter().enumerate() {
        planner.set_usable(service, usable, clock);
    }
    planner.set_usable_by_site(&selection.by_site, clock);
    for (service, failed) in decisions.failed.iter().enumerate() {
        planner.set_failed(service, failed, clock);
    }
    planner.expire(clock + REMAPPED);
    let resumed = match (&node.forwarder, &node.checkpoint) {
        (Some(_), Some(checkpoint)) => {
            planner.rows.restore(checkpoint).map(|()| Some(node.boot * STARTS_APART))
        }
        _ => Ok(None),
    };
    let resumed = resumed.map_err(|error| error.to_string())?;
    let forwarder = match &node.forwarder {
        Some(forwarder) => Arc::clone(forwarder),
        None => {
            let mut limits = settings.limits;
            if let Some(flows) = node.cramped {
                limits.flows = flows;
            }
            let wall_ms = WALL_MS.saturating_add_signed(node.skew_ms);
            let plan = planner.plan();
            let new =
                SimForwarder::new(node.id, plan, limits, settings.fault, wall_ms, settings.clock_lead_ms(0))
                    .map_err(|error| error.to_string())?;
            Arc::new(new)
        }
    };
    node.forwarder = Some(Arc::clone(&forwarder));
    node.sync_forwarder_clock(now);
    if resumed.is_some() {
        phalanx_control::mark_all_stale(&*forwarder);
    }
    let metadata = Metadata {
        weight: node.weight,
        site: node.site.clone(),
        transfer_address: Some(SocketAddr::new(node.address.ip(), 7947)),
        fingerprint: [node.id.0 as u8; 32],
        cache: node.cache,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        backends: list_digest(settings, node),
        ..Metadata::default()
    };
    let keys = KeyRing::new(vec![[7; 32]]).map_err(|error| error.to_string())?;
    let mut config = Config {
        resume: resumed.is_some(),
        boot: node.boot * STARTS_APART,
        session: node.life * STARTS_APART,
        seeds: (0..(settings.members + settings.spares).min(SEEDS)).map(address).collect(),
        timing: settings.timing.clone(),
        metadata: metadata.clone(),
        shared: SharedSettings { rows: Digest(settings.rows as u64), ..SharedSettings::default() },
        waits_for_table_memory: true,
        ..Config::new(node.id, node.address, keys)
    };
    if resumed.is_some() && node.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.ranked.len() == 1) {
        config.bootstrap_wait = Duration::ZERO;
    }
    let membership = Membership::new(config, rng_seed, clock).map_err(|error| error.to_string())?;
    let wall_ms = (WALL_MS + now.as_millis() as u64).saturating_add_signed(node.skew_ms);
    let replicator = Replicator::new(
        phalanx_replication::Config {
            local: node.id,
            transfer_rate: NonZeroU32::new(settings.transfer_rate).unwrap_or(NonZeroU32::MAX),
        },
        clock,
        wall_ms,
    );
    let control_settings = ControlSettings {
        local: node.id,
        cache: node.cache,
        flush_on_leave: true,
        policy: if settings.replicate_syn { Policy::Syn } else { Policy::Established },
        replication: settings.replication,
        flush_interval: settings.flush_interval,
        replicate_after: settings.replicate_after,
        max_young: settings.limits.half_open / phalanx_control::HALF_OPEN_PER_YOUNG_FLOW,
        scan_slice: SCAN_SLICE,
        absence_limit: ABSENCE_LIMIT,
    };
    let mut control = Control::new(control_settings, planner, replicator, forwarder);
    if let Some(boot) = resumed {
        control = control.resumed(boot);
        if let Some((saved, at)) = &node.saved_holds {
            control.restore_holds(clock, saved, now - *at);
        }
    }
    Ok(Process {
        membership,
        control,
        last_view: Arc::default(),
        checks,
        next_slow_start_step: None,
        slots: BTreeMap::new(),
        echoes: Echoes::new(node.id, settings.timing.probe_period, clock),
        links: BTreeMap::new(),
        dialling: BTreeSet::new(),
        wake: None,
        tick: None,
        view_due: false,
        metadata,
        catalog: None,
        decisions,
        leave: LeaveSequence::default(),
        observer: super::observation::Observer::new(clock),
        nat_exchange: NatReplyExchange::default(),
    })
}
