//! Finds the interface on which each VIP is on-link, which is where neighbours send ARP or NDP requests for it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use phalanx_config::Placement;
use phalanx_linux::{Address, Lookup, Netlink, NetworkLink, RouteKind, bond_port_macs};

use super::packets::Mac;
use crate::Placements;

/// The interface on which a VIP is on-link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Segment {
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) mac: Mac,
    /// The further MAC addresses from which a bond may send the interface's frames.
    pub(super) port_macs: Vec<Mac>,
    /// This host's address in the VIP's subnet, if it has one.
    pub(super) own: Option<IpAddr>,
    /// The VIP is assigned to this host, which is then a backend.
    pub(super) is_assigned: bool,
    /// The VIP is assigned to this interface, so the kernel answers for it regardless of `arp_ignore`.
    pub(super) is_on_interface: bool,
    /// The interface is up and has a carrier.
    pub(super) is_running: bool,
    /// The address is the floating gateway of NAT backends.
    pub(super) is_gateway: bool,
    /// Neither a subnet nor a pool has named the interface.
    pub(super) is_guessed: bool,
    /// The index and MAC address of further interfaces on which to answer, for an address without a subnet.
    pub(super) others: Vec<(u32, Mac)>,
}

impl Segment {
    /// Returns the index and MAC address of each interface on which to answer.
    pub(super) fn interfaces(&self) -> impl Iterator<Item = (u32, Mac)> {
        std::iter::once((self.index, self.mac)).chain(self.others.iter().copied())
    }
}

/// Returns the segment of each address that is on-link on one of `interfaces`. `addresses` says whether each is a
/// gateway. An address in `placements` that is on-link nowhere is answered for on all interfaces that it may use.
pub(super) fn find(
    netlink: &mut Netlink,
    interfaces: &[String],
    addresses: &BTreeMap<IpAddr, bool>,
    placements: &Placements,
) -> phalanx_linux::Result<BTreeMap<IpAddr, Segment>> {
    let all = netlink.links()?;
    let links: Vec<NetworkLink> =
        interfaces.iter().filter_map(|name| all.iter().find(|link| link.name == *name)).cloned().collect();
    let mut own = netlink.addresses()?;
    let assigned: BTreeSet<IpAddr> = own.iter().map(|own| own.address).collect();
    own.retain(|own| links.iter().any(|link| link.index == own.index));
    let ports_of = |link: &NetworkLink| bond_port_macs(&all, link.index).iter().map(|mac| mac.0).collect();
    let port_macs: BTreeMap<u32, Vec<Mac>> = links.iter().map(|link| (link.index, ports_of(link))).collect();
    let mut found = BTreeMap::new();
    for (address, &is_gateway) in addresses {
        let placement = placements.get(address);
        let named: Option<Vec<NetworkLink>> = match placement {
            Some(Placement::Interfaces(names)) => {
                Some(links.iter().filter(|link| names.contains(&link.name)).cloned().collect())
            }
            _ => None,
        };
        let links = named.as_ref().unwrap_or(&links);
        let subnet = by_subnet(&own, links, *address);
        let index =
            subnet.map(|own| own.index).or_else(|| named.is_none().then(|| by_route(netlink, *address))?);
        let mut chosen: Vec<&NetworkLink> = links
            .iter()
            .filter(|link| index.map_or(placement.is_some(), |index| link.index == index))
            .collect();
        chosen.sort_by_key(|link| !is_running(link));
        if let [link @ NetworkLink { mac: Some(mac), .. }, others @ ..] = &chosen[..] {
            let others = others.iter().filter(|link| is_running(link));
            let segment = Segment {
                index: link.index,
                name: link.name.clone(),
                mac: mac.0,
                port_macs: port_macs.get(&link.index).cloned().unwrap_or_default(),
                own: subnet.map(|own| own.address).filter(|own| !addresses.contains_key(own)),
                is_assigned: assigned.contains(address),
                is_on_interface: own.iter().any(|own| (own.index, own.address) == (link.index, *address)),
                is_running: is_running(link),
                is_gateway,
                is_guessed: index.is_none() && named.is_none(),
                others: others.filter_map(|link| Some((link.index, link.mac?.0))).collect(),
            };
            found.insert(*address, segment);
        }
    }
    Ok(found)
}

