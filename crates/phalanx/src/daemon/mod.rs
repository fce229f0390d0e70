//! A member of the cluster: the drivers that connect the sans-io cores to sockets, clocks and the kernel.
//!
//! [`run`] starts the forwarder, the next-hop driver, QUIC, the membership, the health checks and the admin API, in
//! that order. It then runs the control task, which connects them, until the member has left.

mod clock_steps;
mod compatibility;
pub mod control;
mod forwarder;
#[cfg_attr(not(feature = "kubernetes"), path = "without_kubernetes.rs")]
mod kubernetes;
pub mod membership;
mod operator_request;
mod panics;
mod peer_rpc;
pub mod peers;
mod reloader;
mod restart_checkpoint;
mod signals;
mod state_snapshot;
pub mod status;
mod stored_state;
mod supervisor;

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use phalanx_admin_server::AdminServer;
use phalanx_control::{Control, Planner, PlannerSettings};
use phalanx_flow::BackendId;
use phalanx_flow::row_table::SiteRule;
use phalanx_flow::score::{Best, Scoring};
use phalanx_forwarder::engine::wall_ms;
use phalanx_forwarder::{Forwarder, Handoff, SendError};
use phalanx_membership::{Config as MembershipConfig, Digest, KeyRing, Metadata};
use phalanx_replication::{Policy, Replicator};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use self::control::{ControlDriver, End, Inboxes, State};
pub use self::forwarder::{detach, pin_directory};
use self::kubernetes::Kubernetes;
use self::membership::{MembershipDriver, XDP_LEASE};
use self::peers::{Identity, Peers};
use self::restart_checkpoint::Resumed;
use self::signals::Termination;
pub use self::signals::hold_reloads;
use self::state_snapshot::{DaemonState, DriverCounters, Status};
use self::status::Source;
use self::stored_state::StoredState;
use crate::limits;
use phalanx_advertise::{Advertiser, ClusterProbe, L2Announcer, Routes};
use phalanx_config::{BackupSite, CacheMode, Config, ForwarderKind, OwnerSite, Replicate, ScoringKind};
use phalanx_health::{HealthDriver, HealthTable, ProbeSender};
use phalanx_host::pool_blackhole::PoolBlackhole;
use phalanx_host::{InterfaceDriver, NextHopDriver, PathMtuDriver, drop_after_leave, tc_ingress_monitor};
use phalanx_services::{Configured, KubernetesServices, StateDirectory};
use phalanx_status::{Lease, Notices, Readiness};

/// The reason why the daemon exited.
#[derive(Debug)]
pub enum Ended {
    /// The member left the cluster on request.
    Left,
    /// The cluster refused the member. The message gives the cause and the remedy. The exit status is 2.
    Refused(String),
}

/// Runs a member until it is told to leave (SIGTERM or SIGINT). SIGHUP reloads the configuration from its file.
pub fn run(config: Config) -> anyhow::Result<Ended> {
    if let Err(error) = limits::raise_open_files() {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
    panics::abort_on_panic();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("phalanx")
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    // The control task wakes many times per second and may scan tables for a long time. It gets its own timer runtime
    // on this thread, so that its timers wake no other thread.
    let clock = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let ended = clock.block_on(async {
        let _tasks = runtime.enter();
        run_in_runtime(config, clock.handle()).await
    });
    runtime.shutdown_timeout(Duration::from_millis(200));
    ended
}

async fn run_in_runtime(file: Config, clock: &Handle) -> anyhow::Result<Ended> {
    let mut termination = Termination::listen()?;
    let (file, stored, kubernetes) = tokio::select! {
        loaded = load(file) => loaded?,
        () = termination.recv() => return Ok(Ended::Left),
    };
    let ended = run_forwarder(&file, stored, (termination, kubernetes.as_ref()), clock).await;
    if let Some(kubernetes) = kubernetes {
        kubernetes.shutdown().await;
    }
    ended
}

/// Collects what the first forwarding plan needs. With Kubernetes, this may wait for the API server.
async fn load(file: Config) -> anyhow::Result<(Config, StoredState, Option<Kubernetes>)> {
    let notices = Notices::default();
    let directory = StateDirectory::open(&file, &notices);
    let file = kubernetes::complete(file, directory.as_deref()).await?;
    let mut stored = StoredState::load(&file, directory.clone(), notices);
    let kubernetes = Kubernetes::start(&file, &mut stored, directory).await?;
    Ok((file, stored, kubernetes))
}

/// The sources of requests that exist before the member does.
type Requesters<'a> = (Termination, Option<&'a Kubernetes>);

