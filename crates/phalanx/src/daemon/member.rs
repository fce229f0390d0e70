//! Starts a member's drivers around its running forwarder, and hands them to the control task.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use arc_swap::{ArcSwap, ArcSwapOption};
use phalanx_admin_server::AdminServer;
use phalanx_advertise::{Advertiser, BgpSpeaker, ClusterProbe, Hooks, KernelRoutes, L2Announcer, Trackers};
use phalanx_config::{Config, ForwarderKind};
use phalanx_control::nat_reply_exchange::NatReplyExchange;
use phalanx_control::overrides::OverrideExchange;
use phalanx_control::{Control, Planner};
use phalanx_decisions::backends::HealthStatusHandle;
use phalanx_decisions::sites::used_paths;
use phalanx_flow::BackendId;
use phalanx_forwarder::engine::wall_ms;
use phalanx_forwarder::{Forwarder, SendError};
use phalanx_health::{HealthDriver, ProbeSender};
use phalanx_host::firewall::Firewall;
use phalanx_host::path_mtu::black_holes::BlackHoleDriver;
use phalanx_host::pool_blackhole::PoolBlackhole;
use phalanx_host::{InterfaceDriver, NextHopDriver, PathMtuDriver, tc_ingress_monitor};
use phalanx_membership::Digest;
use phalanx_replication::Replicator;
use phalanx_status::{Lease, Problems, Readiness};
use tokio::sync::mpsc;

use super::address_check::AddressChecker;
use super::alarm::Alarm;
use super::control::advertising::Advertising;
use super::control::backends::Backends;
use super::control::events::EventLog;
use super::control::known_members::KnownMembers;
use super::control::leave::Leave;
use super::control::links::Links;
use super::control::member_servers::MemberServers;
use super::control::overrides::OverrideDriver;
use super::control::reachability::Reachability;
use super::control::report::Monitors;
use super::control::withdrawal::Withdrawal;
use super::control::{ControlDriver, Ended, inboxes};
use super::core_settings;
use super::firewall_tests::FirewallTester;
use super::forwarder::Choice;
use super::kubernetes::Kubernetes;
use super::membership::{MembershipDriver, MembershipEvent, XDP_LEASE};
use super::peers::{Peers, TlsIdentity};
use super::reconcile::Reconciler;
use super::reloader::Reloader;
use super::restart_checkpoint::{self, Resumed};
use super::signals::{self, Termination};
use super::state_snapshot::{DaemonState, Status, loss_risks};
use super::stored_state::StoredState;
use super::supervisor::Supervisor;
use super::watcher::Watcher;
use crate::daemon::queries::{CatalogDaemon, MemberHandle, Queries, Source, handshake_problems};

/// The sources of requests that exist before the member does.
pub(super) struct Requesters<'a> {
    pub(super) termination: Termination,
    pub(super) kubernetes: Option<&'a Kubernetes>,
}

/// A member whose forwarder runs, and whose other drivers have yet to start.
pub(super) struct Member {
    pub(super) file: Arc<Config>,
    pub(super) state: Reconciler,
    pub(super) identity: TlsIdentity,
    pub(super) forwarder: Arc<dyn Forwarder>,
    pub(super) firewall: Firewall,
    pub(super) choice: Choice,
    /// The forwarder's tables outlive the process.
    pub(super) is_pinned: bool,
    pub(super) resumed: Option<Resumed>,
    pub(super) suspensions: super::control::Suspensions,
}

