//! The catalog's third source: the services that Kubernetes asks for, and what a member stores of them.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use phalanx_config::{BackendSpec, DocumentFormat, Labels, NodeDefaults, Protocol, ServiceSpec, Validator};
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;
use serde::{Deserialize, Serialize};

use crate::store::StateDirectory;

/// The files in the state directory.
const SERVICES_FILE: &str = "kubernetes-services";
const NODE_FILE: &str = "kubernetes-node";

/// The services of type LoadBalancer, whose backends are nodes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KubernetesServices {
    /// The services, without conflicts among themselves.
    pub services: Arc<Vec<ServiceSpec>>,
    /// The addresses of each node.
    pub nodes: Vec<Vec<IpAddr>>,
    /// The labels of this member's node.
    pub labels: Labels,
    /// This member's node has the condition `NetworkUnavailable`.
    pub is_network_unavailable: bool,
    /// The addresses of which no Service has a serving endpoint.
    pub without_endpoints: Arc<BTreeSet<IpAddr>>,
    /// The API server may have other services, so the member must not join a cluster yet.
    pub is_provisional: bool,
}

/// The stored form of [`KubernetesServices`].
#[derive(Serialize, Deserialize)]
struct Stored {
    /// Each service's name and definition.
    services: Vec<(String, serde_json::Value)>,
    nodes: Vec<Vec<IpAddr>>,
    /// Version 0.3 stored none.
    #[serde(default)]
    labels: Labels,
}

impl KubernetesServices {
    /// Returns the nodes whose pods have terminated since `before`: they drained then, and are no backends now. A node
    /// that was active may have lost its endpoints to a change of the selector, which leaves the pods running.
    pub fn terminated_since(&self, before: &Self) -> Vec<(ServiceKey, BackendId)> {
        let present: HashMap<ServiceKey, &ServiceSpec> =
            self.services.iter().map(|service| (service.key(), service)).collect();
        let mut terminated = Vec::new();
        for old in before.services.iter().filter(|old| old.protocol == Protocol::Tcp) {
            let Some(new) = present.get(&old.key()) else { continue };
            let is_gone = |backend: &&BackendSpec| {
                backend.drain && new.backends.iter().all(|one| one.address != backend.address)
            };
            terminated.extend(
                old.backends.iter().filter(is_gone).map(|backend| (old.key(), old.backend_id(backend))),
            );
        }
        terminated
    }

    /// Drains the nodes of `lost` members in `services`. A service keeps them if no other node takes new connections,
    /// because the pods may have outlived the member.
    pub(crate) fn drain_lost_nodes(&self, services: &mut [ServiceSpec], lost: &[IpAddr]) {
        let nodes = self.nodes.iter().filter(|node| node.iter().any(|address| lost.contains(address)));
        let addresses: HashSet<IpAddr> = nodes.flatten().copied().collect();
        let is_lost = |backend: &BackendSpec| addresses.contains(&backend.address);
        for service in services.iter_mut().filter(|_| !addresses.is_empty()) {
            if service.backends.iter().any(|backend| backend.effective_weight() > 0 && !is_lost(backend)) {
                service.backends.iter_mut().for_each(|backend| backend.drain |= is_lost(backend));
            }
        }
    }
}

impl StateDirectory {
    /// Loads the last services from Kubernetes, as provisional ones.
    pub fn kubernetes_services(&self) -> Option<KubernetesServices> {
        let Stored { services, nodes, labels } = self.load(SERVICES_FILE).into_iter().next()?;
        let parse = |(service, definition): (String, serde_json::Value)| {
            let valid = Validator::default().service(&service, &definition.to_string(), DocumentFormat::Json);
            let warn = |errors: Vec<_>| {
                let error = errors.first().map(tracing::field::display);
                tracing::warn!(service, error, "stored Kubernetes service ignored");
            };
            valid.map(|valid| valid.value).map_err(warn).ok()
        };
        let services = Arc::new(services.into_iter().filter_map(parse).collect());
        Some(KubernetesServices { services, nodes, labels, is_provisional: true, ..Default::default() })
    }

    /// Stores the services from Kubernetes. A failure is also reported as a problem.
    pub fn save_kubernetes_services(&self, kubernetes: &KubernetesServices) -> Result<(), String> {
        let entry =
            |service: &ServiceSpec| Ok((service.name.clone(), serde_json::to_value(service.definition())?));
        let services = kubernetes.services.iter().map(entry).collect::<serde_json::Result<_>>();
        let services = services.map_err(|error| format!("cannot encode the services ({error})"))?;
        self.save(
            SERVICES_FILE,
            &Stored { services, nodes: kubernetes.nodes.clone(), labels: kubernetes.labels.clone() },
        )
    }

