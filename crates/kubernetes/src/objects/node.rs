//! A Node. Nothing here changes with its heartbeat.

use std::net::IpAddr;

use k8s_openapi::api::core::v1 as api;
use phalanx_config::Labels;

use super::{created, parse_address};

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The cluster autoscaler sets this taint before it deletes a node.
const DELETION_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    /// The internal addresses, followed by the external ones.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) zone: String,
    pub(crate) state: NodeState,
    pub(crate) is_network_unavailable: bool,
    pub(crate) labels: Labels,
    pub(crate) created: i64,
}

/// A node's fitness for new connections. A cordoned node is `Ready`, because its pods and kube-proxy still run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NodeState {
    Ready,
    /// The node still serves its flows, but is about to be deleted, or its rules may be outdated.
    Impaired,
    NotReady,
}

impl Node {
    pub(crate) fn read(node: api::Node) -> Self {
        let created = created(&node.metadata);
        let labels = node.metadata.labels.unwrap_or_default();
        let status = node.status.unwrap_or_default();
        let of_type = |kind: &'static str| {
            let entries = status.addresses.iter().flatten().filter(move |entry| entry.type_ == kind);
            entries.filter_map(|entry| parse_address(&entry.address))
        };
        let holds =
            |kind| status.conditions.iter().flatten().any(|one| one.type_ == kind && one.status == "True");
        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let state = if !holds("Ready") || holds("NetworkUnavailable") {
            NodeState::NotReady
        } else if node.metadata.deletion_timestamp.is_some()
            || taints.any(|taint| taint.key == DELETION_TAINT)
        {
            NodeState::Impaired
        } else {
            NodeState::Ready
        };
        Self {
            addresses: of_type("InternalIP").chain(of_type("ExternalIP")).collect(),
            zone: labels.get(ZONE_LABEL).cloned().unwrap_or_default(),
            is_network_unavailable: holds("NetworkUnavailable"),
            labels,
            state,
            created,
        }
    }
}
