//! The identity of a service.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Identifies a service on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ServiceKey {
    /// The VIP.
    pub address: IpAddr,
    /// The service's port, the first port of its range, or 0 if it takes all ports.
    pub port: u16,
    /// The IP protocol number.
    pub protocol: u8,
}
