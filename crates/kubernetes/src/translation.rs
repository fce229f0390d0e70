//! Turns each address and port of a Service into a `ServiceSpec`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::Hasher;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use phalanx_config::{KubernetesConfig, Protocol, ServiceSpec};
use siphasher::sip::SipHasher24;

use crate::Observations;
use crate::backends::{self, Candidate, Target};
use crate::cluster::Cluster;
use crate::objects::{EndpointSlice, EndpointState, Family, Key, NamedPort, PortErrors, Service};
use crate::report::{Reason, Report};

#[cfg(test)]
mod tests;

/// The longest name that a service may have.
const MAX_NAME: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Translation<'a> {
    /// The services, in the order of their names.
    pub(crate) services: Vec<ServiceSpec>,
    /// What cannot be served.
    pub(crate) reports: Vec<Report>,
    pub(crate) port_errors: HashMap<&'a Key, PortErrors>,
    /// The TCP services that have a terminating or unready pod whose connections may pass through this member's node.
    pub(crate) terminating_here: BTreeSet<SocketAddr>,
    /// The addresses of which no Service has a serving endpoint.
    pub(crate) without_endpoints: BTreeSet<IpAddr>,
}

pub(crate) fn translate<'a>(
    cluster: &'a Cluster,
    vips: &BTreeMap<&Key, Vec<IpAddr>>,
    config: &KubernetesConfig,
    observed: &Observations,
) -> Translation<'a> {
    let nodes = Target::all(cluster, config, observed);
    let mut translator = Translator {
        config,
        observed,
        cluster,
        nodes,
        slices: HashMap::new(),
        with_endpoints: BTreeSet::new(),
        result: Translation::default(),
    };
    for slice in cluster.slices.objects.values() {
        translator.slices.entry(&slice.service).or_default().push(slice);
    }
    for service in cluster.own_services() {
        if let Some(message) = &service.source_range_error {
            translator.report(service, Reason::InvalidSourceRange, message.clone());
        }
        for named in &service.ports {
            let (number, protocol_name) = (named.port.number, &named.port.protocol);
            if named.port.supported_protocol().is_none() {
                let message =
                    format!("port {number}/{protocol_name} is not served: only TCP and UDP are supported");
                translator.report(service, Reason::UnsupportedProtocol, message);
            }
            for vip in vips.get(&service.key).into_iter().flatten() {
                if let Some(reason) = translator.add(service, &service.key, *vip, named) {
                    let errors = translator.result.port_errors.entry(&service.key).or_default();
                    errors.insert((*vip, named.port.clone()), reason.port_error());
                }
            }
        }
    }
    let served: BTreeSet<IpAddr> = vips.values().flatten().copied().collect();
    translator.add_external_ips(cluster, &served);
    translator.result.without_endpoints = &served - &translator.with_endpoints;
    translator.result.services.sort_by(|a, b| a.name.cmp(&b.name));
    translator.result
}

/// The best state of each node's endpoints, and their number.
type Endpoints<'a> = HashMap<&'a str, (EndpointState, u32)>;

struct Translator<'a, 'b> {
    config: &'b KubernetesConfig,
    observed: &'b Observations,
    cluster: &'a Cluster,
    nodes: HashMap<&'a str, Target<'a>>,
    with_endpoints: BTreeSet<IpAddr>,
    /// The slices of each Service.
    slices: HashMap<&'a Key, Vec<&'a EndpointSlice>>,
    result: Translation<'a>,
}

