//! The data behind the admin API: queries that read the control task's snapshots.

use std::sync::{Arc, Mutex};
use std::time::{Instant, SystemTime};

use phalanx_admin::metrics::Sample;
use phalanx_admin::{
    Action, AdminSource, Changes, ClusterProblems, ConnectionQuery, Connections, Done, EventQuery, Events,
    Explain, FlowQuery, Freshness, Health, Members, Overview, Refusal, Reload, ReloadTrigger, Services,
    TopClients, TopQuery,
};
use phalanx_config::Config;
use phalanx_flow::MemberId;
use phalanx_forwarder::Forwarder;
use phalanx_services::CatalogHandle;
use phalanx_status::{Lister, Scanner, TakeoverMonitor, lock};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::operator_request::{Request, liveness_name};
use super::peer_rpc::{Json, Responder};
use super::peers::Peers;
use super::reloader::Reloader;
use super::state_snapshot::{DaemonState, Status, notes};

mod catalog;
mod cluster_totals;
mod connections;
mod doctor;
mod explain;
mod explain_decision;
mod forecast;
pub(super) mod handshake_problems;
mod handshakes;
mod incidents;
mod member_reports;
mod members;
mod metrics;
mod overrides;
mod overview;
mod peering;
mod problems;
mod rebalance;
mod services;
mod shared_query;
mod sites;
mod takeover;
mod traffic;

pub(super) use forecast::Rehearsal;
pub(super) use rebalance::{EvictionOrder, FlowCount, RebalanceTarget};

/// The daemon's implementation of [`AdminSource`].
pub struct Source {
    local: MemberId,
    cluster: String,
    forwarder_kind: &'static str,
    shared: Arc<DaemonState>,
    forwarder: Arc<dyn Forwarder>,
    peers: Peers,
    requests: mpsc::Sender<Request>,
    reloader: Arc<Reloader>,
    catalog: CatalogHandle,
    /// The daemon's main runtime, which runs the work that outlives a request.
    runtime: Handle,
    /// Whether backups have copies of the owners' records.
    replication: bool,
    counter: cluster_totals::Counter,
    /// The peers' problems, and the peers that sent none.
    peer_problems: shared_query::SharedQuery<ClusterProblems>,
    incidents: incidents::Incidents,
    pub(super) handshakes: Arc<handshakes::HandshakeCounter>,
    doctor: doctor::Doctor,
    scanner: Scanner,
    lister: Lister,
    traffic: traffic::Meter,
    takeovers: Mutex<TakeoverMonitor>,
    started: SystemTime,
    /// The start on the monotonic clock, which steps of the wall clock do not affect.
    running_since: Instant,
}

impl Source {
    /// Creates a source that reads from `shared`, and sends actions to the control task through `requests`.
    pub fn new(
        config: &Config,
        shared: Arc<DaemonState>,
        forwarder: Arc<dyn Forwarder>,
        peers: Peers,
        requests: mpsc::Sender<Request>,
        reloader: Arc<Reloader>,
        catalog: CatalogHandle,
    ) -> Self {
        Self {
            local: config.member.id,
            cluster: config.cluster.name.clone(),
            forwarder_kind: config.forwarder.kind.as_str(),
            scanner: connections::scanner(config.member.id, Arc::clone(&forwarder), Arc::clone(&shared)),
            handshakes: handshakes::HandshakeCounter::spawn(
                config.member.id,
                Arc::clone(&shared),
                Arc::clone(&forwarder),
            ),
            lister: Lister::default(),
            doctor: doctor::Doctor::new(config),
            shared,
            forwarder,
            peers,
            requests,
            reloader,
            catalog,
            runtime: Handle::current(),
            replication: config.cluster.replication,
            counter: cluster_totals::Counter::default(),
            peer_problems: shared_query::SharedQuery::default(),
            incidents: incidents::Incidents::default(),
            traffic: traffic::Meter::default(),
            takeovers: Mutex::default(),
            started: SystemTime::now(),
            running_since: Instant::now(),
        }
    }

    /// Answers a peer's request for problems in the background.
    pub(super) fn answer_problems(
        self: &Arc<Self>,
        reply: Responder<Json<Vec<phalanx_admin::ClusterProblem>>>,
    ) {
        let source = Arc::clone(self);
        self.runtime.spawn_blocking(move || reply.send(&Json(source.own_problems())));
    }

