//! Connects the Kubernetes controller to the daemon.
//!
//! ```text
//!   Controller ─► Desired ─► Driver ─► Request::Kubernetes ─► control task
//!       ▲                      │
//!       └──── Observations ────┴─► reloads, fitness, the node's plumbing, problems, metrics, state directory
//! ```
//! A member must not own flows of services that it lacks. If it has nothing to serve, it therefore waits for the API
//! server before it starts. Otherwise it starts at once, because it may be what leads to that server, and only its join
//! waits.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_admin::{ClusterProblem, ProblemSeverity};
use phalanx_config::{Config, ServiceSpec, first};
use phalanx_kubernetes::{ConfigMapKey, Controller, Desired, Observations, Reserved, VipProblem};
use phalanx_services::{Configured, KubernetesServices, StateDirectory};
use phalanx_status::{Code, Condition, Impediment, Reporter, Severity, condition};
use tokio::sync::{mpsc, oneshot, watch};

use self::fitness::Comparison;
use self::follower::Outcome;
use self::node::Node;
use self::vips::VipWatch;
use super::ConfigMap;
use super::operator_request::Request;
use super::reloader::Reloader;
use super::state_snapshot::{DaemonState, KubernetesStatus, Status};
use super::stored_state::StoredState;

mod fitness;
mod follower;
mod identity;
mod node;
mod store;
mod vips;

pub(super) use identity::complete;

/// The longest that a member with stored services delays its join for an API server that reports no error.
const SYNC_WAIT: Duration = Duration::from_secs(5);

/// The interval at which the controller's inputs are updated.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The interval at which services that the forwarder has refused are offered again.
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// The running controller.
pub(super) struct Kubernetes {
    controller: Arc<Controller>,
    /// The member has services from the API server, now or from an earlier run.
    has_services: bool,
    directory: Option<Arc<StateDirectory>>,
    config_map: Option<ConfigMap>,
    /// Reports the API server from the start, and then also the driver's other findings.
    reporter: Arc<Reporter>,
}

impl Kubernetes {
    /// Starts the controller if the file has `[kubernetes]`, and sets the services that the member starts with.
    pub(super) async fn start(
        file: &Config,
        stored: &mut StoredState,
        directory: Option<Arc<StateDirectory>>,
        config_map: Option<ConfigMap>,
    ) -> anyhow::Result<Option<Self>> {
        let Some(settings) = file.kubernetes.clone() else { return Ok(None) };
        let others = [&file.services[..], &stored.catalog_driver.services()].concat();
        let identity = settings.node.clone().unwrap_or_else(|| file.gossip_address().to_string());
        let key = file.file.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let followed =
            config_map.as_ref().map(|config_map| ConfigMapKey { name: config_map.name.clone(), key });
        let controller =
            Controller::spawn(settings, identity, Reserved::new(&others, known_hosts(file)), followed)?;
        let mut services = directory.as_ref().and_then(|directory| directory.kubernetes_services());
        let reporter = Arc::new(stored.problems.impeding_reporter(Impediment::Host));
        if services.is_none() && others.is_empty() {
            tracing::info!("waiting for the Kubernetes Services");
            let mut desired = controller.desired();
            let synced = desired.wait_for(|desired| {
                reporter.report(Instant::now(), api_error(desired));
                desired.is_synced
            });
            services = Some(services_of(&*synced.await?));
        }
        let has_services = services.is_some();
        stored.kubernetes =
            Arc::new(services.unwrap_or(KubernetesServices { is_provisional: true, ..Default::default() }));
        Ok(Some(Self { controller: Arc::new(controller), has_services, directory, config_map, reporter }))
    }

