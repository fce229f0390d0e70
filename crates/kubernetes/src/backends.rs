//! Chooses the nodes that are the backends of one port of a Service, and their weights.

use std::collections::HashMap;
use std::net::IpAddr;

use phalanx_config::{BackendSpec, DEFAULT_WEIGHT, MAX_WEIGHT, Protocol};
use phalanx_flow::Method;

use crate::objects::{EndpointSlice, EndpointState, Family, Node, NodeState};

/// A node that can receive a Service's packets.
pub(crate) struct Candidate<'a> {
    pub(crate) node: &'a Node,
    /// The best state among the node's endpoints.
    pub(crate) state: EndpointState,
    pub(crate) weight: u32,
}

impl<'a> Candidate<'a> {
    /// With policy `Cluster`, every node reaches every endpoint.
    pub(crate) const fn for_any_endpoint(node: &'a Node) -> Self {
        Self { node, state: EndpointState::Ready, weight: DEFAULT_WEIGHT }
    }

    /// Only the candidates of the lowest rank take new connections, and one without a rank never does. Nodes that are
    /// not ready come last instead of never, because a fault of the control plane can mark all nodes so.
    fn rank(&self) -> Option<(bool, EndpointState)> {
        let is_usable = !self.node.is_excluded && self.state != EndpointState::NotServing;
        is_usable.then_some((self.node.state != NodeState::Ready, self.state))
    }

    /// Returns true if the node can still deliver the datagrams of existing flows. kube-proxy forgets the UDP flows of
    /// an endpoint that stops serving.
    fn delivers_datagrams(&self) -> bool {
        self.state != EndpointState::NotServing && self.node.state != NodeState::NotReady
    }
}

/// Returns, for each node with an endpoint for the port, the best state of its endpoints and how many have that state.
/// These are the endpoints that its kube-proxy uses with policy `Local`.
pub(crate) fn local_endpoints<'a>(
    slices: &[&'a EndpointSlice],
    family: Family,
    port_name: &str,
) -> HashMap<&'a str, (EndpointState, u32)> {
    let slices = slices.iter().filter(|slice| slice.family == family);
    let slices = slices.filter(|slice| slice.ports.iter().any(|name| name == port_name));
    let mut endpoints: Vec<(&str, IpAddr, EndpointState)> =
        slices.flat_map(|slice| &slice.endpoints).map(|one| (&*one.node, one.address, one.state)).collect();
    // An endpoint that moves between slices is briefly in both.
    endpoints.sort_unstable();
    endpoints.dedup_by_key(|(node, address, _)| (*node, *address));
    let mut nodes = HashMap::new();
    for (node, _, state) in endpoints {
        let best = nodes.entry(node).or_insert((state, 0));
        if state < best.0 {
            *best = (state, 0);
        }
        best.1 += u32::from(state == best.0);
    }
    nodes
}

/// Returns the backends in the order of their addresses. A candidate that takes no new connections drains. For UDP it
/// is left out if it cannot deliver, because only that moves its flows to another backend.
pub(crate) fn select(
    candidates: &[Candidate<'_>],
    family: Family,
    protocol: Protocol,
    method: Method,
) -> Vec<BackendSpec> {
    let reachable = || candidates.iter().filter_map(|one| Some((one, address(one.node, family, method)?)));
    let best = reachable().filter_map(|(candidate, _)| candidate.rank()).min();
    let backends = reachable().filter_map(|(candidate, address)| {
        let drain = best.is_none() || candidate.rank() != best;
        (!drain || protocol == Protocol::Tcp || candidate.delivers_datagrams()).then(|| BackendSpec {
            address,
            port: None,
            name: String::new(),
            weight: candidate.weight.min(MAX_WEIGHT),
            drain,
            spare: false,
            site: candidate.node.zone.clone(),
            health: None,
        })
    });
    let mut backends: Vec<BackendSpec> = backends.collect();
    // The Node of a replaced machine may still exist, with the address of its successor.
    backends.sort_by(|a, b| {
        (a.address, a.drain, a.weight, &a.site).cmp(&(b.address, b.drain, b.weight, &b.site))
    });
    backends.dedup_by_key(|backend| backend.address);
    backends
}

/// Returns the address at which a node receives the packets of a VIP in `family`. Only a tunnel can cross families.
fn address(node: &Node, family: Family, method: Method) -> Option<IpAddr> {
    let is_tunnel = matches!(method, Method::IpIp | Method::Gue);
    family.first_in(&node.addresses).or_else(|| node.addresses.first().copied().filter(|_| is_tunnel))
}
