//! The JSON types of BGP peerings and drained sites.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::types::Override;

/// One of the responding member's BGP peerings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BgpPeering {
    /// The peer's `address` or `interface` in the configuration file, followed by its port if that is not 179. Each further
    /// router of a `gateway` is followed by its address.
    pub peer: String,
    /// The router's address, or null until it is found.
    #[schema(value_type = Option<String>)]
    pub address: Option<IpAddr>,
    /// The router's AS number. With `asn = "external"`, it is null until the router has sent it.
    pub asn: Option<u32>,
    /// True while the session is established.
    pub established: bool,
    /// When `established` last changed, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Why the session is down, with the router's own reason if it gave one. Null while it is established, and during
    /// the first attempt.
    pub reason: Option<String>,
    /// True while the session carries IPv4 routes.
    pub ipv4: bool,
    /// True while the session carries IPv6 routes.
    pub ipv6: bool,
    /// The number of routes that the router was given. Its policy may reject them.
    pub routes: u64,
    /// How often an established session has ended, since the peer's settings last changed.
    pub drops: u64,
    /// Whether BFD is up, or null if the peer has none.
    pub bfd: Option<bool>,
    /// Why BFD is down, or null.
    pub bfd_reason: Option<String>,
    /// The interface on which the router sends the VIPs' packets, if the forwarder does not receive on it. Otherwise absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unserved_interface: Option<String>,
    /// Why the member sends no packets through this router while it has another, or absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub avoided: Option<String>,
    /// True while the member waits, because another daemon on its host has the session.
    #[serde(default)]
    pub yields: bool,
}

impl BgpPeering {
    /// Describes the peer for people, as `10.0.1.1` or `gateway (10.0.1.1)`.
    pub fn label(&self) -> String {
        match self.address.map(|address| address.to_string()) {
            Some(address) if !self.peer.contains(&address) => format!("{} ({address})", self.peer),
            _ => self.peer.clone(),
        }
    }
}

/// A member that is about to withdraw its routes, and waits for the routers to stop sending to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedWithdrawal {
    /// The member's id.
    pub member: u32,
    /// The rate at which clients' packets still arrive there.
    pub packets_per_second: u64,
}

/// A site whose members advertise no routes and own no connections.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DrainedSite {
    /// The site's name.
    pub site: String,
    /// Who has drained it, and until when.
    pub overridden: Override,
    /// The drain only withdraws the site's routes, and moves no connections. That is so with `owner_site = "local"`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub routes_only: bool,
}
