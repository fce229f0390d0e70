//! A member of the cluster: the drivers that connect the sans-io cores to sockets, clocks and the kernel.
//!
//! [`run`] starts the forwarder, the next-hop driver, QUIC, the membership, the health checks and the admin API, in
//! that order. It then runs the control task, which connects them, until the member has left.

mod address_check;
mod alarm;
mod capabilities;
mod clock_steps;
mod compatibility;
mod config_map;
mod control;
mod core_settings;
mod firewall_tests;
mod forwarder;
#[cfg_attr(not(feature = "kubernetes"), path = "without_kubernetes.rs")]
mod kubernetes;
mod member;
pub mod membership;
mod operator_request;
mod panics;
mod peer_rpc;
pub mod peers;
mod queries;
mod reconcile;
mod reloader;
mod restart_checkpoint;
mod signals;
mod site_requests;
mod state_snapshot;
mod stored_state;
mod supervisor;
mod watcher;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use phalanx_config::{BypassFirewall, Config};
use phalanx_control::Planner;
use phalanx_host::drop_after_leave;
use phalanx_host::firewall::{self, Firewall};
use phalanx_services::{KubernetesServices, StateDirectory};
use phalanx_status::Problems;

use self::alarm::Alarm;
pub use self::config_map::ConfigMap;
pub use self::control::Ended;
use self::forwarder::Keep;
pub use self::forwarder::{detach, pin_directory, remove_filters};
use self::kubernetes::Kubernetes;
use self::member::{Member, Requesters};
#[doc(hidden)]
pub use self::peer_rpc::reencode_request;
use self::peers::TlsIdentity;
use self::reconcile::{Desired, Inputs, OwnState, Reconciler, Sources};
use self::restart_checkpoint::Resumed;
use self::signals::Termination;
pub use self::signals::hold_reloads;
use self::stored_state::StoredState;
use crate::limits;

/// Runs a member until it is told to leave (SIGTERM or SIGINT). SIGHUP reloads the configuration from its file.
pub fn run(config: Config, config_map: Option<ConfigMap>) -> anyhow::Result<Ended> {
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
    let alarm = Alarm::default();
    let ended = {
        let _tasks = runtime.enter();
        alarm.block_on(run_in_runtime(config, config_map, &alarm))
    };
    runtime.shutdown_timeout(Duration::from_millis(200));
    ended
}

async fn run_in_runtime(file: Config, config_map: Option<ConfigMap>, alarm: &Alarm) -> anyhow::Result<Ended> {
    let mut termination = Termination::listen()?;
    let (file, stored, kubernetes) = tokio::select! {
        loaded = load(file, config_map) => loaded?,
        () = termination.recv() => return Ok(Ended::LEFT),
    };
    let requesters = Requesters { termination, kubernetes: kubernetes.as_ref() };
    let file = Arc::new(file);
    let ended = run_forwarder(Arc::clone(&file), stored, requesters, alarm).await;
    if let Some(kubernetes) = kubernetes {
        kubernetes.shutdown().await;
    }
    if let Ok(Ended::Left { dropping_for: Some(duration), .. }) = ended {
        tokio::time::sleep(duration).await;
        drop_after_leave::remove_drop_filter(&file);
    }
    ended
}

/// Collects what the first forwarding plan needs. With Kubernetes, this may wait for the API server.
async fn load(
    file: Config,
    mut config_map: Option<ConfigMap>,
) -> anyhow::Result<(Config, StoredState, Option<Kubernetes>)> {
    let problems = Problems::default();
    let directory = StateDirectory::open(&file, &problems);
    let file = kubernetes::complete(file, directory.as_deref(), config_map.as_mut()).await?;
    let mut stored = StoredState::load(&file, directory.clone(), problems).context("cannot store events")?;
    let kubernetes = Kubernetes::start(&file, &mut stored, directory, config_map).await?;
    Ok((file, stored, kubernetes))
}

