//! The query and the JSON types of `/v1/connections`.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use phalanx_forwarder::BackendKey;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::types::Coverage;

/// The connections that a client asks for. A connection must match all filters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectionQuery {
    /// The service's name.
    pub service: Option<String>,
    /// The backend. Without a port, it stands for every backend on its address.
    pub backend: Option<BackendKey>,
    /// A prefix that contains the client's address.
    pub client: Option<IpNet>,
    /// With source NAT, the address and port that the backend sees.
    pub source: Option<SocketAddr>,
    /// The accepted states. An empty list accepts all.
    pub states: Vec<ConnectionState>,
    /// The owner's id.
    pub member: Option<u32>,
    /// The most connections to list, up to [`Self::MAX_LIMIT`].
    pub limit: u32,
}

/// The response of `/v1/connections`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Connections {
    /// The first matching connections, sorted by the client's address and port.
    pub connections: Vec<ConnectionStatus>,
    /// The number of matching connections in the whole cluster, including those beyond the limit.
    pub matched: u64,
    /// How current and complete the list is.
    pub coverage: Coverage,
}

/// One TCP connection or UDP flow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConnectionStatus {
    /// `tcp` or `udp`.
    pub protocol: String,
    /// The client.
    pub client: ConnectionClient,
    /// The service to which the client connected.
    pub service: ConnectionService,
    /// The backend that receives the client's packets.
    pub backend: ConnectionBackend,
    /// With source NAT, the address and port that the backend sees in place of the client's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<ConnectionClient>,
    /// The connection's state.
    pub state: ConnectionState,
    /// True if the state is `reset` because both ends have closed, which members see only with source NAT.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closed: bool,
    /// The time since a packet of the connection last passed any member.
    pub idle_ms: u64,
    /// The time since the connection's record was created. Absent if the connection has just ended, or only members of 0.9
    /// have its record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// The id of the owner, also while it is suspected.
    pub owner: u32,
    /// The id of the backup, or null if there is none.
    pub backup: Option<u32>,
    /// The id of the second backup, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_backup: Option<u32>,
}

/// The client of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConnectionClient {
    /// The client's address.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// The client's port.
    pub port: u16,
}

/// The service of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConnectionService {
    /// The service's name, or null if the responding member does not have the service.
    pub name: Option<String>,
    /// The VIP.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// The port to which the client connected.
    pub port: u16,
}

/// The backend of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConnectionBackend {
    /// The backend's address.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// The backend's port. Present only with NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

/// The state of a connection, as the client's packets show it.
// Members exchange the variants by position, so new ones are appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ConnectionState {
    /// The client has sent a SYN or a first datagram.
    HalfOpen,
    /// The client has answered the backend.
    Established,
    /// The client has sent a FIN.
    Closing,
    /// The client has sent a RST. With source NAT also: both ends have closed, or the server has reset the connection.
    Reset,
}

impl ConnectionQuery {
    /// The limit of a request that has none.
    pub const DEFAULT_LIMIT: u32 = 100;
    /// The highest limit. It keeps a member's reply below 1 MB, and the response below 3 MB.
    pub const MAX_LIMIT: u32 = 10_000;

    /// Parses a limit.
    pub fn parse_limit(text: &str) -> Result<u32, String> {
        let limit = text.parse().ok().filter(|limit| *limit <= Self::MAX_LIMIT);
        limit.ok_or_else(|| format!("expected a number from 0 to {}", Self::MAX_LIMIT))
    }

    /// Parses a backend's name.
    pub fn parse_backend(text: &str) -> Result<BackendKey, String> {
        text.parse().map_err(|_| {
            "expected an address like 10.0.1.21 or 2001:db8::21, or a NAT backend like 10.0.1.21:8080"
                .to_owned()
        })
    }

    /// Parses the address and port that a backend has logged, which may be IPv4-mapped.
    pub fn parse_source(text: &str) -> Result<SocketAddr, String> {
        let source: SocketAddr = text
            .parse()
            .map_err(|_| "expected an address and a port, like 10.0.2.227:41234 or [2001:db8::e3]:41234")?;
        Ok(SocketAddr::new(source.ip().to_canonical(), source.port()))
    }

    /// Parses a prefix, or an address as the prefix that contains only it. Servers that listen on IPv6 log IPv4 hosts
    /// as IPv4-mapped addresses (RFC 4291 §2.5.5.2).
    pub fn parse_prefix(text: &str) -> Result<IpNet, String> {
        let prefix =
            text.parse().map(|address: IpAddr| address.to_canonical().into()).or_else(|_| text.parse());
        prefix.map_err(|_| {
            "expected an address without a port, or a prefix like 198.51.100.0/24 or 2001:db8::/32".to_owned()
        })
    }
}

impl ConnectionState {
    /// The state's name in the API and on the command line.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::HalfOpen => "half-open",
            Self::Established => "established",
            Self::Closing => "closing",
            Self::Reset => "reset",
        }
    }
}

impl FromStr for ConnectionState {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all = [Self::HalfOpen, Self::Established, Self::Closing, Self::Reset];
        // `ipvsadm` prints states in capitals.
        let state = all.into_iter().find(|state| state.as_str().eq_ignore_ascii_case(text));
        state.ok_or_else(|| "expected half-open, established, closing or reset".to_owned())
    }
}
