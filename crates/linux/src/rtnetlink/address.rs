//! IP addresses of interfaces.

use std::net::IpAddr;
use std::time::Duration;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressScope, CacheInfo,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::{Netlink, Result};

/// An address of an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Address {
    /// The interface index.
    pub index: u32,
    /// The address.
    pub address: IpAddr,
    /// The prefix length in bits.
    pub prefix: u8,
}

impl Netlink {
    /// All addresses of all interfaces.
    pub fn addresses(&mut self) -> Result<Vec<Address>> {
        let replies = self.dump(
            &|| "list the addresses".to_owned(),
            RouteNetlinkMessage::GetAddress(AddressMessage::default()),
        )?;
        Ok(replies.into_iter().filter_map(address_of).collect())
    }

    /// Adds an address to an interface, and succeeds if it is already there. IPv6 addresses skip duplicate address
    /// detection, so they are usable immediately.
    pub fn add_address(&mut self, address: &Address) -> Result<()> {
        self.request(
            &|| format!("add {}/{} to link {}", address.address, address.prefix, address.index),
            RouteNetlinkMessage::NewAddress(address_message(address)),
            NLM_F_CREATE | NLM_F_REPLACE,
        )
        .map(drop)
    }

    /// Adds an address that the host accepts packets for, but never chooses as a source. `tag` marks its creator, and
    /// is stored as its metric.
    /// With a `lifetime`, the kernel removes the address unless it is added again in time.
    pub fn add_passive_address(
        &mut self,
        address: &Address,
        tag: u32,
        lifetime: Option<Duration>,
    ) -> Result<()> {
        let mut message = address_message(address);
        message.attributes.push(AddressAttribute::RoutePriority(tag));
        let mut lifetimes = CacheInfo::default();
        lifetimes.ifa_valid = lifetime.and_then(|time| time.as_secs().try_into().ok()).unwrap_or(u32::MAX);
        if address.address.is_ipv4() {
            message.header.scope = AddressScope::Host;
            lifetimes.ifa_preferred = lifetimes.ifa_valid;
        }
        message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
        let operation = || format!("add {} to link {}", address.address, address.index);
        self.request(&operation, RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
            .map(drop)
    }

    /// The addresses that [`Self::add_passive_address`] has added with this tag.
    pub fn passive_addresses(&mut self, tag: u32) -> Result<Vec<Address>> {
        let request = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        let replies = self.dump(&|| "list the addresses".to_owned(), request)?;
        let has_tag = |reply: &RouteNetlinkMessage| matches!(reply, RouteNetlinkMessage::NewAddress(message) if message.attributes.contains(&AddressAttribute::RoutePriority(tag)));
        Ok(replies.into_iter().filter(has_tag).filter_map(address_of).collect())
    }

    /// Removes an address from an interface.
    pub fn delete_address(&mut self, address: &Address) -> Result<()> {
        self.request(
            &|| format!("delete {}/{} from link {}", address.address, address.prefix, address.index),
            RouteNetlinkMessage::DelAddress(address_message(address)),
            0,
        )
        .map(drop)
    }
}

fn address_message(address: &Address) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = match address.address {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    };
    message.header.index = address.index;
    message.header.prefix_len = address.prefix;
    message.header.scope =
        if address.address.is_loopback() { AddressScope::Host } else { AddressScope::Universe };
    message.attributes.push(AddressAttribute::Local(address.address));
    message.attributes.push(AddressAttribute::Address(address.address));
    if address.address.is_ipv6() {
        message.header.flags = AddressHeaderFlags::Nodad;
        message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad));
    }
    message
}

fn address_of(message: RouteNetlinkMessage) -> Option<Address> {
    let RouteNetlinkMessage::NewAddress(message) = message else { return None };
    // On a point-to-point link `IFA_ADDRESS` is the peer's address and `IFA_LOCAL` is this host's. Elsewhere they are
    // equal, and IPv6 sends only `IFA_ADDRESS`.
    let mut address = None;
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(local) => address = Some(*local),
            AddressAttribute::Address(other) if address.is_none() => address = Some(*other),
            _ => {}
        }
    }
    Some(Address { index: message.header.index, address: address?, prefix: message.header.prefix_len })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_round_trips_through_a_message() {
        for text in ["10.0.0.1", "fd00::1"] {
            let address = Address { index: 7, address: text.parse().unwrap(), prefix: 24 };
            assert_eq!(address_of(RouteNetlinkMessage::NewAddress(address_message(&address))), Some(address));
        }
        // Negative control: a message without an address yields none.
        assert_eq!(address_of(RouteNetlinkMessage::NewAddress(AddressMessage::default())), None);
    }

    #[test]
    fn only_ipv6_skips_duplicate_detection() {
        let flags = |text: &str| {
            address_message(&Address { index: 1, address: text.parse().unwrap(), prefix: 32 }).header.flags
        };
        assert_eq!(flags("fd00::1"), AddressHeaderFlags::Nodad);
        assert_eq!(flags("10.0.0.1"), AddressHeaderFlags::default());
    }
}
