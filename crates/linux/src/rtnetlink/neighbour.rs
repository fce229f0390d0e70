//! The kernel's neighbour table (ARP and NDP), which maps IP addresses to MAC addresses.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::{Family, Mac, Netlink, Result};

/// An entry of the neighbour table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Neighbour {
    /// The interface index.
    pub index: u32,
    /// The neighbour's IP address.
    pub address: IpAddr,
    /// The neighbour's MAC address, if it is known.
    pub mac: Option<Mac>,
    /// The entry's state.
    pub state: Reachability,
}

/// The state of a neighbour entry (`NUD_*` in include/uapi/linux/neighbour.h).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reachability {
    /// A static entry, which the kernel never probes.
    Permanent,
    /// The kernel never probes the entry. It was configured so, or its interface has no ARP and the MAC address is the
    /// interface's own.
    NoArp,
    /// The neighbour replied recently.
    Reachable,
    /// The neighbour replied some time ago. The kernel uses the MAC address, and verifies it when it does.
    Stale,
    /// The first resolution is in progress.
    Incomplete,
    /// The neighbour did not reply.
    Failed,
    /// Nothing is known.
    Unknown,
}

impl Neighbour {
    /// The MAC address to send to, if the kernel would use it itself.
    pub fn usable_mac(&self) -> Option<Mac> {
        match self.state {
            Reachability::Permanent | Reachability::NoArp | Reachability::Reachable | Reachability::Stale => {
                self.mac
            }
            Reachability::Incomplete | Reachability::Failed | Reachability::Unknown => None,
        }
    }

    /// Whether the kernel never probes this entry. Do not resolve such an entry: that turns a static entry into a
    /// dynamic one, which is removed if the neighbour does not reply (`__neigh_update`, Linux 5.16 and later).
    pub const fn is_fixed(&self) -> bool {
        matches!(self.state, Reachability::Permanent | Reachability::NoArp)
    }
}

impl Netlink {
    /// All neighbours of all interfaces, IPv4 and IPv6.
    pub fn neighbours(&mut self) -> Result<Vec<Neighbour>> {
        let replies = self.dump(
            &|| "list the neighbours".to_owned(),
            RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default()),
        )?;
        Ok(replies.into_iter().filter_map(neighbour_of).collect())
    }

    /// The entry for `address` on link `index`, if there is one.
    pub fn neighbour(&mut self, index: u32, address: IpAddr) -> Result<Option<Neighbour>> {
        let message = neighbour_message(index, address);
        match self.request(
            &|| format!("look up the neighbour {address} on link {index}"),
            RouteNetlinkMessage::GetNeighbour(message),
            0,
        ) {
            Ok(replies) => Ok(replies.into_iter().find_map(neighbour_of)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Sets a permanent entry for a neighbour.
    pub fn set_neighbour(&mut self, index: u32, address: IpAddr, mac: Mac) -> Result<()> {
        self.replace_neighbour(index, address, mac, NeighbourState::Permanent)
    }

    /// Sets an entry as if the neighbour had just replied. It ages, and any announcement replaces it.
    pub fn confirm_neighbour(&mut self, index: u32, address: IpAddr, mac: Mac) -> Result<()> {
        self.replace_neighbour(index, address, mac, NeighbourState::Reachable)
    }

    /// Corrects an existing entry to a MAC address that the neighbour has named unasked. The kernel verifies it when it uses it.
    pub fn correct_neighbour(&mut self, index: u32, address: IpAddr, mac: Mac) -> Result<()> {
        match self.neighbour(index, address)? {
            Some(entry) if !entry.is_fixed() && entry.usable_mac() != Some(mac) => {
                self.replace_neighbour(index, address, mac, NeighbourState::Stale)
            }
            _ => Ok(()),
        }
    }

    fn replace_neighbour(
        &mut self,
        index: u32,
        address: IpAddr,
        mac: Mac,
        state: NeighbourState,
    ) -> Result<()> {
        let mut message = neighbour_message(index, address);
        message.header.state = state;
        message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()));
        self.request(
            &|| format!("set the neighbour {address} on link {index} to {mac}"),
            RouteNetlinkMessage::NewNeighbour(message),
            NLM_F_CREATE | NLM_F_REPLACE,
        )
        .map(drop)
    }

    /// Deletes a neighbour's entry.
    pub fn delete_neighbour(&mut self, index: u32, address: IpAddr) -> Result<()> {
        self.request(
            &|| format!("delete the neighbour {address} on link {index}"),
            RouteNetlinkMessage::DelNeighbour(neighbour_message(index, address)),
            0,
        )
        .map(drop)
    }

    /// Makes the kernel resolve or verify a neighbour's MAC address, and returns immediately.
    ///
    /// The result appears in [`Netlink::neighbour`] and on a [`crate::Monitor`]. The request (`NTF_USE`) has the same
    /// effect as sending a packet to the neighbour.
    pub fn resolve_neighbour(&mut self, index: u32, address: IpAddr) -> Result<()> {
        let mut message = neighbour_message(index, address);
        message.header.flags = NeighbourFlags::Use;
        message.header.state = NeighbourState::None;
        self.request(
            &|| format!("resolve the neighbour {address} on link {index}"),
            RouteNetlinkMessage::NewNeighbour(message),
            NLM_F_CREATE,
        )
        .map(drop)
    }

    /// Makes the kernel verify a neighbour's known MAC address now, instead of when its entry has aged.
    pub fn probe_neighbour(&mut self, index: u32, address: IpAddr) -> Result<()> {
        let mut message = neighbour_message(index, address);
        message.header.state = NeighbourState::Probe;
        self.request(
            &|| format!("probe the neighbour {address} on link {index}"),
            RouteNetlinkMessage::NewNeighbour(message),
            NLM_F_REPLACE,
        )
        .map(drop)
    }

    /// Makes a NIC receive frames for another unicast address (`bridge fdb add MAC dev NIC self`). Succeeds if it
    /// already does.
    pub fn add_unicast_address(&mut self, index: u32, mac: Mac) -> Result<()> {
        let message = RouteNetlinkMessage::NewNeighbour(unicast_address_message(index, mac));
        match self.request(&|| format!("add the address {mac} to link {index}"), message, NLM_F_CREATE) {
            Err(error) if !error.is_exists() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Reverts [`Netlink::add_unicast_address`].
    pub fn delete_unicast_address(&mut self, index: u32, mac: Mac) -> Result<()> {
        let message = RouteNetlinkMessage::DelNeighbour(unicast_address_message(index, mac));
        self.request(&|| format!("delete the address {mac} from link {index}"), message, 0).map(drop)
    }
}

fn unicast_address_message(index: u32, mac: Mac) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = index;
    message.header.state = NeighbourState::Permanent;
    message.header.flags = NeighbourFlags::Own;
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()));
    message
}

