//! Turns each address and port of a Service into a `ServiceSpec`.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hasher;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use phalanx_config::{Protocol, ServiceSpec};
use phalanx_flow::Method;
use siphasher::sip::SipHasher24;

use crate::backends::{self, Candidate};
use crate::cluster::Cluster;
use crate::objects::{EndpointSlice, EndpointState, Family, Key, Node, Service};
use crate::report::{Reason, Report};

#[cfg(test)]
mod tests;

/// The longest name that a service may have.
const MAX_NAME: usize = 64;

/// Returns the services in the order of their names, and what cannot be served.
pub(crate) fn translate(
    cluster: &Cluster,
    vips: &BTreeMap<&Key, Vec<IpAddr>>,
    method: Method,
) -> (Vec<ServiceSpec>, Vec<Report>) {
    let nodes = cluster.nodes.objects.iter().map(|(key, node)| (key.name.as_str(), node)).collect();
    let mut translator = Translator { method, nodes, slices: HashMap::new(), problems: Vec::new() };
    for slice in cluster.slices.objects.values() {
        translator.slices.entry(&slice.service).or_default().push(slice);
    }
    let mut specs = Vec::new();
    for service in cluster.own_services() {
        if let Some(message) = &service.source_range_error {
            translator.problems.push(Report::new(service, Reason::InvalidSourceRange, message.clone()));
        }
        for named in &service.ports {
            let (number, protocol_name) = (named.port.number, &named.port.protocol);
            let Some(protocol) = named.port.supported_protocol() else {
                let message =
                    format!("port {number}/{protocol_name} is not served: only TCP and UDP are supported");
                translator.problems.push(Report::new(service, Reason::UnsupportedProtocol, message));
                continue;
            };
            for vip in vips.get(&service.key).into_iter().flatten() {
                specs.push(translator.spec(service, SocketAddr::new(*vip, number), protocol, &named.name));
            }
        }
    }
    specs.sort_by(|a, b| a.name.cmp(&b.name));
    (specs, translator.problems)
}

struct Translator<'a> {
    method: Method,
    nodes: HashMap<&'a str, &'a Node>,
    /// The slices of each Service.
    slices: HashMap<&'a Key, Vec<&'a EndpointSlice>>,
    problems: Vec<Report>,
}

impl<'a> Translator<'a> {
    fn spec(
        &mut self,
        service: &Service,
        socket: SocketAddr,
        protocol: Protocol,
        port_name: &str,
    ) -> ServiceSpec {
        let family = Family::of(socket.ip());
        let candidates = self.candidates(service, family, port_name);
        let backends = backends::select(&candidates, family, protocol, self.method);
        // A Service without pods is normal. One whose pods cannot be reached is not.
        if backends.iter().all(|backend| backend.drain)
            && candidates.iter().any(|candidate| candidate.state != EndpointState::NotServing)
        {
            let message = format!(
                "no node takes new connections to {}: each one that could has no {family} address, or has the label \
                 node.kubernetes.io/exclude-from-external-load-balancers",
                socket.ip()
            );
            self.problems.push(Report::new(service, Reason::NoEligibleNode, message));
        }
        ServiceSpec {
            affinity: service.has_affinity.then(|| IpNet::from(socket.ip()).max_prefix_len()),
            allowed_sources: allowed_sources(service, family),
            backends,
            ..ServiceSpec::new(name(&service.key, socket, protocol), socket, protocol, self.method)
        }
    }

    fn candidates(&self, service: &Service, family: Family, port_name: &str) -> Vec<Candidate<'a>> {
        if !service.is_local {
            return self.nodes.values().map(|node| Candidate::for_any_endpoint(node)).collect();
        }
        let slices = self.slices.get(&service.key).map_or(&[][..], Vec::as_slice);
        let endpoints = backends::local_endpoints(slices, family, port_name).into_iter();
        endpoints
            .filter_map(|(node, (state, weight))| {
                Some(Candidate { node: self.nodes.get(node)?, state, weight })
            })
            .collect()
    }
}

fn allowed_sources(service: &Service, family: Family) -> Vec<IpNet> {
    let Some(ranges) = &service.source_ranges else { return Vec::new() };
    let ranges: Vec<IpNet> =
        ranges.iter().copied().filter(|range| Family::of(range.addr()) == family).collect();
    // An empty list would admit everyone. No client has the unspecified address.
    let nobody: IpAddr = match family {
        Family::V4 => Ipv4Addr::UNSPECIFIED.into(),
        Family::V6 => Ipv6Addr::UNSPECIFIED.into(),
    };
    if ranges.is_empty() { vec![nobody.into()] } else { ranges }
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
