//! The data behind the admin API: the status snapshots that the control task publishes, and the queries that read them.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use phalanx_admin::metrics::Sample;
use phalanx_admin::{
    Action, AdminSource, Changes, Done, Explain, FlowQuery, Health, Members, Refusal, Services,
};
use phalanx_control::TableRanking;
use phalanx_flow::member::Liveness;
use phalanx_flow::{BackendId, MemberId};
use phalanx_forwarder::Forwarder;
use phalanx_membership::View;
use phalanx_replication::TransferProgress;
use tokio::sync::{mpsc, oneshot};

use self::services::CachedFlows;
use super::control::{FileConfig, Request};
use super::lease::Lease;
use super::notices::Notices;
use super::overrides::Overrides;
use super::peers::Peers;
use super::routes::Routes;
use crate::config::{Config, ServiceConfig};
use crate::health::HealthStatusHandle;

mod explain;
mod members;
mod metrics;
mod overrides;
mod readiness;
mod services;
mod sites;
mod traffic;

pub use explain::FlowFacts;
pub(super) use readiness::Condition;

/// The counters that the drivers maintain.
#[derive(Clone, Debug, Default)]
pub struct DriverCounters {
    /// The gossip counters.
    pub membership: phalanx_membership::Counters,
    /// Echoes lost, by peer.
    pub echoes_lost: BTreeMap<MemberId, u64>,
    /// Successful reloads.
    pub reloads: u64,
    /// Reloads that were refused.
    pub reloads_refused: u64,
    /// Transfer tables that were fully acknowledged.
    pub transfers_done: u64,
    /// Transfer tables that were abandoned because their receiver was gone.
    pub transfers_given_up: u64,
    /// Flows found by a scan, after events were lost or a restart.
    pub found_by_scan: u64,
    /// Members that failed without leaving, and have not returned.
    pub lost_members: u64,
}

/// A snapshot of the daemon's state. Parts that change only by a reload or a health check are shared between snapshots.
pub struct Status {
    /// When the snapshot was taken.
    pub at: Instant,
    /// The membership view.
    pub view: Arc<View>,
    /// Recent warnings.
    pub warnings: Vec<String>,
    /// The services, with overrides applied.
    pub services: Arc<Vec<ServiceConfig>>,
    /// The configuration file's values, without overrides.
    pub file_config: Arc<FileConfig>,
    /// The overrides that operators have set.
    pub overrides: Arc<Overrides>,
    /// Health by service and backend.
    pub health: Arc<HashMap<(String, BackendId), bool>>,
    /// By service name, whether the service fails open because none of its backends is healthy.
    pub fail_open: Arc<HashMap<String, bool>>,
    /// The members and backends that have no next hop.
    pub unresolved: Vec<IpAddr>,
    /// The current row table.
    pub table: Arc<TableRanking>,
    /// Flows whose backup has not acknowledged them.
    pub unprotected: u64,
    /// Whether some of the unacknowledged flows are no longer new.
    pub lacks_backups: bool,
    /// The counters of record repair between holders.
    pub repair: phalanx_control::RepairCounters,
    /// The replication counters.
    pub replication: phalanx_replication::Counters,
    /// Records waiting to be sent or acknowledged.
    pub replication_pending: u64,
    /// Transfer tables under way.
    pub transfers: Vec<TransferProgress>,
    /// The number of view changes since the start.
    pub view_changes: u64,
    /// The drivers' counters.
    pub counters: DriverCounters,
    /// Members that failed without leaving and have not returned, each with its address and the time of its failure.
    pub lost: Vec<(MemberId, Option<IpAddr>, Instant)>,
}

/// The state shared by the control task and the admin API.
pub struct Shared {
    /// The latest status snapshot.
    pub status: ArcSwap<Status>,
    /// The member's current problems.
    pub notices: Notices,
    /// The lease that lets this member own flows.
    pub lease: Arc<Lease>,
    /// The results of the health checks.
    pub checks: HealthStatusHandle,
    /// The kernel routes that advertise the VIPs, if `member.route_table` is set.
    pub routes: Option<Routes>,
}

fn liveness_name(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Alive => "alive",
        Liveness::Suspect => "suspect",
        Liveness::Down => "down",
    }
}

/// The daemon's implementation of [`AdminSource`].
pub struct Source {
    local: MemberId,
    cluster: String,
    forwarder_kind: &'static str,
    /// How long the other members take to confirm that a member is dead.
    confirm_after: Duration,
    shared: Arc<Shared>,
    forwarder: Arc<dyn Forwarder>,
    peers: Peers,
    requests: mpsc::UnboundedSender<Request>,
    backend_flows: Mutex<Option<CachedFlows>>,
    traffic: traffic::Meter,
    started: SystemTime,
}

impl Source {
    /// Creates a source that reads from `shared`, and sends actions to the control task through `requests`.
    pub fn new(
        config: &Config,
        shared: Arc<Shared>,
        forwarder: Arc<dyn Forwarder>,
        peers: Peers,
        requests: mpsc::UnboundedSender<Request>,
    ) -> Self {
        Self {
            local: config.member.id,
            cluster: config.cluster.name.clone(),
            forwarder_kind: config.forwarder.kind.as_str(),
            confirm_after: super::timing(config).confirm_after,
            shared,
            forwarder,
            peers,
            requests,
            backend_flows: Mutex::new(None),
            traffic: traffic::Meter::default(),
            started: SystemTime::now(),
        }
    }
}

impl Source {
    /// Runs a slow query on the blocking pool.
    async fn run_blocking<T: Send + 'static>(
        self: Arc<Self>,
        query: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        match tokio::task::spawn_blocking(move || query(&self)).await {
            Ok(result) => result,
            // The runtime is shutting down, and will drop the caller.
            Err(_) => std::future::pending().await,
        }
    }
}

impl AdminSource for Source {
    async fn members(self: Arc<Self>) -> Members {
        self.run_blocking(Self::show_members).await
    }

    async fn services(self: Arc<Self>) -> Services {
        self.run_blocking(Self::show_services).await
    }

    fn changes(&self) -> Changes {
        Changes { changes: self.shared.notices.history().latest() }
    }

    async fn explain(self: Arc<Self>, flow: FlowQuery) -> Explain {
        self.explain_flow(flow).await
    }

    fn health(&self) -> Health {
        self.evaluate_health()
    }

    async fn act(self: Arc<Self>, action: Action) -> Result<Done, Refusal> {
        let (reply, answer) = oneshot::channel();
        // If the control task has ended, `reply` is dropped and the next line reports that.
        let _ = self.requests.send(Request::Act(action, reply));
        answer.await.unwrap_or_else(|_| Err(Refusal::Conflict("this member is ending".to_owned())))
    }

    async fn metrics(self: Arc<Self>) -> Vec<Sample> {
        self.run_blocking(Self::samples).await
    }
}