impl<'a> Translator<'a, '_> {
    /// Adds the free ports of the Services that have a VIP among their external IPs. Members take all packets to a VIP, so
    /// kube-proxy would get none for those ports otherwise. A pool's `namespaces` applies as it does to an allocation.
    fn add_external_ips(&mut self, cluster: &Cluster, vips: &BTreeSet<IpAddr>) {
        let reports = self.result.reports.len();
        let mut services: Vec<&Service> =
            cluster.services.objects.values().filter(|service| !service.external_ips.is_empty()).collect();
        services.sort_by_key(|service| service.seniority());
        for service in services {
            for (number, vip) in service.external_ips.iter().enumerate().filter(|(_, vip)| vips.contains(vip))
            {
                let mut pools = self.config.pools.iter();
                if pools.any(|pool| pool.contains(*vip) && !pool.admits(&service.key.namespace)) {
                    continue;
                }
                let key =
                    Key { name: format!("{}.external{number}", service.key.name), ..service.key.clone() };
                for named in &service.ports {
                    let port = (*vip, named.port.number, named.port.supported_protocol());
                    if self
                        .result
                        .services
                        .iter()
                        .all(|spec| (spec.address, spec.port, Some(spec.protocol)) != port)
                    {
                        self.add(service, &key, *vip, named);
                    }
                }
            }
        }
        // Their state is not this load balancer's to report.
        self.result.reports.truncate(reports);
    }

    /// Adds the service of one port on one address, named after `key`. Returns the reason if that answers no client.
    fn add(&mut self, service: &Service, key: &Key, vip: IpAddr, named: &NamedPort) -> Option<Reason> {
        let Some(protocol) = named.port.supported_protocol() else {
            return Some(Reason::UnsupportedProtocol);
        };
        let (socket, family, method) =
            (SocketAddr::new(vip, named.port.number), Family::of(vip), self.config.method);
        let slices = self.slices.get(&service.key).map_or(&[][..], Vec::as_slice);
        let endpoints = backends::local_endpoints(slices, family, &named.name);
        let has_endpoints = endpoints.values().any(|(state, _)| *state != EndpointState::NotServing);
        if has_endpoints {
            self.with_endpoints.insert(vip);
        }
        let passes_here =
            |node| self.config.node.as_deref().is_some_and(|own| !service.is_local || own == node);
        if protocol == Protocol::Tcp
            && backends::nodes_with_unready(slices, family, &named.name).any(passes_here)
        {
            self.result.terminating_here.insert(socket);
        }
        let candidates = self.candidates(service, family, &endpoints);
        let sources = allowed_sources(service, family);
        let spec = ServiceSpec {
            affinity: service.affinity.map(|_| IpNet::from(vip).max_prefix_len()),
            affinity_timeout: service.affinity,
            allowed_sources: sources.clone().unwrap_or_else(|| vec![nobody(family)]),
            backends: backends::select(&candidates, family, protocol, method),
            ..ServiceSpec::new(name(key, socket, protocol), socket, protocol, method)
        };
        let fault = if let Some(why) = self.observed.left_out.get(&spec.name) {
            Some((Reason::NotInForce, why.clone()))
        } else if service.source_range_error.is_some() && sources.is_none() {
            self.result.services.push(spec);
            return Some(Reason::InvalidSourceRange);
        } else if sources.is_none() {
            let all = if family == Family::V4 { "0.0.0.0/0" } else { "::/0" };
            let message = format!(
                "{vip} admits no client, because loadBalancerSourceRanges has no {family} range: add one, or {all} to admit all"
            );
            Some((Reason::NoSourceRange, message))
        } else if !has_endpoints {
            let message = format!("port {}/{} has no ready pod", named.port.number, named.port.protocol);
            Some((Reason::NoEndpoints, message))
        } else if spec.backends.iter().all(|backend| backend.drain) {
            let message = format!(
                "no node takes new connections to {vip}: each one that could has no {family} address on the members' \
                 segment, or has the label {}",
                KubernetesConfig::EXCLUSION_LABEL
            );
            Some((Reason::NoEligibleNode, message))
        } else {
            None
        };
        self.result.services.push(spec);
        let (reason, message) = fault?;
        self.report(service, reason, message);
        Some(reason)
    }

    fn candidates(
        &mut self,
        service: &Service,
        family: Family,
        endpoints: &Endpoints<'_>,
    ) -> Vec<Candidate<'a>> {
        // Without a port for the nodes, no port is checked.
        let health_port = service.health_port.filter(|_| self.config.node_health_port != 0);
        let mut candidates: Vec<Candidate<'a>> = if service.is_local {
            let local = |(node, &(state, weight))| {
                Some(Candidate {
                    target: self.nodes.get(node)?.for_service(health_port, state, self.cluster),
                    state,
                    weight,
                })
            };
            endpoints.iter().map(|(node, endpoints)| (*node, endpoints)).filter_map(local).collect()
        } else {
            let is_ready =
                |node| endpoints.get(node).is_some_and(|(state, _)| *state == EndpointState::Ready);
            self.nodes.values().map(|node| Candidate::for_any_endpoint(*node, is_ready(node.name))).collect()
        };
        let observed = self.observed;
        let unreachable =
            candidates.extract_if(.., |candidate| candidate.target.is_behind_router(family, observed));
        // With policy `Cluster`, the other nodes forward to its pods.
        for lost in
            unreachable.filter(|candidate| service.is_local && candidate.state == EndpointState::Ready)
        {
            let message = format!(
                "the pods on node {} get no traffic, because that node is behind a router: set kubernetes.method = \"gue\"",
                lost.target.name
            );
            self.report(service, Reason::NodeUnreachable, message);
        }
        candidates
    }

    fn report(&mut self, service: &Service, reason: Reason, message: String) {
        self.result.reports.push(Report::new(service, reason, message));
    }
}

/// Returns the value of `allowed_sources`, or `None` if the ranges admit no client of this family. kube-proxy would admit
/// all of a family without ranges, which is hardly meant unless the other family is open too.
fn allowed_sources(service: &Service, family: Family) -> Option<Vec<IpNet>> {
    let Some(ranges) = &service.source_ranges else { return Some(Vec::new()) };
    let own: Vec<IpNet> = ranges.iter().copied().filter(|range| Family::of(range.addr()) == family).collect();
    (!own.is_empty() || ranges.iter().any(|range| range.prefix_len() == 0)).then_some(own)
}

/// Returns a range without clients. An empty list would admit everyone.
fn nobody(family: Family) -> IpNet {
    match family {
        Family::V4 => IpAddr::from(Ipv4Addr::UNSPECIFIED).into(),
        Family::V6 => IpAddr::from(Ipv6Addr::UNSPECIFIED).into(),
    }
}

/// Returns `NAMESPACE.NAME.PORT[.udp][.v6]`. It is unique because namespaces and Services have neither dots nor
/// underscores in their names. A name that would be too long is cut, and gets an underscore and a hash.
fn name(key: &Key, socket: SocketAddr, protocol: Protocol) -> String {
    let udp = if protocol == Protocol::Udp { ".udp" } else { "" };
    let v6 = if socket.is_ipv6() { ".v6" } else { "" };
    let (stem, suffix) = (format!("{}.{}", key.namespace, key.name), format!(".{}{udp}{v6}", socket.port()));
    if stem.len() + suffix.len() <= MAX_NAME {
        return stem + &suffix;
    }
    let mut hasher = SipHasher24::new_with_keys(0, 0);
    hasher.write(stem.as_bytes());
    let suffix = format!("_{:016x}{suffix}", hasher.finish());
    stem.chars().take(MAX_NAME - suffix.len()).chain(suffix.chars()).collect()
}