    /// Answers a peer's request for events in the background.
    pub(super) fn answer_events(&self, query: EventQuery, reply: Responder<Json<Vec<phalanx_admin::Event>>>) {
        let history = self.shared.problems.history().clone();
        self.runtime.spawn_blocking(move || reply.send(&Json(history.select(&query))));
    }

    /// Runs a slow query on the blocking pool.
    async fn run_blocking<T: Send + 'static>(
        self: Arc<Self>,
        query: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        run_blocking(move || query(&self)).await
    }
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        // The runtime is shutting down, and will drop the caller.
        Err(_) => std::future::pending().await,
    }
}

impl AdminSource for Source {
    async fn members(self: Arc<Self>) -> Members {
        self.run_blocking(Self::show_members).await
    }

    async fn services(self: Arc<Self>, freshness: Freshness) -> Services {
        let census = self.census(freshness).await;
        self.run_blocking(move |source| {
            let mut services = source.show_services(census.as_deref());
            if let Some(census) = census {
                phalanx_status::overview::add_usage(&mut services, &census, Instant::now());
            }
            services
        })
        .await
    }

    async fn overview(self: Arc<Self>, freshness: Freshness) -> Overview {
        let (census, problems) = tokio::join!(self.census(freshness), self.cluster_problems(freshness));
        self.run_blocking(move |source| source.show_overview(census.as_deref(), problems)).await
    }

    async fn top(self: Arc<Self>, query: TopQuery) -> Result<TopClients, Refusal> {
        self.list_top_clients(query).await
    }

    async fn problems(self: Arc<Self>, freshness: Freshness) -> ClusterProblems {
        self.cluster_problems(freshness).await
    }

    async fn events(self: Arc<Self>, query: EventQuery) -> Events {
        self.cluster_events(query).await
    }

    async fn doctor(self: Arc<Self>, freshness: Freshness) -> phalanx_admin::DoctorReport {
        self.doctor_report(freshness).await
    }

    async fn connections(self: Arc<Self>, query: ConnectionQuery) -> Result<Connections, Refusal> {
        self.list_connections(query).await
    }

    async fn reload(self: Arc<Self>) -> Result<Reload, Refusal> {
        self.reloader.reload(ReloadTrigger::Api).await.ok_or_else(shutting_down)
    }

    fn changes(&self) -> Changes {
        Changes { changes: self.shared.problems.history().latest() }
    }

    async fn explain(self: Arc<Self>, flow: FlowQuery) -> Explain {
        self.explain_flow(Arc::clone(&self).untranslate(flow).await).await
    }

    fn health(&self) -> Health {
        let condition = self.shared.readiness.current();
        Health {
            ready: condition.obstacles.is_empty(),
            safe_to_lose: condition.active && condition.loss_risks.is_empty(),
            replicated: condition.active
                && super::state_snapshot::is_replicated(&self.shared.status.load(), self.local),
            reasons: condition.obstacles.iter().chain(&condition.loss_risks).cloned().collect(),
            lacks_peering: self.lacks_peering(),
            awaits_acknowledgements: self.shared.status.load().lacks_backups,
            notes: notes(&self.shared.status.load())
                .into_iter()
                .chain(self.shared.advertiser.current().note())
                .collect(),
        }
    }

    fn stalled(&self) -> Vec<&'static str> {
        self.shared.readiness.current().stalled
    }

    async fn act(self: Arc<Self>, action: Action) -> Result<Done, Refusal> {
        let (reply, answer) = oneshot::channel();
        // If the control task has ended, `reply` is dropped and the next line reports that.
        let _ = self.requests.send(Request::Act(action, reply)).await;
        answer.await.unwrap_or_else(|_| Err(shutting_down()))
    }

    async fn metrics(self: Arc<Self>) -> Vec<Sample> {
        // Only the metrics of a takeover need the other members' counts.
        let has_takeover =
            self.shared.status.load().services.iter().any(|service| service.previous.is_some());
        let census = if has_takeover { self.census(Freshness::Recent).await } else { None };
        let problems = self.cluster_problems(Freshness::Recent).await.problems;
        self.run_blocking(move |source| source.samples(census.as_deref(), &problems)).await
    }
}

fn shutting_down() -> Refusal {
    Refusal::Conflict("this member is shutting down".to_owned())
}