/// Starts the forwarder, runs the member, and then removes the forwarder or leaves it pinned.
async fn run_forwarder(
    file: &Config,
    stored: StoredState,
    requesters: Requesters<'_>,
    clock: &Handle,
) -> anyhow::Result<Ended> {
    let keys = KeyRing::new(file.cluster.keys.iter().map(|key| key.0).collect())
        .with_context(|| format!("cluster.key_file {}", file.cluster.key_file.display()))?;
    let start = |applied, kubernetes| {
        let (config, configured) = stored.effective(file, applied, kubernetes);
        let planner = first_planner(&config, &keys)?;
        let started = forwarder::start(&config, planner.plan())?;
        anyhow::Ok((config, configured, planner, started))
    };
    let applied = stored.catalog_driver.services();
    let (config, configured, mut planner, started) =
        match start(Arc::clone(&applied), Arc::clone(&stored.kubernetes)) {
            // Stored services must not keep the member from starting. Their drivers try again, and report why.
            Err(_) if !applied.is_empty() || !stored.kubernetes.services.is_empty() => {
                let none =
                    KubernetesServices { is_provisional: file.kubernetes.is_some(), ..Default::default() };
                start(Arc::default(), Arc::new(none))?
            }
            result => result?,
        };
    drop_after_leave::remove_drop_filter(&config);
    let adopted = started.adopted.is_some();
    let resumed = started.adopted.as_ref().and_then(|adopted| {
        let resumed = restart_checkpoint::resume(&config, &mut planner, adopted);
        if let Err(reason) = &resumed {
            tracing::warn!(reason, "cannot resume from pinned maps; discarding their flows");
            phalanx_control::forget_flows(&*started.forwarder);
        }
        resumed.ok()
    });
    if let Some(Resumed { boot, .. }) = resumed {
        tracing::info!(boot, "resuming from pinned maps");
        phalanx_control::mark_all_stale(&*started.forwarder);
    }
    let ended = run_member(
        (config, configured),
        (stored, requesters),
        keys,
        planner,
        Arc::clone(&started.forwarder),
        resumed,
        clock,
    )
    .await;
    // A member that has left is in no table, so its pins are removed. After any other exit, adopted programs keep
    // running as they did before this start.
    (started.end)(adopted && !matches!(ended, Ok(Ended::Left)));
    ended
}

/// Creates the planner with the member's first forwarding plan.
fn first_planner(config: &Config, keys: &KeyRing) -> anyhow::Result<Planner> {
    let mut planner = Planner::new(planner_settings(config, keys)).context("cluster.scoring")?;
    if config.cluster.handoff_fragment.is_none() {
        planner = planner.fragmenting();
    }
    planner.set_services(&control::services(config));
    // The forwarder handles packets as soon as it starts, so its first plan must have all backends.
    let now = Instant::now();
    for (index, service) in config.services.iter().enumerate() {
        let usable = HealthTable::default().usable_at(config, service, &config.member.site);
        planner.set_usable(index, &usable, now);
    }
    // No flows exist yet, so no slot of the first tables needs to count as remapped.
    planner.expire(now + phalanx_control::planner::REMAPPED);
    Ok(planner)
}

