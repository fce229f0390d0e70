//! The data behind the admin API: queries that read the control task's snapshots.

use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use phalanx_admin::metrics::Sample;
use phalanx_admin::{
    Action, AdminSource, Changes, Done, Explain, FlowQuery, Health, Members, Refusal, Services,
};
use phalanx_config::Config;
use phalanx_flow::MemberId;
use phalanx_forwarder::Forwarder;
use tokio::sync::{mpsc, oneshot};

use self::services::CachedFlows;
use super::peers::Peers;
use super::request::{Request, liveness_name};
use super::snapshot::{DaemonState, Status, notes};

mod explain;
mod members;
mod metrics;
mod overrides;
mod services;
mod sites;
mod traffic;
mod verdict;

/// The daemon's implementation of [`AdminSource`].
pub struct Source {
    local: MemberId,
    cluster: String,
    forwarder_kind: &'static str,
    shared: Arc<DaemonState>,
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
        shared: Arc<DaemonState>,
        forwarder: Arc<dyn Forwarder>,
        peers: Peers,
        requests: mpsc::UnboundedSender<Request>,
    ) -> Self {
        Self {
            local: config.member.id,
            cluster: config.cluster.name.clone(),
            forwarder_kind: config.forwarder.kind.as_str(),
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
        let condition = self.shared.readiness.condition();
        Health {
            ready: condition.obstacles.is_empty(),
            safe_to_lose: condition.active && condition.loss_risks.is_empty(),
            reasons: [condition.obstacles, condition.loss_risks].concat(),
            notes: notes(&self.shared.status.load())
                .into_iter()
                .chain(self.shared.advertiser.current().note())
                .collect(),
        }
    }

    async fn act(self: Arc<Self>, action: Action) -> Result<Done, Refusal> {
        let (reply, answer) = oneshot::channel();
        // If the control task has ended, `reply` is dropped and the next line reports that.
        let _ = self.requests.send(Request::Act(action, reply));
        answer.await.unwrap_or_else(|_| Err(Refusal::Conflict("this member is shutting down".to_owned())))
    }

    async fn metrics(self: Arc<Self>) -> Vec<Sample> {
        self.run_blocking(Self::samples).await
    }
}
