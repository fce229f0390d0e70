//! The queries of clients and peers. They run outside the control task, and read its snapshots.
//!
//! Each kind of query is a type that owns its state, and [`Queries`] has them all. The control task passes a peer's request to
//! one of them, and [`Source`] a client's.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use phalanx_admin::metrics::Sample;
use phalanx_admin::{
    AdminSource, BackendCondition, Changes, ClusterProblems, ConnectionQuery, Connections, Done, EventQuery,
    Events, Explain, FlowQuery, Freshness, HealthResponse, Members, OperatorAction, Overview, Refusal,
    Reload, ReloadTrigger, ServiceHealth, Services, TopClients, TopQuery,
};
use phalanx_config::{Config, services_named};
use phalanx_decisions::sites::service_health::SiteState;
use phalanx_decisions::sites::site_results;
use phalanx_services::CatalogHandle;
use phalanx_status::lock;
use tokio::sync::oneshot;

use super::forwarder::Choice;
use super::operator_request::{Request, liveness_name};
use super::reloader::Reloader;
use super::site_requests::Description;
use super::state_snapshot::{DaemonState, Status, notes};

mod catalog;
mod cluster_totals;
mod connections;
mod doctor;
mod explain;
mod explain_decision;
pub(super) mod firewalls;
mod flow_counter;
mod forecast;
pub(super) mod handshake_problems;
mod handshakes;
mod incidents;
mod member_handle;
mod members;
mod metrics;
mod missing_replies;
mod other_sites;
mod overrides;
mod overview;
mod peering;
mod problems;
mod rebalance;
mod services;
mod shared_query;
mod site_clients;
mod sites;
mod standby_paths;
mod takeover;
mod traffic;

pub(super) use catalog::CatalogDaemon;
pub(super) use forecast::Rehearsal;
pub(super) use incidents::Incidents;
pub(super) use member_handle::MemberHandle;
pub(super) use rebalance::{EvictionOrder, FlowCount, RebalanceTarget};

/// The parts that answer queries. Cheap to clone.
#[derive(Clone)]
pub(super) struct Queries {
    pub(super) member: Arc<MemberHandle>,
    pub(super) counter: Arc<cluster_totals::Counter>,
    pub(super) connections: Arc<connections::ConnectionList>,
    pub(super) handshakes: Arc<handshakes::HandshakeCounter>,
    pub(super) missing_replies: Arc<missing_replies::MissingReplies>,
    pub(super) problems: Arc<problems::ProblemList>,
    pub(super) incidents: Arc<Incidents>,
    pub(super) doctor: Arc<doctor::Doctor>,
    pub(super) rebalancer: Arc<rebalance::Rebalancer>,
    pub(super) sites: Arc<sites::SiteList>,
    site_clients: Arc<site_clients::SiteClients>,
    traffic: Arc<traffic::Sampler>,
}

impl Queries {
    /// Creates the parts, and spawns their tasks.
    pub(super) fn start(file: &Config, member: MemberHandle) -> Self {
        let member = Arc::new(member);
        let traffic = traffic::Sampler::spawn(Arc::clone(&member));
        let handshakes = handshakes::HandshakeCounter::spawn(
            member.local,
            Arc::clone(&member.shared),
            Arc::clone(&member.forwarder),
        );
        let counter = Arc::new(cluster_totals::Counter::new(
            Arc::clone(&member),
            Arc::clone(&traffic),
            Arc::clone(&handshakes),
        ));
        let sites = sites::SiteList::spawn(Arc::clone(&member), file.cluster.sites.clone());
        tokio::spawn(standby_paths::run(Arc::clone(&member), file.member.site.clone()));
        Self {
            member: Arc::clone(&member),
            connections: Arc::new(connections::ConnectionList::start(Arc::clone(&member))),
            missing_replies: missing_replies::MissingReplies::spawn(
                Arc::clone(&member),
                Arc::clone(&traffic),
            ),
            problems: Arc::new(problems::ProblemList::new(Arc::clone(&member), Arc::clone(&sites))),
            incidents: Arc::new(Incidents::new(Arc::clone(&counter), Arc::clone(&sites))),
            doctor: Arc::new(doctor::Doctor::new(Arc::clone(&member), file)),
            site_clients: site_clients::SiteClients::spawn(
                Arc::clone(&member),
                Arc::clone(&handshakes),
                file.member.site.clone(),
            ),
            rebalancer: Arc::new(rebalance::Rebalancer { member }),
            counter,
            handshakes,
            sites,
            traffic,
        }
    }
}

/// The daemon's implementation of [`AdminSource`]: it builds the admin API's responses from the [`Queries`].
pub(super) struct Source {
    member: Arc<MemberHandle>,
    queries: Queries,
    reloader: Arc<Reloader>,
    catalog: CatalogHandle,
    cluster: String,
    /// `member.site`.
    site: String,
    forwarder: Choice,
    started: SystemTime,
    other_sites: shared_query::SharedQuery<Description>,
}

impl Source {
    pub(super) fn new(
        file: &Config,
        forwarder: Choice,
        queries: Queries,
        reloader: Arc<Reloader>,
        catalog: CatalogHandle,
    ) -> Self {
        Self {
            member: Arc::clone(&queries.counter.member),
            queries,
            reloader,
            catalog,
            cluster: file.cluster.name.clone(),
            site: file.member.site.clone(),
            forwarder,
            started: SystemTime::now(),
            other_sites: shared_query::SharedQuery::default(),
        }
    }

    /// Has this member's control task perform an action.
    async fn act_here(&self, action: OperatorAction) -> Result<Done, Refusal> {
        let (reply, answer) = oneshot::channel();
        // If the control task has ended, `reply` is dropped and the next line reports that.
        let _ = self.member.requests.send(Request::Act(action, reply)).await;
        answer.await.unwrap_or_else(|_| Err(shutting_down()))
    }
}

