//! Creates the benchmark's Nodes, Services and EndpointSlices. Services have no selector, so they need no pods.

use std::net::{IpAddr, Ipv4Addr};

use phalanx_integration::ip;
use phalanx_integration::kubernetes::{Api, Cluster, INITIAL_NODES, Network, items};
use serde_json::{Value, json};

/// The number of endpoints of each Service. They are on different nodes.
pub(crate) const ENDPOINTS: usize = 10;
/// The port of all Services and endpoints.
pub(crate) const PORT: u16 = 8000;
/// The addresses of the Services. The LAN's own subnet is too small for them.
const POOL: &str = "198.18.0.0/20";
/// The host number of the first node that exists only as an address.
const FIRST_SIMULATED: u8 = 100;

const SERVICES: &str = "/api/v1/namespaces/default/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

/// Makes the pool a second subnet of the LAN, and returns its configuration.
pub(crate) fn add_pool(network: &Network) -> String {
    ip(&network.router.netns, &format!("route add {POOL} dev lan"));
    for host in network.nodes.iter().map(|node| &**node).chain([&network.outside]) {
        ip(&host.netns, &format!("route add {POOL} dev eth0"));
    }
    format!("\n[[kubernetes.pool]]\nname = \"bench\"\naddresses = [\"{POOL}\"]\n")
}

/// A Node's name and address.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
}

/// Adds Nodes until there are `count`, and returns all. The added ones run nothing, and a spare host answers ARP for them.
pub(crate) fn add_nodes(cluster: &Cluster, count: u8) -> Vec<Node> {
    let (real, spare) = cluster.network.nodes.split_at(INITIAL_NODES);
    let simulated = (FIRST_SIMULATED..).take(usize::from(count) - INITIAL_NODES).map(|number| {
        let (name, [address, _]) = (format!("node{number}"), Network::lan_addresses(number));
        ip(&spare[0].netns, &format!("address add {address}/24 dev eth0"));
        let status = json!({
            "addresses": [{"type": "InternalIP", "address": address}],
            "conditions": [{"type": "Ready", "status": "True"}],
        });
        cluster.api.create("/api/v1/nodes", &json!({"metadata": {"name": name}, "status": status}));
        Node { name, address }
    });
    real.iter().map(|host| Node { name: host.name.clone(), address: host.v4 }).chain(simulated).collect()
}

/// Returns the endpoints of the Service with this number. Those on the node with the address `unready` are not ready.
pub(crate) fn endpoints(service: usize, nodes: &[Node], unready: Option<IpAddr>) -> Value {
    let endpoint = |number: usize| {
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(10, 244, 100, 1).to_bits() + number as u32);
        let node = &nodes[(number + service) % nodes.len()];
        let is_ready = Some(node.address) != unready;
        json!({
            "addresses": [address],
            "conditions": {"ready": is_ready, "serving": is_ready, "terminating": false},
            "nodeName": node.name,
            "targetRef": {"kind": "Pod", "namespace": "default", "name": format!("pod{number}")},
        })
    };
    (service * ENDPOINTS..).take(ENDPOINTS).map(endpoint).collect()
}

/// Creates the EndpointSlice of the Service `name`, with the same name.
pub(crate) fn create_slice(api: &Api, name: &str, endpoints: &Value) {
    let slice = json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4",
        "ports": [{"name": "", "port": PORT}],
        "endpoints": endpoints,
    });
    api.create(SLICES, &slice);
}

pub(crate) fn set_endpoints(api: &Api, name: &str, endpoints: &Value) {
    api.patch(&format!("{SLICES}/{name}"), &json!({"endpoints": endpoints}));
}

/// Creates a Service with this `externalTrafficPolicy`.
pub(crate) fn create_service(api: &Api, name: &str, policy: &str) {
    let spec = json!({
        "type": "LoadBalancer",
        "loadBalancerClass": "phalanx",
        "allocateLoadBalancerNodePorts": false,
        "externalTrafficPolicy": policy,
        "ports": [{"port": PORT}],
    });
    let metadata = json!({"name": name, "annotations": {"phalanx/pool": "bench"}});
    api.create(SERVICES, &json!({"metadata": metadata, "spec": spec}));
}

/// Returns the address in a Service's status.
pub(crate) fn address(api: &Api, name: &str) -> Option<IpAddr> {
    let service = api.get(&format!("{SERVICES}/{name}"));
    items(&service["status"]["loadBalancer"]["ingress"]).first()?["ip"].as_str()?.parse().ok()
}

/// Sets or removes the label that excludes a node from all load balancers.
pub(crate) fn set_excluded(api: &Api, node: &Node, is_excluded: bool) {
    let labels =
        json!({"node.kubernetes.io/exclude-from-external-load-balancers": is_excluded.then_some("")});
    api.patch(&format!("/api/v1/nodes/{}", node.name), &json!({"metadata": {"labels": labels}}));
}
