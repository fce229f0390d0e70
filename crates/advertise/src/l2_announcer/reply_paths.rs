//! Finds the NAT gateways whose replies this member could not deliver to the clients.
//!
//! A member does not know where the clients are. It takes them to be on the VIP's LAN, or behind the default route.
//! This module looks at the interfaces, and `routers` at whether the routers answer.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use phalanx_linux::{Netlink, NetworkLink};

use super::routers::default_hops;
use super::vip_interfaces::{self, Segment, is_running};
use crate::vip_offer::Gateways;

/// The result of the last check.
#[derive(Debug, Default)]
pub(super) struct ReplyPaths {
    obstacles: BTreeMap<IpAddr, String>,
    /// The host has no default route in the address family of some gateway. That is normal if all clients are on the LAN.
    pub(super) lacks_default_route: bool,
}

/// The name of one of the forwarder's interfaces, and whether it is running.
type Interface<'a> = (&'a str, bool);

impl ReplyPaths {
    /// Returns why this member cannot deliver the replies that are sent to `gateway`.
    pub(super) fn obstacle(&self, gateway: IpAddr) -> Option<&str> {
        self.obstacles.get(&gateway).map(String::as_str)
    }

    /// Checks all gateways, and returns true if a result has changed.
    pub(super) fn update(
        &mut self,
        netlink: &mut Netlink,
        interfaces: &[String],
        gateways: &Gateways,
    ) -> phalanx_linux::Result<bool> {
        let mut obstacles = BTreeMap::new();
        self.lacks_default_route = false;
        if !gateways.is_empty() {
            let addresses =
                gateways.keys().chain(gateways.values().flatten()).map(|address| (*address, false));
            let segments = vip_interfaces::find(netlink, interfaces, &addresses.collect(), &BTreeMap::new())?;
            let mut links = netlink.links()?;
            links.retain(|link| interfaces.contains(&link.name));
            let [v4, v6] =
                [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)].map(|family| {
                    let is_used = gateways.keys().any(|gateway| gateway.is_ipv4() == family.is_ipv4());
                    if is_used { self.uplinks(netlink, &links, family) } else { Vec::new() }
                });
            for (gateway, vips) in gateways {
                let Some(own) = segments.get(gateway) else { continue };
                let runs = |name: &str| links.iter().any(|link| link.name == name && is_running(link));
                let others = interfaces.iter().filter(|name| **name != own.name);
                let others: Vec<_> = others.map(|name| (name.as_str(), runs(name))).collect();
                let of_vips = vips
                    .iter()
                    .map(|vip| obstacle(segments.get(vip), if vip.is_ipv4() { &v4 } else { &v6 }, &others));
                // One VIP's broken LAN must not take the gateway from the others. The election prefers a member that has all.
                obstacles.extend(first_if_all(of_vips).map(|why| (*gateway, why)));
            }
        }
        Ok(std::mem::replace(&mut self.obstacles, obstacles) != self.obstacles)
    }

    /// Returns the interfaces of the default route in the family of `address`. None if one is not among `links`.
    fn uplinks<'a>(
        &mut self,
        netlink: &mut Netlink,
        links: &'a [NetworkLink],
        address: IpAddr,
    ) -> Vec<Interface<'a>> {
        let hops = default_hops(netlink, address, 0);
        self.lacks_default_route |= hops.is_empty();
        let uplinks = hops.iter().map(|hop| {
            let link = links.iter().find(|link| link.index == hop.index)?;
            Some((link.name.as_str(), is_running(link)))
        });
        uplinks.collect::<Option<_>>().unwrap_or_default()
    }
}

/// Returns why no interface leads to one VIP's clients. `others` are the interfaces other than the gateway's.
fn obstacle(lan: Option<&Segment>, uplinks: &[Interface<'_>], others: &[Interface<'_>]) -> Option<String> {
    let interfaces = match lan {
        Some(segment) => &[(segment.name.as_str(), segment.is_running)][..],
        // An interface that is set down loses its routes, and its IPv6 addresses.
        None if uplinks.is_empty() => others,
        None => uplinks,
    };
    first_if_all(interfaces.iter().map(|(name, runs)| (!runs).then(|| link_down(name))))
}

/// Returns the first obstacle, if there is at least one path and each has an obstacle.
fn first_if_all(paths: impl Iterator<Item = Option<String>>) -> Option<String> {
    paths.collect::<Option<Vec<_>>>()?.into_iter().next()
}

fn link_down(interface: &str) -> String {
    format!("interface {interface} is down or has no carrier")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(is_running: bool) -> Segment {
        let name = "eth0".to_owned();
        Segment { index: 1, name, is_running, ..Segment::default() }
    }

    #[test]
    fn vip_on_a_lan_needs_that_interface() {
        assert_eq!(obstacle(Some(&segment(false)), &[("eth2", true)], &[]), Some(link_down("eth0")));
        assert_eq!(obstacle(Some(&segment(true)), &[("eth2", false)], &[]), None);
    }

    #[test]
    fn routed_vip_needs_one_uplink_or_else_one_other_interface() {
        let works = |uplinks, others| obstacle(None, uplinks, others).is_none();
        assert!(
            works(&[("eth0", false), ("eth2", true)], &[]) && !works(&[("eth0", false)], &[("eth2", true)])
        );
        assert!(works(&[], &[("eth0", false), ("eth2", true)]) && !works(&[], &[("eth0", false)]));
        assert!(works(&[], &[]), "the only interface leads to the clients too");
    }
}