impl Member {
    /// Runs until the member has left or is refused. `planner` has the forwarder's plan.
    pub(super) async fn run(
        self,
        planner: Planner,
        stored: StoredState,
        requesters: Requesters<'_>,
        alarm: &Alarm,
    ) -> anyhow::Result<Ended> {
        let Self { file, state, identity, forwarder, .. } = &self;
        let effective = state.effective();
        let keys = &state.desired().configuration().sources.keys;
        let StoredState {
            directory,
            problems,
            catalog,
            catalog_driver,
            overrides,
            override_store,
            event_store: _event_store,
            ..
        } = stored;
        let blackhole = PoolBlackhole::install(file, &problems);
        let routes = KernelRoutes::open(file, problems.clone()).context("member.route_table")?;
        tc_ingress_monitor::watch(forwarder, file.node_name().is_some(), &problems);
        let _interfaces = InterfaceDriver::start(Arc::clone(forwarder), file, &problems)?;
        forwarder.set_syn_flood_rate(file.forwarder.syn_flood_rate);
        let path_mtus = Arc::default();
        let next_hops = NextHopDriver::start(
            Arc::clone(forwarder),
            file,
            Arc::clone(&path_mtus),
            &self.firewall,
            &problems,
        )?;
        let _path_mtus = PathMtuDriver::start(file, &next_hops, &path_mtus, &problems);

        let (senders, inboxes) = inboxes::channels();
        let peers = Peers::start(file.member.id, identity, file.transfer_address(), senders.peers)?;
        let lease = Arc::new(Lease::default());
        let membership =
            self.start_membership(&lease, &problems, directory.as_deref(), senders.membership)?;
        membership.relay_over(&peers);
        let cookie = keys.cookies().next().unwrap_or_default();
        let servers = MemberServers::start(file, &effective.services, &problems, cookie)?;
        let probes = Arc::new(Probes { forwarder: Arc::clone(forwarder), silent: next_hops.silent_hosts() });
        let checks = HealthDriver::new(file.member.address, probes, senders.health, &problems);
        let backends = Backends::start(file, &effective.services, checks, &problems)?;
        let core = self.core(planner);

        let shared = self.shared_state(
            &core,
            lease,
            &problems,
            backends.verdicts.checks().board(),
            routes.clone(),
            &next_hops,
        );
        let advertiser = Arc::clone(&shared.advertiser);
        let tester = FirewallTester {
            local: file.member.id,
            forwarder: Arc::clone(forwarder),
            shared: Arc::clone(&shared),
            peers: peers.clone(),
        };
        tester.spawn();
        let arp_budget = Arc::clone(advertiser.arp_budget());
        next_hops.share_arp_limit(move |now, interface| arp_budget.try_probe_neighbour(now, interface));
        let requests = senders.requests;
        let addresses = AddressChecker { shared: Arc::clone(&shared), peers: peers.clone() };
        let reloader = Reloader::new(Arc::clone(file), requests.clone(), Some(addresses.clone()))?;
        let handle = MemberHandle::new(
            file,
            Arc::clone(&shared),
            Arc::clone(forwarder),
            peers.clone(),
            requests.clone(),
        );
        let queries = Queries::start(file, handle);
        let published = Arc::clone(&shared);
        let member_at = move |address| {
            let status = published.status.load();
            status.view.members.iter().find(|member| member.address.ip() == address).map(|member| member.id)
        };
        let published = Arc::clone(&shared);
        let local = file.member.id;
        let carries_clients = move |host| {
            let status = published.status.load();
            let owner_site = status.configured.owner_site();
            used_paths::carries_clients(
                host,
                local,
                &status.view,
                owner_site,
                &status.services,
                &status.health,
            )
        };
        let published = Arc::clone(&shared);
        let server_on = move |host| used_paths::translated_server(host, &published.status.load().services);
        let _black_holes =
            BlackHoleDriver::start(&next_hops, member_at, carries_clients, server_on, &problems);
        let watcher = Watcher {
            shared: Arc::clone(&shared),
            catalog: catalog.clone(),
            reloader: Arc::clone(&reloader),
        };
        tokio::spawn(watcher.run(Arc::clone(&queries.incidents)));
        tokio::spawn(handshake_problems::run(queries.clone(), requests.clone()));
        tokio::spawn(catalog_driver.run(Arc::new(CatalogDaemon {
            counter: Arc::clone(&queries.counter),
            reloader: Arc::clone(&reloader),
            addresses,
        })));
        let source = Arc::new(Source::new(
            file,
            self.choice.clone(),
            queries.clone(),
            Arc::clone(&reloader),
            catalog.clone(),
        ));
        let _admin = AdminServer::start(&file.admin, reloader.credentials(), &source)?;
        if let Some(kubernetes) = requesters.kubernetes {
            kubernetes.spawn(&reloader, Arc::clone(&shared), requests.clone())?;
        }
        signals::spawn(reloader, requesters.termination, requests)?;
        if let Some(routes) = &routes {
            routes.clone().spawn(Arc::clone(&advertiser));
        }
        let l2_announcer =
            L2Announcer::start(file, &advertiser, next_hops.own_servers(), next_hops.peer_bonds(), &problems)
                .context("cannot answer ARP and NDP")?;
        let advertising = Advertising {
            trackers: Trackers::start(&file.trackers, Arc::clone(&advertiser)),
            hooks: Hooks::start(file, Arc::clone(&advertiser), problems.clone()),
            advertiser,
            routes,
            bgp: shared.bgp.clone(),
            l2_announcer,
            peers: peers.clone(),
            reporter: problems.reporter(),
            problems: problems.clone(),
            withdrawal: Withdrawal::default(),
            anycast_delay: phalanx_advertise::WithdrawalDelay::default(),
        };
        advertising.set_keys(keys);
        let _supervisor =
            Supervisor::start(Arc::clone(&shared.readiness)).context("cannot notify the service manager")?;
        tracing::info!(
            member = %file.member.id,
            address = %file.member.address,
            services = effective.services.len(),
            version = env!("CARGO_PKG_VERSION"),
            "phalanx started"
        );
        let exchange = OverrideExchange::new(Instant::now(), overrides);
        let reachability = Reachability::new(&problems)?;
        let control = ControlDriver {
            backends,
            monitors: Monitors::new(file.member.id, &problems),
            known_members: KnownMembers::new(file.member.address),
            log: EventLog::new(problems.clone()),
            connection_log: crate::logging::connections::ConnectionWriter::start(
                file.log.format,
                std::io::stdout(),
            )?,
            state: self.state,
            prepared: None,
            cluster: Arc::default(),
            remote: Arc::default(),
            core,
            forwarder: self.forwarder,
            next_hops,
            blackhole,
            links: Links::new(peers, senders.finished.clone()),
            membership,
            catalog,
            shared,
            queries,
            source,
            overrides: OverrideDriver {
                exchange,
                store: override_store,
                history: problems.history().clone(),
                started_ms: wall_ms(),
            },
            suspensions: self.suspensions,
            servers,
            reachability,
            advertising,
            nat_replies: NatReplyExchange::default(),
            leave: Leave::new(directory),
            checkpoint: restart_checkpoint::Writer::new(self.is_pinned),
            finished: senders.finished,
        };
        Ok(control.run(inboxes, alarm).await)
    }