pub(super) const fn is_running(link: &NetworkLink) -> bool {
    link.up && link.running
}

/// Returns this host's address in the smallest subnet that contains `address`. Running interfaces are preferred.
fn by_subnet(own: &[Address], links: &[NetworkLink], address: IpAddr) -> Option<Address> {
    let subnets = own.iter().filter(|own| subnet_contains(own.address, own.prefix, address));
    let ranked = subnets.filter_map(|own| {
        let link = links.iter().find(|link| link.index == own.index)?;
        Some(((is_running(link), own.prefix), *own))
    });
    ranked.max_by_key(|(rank, _)| *rank).map(|(_, own)| own)
}

/// Returns the interface of a direct route to the address. Router advertisements can make a prefix on-link without
/// assigning an address from it.
fn by_route(netlink: &mut Netlink, address: IpAddr) -> Option<u32> {
    let hop = netlink.lookup(&Lookup::to(address)).ok()?;
    (hop.kind == RouteKind::Unicast && hop.gateway.is_none()).then_some(hop.index)
}

/// Returns true if the subnet of `own` contains `address`. A host prefix (/32 or /128) is not a subnet.
fn subnet_contains(own: IpAddr, prefix: u8, address: IpAddr) -> bool {
    let (difference, bits) = match (own, address) {
        (IpAddr::V4(own), IpAddr::V4(address)) => (u128::from(own.to_bits() ^ address.to_bits()) << 96, 32),
        (IpAddr::V6(own), IpAddr::V6(address)) => (own.to_bits() ^ address.to_bits(), 128),
        _ => return false,
    };
    prefix > 0 && prefix < bits && difference.leading_zeros() >= u32::from(prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnet_contains_addresses_with_its_prefix() {
        let subnet_contains = |own: &str, prefix, address: &str| {
            subnet_contains(own.parse().unwrap(), prefix, address.parse().unwrap())
        };
        assert!(
            subnet_contains("192.0.2.11", 24, "192.0.2.1") && !subnet_contains("192.0.2.11", 24, "192.0.3.1")
        );
        assert!(
            subnet_contains("192.0.2.11", 28, "192.0.2.1") && !subnet_contains("192.0.2.17", 28, "192.0.2.1")
        );
        assert!(
            subnet_contains("2001:db8::b", 64, "2001:db8::1")
                && !subnet_contains("2001:db8::b", 64, "2001:db8:0:1::1")
        );
        assert!(
            !subnet_contains("192.0.2.1", 32, "192.0.2.1")
                && !subnet_contains("2001:db8::1", 128, "2001:db8::1")
        );
        assert!(
            !subnet_contains("192.0.2.11", 24, "2001:db8::1") && !subnet_contains("0.0.0.0", 0, "192.0.2.1")
        );
    }

    #[test]
    fn longest_prefix_on_a_running_configured_interface_wins() {
        let link = |index| NetworkLink {
            index,
            name: format!("eth{index}"),
            mac: None,
            mtu: 1500,
            up: true,
            running: true,
            loopback: false,
            ethernet: true,
            master: None,
            lower: None,
            kind: None,
            is_alb_bond: false,
        };
        let own = [(1, 16), (2, 24), (3, 28)].map(|(index, prefix)| Address {
            index,
            address: [192, 0, 2, 11].into(),
            prefix,
        });
        let address = IpAddr::from([192, 0, 2, 1]);
        assert_eq!(by_subnet(&own, &[link(1), link(2)], address), Some(own[1]));
        let without_carrier = NetworkLink { running: false, ..link(2) };
        assert_eq!(by_subnet(&own, &[link(1), without_carrier], address), Some(own[0]));
        assert_eq!(by_subnet(&own, &[link(4)], address), None);
    }
}
