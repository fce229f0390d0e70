//! Finds the NAT gateways whose replies this member could not deliver to the clients.
//!
//! A member does not know where the clients are. It takes them to be on the VIP's LAN, or behind the default route.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use phalanx_netlink::{Link, Lookup, Netlink, Reachability};

use super::vip_interfaces::{self, Segment, is_running};
use crate::vip_offer::Gateways;

/// Addresses that only a default route covers, because no network may use them (RFC 7335 §4, RFC 9637).
const REMOTE_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 0, 7));
const REMOTE_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x3fff, 0xfff, 0, 0, 0, 0, 0, 1));

/// The result of the last check.
#[derive(Debug, Default)]
pub(super) struct ReplyPaths {
    obstacles: BTreeMap<IpAddr, String>,
    /// The routers that have failed to answer ARP or NDP, and have not answered since.
    silent: BTreeSet<IpAddr>,
    /// The host has no default route in the address family of some gateway. That is normal if all clients are on the LAN.
    pub(super) lacks_default_route: bool,
}

/// A next hop of the default route, on one of the forwarder's interfaces.
#[derive(Clone, Debug)]
struct Uplink {
    index: u32,
    obstacle: Option<String>,
}

/// What the host shows of the way to one VIP's clients.
#[derive(Clone, Copy, Debug)]
struct Evidence<'a> {
    /// The VIP's LAN, and whether the hellos of all peers arrive there.
    lan: Option<(&'a Segment, bool)>,
    uplinks: &'a [Uplink],
    /// The forwarder's interfaces other than the gateway's, each with whether it is running.
    others: &'a [(&'a str, bool)],
}

impl ReplyPaths {
    /// Returns why this member cannot deliver the replies that are sent to `gateway`.
    pub(super) fn obstacle(&self, gateway: IpAddr) -> Option<&str> {
        self.obstacles.get(&gateway).map(String::as_str)
    }

    /// Checks all gateways, and returns true if a result has changed. `hears_all` says whether the hellos of all peers
    /// arrive on a VIP's LAN.
    pub(super) fn update(
        &mut self,
        netlink: &mut Netlink,
        interfaces: &[String],
        gateways: &Gateways,
        hears_all: impl Fn(IpAddr) -> bool,
    ) -> phalanx_netlink::Result<bool> {
        let (mut obstacles, misses_hellos) = (BTreeMap::new(), |vip| !hears_all(vip));
        self.lacks_default_route = false;
        if !gateways.is_empty() {
            let addresses =
                gateways.keys().chain(gateways.values().flatten()).map(|address| (*address, false));
            let segments = vip_interfaces::find(netlink, interfaces, &addresses.collect(), &BTreeMap::new())?;
            let mut links = netlink.links()?;
            links.retain(|link| interfaces.contains(&link.name));
            let silent = std::mem::take(&mut self.silent);
            // Missing hellos show that either this member's port or a peer's is broken. The router tells which.
            let is_in_doubt =
                gateways.values().flatten().any(|vip| segments.contains_key(vip) && misses_hellos(*vip));
            let [v4, v6] = [REMOTE_V4, REMOTE_V6].map(|remote| {
                let is_used = gateways.keys().any(|gateway| gateway.is_ipv4() == remote.is_ipv4());
                if is_used { self.uplinks(netlink, &links, remote, &silent, is_in_doubt) } else { Vec::new() }
            });
            for (gateway, vips) in gateways {
                let Some(own) = segments.get(gateway) else { continue };
                let runs = |name: &str| links.iter().any(|link| link.name == name && is_running(link));
                let others = interfaces.iter().filter(|name| **name != own.name);
                let others: Vec<_> = others.map(|name| (name.as_str(), runs(name))).collect();
                let of_vips = vips.iter().map(|vip| {
                    let lan = segments.get(vip).map(|segment| (segment, hears_all(*vip)));
                    Evidence { lan, uplinks: if vip.is_ipv4() { &v4 } else { &v6 }, others: &others }
                        .obstacle()
                });
                // One VIP's broken LAN must not take the gateway from the others. The election prefers a member that has all.
                obstacles.extend(first_if_all(of_vips).map(|why| (*gateway, why)));
            }
        }
        Ok(std::mem::replace(&mut self.obstacles, obstacles) != self.obstacles)
    }

