//! The query of a DNS health check.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Protocol;

/// The question that a DNS check asks.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DnsQuery {
    /// The domain name, default `.`, the root.
    pub name: String,
    /// The record type, default SOA.
    pub record_type: RecordType,
    /// The transport, which is the service's protocol.
    pub protocol: Protocol,
}

/// The values of `health.query_type`: DNS record types.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum RecordType {
    /// An IPv4 address.
    A = 1,
    /// A name server.
    Ns = 2,
    /// An alias.
    Cname = 5,
    /// The start of a zone.
    #[default]
    Soa = 6,
    /// The name of an address.
    Ptr = 12,
    /// A mail server.
    Mx = 15,
    /// A text.
    Txt = 16,
    /// An IPv6 address.
    Aaaa = 28,
    /// The location of a service.
    Srv = 33,
}

pub(crate) const RECORD_TYPES: &[(&str, RecordType)] = &[
    ("A", RecordType::A),
    ("AAAA", RecordType::Aaaa),
    ("CNAME", RecordType::Cname),
    ("MX", RecordType::Mx),
    ("NS", RecordType::Ns),
    ("PTR", RecordType::Ptr),
    ("SOA", RecordType::Soa),
    ("SRV", RecordType::Srv),
    ("TXT", RecordType::Txt),
];

impl fmt::Display for DnsQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let found = RECORD_TYPES.iter().find(|(_, record_type)| *record_type == self.record_type);
        write!(f, "{} {}", self.name, found.map_or("", |(name, _)| name))
    }
}
