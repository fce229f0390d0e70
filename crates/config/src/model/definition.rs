//! A document of service definitions, and the types of their values in the form that operators write.
//!
//! Definitions are for output: the API, `export`, `import` and `check --show`. Input goes through the
//! [`Validator`](crate::Validator), which reports every error.

use phalanx_flow::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{ServiceDefinition, printable_toml};

/// A document with service definitions, as `phalanx apply` accepts it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServiceDefinitions {
    /// The services.
    #[serde(default)]
    pub service: Vec<ServiceDefinition>,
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
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum StatusList {
    /// One status or range.
    One(StatusRange),
    /// Several statuses or ranges.
    Several(Vec<StatusRange>),
}

/// An HTTP status, or a range of them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum StatusRange {
    /// A status from 100 to 599.
    Status(u16),
    /// A range that includes both ends, such as `200-299`.
    Range(String),
}

/// The value of `health.expect_length`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum ReplyLength {
    /// A number of bytes.
    Exact(u16),
    /// A range that includes both ends, such as `20-512`.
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
    /// The source is translated too, so that replies return without a route through the members.
    Snat,
}

impl From<Method> for ForwardingMethod {
    fn from(method: Method) -> Self {
        match method {
            Method::L2 => Self::L2,
            Method::IpIp => Self::Ipip,
            Method::Gue => Self::Gue,
            Method::Nat => Self::Nat,
            Method::Snat => Self::Snat,
        }
    }
}

/// The values of `health.kind`: the protocol of a health check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum CheckProtocol {
    /// The backend must accept a TCP connection, and send the expected reply if there is one.
    #[default]
    Tcp,
    /// The backend must answer a request with the expected response.
    Http,
    /// Like `http`, over TLS. The certificate is not verified.
    Https,
    /// The backend must answer a DNS query with NOERROR, over the service's protocol.
    Dns,
    /// A program on the member must exit with status 0. Only the configuration file can define it.
    Script,
    /// A datagram must cause no ICMP error, and get the expected reply if there is one.
    Udp,
    /// The backend's `grpc.health.v1.Health` service must report SERVING.
    Grpc,
    /// A MySQL or MariaDB server must let `user` log in without a password.
    Mysql,
    /// A PostgreSQL server must ask `user` for credentials, or admit it without any.
    Postgres,
}

impl ServiceDefinitions {
    /// Returns the document as TOML, with unprintable characters escaped.
    pub fn to_toml(&self) -> String {
        printable_toml(&toml::to_string(self).expect("TOML can represent every field of a definition"))
    }
}