    /// Spawns the tasks that put each change in force and store it. They end with the runtime.
    pub(super) fn spawn(
        &self,
        reloader: &Arc<Reloader>,
        shared: Arc<DaemonState>,
        requests: mpsc::Sender<Request>,
    ) -> anyhow::Result<()> {
        let config = &reloader.in_force();
        let followed = self.config_map.clone().map(|config_map| {
            follower::spawn(
                config_map,
                Arc::clone(reloader),
                self.controller.desired(),
                shared.problems.reporter(),
            )
        });
        if let Some(directory) = &self.directory {
            store::spawn(Arc::clone(directory), config, self.controller.desired());
        }
        let driver = Driver {
            controller: Arc::clone(&self.controller),
            hosts: known_hosts(config).collect(),
            has_services: self.has_services,
            started: Instant::now(),
            refused: None,
            reloader: Arc::clone(reloader),
            followed,
            node: Node::start(config, &shared.problems)?,
            reporter: Arc::clone(&self.reporter),
            comparison: Comparison::default(),
            vips: VipWatch::default(),
            shared,
            requests,
        };
        tokio::spawn(driver.run(self.controller.desired()));
        Ok(())
    }

    /// Lets another member become the allocator at once.
    pub(super) async fn shutdown(&self) {
        self.controller.shutdown().await;
    }
}

struct Driver {
    controller: Arc<Controller>,
    /// See [`known_hosts`].
    hosts: Vec<std::net::IpAddr>,
    has_services: bool,
    started: Instant,
    /// The services that the control task last refused, when, and why.
    refused: Option<(KubernetesServices, Instant, String)>,
    reporter: Arc<Reporter>,
    reloader: Arc<Reloader>,
    /// What became of the ConfigMap's latest version.
    followed: Option<watch::Receiver<Outcome>>,
    node: Node,
    comparison: Comparison,
    vips: VipWatch,
    shared: Arc<DaemonState>,
    requests: mpsc::Sender<Request>,
}

impl Driver {
    async fn run(mut self, mut receiver: watch::Receiver<Arc<Desired>>) {
        let mut reserved_for = None;
        loop {
            let (desired, status) =
                (Arc::clone(&receiver.borrow_and_update()), self.shared.status.load_full());
            let inputs = (Arc::clone(&status.configured), status.view.digest);
            if reserved_for
                .as_ref()
                .is_none_or(|(configured, view)| !Arc::ptr_eq(configured, &inputs.0) || *view != inputs.1)
            {
                let members = status.view.members.iter().map(|member| member.address.ip());
                let members = members.chain(self.hosts.iter().copied());
                self.controller.set_reserved(Reserved::new(status.configured.outside_kubernetes(), members));
                reserved_for = Some(inputs);
            }
            let step_down = self.observe(&desired, &status);
            let may_use_stored =
                self.has_services && (desired.api_error.is_some() || self.started.elapsed() >= SYNC_WAIT);
            if let Some(services) = next_services(&status.configured.kubernetes, &desired, may_use_stored) {
                self.install(services).await;
            } else {
                self.refused = None;
            }
            self.report(&desired, step_down);
            // The controller lives as long as this task, unless its thread has panicked, which ends the process.
            if let Ok(Err(_)) = tokio::time::timeout(POLL_INTERVAL, receiver.changed()).await {
                return;
            }
        }
    }

    /// Passes the reloaded settings and the daemon's observations to the controller, and publishes the fitness.
    /// Returns why the member defers, if it does.
    fn observe(&mut self, desired: &Desired, status: &Status) -> Option<Condition> {
        let (now, file) = (Instant::now(), self.reloader.in_force());
        if let Some(settings) = &file.kubernetes {
            self.controller.set_config(settings.clone());
        }
        self.node.update(now, &file, desired, status);
        let (local, advertisements) = (file.member.id, self.shared.advertiser.current());
        let peers = fitness::peers(local, &status.view, &advertisements);
        let fitness = self.comparison.update(now, desired.is_current, self.node.segment(), &peers);
        self.shared.advertiser.set_fitness(fitness);
        let step_down = fitness::condition(fitness, || advertisements.is_needed(local));
        let off_segment = step_down
            .as_ref()
            .filter(|one| one.code == Code::KubernetesNodeOffSegment)
            .map(|one| one.detail.clone());
        let Outcome { error, needs_restart } =
            self.followed.as_ref().map(|followed| followed.borrow().clone()).unwrap_or_default();
        self.controller.set_observations(Observations {
            behind_router: self.node.segment().behind_router.clone(),
            stale_members: fitness::stale_members(fitness, file.member.address, &peers),
            tunnel_ends: self.node.tunnel_ends(&status.view),
            vips: self.vips.update(now, local, &status.view, &advertisements),
            left_out: left_out(&status.configured),
            problems: traffic_problems(&self.shared.problems.list(local), &status.configured),
            off_segment,
            config_error: error,
            needs_restart,
        });
        step_down
    }

