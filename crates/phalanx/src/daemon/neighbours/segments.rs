//! On which interface a service's address belongs to the segment, so that neighbours there ask for it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use phalanx_netlink::{Address, Link, Lookup, Netlink, RouteKind};

use super::packets::Mac;

/// An interface, and its hardware address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    pub(super) index: u32,
    pub(super) mac: Mac,
}

/// The segments of those addresses that belong to one of `interfaces`.
pub(super) fn find(
    netlink: &mut Netlink,
    interfaces: &[String],
    addresses: &BTreeSet<IpAddr>,
) -> phalanx_netlink::Result<BTreeMap<IpAddr, Segment>> {
    let mut links = netlink.links()?;
    links.retain(|link| interfaces.contains(&link.name) && link.up);
    let own = netlink.addresses()?;
    let mut found = BTreeMap::new();
    for address in addresses {
        let index = by_subnet(&own, &links, *address).or_else(|| by_route(netlink, *address));
        let link = links.iter().find(|link| Some(link.index) == index);
        if let Some(Link { index, mac: Some(mac), .. }) = link {
            found.insert(*address, Segment { index: *index, mac: mac.0 });
        }
    }
    Ok(found)
}

/// The interface with the narrowest subnet that has the address.
fn by_subnet(own: &[Address], links: &[Link], address: IpAddr) -> Option<u32> {
    let subnets = own.iter().filter(|own| {
        links.iter().any(|link| link.index == own.index) && has(own.address, own.prefix, address)
    });
    subnets.max_by_key(|own| own.prefix).map(|own| own.index)
}

/// The interface by which the kernel reaches the address without a router: routers' advertisements make subnets that no address tells of.
fn by_route(netlink: &mut Netlink, address: IpAddr) -> Option<u32> {
    let hop = netlink.lookup(&Lookup::to(address)).ok()?;
    (hop.kind == RouteKind::Unicast && hop.gateway.is_none()).then_some(hop.index)
}

/// Whether the subnet of `own` has `address`. A single address is no subnet.
fn has(own: IpAddr, prefix: u8, address: IpAddr) -> bool {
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
    fn a_subnet_has_the_addresses_that_begin_like_its_own() {
        let has =
            |own: &str, prefix, address: &str| has(own.parse().unwrap(), prefix, address.parse().unwrap());
        assert!(has("192.0.2.11", 24, "192.0.2.1") && !has("192.0.2.11", 24, "192.0.3.1"));
        assert!(has("192.0.2.11", 28, "192.0.2.1") && !has("192.0.2.17", 28, "192.0.2.1"));
        assert!(has("2001:db8::b", 64, "2001:db8::1") && !has("2001:db8::b", 64, "2001:db8:0:1::1"));
        assert!(!has("192.0.2.1", 32, "192.0.2.1") && !has("2001:db8::1", 128, "2001:db8::1"));
        assert!(!has("192.0.2.11", 24, "2001:db8::1") && !has("0.0.0.0", 0, "192.0.2.1"));
    }

    #[test]
    fn the_narrowest_subnet_of_the_members_interfaces_counts() {
        let link = |index| Link {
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
        assert_eq!(by_subnet(&own, &[link(1), link(2)], address), Some(2));
        assert_eq!(by_subnet(&own, &[link(4)], address), None);
    }
}
