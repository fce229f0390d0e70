//! A Node. Nothing here changes with its heartbeat.

use std::net::IpAddr;

use k8s_openapi::api::core::v1 as api;

use super::{created, parse_address};

const EXCLUDED_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The cluster autoscaler sets this taint before it deletes a node.
const DELETION_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    /// The internal addresses, followed by the external ones.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) zone: String,
    pub(crate) state: NodeState,
    /// True if a label excludes the node from load balancers. As in Kubernetes, the value is ignored.
    pub(crate) is_excluded: bool,
    pub(crate) created: i64,
}

/// A node's fitness for new connections. A cordoned node is `Ready`, because its pods and kube-proxy still run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeState {
    Ready,
    /// The node is about to be deleted.
    Leaving,
    NotReady,
}

impl Node {
    pub(crate) fn read(node: api::Node) -> Self {
        let created = created(&node.metadata);
        let mut labels = node.metadata.labels.unwrap_or_default();
        let status = node.status.unwrap_or_default();
        let of_type = |kind: &'static str| {
            let entries = status.addresses.iter().flatten().filter(move |entry| entry.type_ == kind);
            entries.filter_map(|entry| parse_address(&entry.address))
        };
        let mut conditions = status.conditions.iter().flatten();
        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let state = if !conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True") {
            NodeState::NotReady
        } else if node.metadata.deletion_timestamp.is_some()
            || taints.any(|taint| taint.key == DELETION_TAINT)
        {
            NodeState::Leaving
        } else {
            NodeState::Ready
        };
        Self {
            addresses: of_type("InternalIP").chain(of_type("ExternalIP")).collect(),
            is_excluded: labels.contains_key(EXCLUDED_LABEL),
            zone: labels.remove(ZONE_LABEL).unwrap_or_default(),
            state,
            created,
        }
    }
}