    async fn install(&mut self, services: KubernetesServices) {
        if self
            .refused
            .as_ref()
            .is_some_and(|(refused, at, _)| at.elapsed() < RETRY_EVERY && *refused == services)
        {
            return;
        }
        let (reply, result) = oneshot::channel();
        let _ = self.requests.send(Request::Kubernetes(Arc::new(services.clone()), reply)).await;
        match result.await {
            Ok(Ok(())) => {
                tracing::info!(services = services.services.len(), "Kubernetes services updated");
                self.refused = None;
            }
            Ok(Err(error)) => self.refused = Some((services, Instant::now(), error)),
            // The member has left.
            Err(_) => {}
        }
    }

    fn report(&self, desired: &Desired, step_down: Option<Condition>) {
        let mut conditions: Vec<Condition> = api_error(desired).into_iter().chain(step_down).collect();
        let code = Code::KubernetesServiceNotServed;
        if let Some((.., error)) = &self.refused {
            let detail =
                format!("the Kubernetes services cannot be put in force, so the previous ones stay: {error}");
            conditions.push(condition!(
                code,
                Severity::Warning,
                "cannot install the Kubernetes services",
                detail
            ));
        }
        if !desired.problems.is_empty() {
            let detail = first(desired.problems.iter().cloned()).join("; ");
            conditions.push(condition!(
                code,
                Severity::Warning,
                "Kubernetes Services are not served as written",
                detail
            ));
        }
        self.reporter.report(Instant::now(), conditions);
        self.shared.kubernetes.store(Some(Arc::new(KubernetesStatus {
            is_synced: desired.is_synced,
            is_api_up: desired.is_synced && desired.api_error.is_none(),
            is_allocator: desired.is_allocator,
            problems: desired.problems.len() as u64,
            selects_no_node: desired.is_synced && selects_no_node(&self.reloader.in_force(), desired),
        })));
    }
}

/// Returns true if no BGP peer applies to any node.
fn selects_no_node(file: &Config, desired: &Desired) -> bool {
    let mut peers = file.bgp.iter().flat_map(|bgp| &bgp.peers);
    !peers.any(|peer| desired.nodes.iter().any(|node| peer.applies_to(&node.zone, &node.labels)))
}

/// Returns the Kubernetes services that conflict with others or exceed a limit, each with the reason.
fn left_out(configured: &Configured) -> BTreeMap<String, String> {
    if configured.kubernetes_services().len() == configured.kubernetes.services.len() {
        return BTreeMap::new();
    }
    let in_force: HashSet<_> = configured.kubernetes_services().iter().map(ServiceSpec::key).collect();
    let missing = configured.kubernetes.services.iter().filter(|service| !in_force.contains(&service.key()));
    let why = |service: &ServiceSpec| {
        format!(
            "{} is not served, because another service has that port or the members' limits are reached: \
             `phalanx services` has the details",
            service.socket()
        )
    };
    missing.map(|service| (service.name.clone(), why(service))).collect()
}