    /// Returns the next hops towards `remote`, and has the kernel verify them. None if one uses another interface.
    fn uplinks(
        &mut self,
        netlink: &mut Netlink,
        links: &[Link],
        remote: IpAddr,
        were_silent: &BTreeSet<IpAddr>,
        is_urgent: bool,
    ) -> Vec<Uplink> {
        let hops = netlink.lookup_route(&Lookup::to(remote)).map(|route| route.hops).unwrap_or_default();
        self.lacks_default_route |= hops.is_empty();
        let uplinks = hops.iter().map(|hop| {
            let link = links.iter().find(|link| link.index == hop.index)?;
            let obstacle = match hop.gateway {
                _ if !is_running(link) => Some(link_down(&link.name)),
                Some(router)
                    if is_silent(netlink, link.index, router, were_silent.contains(&router), is_urgent) =>
                {
                    self.silent.insert(router);
                    Some(format!("router {router} does not answer on {}", link.name))
                }
                Some(_) | None => None,
            };
            Some(Uplink { index: link.index, obstacle })
        });
        uplinks.collect::<Option<_>>().unwrap_or_default()
    }
}

impl Evidence<'_> {
    fn obstacle(self) -> Option<String> {
        let of_uplinks = || first_if_all(self.uplinks.iter().map(|uplink| uplink.obstacle.clone()));
        match self.lan {
            Some((segment, _)) if !segment.is_running => Some(link_down(&segment.name)),
            // The port works, so a silent router is silent for the peers too, and clients on the LAN are still served.
            Some((_, true)) => None,
            Some((segment, false)) => {
                of_uplinks().filter(|_| self.uplinks.iter().all(|uplink| uplink.index == segment.index))
            }
            // An interface that is set down loses its routes, and its IPv6 addresses.
            None if self.uplinks.is_empty() => {
                first_if_all(self.others.iter().map(|(name, runs)| (!runs).then(|| link_down(name))))
            }
            None => of_uplinks(),
        }
    }
}

/// Whether a router has failed to answer. Starts the next attempt, because the kernel does not see the replies that use it.
fn is_silent(netlink: &mut Netlink, index: u32, router: IpAddr, was_silent: bool, is_urgent: bool) -> bool {
    let Ok(entry) = netlink.neighbour(index, router) else { return was_silent };
    // After an error, the next check tries again.
    if is_urgent
        && entry.is_some_and(|entry| matches!(entry.state, Reachability::Reachable | Reachability::Stale))
    {
        let _ = netlink.probe_neighbour(index, router);
    } else if !entry.is_some_and(|entry| entry.is_fixed()) {
        let _ = netlink.resolve_neighbour(index, router);
    }
    match entry {
        Some(entry) if entry.state == Reachability::Failed => true,
        Some(entry) if entry.usable_mac().is_some() => false,
        Some(_) | None => was_silent,
    }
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

    fn uplink(index: u32, works: bool) -> Uplink {
        Uplink { index, obstacle: (!works).then(|| "silent".to_owned()) }
    }

    #[test]
    fn lan_fails_with_its_link_or_when_neither_peers_nor_router_answer() {
        let obstacle = |is_running, hears_all, uplinks: &[Uplink]| {
            Evidence { lan: Some((&segment(is_running), hears_all)), uplinks, others: &[] }.obstacle()
        };
        assert_eq!(obstacle(false, true, &[]), Some(link_down("eth0")));
        assert_eq!(obstacle(true, false, &[uplink(1, false)]).as_deref(), Some("silent"));
        assert_eq!(obstacle(true, true, &[uplink(1, false)]), None, "the router has failed for all");
        assert_eq!(obstacle(true, false, &[uplink(1, true)]), None, "a peer's port has failed");
        assert_eq!(obstacle(true, false, &[uplink(2, false)]), None, "the router is on another LAN");
        assert_eq!(obstacle(true, false, &[]), None, "the LAN has no router");
    }

    #[test]
    fn routed_vip_needs_one_uplink_or_else_one_other_interface() {
        let works = |uplinks, others| Evidence { lan: None, uplinks, others }.obstacle().is_none();
        let (one_of_two, none_of_one) = ([uplink(1, false), uplink(2, true)], [uplink(1, false)]);
        assert!(works(&one_of_two, &[]) && !works(&none_of_one, &[("eth2", true)]));
        assert!(works(&[], &[("eth0", false), ("eth2", true)]) && !works(&[], &[("eth0", false)]));
        assert!(works(&[], &[]), "the only interface leads to the clients too");
    }
}