async fn run_member(
    (config, configured): (Config, Arc<Configured>),
    (stored, (termination, kubernetes)): (StoredState, Requesters<'_>),
    keys: KeyRing,
    planner: Planner,
    forwarder: Arc<dyn Forwarder>,
    resumed: Option<Resumed>,
    clock: &Handle,
) -> anyhow::Result<Ended> {
    let StoredState { notices, catalog, catalog_driver, overrides, override_store, .. } = stored;
    let _blackhole = PoolBlackhole::install(&config, &notices);
    let routes = Routes::open(&config, notices.clone()).context("member.route_table")?;
    tc_ingress_monitor::watch(&forwarder, notices.clone());
    let _interfaces = InterfaceDriver::start(
        Arc::clone(&forwarder),
        config.forwarder.interfaces.len(),
        config.member.address,
        notices.clone(),
    )?;
    forwarder.set_syn_flood_rate(config.forwarder.syn_flood_rate);
    let path_mtus = Arc::default();
    let next_hops =
        NextHopDriver::start(Arc::clone(&forwarder), &config, Arc::clone(&path_mtus), notices.clone())?;
    let _path_mtus = PathMtuDriver::start(&config, &next_hops, &path_mtus, &notices);

    let (peer_events, peers_inbox) = mpsc::unbounded_channel();
    let identity = Identity::generate()?;
    let peers = Peers::start(config.member.id, &identity, config.transfer_address(), peer_events)?;

    let metadata = Metadata {
        catalog: Some(catalog.summary_with(&configured)),
        ..metadata(&config, &configured, &identity)
    };
    let (member_events, membership_inbox) = mpsc::unbounded_channel();
    let settings = membership_config(&config, keys.clone(), metadata.clone(), resumed);
    let longest_lease = match config.forwarder.kind {
        // An XDP program outlives this process, so its lease must be short.
        ForwarderKind::Xdp => XDP_LEASE,
        ForwarderKind::Rawsock => Duration::MAX,
    };
    let lease = Arc::new(Lease::default());
    let membership = MembershipDriver::start(
        settings,
        ClusterProbe::start(&config, &config.services, Arc::clone(&forwarder))?,
        Arc::clone(&forwarder),
        longest_lease,
        notices.clone(),
        Arc::clone(&lease),
        member_events,
    )?;

    let (health_changes, health_inbox) = mpsc::unbounded_channel();
    let probes = Arc::new(Probes(Arc::clone(&forwarder)));
    let health = HealthDriver::start(&config, probes, health_changes, notices.clone())?;
    let (requests, requests_inbox) = mpsc::unbounded_channel();

    let confirm_after = config.cluster.profile.timing().confirm_after;
    let readiness = Arc::new(Readiness::new(
        config.member.id,
        confirm_after,
        Arc::clone(&forwarder),
        Arc::clone(&lease),
        notices.clone(),
    ));
    let status = first_status(&config, Arc::clone(&configured), &planner);
    readiness.update(
        status.at,
        Arc::clone(&status.view),
        state_snapshot::loss_risks(&status, config.member.id),
    );
    let advertiser =
        Arc::new(Advertiser::new(&config, Digest(configured.backends_digest), Arc::clone(&readiness)));
    phalanx_advertise::watch_connections(Arc::clone(&advertiser), &forwarder);
    let shared = Arc::new(DaemonState {
        status: arc_swap::ArcSwap::from_pointee(status),
        readiness: Arc::clone(&readiness),
        notices: notices.clone(),
        lease,
        checks: health.board(),
        routes: routes.clone(),
        advertiser: Arc::clone(&advertiser),
        kubernetes: arc_swap::ArcSwapOption::empty(),
    });
    let reloader = reloader::Reloader::new(&config, requests.clone())?;
    let source = Source::new(
        &config,
        Arc::clone(&shared),
        Arc::clone(&forwarder),
        peers.clone(),
        requests.clone(),
        Arc::clone(&reloader),
        catalog.clone(),
    );
    let source = Arc::new(source);
    Source::spawn_meter(&source);
    tokio::spawn(catalog_driver.run(Arc::clone(&source)));
    let _admin = AdminServer::start(&config.admin, reloader.credentials(), &source)?;
    if let Some(kubernetes) = kubernetes {
        kubernetes.spawn(&config, Arc::clone(&shared), requests.clone());
    }
    signals::spawn(reloader, termination, requests)?;
    if let Some(routes) = &routes {
        routes.clone().spawn(Arc::clone(&advertiser));
    }
    let l2_announcer =
        L2Announcer::start(&config, &advertiser, &notices).context("cannot answer ARP and NDP")?;
    if let Some(l2_announcer) = &l2_announcer {
        l2_announcer.set_keys(&keys);
    }
    supervisor::spawn(readiness);

    let replicator = Replicator::new(
        phalanx_replication::Config {
            local: config.member.id,
            transfer_rate: NonZeroU32::new(config.cluster.transfer_rate).unwrap_or(NonZeroU32::MAX),
        },
        Instant::now(),
        wall_ms(),
    );
    let inboxes = Inboxes {
        membership: membership_inbox,
        peers: peers_inbox,
        health: health_inbox,
        requests: requests_inbox,
    };
    tracing::info!(
        member = %config.member.id,
        address = %config.member.address,
        services = config.services.len(),
        version = env!("CARGO_PKG_VERSION"), "phalanx started"
    );
    let settings = phalanx_control::Settings {
        local: config.member.id,
        cache: config.member.cache == CacheMode::All,
        flush_on_leave: config.cluster.flush_on_leave,
        policy: match config.cluster.replicate {
            Replicate::Established => Policy::Established,
            Replicate::Syn => Policy::Syn,
        },
        replication: config.cluster.replication,
        flush_interval: config.cluster.replication_interval,
        replicate_after: config.cluster.replicate_after,
        scan_slice: phalanx_control::SCAN_SLICE,
    };
    let core = Control::new(settings, planner, replicator, Arc::clone(&forwarder));
    let mut control = ControlDriver {
        core: match resumed {
            Some(Resumed { boot, .. }) => core.resumed(boot),
            None => core,
        },
        configured,
        catalog,
        override_store,
        config,
        forwarder,
        next_hops,
        peers,
        membership,
        metadata,
        shared,
        source,
        checks: health,
        routes,
        l2_announcer,
        health: Arc::default(),
        state: State::default(),
    };
    control.restore_overrides(overrides);
    control.start_backends();
    match control.run(inboxes, clock).await {
        End::Left => Ok(Ended::Left),
        End::Refused(message) => Ok(Ended::Refused(message)),
    }
}

/// Sends health check packets through the forwarder, on the same path as client traffic.
struct Probes(Arc<dyn Forwarder>);

impl ProbeSender for Probes {
    fn send_probe(&self, backend: BackendId, ip_packet: &[u8]) -> Result<(), SendError> {
        self.0
            .send_probe(&backend, ip_packet)
            .inspect_err(|error| tracing::debug!(?backend, %error, "cannot send health check"))
    }
}

fn planner_settings(config: &Config, keys: &KeyRing) -> PlannerSettings {
    let cluster = &config.cluster;
    let mut cookies = keys.cookies();
    PlannerSettings {
        local: config.member.id,
        address: config.member.address,
        seed: cluster.hash_seed,
        scoring: match cluster.scoring {
            ScoringKind::Rendezvous => Scoring::Rendezvous { key: cluster.hash_seed.0 },
            ScoringKind::Crc8Highest => Scoring::Crc8 { best: Best::Highest },
            ScoringKind::Crc8Lowest => Scoring::Crc8 { best: Best::Lowest },
        },
        rows: cluster.scoring.rows() as usize,
        site_rule: match (cluster.owner_site, cluster.backup_site) {
            (OwnerSite::Entry, _) => SiteRule::Entry,
            (OwnerSite::Any, BackupSite::Any) => SiteRule::Any,
            (OwnerSite::Any, BackupSite::Other) => SiteRule::Other,
        },
        sites: match cluster.owner_site {
            OwnerSite::Entry => cluster.sites.as_slice().into(),
            OwnerSite::Any => Arc::default(),
        },
        site: config.member.site.clone(),
        backups: cluster.backups as usize,
        handoff: Handoff {
            port: cluster.handoff_port,
            cookie: cookies.next().unwrap_or_default(),
            old_cookie: cookies.next(),
            fragment: cluster.handoff_fragment == Some(true),
            uses_cache_fill: config.member.cache != CacheMode::Off,
        },
        replicate_syn: cluster.replicate == Replicate::Syn,
    }
}

fn metadata(config: &Config, configured: &Configured, identity: &Identity) -> Metadata {
    Metadata {
        weight: config.member.weight,
        site: config.member.site.clone(),
        admin_address: (!config.admin.listen.ip().is_loopback()).then_some(config.admin.listen),
        transfer_address: Some(config.transfer_address()),
        fingerprint: identity.fingerprint(),
        cache: config.member.cache == CacheMode::All,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        backends: Digest(configured.backends_digest),
        flows: 0,
        unprotected: 0,
        answers: None,
        offer: Some(phalanx_advertise::Offer::default().summary()),
        catalog: None,
        nat_replies: None,
    }
}

fn membership_config(
    config: &Config,
    keys: KeyRing,
    metadata: Metadata,
    resumed: Option<Resumed>,
) -> MembershipConfig {
    let now_us =
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
    MembershipConfig {
        // A daemon start that adopts no flow table counts as a new boot of the member.
        boot: resumed.map_or(now_us, |resumed| resumed.boot),
        resume: resumed.is_some(),
        session: now_us,
        cluster: config.cluster.name.clone(),
        seeds: config.member.seeds.iter().map(|seed| seed.address).collect(),
        timing: config.cluster.profile.timing(),
        metadata,
        shared: config.shared_settings(),
        bootstrap_wait: match resumed {
            Some(Resumed { alone: true, .. }) => Duration::ZERO,
            _ => config.cluster.bootstrap_wait,
        },
        waits_for_table_memory: true,
        ..MembershipConfig::new(config.member.id, config.gossip_address(), keys)
    }
}

fn first_status(config: &Config, configured: Arc<Configured>, planner: &Planner) -> Status {
    Status {
        at: Instant::now(),
        view: Arc::default(),
        warnings: Vec::new(),
        services: Arc::new(config.services.clone()),
        configured,
        overrides: Arc::default(),
        health: Arc::default(),
        unresolved: Vec::new(),
        table: planner.rows.current(),
        unprotected: 0,
        lacks_backups: false,
        repair: phalanx_control::RepairCounters::default(),
        replication: phalanx_replication::Counters::default(),
        replication_pending: 0,
        transfers: Vec::new(),
        view_changes: 0,
        counters: DriverCounters::default(),
        lost: Vec::new(),
    }
}