fn neighbour_message(index: u32, address: IpAddr) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = Family::of(address).to_kernel();
    message.header.ifindex = index;
    message.attributes.push(NeighbourAttribute::Destination(address.into()));
    message
}

fn neighbour_of(message: RouteNetlinkMessage) -> Option<Neighbour> {
    let RouteNetlinkMessage::NewNeighbour(message) = message else { return None };
    read(message)
}

/// Parses a notification for a [`crate::Monitor`]. A deleted neighbour is reported as unknown.
pub(crate) fn parse_notification(message: RouteNetlinkMessage) -> Option<Neighbour> {
    match message {
        RouteNetlinkMessage::NewNeighbour(message) => read(message),
        RouteNetlinkMessage::DelNeighbour(message) => {
            read(message).map(|gone| Neighbour { mac: None, state: Reachability::Unknown, ..gone })
        }
        _ => None,
    }
}

fn read(message: NeighbourMessage) -> Option<Neighbour> {
    let (mut address, mut mac) = (None, None);
    for attribute in message.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => address = Some(IpAddr::V4(v4)),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => address = Some(IpAddr::V6(v6)),
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.try_into().ok().map(Mac),
            _ => {}
        }
    }
    let state = match message.header.state {
        NeighbourState::Permanent => Reachability::Permanent,
        NeighbourState::Noarp => Reachability::NoArp,
        NeighbourState::Reachable => Reachability::Reachable,
        // A neighbour keeps its MAC address while the kernel verifies it.
        NeighbourState::Stale | NeighbourState::Delay | NeighbourState::Probe => Reachability::Stale,
        NeighbourState::Incomplete => Reachability::Incomplete,
        NeighbourState::Failed => Reachability::Failed,
        _ => Reachability::Unknown,
    };
    Some(Neighbour { index: message.header.ifindex, address: address?, mac, state })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const MAC: Mac = Mac([2, 0, 0, 0, 0, 9]);

    /// The kernel's message for a neighbour on link 4 in this state.
    pub(crate) fn message_of(address: &str, state: Reachability) -> NeighbourMessage {
        let mut message = neighbour_message(4, address.parse().unwrap());
        message.attributes.push(NeighbourAttribute::LinkLayerAddress(MAC.0.to_vec()));
        message.header.state = match state {
            Reachability::Permanent => NeighbourState::Permanent,
            Reachability::NoArp => NeighbourState::Noarp,
            Reachability::Reachable => NeighbourState::Reachable,
            Reachability::Stale => NeighbourState::Probe,
            Reachability::Incomplete => NeighbourState::Incomplete,
            Reachability::Failed => NeighbourState::Failed,
            Reachability::Unknown => NeighbourState::None,
        };
        message
    }

    #[test]
    fn mac_is_usable_only_in_states_where_the_kernel_uses_it() {
        for (state, usable, fixed) in [
            (Reachability::Permanent, true, true),
            (Reachability::NoArp, true, true),
            (Reachability::Reachable, true, false),
            (Reachability::Stale, true, false),
            (Reachability::Incomplete, false, false),
            (Reachability::Failed, false, false),
            (Reachability::Unknown, false, false),
        ] {
            let message = RouteNetlinkMessage::NewNeighbour(message_of("fd00::9", state));
            let neighbour = neighbour_of(message).unwrap();
            assert_eq!(neighbour.state, state);
            assert_eq!(
                (neighbour.usable_mac(), neighbour.is_fixed()),
                (usable.then_some(MAC), fixed),
                "{state:?}"
            );
        }
    }
}
