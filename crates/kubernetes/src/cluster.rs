//! This member's copy of the cluster's Services, EndpointSlices and Nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crate::node_health::{Checked, Failing};
use crate::objects::{EndpointSlice, EndpointState, Key, Node, Service};

/// A change of the objects of one kind.
pub(crate) enum Update<T> {
    /// A complete list, which replaces all objects at once.
    List(BTreeMap<Key, T>),
    /// One object, or `None` if it was deleted or no longer matters.
    Object(Key, Option<T>),
}

/// The objects of one kind.
#[derive(Debug)]
pub(crate) struct Store<T> {
    pub(crate) objects: BTreeMap<Key, T>,
    is_listed: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Cluster {
    pub(crate) services: Store<Service>,
    pub(crate) slices: Store<EndpointSlice>,
    pub(crate) nodes: Store<Node>,
    /// The result of this member's checks of the nodes.
    pub(crate) failing: Failing,
    /// The same for the Services' own health ports.
    pub(crate) failing_for_service: Failing,
    /// Those of the Services' health ports that have a result.
    pub(crate) checked_for_service: Checked,
    /// This member's term as the allocator when the last list of Services was requested.
    pub(crate) listed_in_term: u64,
}

impl<T> Default for Store<T> {
    fn default() -> Self {
        Self { objects: BTreeMap::new(), is_listed: false }
    }
}

impl<T: PartialEq> Store<T> {
    /// Returns true for a list, or if an object changed that `matters` before or after the change.
    fn apply(&mut self, update: Update<T>, matters: impl Fn(&T) -> bool) -> bool {
        match update {
            Update::List(objects) => {
                *self = Self { objects, is_listed: true };
                true
            }
            Update::Object(key, new) => {
                let old = self.objects.remove(&key);
                let is_relevant = old != new && old.iter().chain(&new).any(matters);
                self.objects.extend(new.map(|new| (key, new)));
                is_relevant
            }
        }
    }
}

/// Each `update_*` returns false if the update cannot affect any service or allocation.
impl Cluster {
    /// `term` is this member's term when the watch began.
    pub(crate) fn update_services(&mut self, update: Update<Service>, term: u64) -> bool {
        if matches!(update, Update::List(_)) {
            self.listed_in_term = term;
        }
        self.services.apply(update, |_| true)
    }

    pub(crate) fn update_slices(&mut self, update: Update<EndpointSlice>) -> bool {
        let services = &self.services.objects;
        self.slices.apply(update, |slice| {
            services
                .get(&slice.service)
                .is_some_and(|service| service.is_ours || !service.external_ips.is_empty())
        })
    }

    pub(crate) fn update_nodes(&mut self, update: Update<Node>) -> bool {
        self.nodes.apply(update, |_| true)
    }

    /// Returns true once every kind has been listed. Until then, a missing object may well exist.
    pub(crate) const fn is_complete(&self) -> bool {
        self.services.is_listed && self.slices.is_listed && self.nodes.is_listed
    }

    /// Returns the Services that this controller serves.
    pub(crate) fn own_services(&self) -> impl Iterator<Item = &Service> {
        self.services.objects.values().filter(|service| service.is_ours)
    }

    /// Returns the health port of each Service with policy `Local`, on each node that has one of its ready pods.
    pub(crate) fn service_health_ports(&self) -> BTreeSet<SocketAddr> {
        let mut targets = BTreeSet::new();
        for slice in self.slices.objects.values() {
            let service = self.services.objects.get(&slice.service).filter(|service| service.is_ours);
            let Some(port) = service.and_then(|service| service.health_port) else { continue };
            let ready = slice.endpoints.iter().filter(|endpoint| endpoint.state == EndpointState::Ready);
            let nodes = ready.filter_map(|endpoint| self.nodes.objects.get(&Key::of_node(&endpoint.node)));
            targets.extend(nodes.filter_map(|node| Some(SocketAddr::new(*node.addresses.first()?, port))));
        }
        targets
    }

    /// Returns the name of the node that has `address`.
    pub(crate) fn node_with(&self, address: IpAddr) -> Option<&str> {
        let mut nodes = self.nodes.objects.iter();
        nodes.find(|(_, node)| node.addresses.contains(&address)).map(|(key, _)| key.name.as_str())
    }

    /// Returns true if this is the latest known version of the Service.
    pub(crate) fn has_version(&self, key: &Key, version: &str) -> bool {
        self.services.objects.get(key).is_some_and(|service| service.version == version)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{Site, local, node, service, slice, with};

    #[test]
    fn only_relevant_changes_are_reported() {
        let mut site = Site::new(&["192.0.2.0/28"]);
        let heartbeat = |time: &str, status: &str| {
            let condition = json!({"type": "Ready", "status": status, "lastHeartbeatTime": time});
            with(
                node(4),
                json!({"metadata": {"resourceVersion": time}, "status": {"conditions": [condition]}}),
            )
        };
        assert!(site.put(heartbeat("2026-01-01T00:00:00Z", "True")));
        assert!(!site.put(heartbeat("2026-01-01T00:00:10Z", "True")));
        assert!(site.put(heartbeat("2026-01-01T00:00:10Z", "Unknown")));

        assert!(!site.put(with(service("internal"), json!({"spec": {"type": "ClusterIP"}}))));
        assert!(site.put(service("cluster")) && site.put(local("web")));
        for (name, is_relevant) in [("internal", false), ("cluster", true), ("web", true)] {
            assert_eq!(site.put(slice(name, "a", &[(1, 1, "ready")])), is_relevant, "{name}");
        }
        assert!(!site.put(slice("web", "a", &[(1, 1, "ready")])));
        assert!(site.put(with(local("web"), json!({"spec": {"type": "NodePort"}}))));
    }

    #[test]
    fn cluster_is_complete_after_three_lists() {
        let mut cluster = Cluster::default();
        cluster.update_services(Update::List(BTreeMap::new()), 0);
        cluster.update_nodes(Update::List(BTreeMap::new()));
        assert!(!cluster.is_complete());
        assert!(cluster.update_slices(Update::List(BTreeMap::new())) && cluster.is_complete());
    }
}
