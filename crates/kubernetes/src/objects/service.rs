//! A Service of type LoadBalancer, or one with external IPs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1 as api;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use phalanx_config::{KubernetesConfig, MAX_AFFINITY_TIMEOUT, Protocol};

use super::{Family, Key, Request, annotations, created, parse_address};

/// The type of the condition that says whether a Service is served as written.
pub(crate) const CONDITION: &str = "LoadBalancerReady";

/// Kubernetes' default of `sessionAffinityConfig.clientIP.timeoutSeconds`.
const AFFINITY_SECONDS: i32 = 10_800;

/// The `error` of each port that is not served on an address.
pub(crate) type PortErrors = BTreeMap<(IpAddr, Port), String>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Service {
    pub(crate) key: Key,
    pub(crate) uid: String,
    /// `metadata.resourceVersion`, on which a write of the status is conditional.
    pub(crate) version: String,
    pub(crate) created: i64,
    /// False if another load balancer serves it. Then only its addresses matter.
    pub(crate) is_ours: bool,
    /// True if it now has another type, and still has our condition. The API server clears only its addresses.
    pub(crate) is_former: bool,
    pub(crate) families: Vec<Family>,
    /// True with `ipFamilyPolicy: PreferDualStack`, for which one address is enough.
    pub(crate) is_one_family_enough: bool,
    pub(crate) ports: Vec<NamedPort>,
    /// True with `externalTrafficPolicy: Local`.
    pub(crate) is_local: bool,
    /// The port on which each node's kube-proxy says whether it has a ready pod. Only policy `Local` has one.
    pub(crate) health_port: Option<u16>,
    /// `spec.externalIPs`, which kube-proxy serves without any load balancer.
    pub(crate) external_ips: Vec<IpAddr>,
    /// The timeout of `sessionAffinity: ClientIP`.
    pub(crate) affinity: Option<Duration>,
    /// `None` admits all clients, and an empty list admits none.
    pub(crate) source_ranges: Option<Vec<IpNet>>,
    pub(crate) source_range_error: Option<String>,
    pub(crate) request: Result<Request, String>,
    pub(crate) sharing_key: Option<String>,
    pub(crate) status: Status,
}

/// One of `spec.ports`. Its name selects the EndpointSlices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamedPort {
    pub(crate) name: String,
    pub(crate) port: Port,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Port {
    pub(crate) number: u16,
    /// As the API spells it.
    pub(crate) protocol: String,
}

/// `status.loadBalancer.ingress`, and our condition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) addresses: Vec<IpAddr>,
    /// The ports for which the addresses were allocated. It is empty if another load balancer wrote the status.
    pub(crate) ports: Vec<Port>,
    /// True if an address has `ipMode: Proxy`, for which kube-proxy installs no rule.
    pub(crate) has_proxy_mode: bool,
    pub(crate) port_errors: PortErrors,
    pub(crate) condition: Option<Condition>,
}

/// The condition of type [`CONDITION`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Condition {
    pub(crate) is_true: bool,
    pub(crate) reason: String,
    pub(crate) message: String,
    /// The last change of `is_true`. `None` in a write that changes it.
    pub(crate) since: Option<Time>,
}