/// Returns the critical problems that are about a VIP or a Kubernetes service.
fn traffic_problems(problems: &[ClusterProblem], configured: &Configured) -> BTreeSet<VipProblem> {
    let convert = |ClusterProblem { code, subject, .. }: &ClusterProblem| {
        let (vip, port) = match &subject.service {
            Some(name) => {
                let service =
                    configured.kubernetes_services().iter().find(|service| service.name == *name)?;
                (service.address, Some(service.socket().port()))
            }
            None => (subject.vip?, None),
        };
        let meaning = Code::ALL.iter().find(|known| known.name() == code)?.definition().meaning;
        Some(VipProblem { vip, port, summary: format!("{meaning} ({code})") })
    };
    problems
        .iter()
        .filter(|problem| problem.severity == ProblemSeverity::Critical)
        .filter_map(convert)
        .collect()
}

/// Returns the services that must replace those in force, if any.
fn next_services(
    in_force: &KubernetesServices,
    desired: &Desired,
    may_use_stored: bool,
) -> Option<KubernetesServices> {
    if !desired.is_synced {
        return (in_force.is_provisional && may_use_stored)
            .then(|| KubernetesServices { is_provisional: false, ..in_force.clone() });
    }
    // The controller keeps the `Arc` while the services are unchanged.
    let is_same = !in_force.is_provisional
        && (Arc::ptr_eq(&in_force.services, &desired.services) || in_force.services == desired.services)
        && *desired.labels == in_force.labels
        && desired.is_network_unavailable == in_force.is_network_unavailable
        && desired.without_endpoints == in_force.without_endpoints
        && desired.nodes.iter().map(|node| &node.addresses).eq(&in_force.nodes);
    (!is_same).then(|| services_of(desired))
}

fn services_of(desired: &Desired) -> KubernetesServices {
    let nodes = desired.nodes.iter().map(|node| node.addresses.clone()).collect();
    KubernetesServices {
        services: Arc::clone(&desired.services),
        nodes,
        labels: (*desired.labels).clone(),
        is_network_unavailable: desired.is_network_unavailable,
        without_endpoints: Arc::clone(&desired.without_endpoints),
        is_provisional: false,
    }
}

/// Returns the addresses of this member, its seeds and its routers, which a pool may include by mistake.
fn known_hosts(config: &Config) -> impl Iterator<Item = std::net::IpAddr> {
    let seeds = config.member.seeds.iter().map(|seed| seed.address.ip());
    seeds.chain([config.member.address]).chain(phalanx_host::node::default_gateways())
}

fn api_error(desired: &Desired) -> Option<Condition> {
    let error = desired.api_error.as_ref()?;
    let detail = format!("changes of Kubernetes Services do not take effect on this member: {error}");
    Some(condition!(
        Code::KubernetesApiUnreachable,
        Severity::Warning,
        "Kubernetes API server unavailable",
        detail
    ))
}

#[cfg(test)]
mod tests {
    use phalanx_kubernetes::NodeAddresses;
    use phalanx_testkit::config::small;

    use super::*;

    #[test]
    fn stored_services_stay_until_the_api_server_has_answered() {
        let stored = KubernetesServices {
            services: Arc::new(small("").services),
            is_provisional: true,
            ..KubernetesServices::default()
        };
        let confirmed = KubernetesServices { is_provisional: false, ..stored.clone() };
        let unsynced = Desired::default();
        assert_eq!(next_services(&stored, &unsynced, false), None);
        assert_eq!(next_services(&stored, &unsynced, true).as_ref(), Some(&confirmed));
        assert_eq!(next_services(&confirmed, &unsynced, true), None);

        let empty = Desired { is_synced: true, ..unsynced };
        assert_eq!(next_services(&confirmed, &empty, true), Some(KubernetesServices::default()));
        let same = Desired { services: Arc::new(small("").services), ..empty };
        assert_eq!(next_services(&stored, &same, false).as_ref(), Some(&confirmed));
        assert_eq!(next_services(&confirmed, &same, false), None);
        let node = NodeAddresses {
            name: "node1".to_owned(),
            addresses: vec![[10, 0, 1, 1].into()],
            zone: String::new(),
            labels: BTreeMap::new(),
        };
        let grown = Desired { nodes: Arc::new(vec![node]), ..same };
        assert_eq!(next_services(&confirmed, &grown, false).map(|next| next.nodes.len()), Some(1));
    }
}
