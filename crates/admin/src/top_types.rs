//! The query and the JSON types of `/v1/top`.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::types::Coverage;

/// How a client wants the connections grouped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopQuery {
    /// The name of the only service to count.
    pub service: Option<String>,
    /// The prefix length by which IPv4 clients are grouped.
    pub ipv4_prefix: u8,
    /// The prefix length by which IPv6 clients are grouped.
    pub ipv6_prefix: u8,
    /// The most prefixes to list, up to [`Self::MAX_LIMIT`].
    pub limit: u32,
}

/// The response of `/v1/top`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TopClients {
    /// The prefixes with the most connections in any state, in descending order.
    pub clients: Vec<TopClient>,
    /// The number of connections of all clients.
    pub connections: u64,
    /// True if there were so many prefixes that a listed one may have somewhat more connections than shown.
    pub approximate: bool,
    /// How current and complete the figures are.
    pub coverage: Coverage,
}

/// The connections from one prefix, in the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TopClient {
    /// The client's address or prefix.
    #[schema(value_type = String)]
    pub prefix: IpNet,
    /// Established TCP connections, and UDP flows with more than one datagram.
    pub established: u64,
    /// Connections that have sent only their first packet.
    pub half_open: u64,
    /// Connections that have ended, and whose records linger.
    pub closed: u64,
}

impl TopQuery {
    /// The highest limit.
    pub const MAX_LIMIT: u32 = 1000;
}

impl Default for TopQuery {
    /// Groups by IPv4 address and by IPv6 /64, which is what one subscriber has.
    fn default() -> Self {
        Self { service: None, ipv4_prefix: 32, ipv6_prefix: 64, limit: 20 }
    }
}
