//! Requests that find out who answers ARP or NDP for a VIP, without changing any neighbour's entry for it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use phalanx_linux::{DiscoveryPacket, Family, Netlink};

use super::packets::{self, ClaimKind};
use super::vip_interfaces;
use crate::Placements;

/// The request for one on-link address.
#[derive(Debug)]
pub struct VipQuery {
    /// The interface on which the address is on-link.
    pub index: u32,
    /// The frame to send there. It is `None` for IPv6 if this host has no address in the subnet.
    pub frame: Option<Vec<u8>>,
}

impl VipQuery {
    /// Builds the request for each address that is on-link on one of `interfaces`.
    pub fn for_all(
        netlink: &mut Netlink,
        interfaces: &[String],
        addresses: impl Iterator<Item = IpAddr>,
    ) -> phalanx_linux::Result<BTreeMap<IpAddr, Self>> {
        let addresses = addresses.map(|address| (address, false)).collect();
        let queries = vip_interfaces::find(netlink, interfaces, &addresses, &Placements::new())?
            .into_iter()
            .map(|(vip, lan)| (vip, Self { index: lan.index, frame: packets::probe(vip, lan.mac, lan.own) }));
        Ok(queries.collect())
    }

    /// Returns the address for which `packet` is a reply to such a request.
    pub fn answered_in(received: &DiscoveryPacket, packet: &[u8]) -> Option<IpAddr> {
        let parsed = match received.family {
            Family::V4 => packets::parse_arp(packet).filter(|parsed| parsed.is_probe_reply),
            Family::V6 => packets::parse_ndp(packet, received.from.0),
        };
        parsed?.claim.filter(|(_, kind)| *kind == ClaimKind::Reply).map(|(address, _)| address)
    }
}
