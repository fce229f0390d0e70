//! The addresses that a service takes for the cluster, and what messages call them.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::ServiceSpec;

/// What the cluster uses an address for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressRole {
    /// Clients connect to it.
    Vip,
    /// It is the floating gateway of NAT backends.
    Gateway,
    /// It is in this source prefix.
    Source(IpNet),
}

impl AddressRole {
    /// Returns the role of an address, given its source prefix if it has one.
    pub const fn new(is_gateway: bool, source_prefix: Option<IpNet>) -> Self {
        match source_prefix {
            Some(prefix) => Self::Source(prefix),
            None if is_gateway => Self::Gateway,
            None => Self::Vip,
        }
    }

    /// Names `address`. All addresses of a source prefix have the same name.
    pub fn name(self, address: IpAddr) -> String {
        match self {
            Self::Vip => format!("VIP {address}"),
            Self::Gateway => format!("gateway {address}"),
            Self::Source(prefix) => format!("source prefix {prefix}"),
        }
    }

    /// Like [`Self::name`], for a message that is not true of the rest of a source prefix.
    pub fn name_exactly(self, address: IpAddr) -> String {
        match self {
            Self::Source(prefix) => format!("address {address} of source prefix {prefix}"),
            Self::Vip | Self::Gateway => self.name(address),
        }
    }
}

impl ServiceSpec {
    /// Returns the service's VIP, gateway and source addresses.
    pub fn claimed_addresses(&self) -> impl Iterator<Item = (IpAddr, AddressRole)> + use<> {
        let gateway = self.gateway.map(|gateway| (gateway, AddressRole::Gateway));
        let sources = self.source_addresses().zip(self.source.map(AddressRole::Source).into_iter().cycle());
        std::iter::once((self.address, AddressRole::Vip)).chain(gateway).chain(sources)
    }
}
