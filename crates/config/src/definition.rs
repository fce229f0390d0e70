//! Service definitions in the form that operators write: for the API, for `export` and for `check --show`.
//!
//! These types only serialise and describe a definition. Input goes through the [`Validator`](crate::Validator), which
//! reports every error.

use std::net::IpAddr;

use phalanx_flow::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{AllDown, CheckTarget, OnFailure, OnRecovery, Protocol, RecordType};

/// A document with service definitions, as `phalanx apply` accepts it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServiceDefinitions {
    /// The services.
    #[serde(default)]
    pub service: Vec<ServiceDefinition>,
}

/// A service, with the fields of `[[service]]` in the configuration file. Durations have a unit, as in `500ms` or `15m`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServiceDefinition {
    /// The service's unique name. It may be omitted if the request's path has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The VIP.
    #[schema(value_type = String, example = "192.0.2.1")]
    pub address: IpAddr,
    /// The port or ports.
    pub port: ServicePorts,
    /// The protocol, default `tcp`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<Protocol>,
    /// The forwarding method.
    pub method: ForwardingMethod,
    /// The UDP port of the GUE decapsulator, default 6080. Only if `method` or `previous_method` is `gue`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gue_port: Option<u16>,
    /// The floating address that the backends use as their gateway, default none. For method `nat` only.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub gateway: Option<IpAddr>,
    /// The addresses and prefixes to which a backend's packets are routed without translation, default none. For method
    /// `nat` only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub direct_clients: Option<Vec<String>>,
    /// Whether all connections of a client go to one backend, default `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// The length of the prefix that identifies a client, default 32 or 128. For affinity `client` only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity_prefix: Option<u8>,
    /// The addresses and prefixes, such as `10.0.0.0/8`, whose packets are forwarded. Default all. An empty list is
    /// refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allowed_sources: Option<Vec<String>>,
    /// The address of the load balancer that is being replaced, default none. For TCP only.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub previous: Option<IpAddr>,
    /// The method by which packets reach `previous`: `l2` (the default), `ipip` or `gue`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_method: Option<ForwardingMethod>,
    /// The time without packets after which a flow expires, default `15m` for TCP and `1m` for UDP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<String>,
    /// The time for which a flow is kept after a FIN, default `1m`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub linger: Option<String>,
    /// The time for which a flow is kept after a RST, default `5s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reset_linger: Option<String>,
    /// The time for which a half-open flow is kept, default `10s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub half_open_timeout: Option<String>,
    /// If true, encapsulated packets that exceed the path MTU are fragmented. Default false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fragment: Option<bool>,
    /// The healthy percentage of a site's backends below which other sites are also used, default 50.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_percent: Option<u32>,
    /// The behaviour when no backend is healthy, default `use`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub all_down: Option<AllDown>,
    /// The health check, default none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthDefinition>,
    /// The backends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backend: Vec<BackendDefinition>,
}

/// A health check, with the fields of `[service.health]` in the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HealthDefinition {
    /// The protocol of the check.
    pub kind: CheckProtocol,
    /// The address that is checked, default `vip`. With method `nat` it is `backend`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<CheckTarget>,
    /// The port that is checked, default the service's, or the backend's with method `nat`. Required for a check over
    /// TCP of a UDP service, and for a service with several ports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The path of the HTTP request, default `/`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The Host header and TLS server name, default the checked address and port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The accepted HTTP statuses, default 200.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expect_status: Option<StatusList>,
    /// A text that the first MiB of the response's body must contain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expect_body: Option<String>,
    /// The MD5 digest of the response's body, as 32 hexadecimal digits. The body may have up to 1 MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expect_md5: Option<String>,
    /// The name in the DNS query, default `.`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query_name: Option<String>,
    /// The record type in the DNS query, default `SOA`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query_type: Option<RecordType>,
    /// A script's program and arguments. Only exported: the API refuses script checks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<Vec<String>>,
    /// The time between checks, default `1s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<String>,
    /// The time between checks after a result that differs from the backend's state, default the interval.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_interval: Option<String>,
    /// The time limit of a check, default the lesser of `1s` and the interval.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<String>,
    /// Consecutive successful checks after which a backend is healthy, default 2.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rise: Option<u32>,
    /// Consecutive failed checks after which a backend is unhealthy, default 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fall: Option<u32>,
    /// The treatment of an unhealthy backend's connections, default `keep`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_failure: Option<OnFailure>,
    /// Whether a backend that failed takes connections again by itself, default `auto`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_recovery: Option<OnRecovery>,
}

/// A backend, with the fields of `[[service.backend]]` in the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BackendDefinition {
    /// The backend's own address. It may be omitted if the request's path has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, example = "10.0.2.21")]
    pub address: Option<IpAddr>,
    /// The backend's port, default the service's. For method `nat` only. The request's path may give it instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The backend's share of new flows: 0 to 65535, default 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// If true, the backend keeps its flows but takes no new ones. Default false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<bool>,
    /// If true, the backend takes new flows only while no regular backend is usable. Default false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spare: Option<bool>,
    /// The backend's site, default none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The health check that replaces the service's for this backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthDefinition>,
}

/// The value of `service.port`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum ServicePorts {
    /// A port from 1 to 65535.
    One(u16),
    /// A range that includes both ends, such as `20000-20100`, or `all` for the ports that no other service has.
    Several(String),
}

impl From<u16> for ServicePorts {
    fn from(port: u16) -> Self {
        Self::One(port)
    }
}

/// The values of `service.affinity`: what chooses the backend of a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Affinity {
    /// The connection's addresses, ports and protocol.
    None,
    /// The client's address or prefix alone.
    Client,
}

/// The value of `health.expect_status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum StatusList {
    /// One status or range.
    One(StatusRange),
    /// Several statuses or ranges.
    Several(Vec<StatusRange>),
}

/// An HTTP status, or a range of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum StatusRange {
    /// A status from 100 to 599.
    Status(u16),
    /// A range that includes both ends, such as `200-299`.
    Range(String),
}

/// The values of `service.method`: how packets reach the backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ForwardingMethod {
    /// The destination MAC address is rewritten.
    L2,
    /// IP-in-IP encapsulation.
    Ipip,
    /// Generic UDP Encapsulation.
    Gue,
    /// The destination is translated to the backend's address and port, and replies return through the members.
    Nat,
}

impl From<Method> for ForwardingMethod {
    fn from(method: Method) -> Self {
        match method {
            Method::L2 => Self::L2,
            Method::IpIp => Self::Ipip,
            Method::Gue => Self::Gue,
            Method::Nat => Self::Nat,
        }
    }
}

/// The values of `health.kind`: the protocol of a health check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum CheckProtocol {
    /// The backend must accept a TCP connection.
    #[default]
    Tcp,
    /// The backend must answer a GET request with the expected response.
    Http,
    /// Like `http`, over TLS. The certificate is not verified.
    Https,
    /// The backend must answer a DNS query with NOERROR, over the service's protocol.
    Dns,
    /// A program on the member must exit with status 0. Only the configuration file can define it.
    Script,
}

impl ServiceDefinitions {
    /// Returns the document as TOML.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("TOML can represent every field of a definition")
    }
}
