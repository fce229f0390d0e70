//! Service definitions in the form that operators write: for the API, for `export` and for `check --show`.
//!
//! These types only serialise and describe a definition. Input goes through the [`Validator`](crate::Validator), which
//! reports every error.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use data_encoding::HEXLOWER;
use phalanx_flow::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::expected_response::range_text;
use crate::service_spec::defaults;
use crate::{
    AllDown, BackendSpec, CheckTarget, DEFAULT_WEIGHT, GUE_PORT, HealthKind, HealthSpec, OnFailure, Protocol,
    RecordType, ServiceSpec, Statuses,
};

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
    /// The port: 1 to 65535.
    pub port: u16,
    /// The protocol, default `tcp`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<Protocol>,
    /// The forwarding method.
    pub method: ForwardingMethod,
    /// The UDP port of the backends' GUE decapsulator, default 6080. For method `gue` only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gue_port: Option<u16>,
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
    /// The address that is checked, default `vip`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<CheckTarget>,
    /// The port that is checked, default the service's. Required for a check over TCP of a UDP service.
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
}

/// A backend, with the fields of `[[service.backend]]` in the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BackendDefinition {
    /// The backend's own address. It may be omitted if the request's path has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, example = "10.0.2.21")]
    pub address: Option<IpAddr>,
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

impl ServiceSpec {
    /// Returns the canonical definition, which omits defaults. Validating it gives an equal service.
    pub fn definition(&self) -> ServiceDefinition {
        Defaults::Omitted.service(self)
    }

    /// Returns the definition with every default filled in.
    pub(crate) fn effective_definition(&self) -> ServiceDefinition {
        Defaults::Written.service(self)
    }
}

/// Formats a duration as it is written in the configuration file.
pub(crate) fn duration_text(time: Duration) -> String {
    humantime::format_duration(time).to_string().replace(' ', "")
}

fn status_list(statuses: &Statuses) -> StatusList {
    let item = |range: &RangeInclusive<u16>| {
        if range.start() == range.end() {
            StatusRange::Status(*range.start())
        } else {
            StatusRange::Range(range_text(range))
        }
    };
    match statuses.ranges() {
        [one] => StatusList::One(item(one)),
        several => StatusList::Several(several.iter().map(item).collect()),
    }
}

/// Whether a definition has the fields whose value is the default.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Defaults {
    Omitted,
    Written,
}

impl Defaults {
    fn field<T: PartialEq>(self, value: T, default: T) -> Option<T> {
        (self == Self::Written || value != default).then_some(value)
    }

    fn duration(self, value: Duration, default: Duration) -> Option<String> {
        self.field(value, default).map(duration_text)
    }

    fn service(self, service: &ServiceSpec) -> ServiceDefinition {
        ServiceDefinition {
            name: Some(service.name.clone()),
            address: service.address,
            port: service.port,
            protocol: self.field(service.protocol, Protocol::default()),
            method: match service.method {
                Method::L2 => ForwardingMethod::L2,
                Method::IpIp => ForwardingMethod::Ipip,
                Method::Gue => ForwardingMethod::Gue,
            },
            gue_port: self.field(service.gue_port, GUE_PORT).filter(|_| service.method == Method::Gue),
            idle_timeout: self.duration(service.idle_timeout, defaults::idle_timeout(service.protocol)),
            linger: self.duration(service.linger, defaults::LINGER),
            reset_linger: self.duration(service.reset_linger, defaults::RESET_LINGER),
            half_open_timeout: self.duration(service.half_open_timeout, defaults::HALF_OPEN_TIMEOUT),
            fragment: self.field(service.fragment, false),
            local_percent: self.field(service.local_percent, defaults::LOCAL_PERCENT),
            all_down: self.field(service.all_down, AllDown::default()),
            health: service.health.as_ref().map(|health| self.health(health, service)),
            backend: service.backends.iter().map(|backend| self.backend(backend, service)).collect(),
        }
    }

    fn health(self, health: &HealthSpec, service: &ServiceSpec) -> HealthDefinition {
        let target = self.field(health.target, CheckTarget::default());
        let common = HealthDefinition {
            kind: CheckProtocol::Tcp,
            target,
            port: match (service.protocol, &health.kind) {
                (Protocol::Udp, HealthKind::Tcp | HealthKind::Http { .. }) => Some(health.port),
                _ => self.field(health.port, service.port),
            },
            interval: self.duration(health.interval, defaults::CHECK_INTERVAL),
            timeout: self.duration(health.timeout, defaults::check_timeout(health.interval)),
            rise: self.field(health.rise, defaults::RISE),
            fall: self.field(health.fall, defaults::FALL),
            on_failure: self.field(health.on_failure, OnFailure::default()),
            ..HealthDefinition::default()
        };
        match &health.kind {
            HealthKind::Tcp => common,
            HealthKind::Http { tls, path, host, expect } => {
                // With another target, the default differs between the backends.
                let default_host = (self == Self::Written && health.uses_vip())
                    .then(|| SocketAddr::new(service.address, health.port).to_string());
                HealthDefinition {
                    kind: if *tls { CheckProtocol::Https } else { CheckProtocol::Http },
                    path: self.field(path.as_str(), defaults::CHECK_PATH).map(str::to_owned),
                    host: host.clone().or(default_host),
                    expect_status: self.field(&expect.statuses, &Statuses::default()).map(status_list),
                    expect_body: expect.text.clone(),
                    expect_md5: expect.md5.map(|digest| HEXLOWER.encode(&digest)),
                    ..common
                }
            }
            HealthKind::Dns(query) => HealthDefinition {
                kind: CheckProtocol::Dns,
                query_name: self.field(query.name.as_str(), defaults::QUERY_NAME).map(str::to_owned),
                query_type: self.field(query.record_type, RecordType::default()),
                ..common
            },
            HealthKind::Script { command } => HealthDefinition {
                kind: CheckProtocol::Script,
                target: None,
                command: Some(command.clone()),
                ..common
            },
        }
    }

    fn backend(self, backend: &BackendSpec, service: &ServiceSpec) -> BackendDefinition {
        BackendDefinition {
            address: Some(backend.address),
            weight: self.field(backend.weight, DEFAULT_WEIGHT),
            drain: self.field(backend.drain, false),
            spare: self.field(backend.spare, false),
            site: self.field(backend.site.as_str(), "").map(str::to_owned),
            health: backend.health.as_deref().map(|health| self.health(health, service)),
        }
    }
}