/// Runs a slow query on the blocking pool.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        // The runtime is shutting down, and will drop the caller.
        Err(_) => std::future::pending().await,
    }
}

impl AdminSource for Source {
    async fn members(self: Arc<Self>) -> Members {
        let others = self.describe_other_sites(Freshness::Recent).await;
        run_blocking(move || others.complete(self.show_members())).await
    }

    async fn services(self: Arc<Self>, freshness: Freshness) -> Services {
        let counter = &self.queries.counter;
        let totals = async {
            match freshness {
                // `drain --wait` of every version ends by this response.
                Freshness::Current => counter.exact_totals().await,
                Freshness::Recent => counter.totals(freshness).await,
            }
        };
        let (totals, others) = tokio::join!(totals, self.describe_other_sites(freshness));
        run_blocking(move || {
            let mut services = self.show_services(totals.as_deref(), &others);
            if let Some(totals) = &totals {
                phalanx_status::overview::add_usage(&mut services, totals, Instant::now());
            }
            let status = self.member.shared.status.load();
            for (shown, service) in services.services.iter_mut().zip(status.all_sites.services.iter()) {
                let absent = status.absent_sites_of(service);
                site_results::hide_unknown_usage(shown, service, &absent);
                shown.usage_complete = absent.is_empty()
                    && totals
                        .as_ref()
                        .is_some_and(|totals| totals.is_complete_at(|site| service.is_at(site)));
            }
            services
        })
        .await
    }

    async fn overview(self: Arc<Self>, freshness: Freshness) -> Overview {
        let (totals, problems, others) = tokio::join!(
            self.queries.counter.totals(freshness),
            self.queries.problems.of_cluster(freshness),
            self.describe_other_sites(freshness)
        );
        run_blocking(move || self.show_overview(totals.as_deref(), problems, &others)).await
    }

    async fn top(self: Arc<Self>, query: TopQuery) -> Result<TopClients, Refusal> {
        Arc::clone(&self.queries.connections).list_top_clients(query).await
    }

    async fn problems(self: Arc<Self>, freshness: Freshness) -> ClusterProblems {
        self.queries.problems.of_cluster(freshness).await
    }

    async fn events(self: Arc<Self>, query: EventQuery) -> Events {
        Arc::clone(&self.queries.incidents).cluster_events(query).await
    }

    async fn doctor(self: Arc<Self>, freshness: Freshness) -> phalanx_admin::DoctorReport {
        Arc::clone(&self.queries.doctor).report(freshness).await
    }

    async fn connections(self: Arc<Self>, query: ConnectionQuery) -> Result<Connections, Refusal> {
        Arc::clone(&self.queries.connections).list_connections(query).await
    }

    async fn reload(self: Arc<Self>) -> Result<Reload, Refusal> {
        self.reloader.reload(ReloadTrigger::Api).await.ok_or_else(shutting_down)
    }

    fn changes(&self) -> Changes {
        Changes { changes: self.member.shared.problems.history().latest() }
    }

    async fn explain(self: Arc<Self>, flow: FlowQuery) -> Explain {
        let flow = Arc::clone(&self.queries.connections).untranslate(flow).await;
        self.explain_at_its_site(flow).await
    }

    fn health(&self) -> HealthResponse {
        let condition = self.member.shared.readiness.current();
        HealthResponse {
            ready: condition.obstacles.is_empty(),
            safe_to_lose: condition.active && condition.loss_risks.is_empty(),
            replicated: condition.active
                && super::state_snapshot::is_replicated(&self.member.shared.status.load(), self.member.local),
            reasons: condition.obstacles.iter().chain(&condition.loss_risks).cloned().collect(),
            lacks_peering: peering::lacks_peering(&self.member.shared),
            awaits_acknowledgements: self.member.shared.status.load().lacks_backups,
            notes: notes(&self.member.shared.status.load())
                .into_iter()
                .chain(self.member.shared.advertiser.current().note())
                .collect(),
        }
    }

    fn service_health(&self, name: &str, backends: BackendCondition) -> Option<ServiceHealth> {
        let status = self.member.shared.status.load();
        let service = services_named(&status.services, name).first().map(|service| service.key());
        if let Some(service) = service {
            self.queries.site_clients.handle_poll(service);
        }
        let state = SiteState {
            site: &self.site,
            is_ready: self.member.shared.readiness.current().obstacles.is_empty(),
            is_drained: status.overrides.is_site_drained(Instant::now(), &self.site),
            services: &status.all_sites.services,
            health: &status.health,
            clients_fail: service.is_some_and(|service| self.queries.site_clients.is_failing(service)),
        };
        state.service_health(name, backends)
    }

    fn stalled(&self) -> Vec<&'static str> {
        self.member.shared.readiness.current().stalled
    }

    async fn act(self: Arc<Self>, action: OperatorAction) -> Result<Done, Refusal> {
        if self.reloader.in_force().has_local_sites() {
            self.act_with_other_sites(action).await
        } else {
            self.act_here(action).await
        }
    }

    async fn metrics(self: Arc<Self>) -> Vec<Sample> {
        // Only the metrics of a takeover need the other members' counts.
        let has_takeover =
            self.member.shared.status.load().services.iter().any(|service| service.previous.is_some());
        let totals = if has_takeover { self.queries.counter.totals(Freshness::Recent).await } else { None };
        let problems = self.queries.problems.of_cluster(Freshness::Recent).await.problems;
        run_blocking(move || self.samples(totals.as_deref(), &problems)).await
    }
}

fn shutting_down() -> Refusal {
    Refusal::Conflict("this member is shutting down".to_owned())
}