/// Starts the forwarder, runs the member, and then removes the forwarder or leaves it pinned.
async fn run_forwarder(
    file: Arc<Config>,
    mut stored: StoredState,
    requesters: Requesters<'_>,
    alarm: &Alarm,
) -> anyhow::Result<Ended> {
    let identity = TlsIdentity::generate()?;
    let suspensions = control::Suspensions::at_start(&file, &stored);
    let obeys_firewall = file.forwarder.bypass_firewall != BypassFirewall::All;
    if obeys_firewall {
        firewall::check_kernel()?;
    }
    // The forwarder must know this before it takes its first packet.
    let has_filter = obeys_firewall && firewall::has_filter();
    let start = |applied, kubernetes| {
        let derive = |file: &Arc<Config>| {
            let mut sources = Sources::new(Arc::clone(file), Arc::clone(&applied), Arc::clone(&kubernetes))?;
            sources.suspended = suspensions.suspended.clone();
            let own = OwnState::new(identity.fingerprint(), stored.catalog.summary());
            let inputs = Inputs::new(sources, Arc::new(stored.overrides.clone()), own);
            anyhow::Ok(Reconciler::new(Instant::now(), inputs))
        };
        let mut state = derive(&file)?;
        let planner = first_planner(state.desired())?;
        let (started, choice) = forwarder::start(&file, planner.plan(), has_filter)?;
        let mut file = Arc::clone(&file);
        if choice.kind != file.forwarder.kind {
            // The services fit this forwarder, so they stay the same. Its limits apply to later changes.
            Arc::make_mut(&mut file).forwarder.kind = choice.kind;
            state = derive(&file)?;
        }
        anyhow::Ok((file, state, planner, started, choice))
    };
    let applied = stored.catalog_driver.services();
    let (file, state, mut planner, started, choice) =
        match start(Arc::clone(&applied), Arc::clone(&stored.kubernetes)) {
            // Stored services must not keep the member from starting. Their drivers try again, and report why.
            Err(_) if !applied.is_empty() || !stored.kubernetes.services.is_empty() => {
                let none =
                    KubernetesServices { is_provisional: file.kubernetes.is_some(), ..Default::default() };
                start(Arc::default(), Arc::new(none))?
            }
            result => result?,
        };
    stored.catalog_driver.set_forwarder(&mut stored.catalog, choice.kind);
    drop_after_leave::remove_drop_filter(&file);
    let resumed = started.adopted.as_ref().and_then(|adopted| {
        let resumed = restart_checkpoint::resume(&file, &mut planner, adopted);
        if let Err(reason) = &resumed {
            let records = phalanx_control::forget_flows(&*started.forwarder);
            tracing::warn!(reason, records, "cannot resume from pinned maps; discarding their flows");
        }
        resumed.ok()
    });
    if let Some(Resumed { boot, .. }) = &resumed {
        tracing::info!(boot, "resuming from pinned maps");
        phalanx_control::mark_all_stale(&*started.forwarder);
    }
    let services = control::backends::planned(&file, state.effective());
    let services = services.iter().map(|service| &service.settings);
    let firewall = match Firewall::start(
        &file,
        services,
        Arc::clone(&started.forwarder),
        has_filter,
        &stored.problems,
    ) {
        Ok(firewall) => firewall,
        Err(error) => {
            (started.end)(Keep::Adopted);
            return Err(error);
        }
    };
    let member = Member {
        file,
        firewall: firewall.clone(),
        state,
        identity,
        forwarder: Arc::clone(&started.forwarder),
        choice,
        is_pinned: started.is_pinned,
        resumed,
        suspensions,
    };
    let ended = member.run(planner, stored, requesters, alarm).await;
    (started.end)(match ended {
        Ok(Ended::Left { keeps_maps: true, .. }) => Keep::Maps,
        Ok(Ended::Left { .. } | Ended::Moved(_)) => Keep::Nothing,
        Ok(Ended::Refused(_)) | Err(_) => Keep::Adopted,
    });
    firewall.stop();
    ended
}

/// Creates the planner with the member's first forwarding plan.
fn first_planner(desired: &Desired) -> anyhow::Result<Planner> {
    let configuration = desired.configuration();
    let file = configuration.file();
    let settings = core_settings::planner(file, &configuration.sources.keys);
    let mut planner = Planner::new(settings).context("cluster.scoring")?;
    planner.set_services(&control::backends::planned(file, &desired.overlay.effective));
    planner.set_blocks(Arc::clone(&desired.overlay.blocks));
    // The forwarder handles packets as soon as it starts, so its first plan has the backends that need no check.
    let now = Instant::now();
    for (index, usable) in desired.selection.backends.usable.iter().enumerate() {
        planner.set_usable(index, usable, now);
    }
    // No flows exist yet, so no slot of the first tables needs to count as remapped.
    planner.expire(now + phalanx_control::planner::REMAPPED);
    Ok(planner)
}