    /// Loads the settings that the Node `name` last supplied.
    pub fn node_defaults(&self, name: &str) -> Option<NodeDefaults> {
        let mut copies = self.load::<(String, NodeDefaults)>(NODE_FILE).into_iter();
        copies.find_map(|(stored, defaults)| (stored == name).then_some(defaults))
    }

    /// Stores the settings that the Node `name` supplies. A failure is also reported as a problem.
    pub fn save_node_defaults(&self, name: &str, defaults: &NodeDefaults) -> Result<(), String> {
        self.save(NODE_FILE, &(name, defaults))
    }
}

#[cfg(test)]
mod tests {
    use phalanx_status::Problems;
    use phalanx_testkit::config::small;

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Returns a service with these backends, each with whether it is drained.
    fn service(backends: &[(&str, bool)]) -> ServiceSpec {
        let web = small("").services.remove(0);
        let backend = |&(address, drain): &(&str, bool)| BackendSpec {
            address: ip(address),
            drain,
            ..web.backends[0].clone()
        };
        ServiceSpec { backends: backends.iter().map(backend).collect(), ..web }
    }

    fn on_two_nodes(services: Vec<ServiceSpec>) -> KubernetesServices {
        let nodes = vec![vec![ip("10.0.1.1"), ip("fd00::1")], vec![ip("10.0.1.2"), ip("fd00::2")]];
        let labels = [("edge".to_owned(), String::new())].into();
        KubernetesServices {
            services: Arc::new(services),
            nodes,
            labels,
            is_provisional: true,
            ..Default::default()
        }
    }

    #[test]
    fn lost_node_drains_in_both_families_unless_it_is_the_last() {
        let drained = |backends: &[(&str, bool)], lost: &str| {
            let mut services = [service(backends)];
            on_two_nodes(Vec::new()).drain_lost_nodes(&mut services, &[ip(lost)]);
            services[0].backends.iter().map(|backend| backend.drain).collect::<Vec<_>>()
        };
        assert_eq!(drained(&[("10.0.1.1", false), ("10.0.1.2", false)], "10.0.1.1"), [true, false]);
        assert_eq!(drained(&[("fd00::1", false), ("fd00::2", false)], "10.0.1.2"), [false, true]);
        assert_eq!(drained(&[("10.0.1.1", false), ("10.0.1.2", true)], "10.0.1.1"), [false, true]);
        assert_eq!(drained(&[("10.0.1.1", false), ("10.0.1.2", false)], "10.0.9.9"), [false, false]);
    }

    #[test]
    fn only_a_node_that_drained_before_it_went_has_terminated() {
        let before = service(&[("10.0.1.1", true), ("10.0.1.2", false), ("10.0.1.3", true)]);
        let expected = (before.key(), before.backend_id(&before.backends[0]));
        let after = on_two_nodes(vec![service(&[("10.0.1.3", true)])]);
        assert_eq!(after.terminated_since(&on_two_nodes(vec![before])), [expected]);
    }

    #[test]
    fn services_and_node_survive_a_restart() {
        let (directory, mut config) = (tempfile::tempdir().unwrap(), small(""));
        config.member.state_dir = Some(directory.path().to_owned());
        let store = StateDirectory::open(&config, &Problems::default()).unwrap();
        assert_eq!((store.kubernetes_services(), store.node_defaults("node1")), (None, None));

        // The unspecified address is how the controller admits no client.
        let closed =
            ServiceSpec { allowed_sources: vec![ip("0.0.0.0").into()], affinity: Some(32), ..service(&[]) };
        let kubernetes = on_two_nodes(vec![closed, service(&[("10.0.1.1", true)]).with_port(81)]);
        let node =
            NodeDefaults { address: ip("10.0.1.1"), seeds: vec![ip("10.0.1.2")], site: "east".to_owned() };
        store.save_kubernetes_services(&kubernetes).unwrap();
        store.save_node_defaults("node1", &node).unwrap();
        assert_eq!(store.kubernetes_services(), Some(kubernetes));
        assert_eq!((store.node_defaults("node1"), store.node_defaults("node2")), (Some(node), None));
    }
}