impl Service {
    /// Returns `None` if the Service is of another type, unless it has external IPs or still has our condition.
    pub(crate) fn read(service: api::Service, config: &KubernetesConfig) -> Option<Self> {
        let (spec, status) = (service.spec?, Status::read(service.status.unwrap_or_default()));
        let is_balanced = spec.type_.as_deref() == Some("LoadBalancer");
        let is_former = !is_balanced && status.condition.is_some();
        let external_ips: Vec<IpAddr> =
            spec.external_ips.iter().flatten().filter_map(|text| parse_address(text)).collect();
        if !is_balanced && !is_former && external_ips.is_empty() {
            return None;
        }
        let (key, created) = (Key::of(&service.metadata), created(&service.metadata));
        let affinity = affinity_timeout(&spec);
        let annotations = service.metadata.annotations.unwrap_or_default();
        let families: Vec<Family> =
            spec.ip_families.iter().flatten().filter_map(|family| Family::parse(family)).collect();
        let (source_ranges, source_range_error) =
            annotations::source_ranges(&annotations, &spec.load_balancer_source_ranges.unwrap_or_default());
        let ports = spec.ports.into_iter().flatten().filter_map(|port| {
            Some(NamedPort {
                name: port.name.unwrap_or_default(),
                port: Port::read(port.port, port.protocol)?,
            })
        });
        Some(Self {
            key,
            uid: service.metadata.uid.unwrap_or_default(),
            version: service.metadata.resource_version.unwrap_or_default(),
            created,
            is_ours: is_balanced
                && spec.load_balancer_class.map_or(config.default_class, |class| class == config.class),
            is_former,
            is_one_family_enough: spec.ip_family_policy.as_deref() == Some("PreferDualStack"),
            ports: ports.collect(),
            is_local: spec.external_traffic_policy.as_deref() == Some("Local"),
            health_port: spec
                .health_check_node_port
                .and_then(|port| u16::try_from(port).ok())
                .filter(|port| *port != 0),
            external_ips,
            affinity,
            source_ranges,
            source_range_error,
            request: annotations::request(&annotations, spec.load_balancer_ip.as_deref(), &families),
            families,
            sharing_key: annotations::sharing_key(&annotations),
            status,
        })
    }

    /// Returns the ports without their names.
    pub(crate) fn port_numbers(&self) -> impl Iterator<Item = &Port> {
        self.ports.iter().map(|named| &named.port)
    }

    /// Returns true if a port was added since the addresses were allocated.
    pub(crate) fn has_new_port(&self) -> bool {
        !self.status.ports.is_empty() && self.port_numbers().any(|port| !self.status.ports.contains(port))
    }

    /// Orders Services from the oldest to the youngest, in the same way on every member.
    pub(crate) const fn seniority(&self) -> (i64, &Key) {
        (self.created, &self.key)
    }
}

impl Port {
    /// Returns `None` if Phalanx cannot forward the port's protocol.
    pub(crate) fn supported_protocol(&self) -> Option<Protocol> {
        match self.protocol.as_str() {
            "TCP" => Some(Protocol::Tcp),
            "UDP" => Some(Protocol::Udp),
            _ => None,
        }
    }

    fn read(number: i32, protocol: Option<String>) -> Option<Self> {
        // In a `ServiceSpec`, port 0 would stand for all ports.
        let number = u16::try_from(number).ok().filter(|number| *number != 0)?;
        Some(Self { number, protocol: protocol.unwrap_or_else(|| "TCP".to_owned()) })
    }
}

impl Status {
    fn read(status: api::ServiceStatus) -> Self {
        let ingress = status.load_balancer.and_then(|status| status.ingress).unwrap_or_default();
        let errors = ingress.iter().flat_map(|entry| {
            entry.ports.iter().flatten().filter_map(|port| {
                let key = (
                    parse_address(entry.ip.as_deref()?)?,
                    Port::read(port.port, Some(port.protocol.clone()))?,
                );
                Some((key, port.error.clone()?))
            })
        });
        let condition =
            status.conditions.into_iter().flatten().find(|condition| condition.type_ == CONDITION);
        let ports = ingress.first().into_iter().flat_map(|entry| entry.ports.iter().flatten());
        Self {
            addresses: ingress.iter().filter_map(|entry| parse_address(entry.ip.as_deref()?)).collect(),
            ports: ports.filter_map(|port| Port::read(port.port, Some(port.protocol.clone()))).collect(),
            has_proxy_mode: ingress.iter().any(|entry| entry.ip_mode.as_deref() == Some("Proxy")),
            port_errors: errors.collect(),
            condition: condition.map(|condition| Condition {
                is_true: condition.status == "True",
                reason: condition.reason,
                message: condition.message,
                since: Some(condition.last_transition_time),
            }),
        }
    }
}

fn affinity_timeout(spec: &api::ServiceSpec) -> Option<Duration> {
    let seconds =
        spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
    let timeout = Duration::from_secs(seconds.unwrap_or(AFFINITY_SECONDS).max(1).unsigned_abs().into());
    (spec.session_affinity.as_deref() == Some("ClientIP")).then_some(timeout.min(MAX_AFFINITY_TIMEOUT))
}
