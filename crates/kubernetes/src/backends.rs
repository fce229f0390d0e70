//! Chooses the nodes that are the backends of one port of a Service, and their weights.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use phalanx_config::{BackendSpec, DEFAULT_WEIGHT, KubernetesConfig, MAX_WEIGHT, Protocol};
use phalanx_flow::Method;

use crate::Observations;
use crate::cluster::Cluster;
use crate::objects::{Endpoint, EndpointSlice, EndpointState, Family, Key, Node, NodeState};

/// A node, with all that is known of its fitness.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) name: &'a str,
    node: &'a Node,
    state: NodeState,
    is_excluded: bool,
    /// The Service's health port has no result yet, so kube-proxy may not know the node's first pod.
    is_unchecked: bool,
}

impl<'a> Target<'a> {
    /// Returns all nodes, by name.
    pub(crate) fn all(
        cluster: &'a Cluster,
        config: &KubernetesConfig,
        observed: &Observations,
    ) -> HashMap<&'a str, Self> {
        let target = |(key, node): (&'a Key, &'a Node)| {
            let is_among =
                |members: &BTreeSet<IpAddr>| node.addresses.iter().any(|own| members.contains(own));
            let lacks_tunnel_end = observed.tunnel_ends.as_ref().is_some_and(|members| !is_among(members));
            let checked = node.addresses.first().and_then(|address| {
                cluster.failing.get(&(*address, config.node_health_port).into()).copied()
            });
            let impaired =
                (lacks_tunnel_end || is_among(&observed.stale_members)).then_some(NodeState::Impaired);
            let state = checked.into_iter().chain(impaired).fold(node.state, NodeState::max);
            let (name, is_excluded) = (key.name.as_str(), config.excludes(&node.labels));
            (name, Self { name, node, state, is_excluded, is_unchecked: false })
        };
        cluster.nodes.objects.iter().map(target).collect()
    }

    /// Returns the node as one Service sees it, whose health port may say that the node cannot deliver to its pods. That only
    /// drains the node, because its open connections and flows may well work. `best` is the best state of its endpoints.
    pub(crate) fn for_service(
        self,
        health_port: Option<u16>,
        best: EndpointState,
        cluster: &Cluster,
    ) -> Self {
        let target = self.node.addresses.first().copied().zip(health_port);
        let is_failing =
            target.is_some_and(|target| cluster.failing_for_service.contains_key(&target.into()));
        Self {
            is_unchecked: best == EndpointState::Ready
                && target.is_some_and(|target| !cluster.checked_for_service.contains(&target.into())),
            state: self.state.max(if is_failing { NodeState::Impaired } else { NodeState::Ready }),
            ..self
        }
    }

    /// Returns the address at which the node receives the packets of a VIP in `family`. Only a tunnel can cross families.
    fn address(&self, family: Family, method: Method) -> Option<IpAddr> {
        let (addresses, is_tunnel) = (&self.node.addresses, matches!(method, Method::IpIp | Method::Gue));
        family.first_in(addresses).or_else(|| addresses.first().copied().filter(|_| is_tunnel))
    }

    /// Returns true if `l2` cannot take the packets of a VIP in `family` to the node.
    pub(crate) fn is_behind_router(&self, family: Family, observed: &Observations) -> bool {
        self.address(family, Method::L2).is_some_and(|address| observed.behind_router.contains(&address))
    }
}

/// A node that can receive a Service's packets.
pub(crate) struct Candidate<'a> {
    pub(crate) target: Target<'a>,
    /// The best state among the node's endpoints.
    pub(crate) state: EndpointState,
    pub(crate) weight: u32,
}

impl<'a> Candidate<'a> {
    /// With policy `Cluster`, every node reaches every endpoint. But a node without a ready one ranks like one whose
    /// pods terminate, so that its faults do not affect the Service.
    pub(crate) const fn for_any_endpoint(target: Target<'a>, has_ready_endpoint: bool) -> Self {
        let state = if has_ready_endpoint { EndpointState::Ready } else { EndpointState::Terminating };
        Self { target, state, weight: DEFAULT_WEIGHT }
    }

    /// Only the candidates of the lowest rank take new connections, and one without a rank never does. Nodes that are
    /// not ready come last instead of never, because a fault of the control plane can mark all nodes so.
    fn rank(&self) -> Option<(NodeState, bool, EndpointState)> {
        let is_usable = !self.target.is_excluded && self.state != EndpointState::NotServing;
        is_usable.then_some((self.target.state, self.target.is_unchecked, self.state))
    }

    /// Returns true if the node can still deliver the datagrams of existing flows. kube-proxy forgets the UDP flows of
    /// an endpoint that stops serving.
    fn delivers_datagrams(&self) -> bool {
        self.state != EndpointState::NotServing && self.target.state != NodeState::NotReady
    }
}

/// Returns, for each node with an endpoint for the port, the best state of its endpoints and how many have that state.
/// These are the endpoints that its kube-proxy uses with policy `Local`.
pub(crate) fn local_endpoints<'a>(
    slices: &[&'a EndpointSlice],
    family: Family,
    port_name: &str,
) -> HashMap<&'a str, (EndpointState, u32)> {
    let mut endpoints: Vec<(&str, IpAddr, EndpointState)> =
        endpoints(slices, family, port_name).map(|one| (&*one.node, one.address, one.state)).collect();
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

/// Returns the node of each endpoint for the port that is terminating or unready.
pub(crate) fn nodes_with_unready<'a>(
    slices: &[&'a EndpointSlice],
    family: Family,
    port_name: &str,
) -> impl Iterator<Item = &'a str> {
    endpoints(slices, family, port_name).filter(|one| one.state != EndpointState::Ready).map(|one| &*one.node)
}

fn endpoints<'a>(
    slices: &[&'a EndpointSlice],
    family: Family,
    port_name: &str,
) -> impl Iterator<Item = &'a Endpoint> {
    let slices = slices.iter().copied().filter(move |slice| slice.family == family);
    slices
        .filter(move |slice| slice.ports.iter().any(|name| name == port_name))
        .flat_map(|slice| &slice.endpoints)
}

/// Returns the backends in the order of their addresses. A candidate that takes no new connections drains. For UDP it
/// is left out if it cannot deliver, because only that moves its flows to another backend.
pub(crate) fn select(
    candidates: &[Candidate<'_>],
    family: Family,
    protocol: Protocol,
    method: Method,
) -> Vec<BackendSpec> {
    let reachable = || candidates.iter().filter_map(|one| Some((one, one.target.address(family, method)?)));
    let best = reachable().filter_map(|(candidate, _)| candidate.rank()).min();
    let backends = reachable().filter_map(|(candidate, address)| {
        let drain = best.is_none() || candidate.rank() != best;
        (!drain || protocol == Protocol::Tcp || candidate.delivers_datagrams()).then(|| BackendSpec {
            weight: candidate.weight.min(MAX_WEIGHT),
            drain,
            site: candidate.target.node.zone.clone(),
            ..BackendSpec::new(address)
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