    fn start_membership(
        &self,
        lease: &Arc<Lease>,
        problems: &Problems,
        directory: Option<&phalanx_services::StateDirectory>,
        events: mpsc::UnboundedSender<MembershipEvent>,
    ) -> anyhow::Result<MembershipDriver> {
        let longest_lease = match self.file.forwarder.kind {
            // A BPF program outlives this process, so its lease must be short.
            ForwarderKind::Tc | ForwarderKind::Xdp => XDP_LEASE,
            ForwarderKind::Rawsock => Duration::MAX,
        };
        MembershipDriver::start(
            core_settings::membership(self.state.desired(), self.resumed.as_ref(), directory),
            ClusterProbe::start(&self.file, &self.state.effective().services, Arc::clone(&self.forwarder))?,
            Arc::clone(&self.forwarder),
            longest_lease,
            problems.clone(),
            Arc::clone(lease),
            events,
        )
    }

    fn core(&self, planner: Planner) -> Control {
        let replicator = Replicator::new(core_settings::replication(&self.file), Instant::now(), wall_ms());
        let core = Control::new(
            core_settings::control(&self.file),
            planner,
            replicator,
            Arc::clone(&self.forwarder),
        );
        let Some(resumed) = &self.resumed else { return core };
        let mut core = core.resumed(resumed.boot);
        if let Some(holds) = &resumed.holds {
            core.restore_holds(Instant::now(), &holds.saved, holds.age());
        }
        core
    }

    fn shared_state(
        &self,
        core: &Control,
        lease: Arc<Lease>,
        problems: &Problems,
        checks: HealthStatusHandle,
        routes: Option<KernelRoutes>,
        next_hops: &NextHopDriver,
    ) -> Arc<DaemonState> {
        let Self { file, state, forwarder, .. } = self;
        let effective = state.effective();
        let local = file.member.id;
        let confirm_after = file.cluster.profile.timing().confirm_after;
        let readiness = Arc::new(Readiness::new(
            local,
            confirm_after,
            Arc::clone(forwarder),
            Arc::clone(&lease),
            problems.clone(),
        ));
        let status = Status::of(Instant::now(), core, effective);
        readiness.update(status.at, Arc::clone(&status.view), loss_risks(&status, local));
        let digest = Digest(effective.configured.backends_digest);
        let advertiser = Arc::new(Advertiser::new(
            file,
            &effective.services,
            digest,
            Arc::clone(&readiness),
            problems.reporter(),
        ));
        phalanx_advertise::watch_connections(Arc::clone(&advertiser), forwarder);
        Arc::new(DaemonState {
            status: ArcSwap::from_pointee(status),
            bgp: BgpSpeaker::new(
                local,
                Arc::clone(&advertiser),
                Arc::clone(&readiness),
                next_hops.routers(),
                problems.clone(),
            ),
            readiness,
            problems: problems.clone(),
            lease,
            checks,
            completed_handshakes: core.completed_handshakes().clone(),
            changed_flows: core.changed_flows().clone(),
            routes,
            advertiser,
            firewall: self.firewall.clone(),
            firewall_report: ArcSwap::default(),
            kubernetes: ArcSwapOption::empty(),
        })
    }
}

/// Sends health check packets through the forwarder, on the same path as client traffic.
struct Probes {
    forwarder: Arc<dyn Forwarder>,
    silent: phalanx_host::SilentHosts,
}

impl ProbeSender for Probes {
    fn send_probe(&self, backend: BackendId, ip_packet: &[u8]) -> Result<(), SendError> {
        self.forwarder
            .send_probe(&backend, ip_packet)
            .inspect_err(|error| tracing::debug!(backend = %crate::logging::backend_field(&backend), %error, "cannot send health check"))
    }

    fn is_host_silent(&self, backend: BackendId) -> bool {
        self.silent.contains(backend.ip())
    }
}
