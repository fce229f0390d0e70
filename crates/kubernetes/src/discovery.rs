//! Derives a member's address, seeds and site from the Nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube::Api;
use phalanx_config::{KubernetesConfig, MAX_SEEDS};
use serde::{Deserialize, Serialize};

use crate::objects::{Family, Key, Node};
use crate::{Error, client, watch};

/// The time limit of [`discover`].
const TIMEOUT: Duration = Duration::from_secs(10);

/// The settings of the member on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// The node's first internal address, or else its first external one.
    pub address: IpAddr,
    /// The addresses of the oldest nodes in the same family, in ascending order. Not all of them need run a member.
    pub seeds: Vec<IpAddr>,
    /// The node's zone, which may be empty.
    pub site: String,
}

/// Asks the API server once for the settings of the member on `node`.
pub async fn discover(config: &KubernetesConfig, node: &str) -> Result<NodeIdentity, Error> {
    let list = watch::list(Api::all(client::connect(config)?), Node::read);
    let nodes = tokio::time::timeout(TIMEOUT, list).await.map_err(|_| client::no_reply(TIMEOUT))??;
    identity(&nodes, node).ok_or_else(|| Error::UnknownNode(node.to_owned()))
}

/// Of any two members, the one that lists the Nodes later finds the other among its seeds. In a cluster with more nodes
/// than seeds, both find the same oldest nodes.
pub(crate) fn identity(nodes: &BTreeMap<Key, Node>, name: &str) -> Option<NodeIdentity> {
    let own = nodes.get(&Key::of_node(name))?;
    let address = *own.addresses.first()?;
    let mut by_age: Vec<&Node> = nodes.values().collect();
    by_age.sort_by_key(|node| node.created);
    let seeds = by_age.into_iter().filter_map(|node| Family::of(address).first_in(&node.addresses));
    let seeds: BTreeSet<IpAddr> = seeds.take(MAX_SEEDS).collect();
    Some(NodeIdentity { address, seeds: seeds.into_iter().collect(), site: own.zone.clone() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{Site, ip, node, with};

    #[test]
    fn identity_comes_from_the_internal_address_and_the_zone() {
        let mut site = Site::new(&[]);
        let addresses = json!([
            {"type": "Hostname", "address": "node2"},
            {"type": "ExternalIP", "address": "198.51.100.2"},
            {"type": "InternalIP", "address": "fd00::2"},
        ]);
        let labels = json!({"topology.kubernetes.io/zone": "east"});
        site.put(with(node(2), json!({"metadata": {"labels": labels}, "status": {"addresses": addresses}})));
        site.put(with(node(3), json!({"status": {"addresses": []}})));
        let of = |name| identity(&site.cluster.nodes.objects, name);
        let seeds = vec![ip("fd00::1"), ip("fd00::2")];
        assert_eq!(of("node2"), Some(NodeIdentity { address: ip("fd00::2"), seeds, site: "east".into() }));
        assert_eq!((of("node3"), of("node4")), (None, None));
    }

    #[test]
    fn large_cluster_has_its_oldest_nodes_as_seeds() {
        let mut site = Site::new(&[]);
        for number in 1..=300 {
            let created = if number <= 44 { "2026-06-01T00:00:00Z" } else { "2026-01-01T00:00:00Z" };
            site.put(with(node(number), json!({"metadata": {"creationTimestamp": created}})));
        }
        let seeds = |name| identity(&site.cluster.nodes.objects, name).unwrap().seeds;
        assert_eq!(seeds("node1"), seeds("node300"));
        assert_eq!((seeds("node1").len(), seeds("node1")[0]), (MAX_SEEDS, ip("10.0.0.45")));
    }
}
