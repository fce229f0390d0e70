//! Finds the routers through which clients reach the VIPs, and asks them whether they reach this member.
//!
//! A member does not know where the clients are. It takes a LAN's routers to be the next hops of the default route
//! through that LAN's interface, and those of a routed VIP to be the next hops of the preferred default route.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Instant;

use phalanx_netlink::{DiscoveryPacket, Family, Lookup, Netlink, NextHop};

use super::packets::{self, ClaimKind, Mac};
use super::router_watch::{Request, RouterWatch};
use super::vip_interfaces::{Segment, is_running};
use super::vip_pings::Way;
use crate::handicap::{RouterPath, RouterState};
use crate::vip_offer::Gateways;

/// Addresses that only a default route covers, because no network may use them (RFC 7335 §4, RFC 9637).
const REMOTE_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 0, 7));
const REMOTE_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x3fff, 0xfff, 0, 0, 0, 0, 0, 1));

/// A router's interface index and address.
type RouterKey = (u32, IpAddr);

/// The routers of all VIPs and gateways.
#[derive(Debug, Default)]
pub(super) struct Routers {
    routers: BTreeMap<RouterKey, Router>,
    /// The routers of each VIP and gateway, if each of its paths has one that can be asked.
    paths: BTreeMap<IpAddr, BTreeSet<RouterKey>>,
}

#[derive(Debug)]
struct Router {
    interface: String,
    /// This host's addresses on the interface.
    own: (IpAddr, Mac),
    watch: RouterWatch,
}

impl Routers {
    pub(super) fn addresses(&self) -> BTreeSet<IpAddr> {
        self.routers.keys().map(|(_, address)| *address).collect()
    }

    /// Returns the state of the best router of each VIP and gateway that has one.
    pub(super) fn states(&self) -> BTreeMap<IpAddr, RouterPath> {
        let best = |(address, keys): (&IpAddr, &BTreeSet<RouterKey>)| {
            let routers = keys.iter().filter_map(|key| Some((key.1, self.routers.get(key)?)));
            let (router, best) = routers.min_by_key(|(_, router)| router.watch.state())?;
            Some((
                *address,
                RouterPath { router, interface: best.interface.clone(), state: best.watch.state() },
            ))
        };
        self.paths.iter().filter_map(best).collect()
    }

    /// Returns the ways to the answering routers of `vip`.
    pub(super) fn ways(&self, vip: IpAddr) -> impl Iterator<Item = Way> {
        self.paths.get(&vip).into_iter().flatten().filter_map(|key @ &(index, address)| {
            let router = self.routers.get(key)?;
            Some(Way { index, own: router.own, router: (address, router.watch.mac()?) })
        })
    }

    /// Reads the routes. `segments` has the LAN of each VIP and gateway that is on one.
    pub(super) fn read(
        &mut self,
        now: Instant,
        netlink: &mut Netlink,
        interfaces: &[String],
        segments: &BTreeMap<IpAddr, Segment>,
        gateways: &Gateways,
    ) -> phalanx_netlink::Result<()> {
        let mut links = netlink.links()?;
        links.retain(|link| interfaces.contains(&link.name) && is_running(link));
        let mut own = netlink.addresses()?;
        own.retain(|own| !segments.contains_key(&own.address));
        let mut before = std::mem::take(&mut self.routers);
        let mut routers_of = |vip: IpAddr, lan: u32| -> Option<BTreeSet<RouterKey>> {
            let mut keys = BTreeSet::new();
            for hop in default_hops(netlink, vip, lan).iter().filter(|hop| lan == 0 || hop.index == lan) {
                let Some(link) = links.iter().find(|link| link.index == hop.index) else { continue };
                let key = (hop.index, hop.gateway?);
                // A router with a static neighbour entry need not answer.
                if netlink.neighbour(key.0, key.1).ok()?.is_some_and(|entry| entry.is_fixed()) {
                    return None;
                }
                let sources = own.iter().filter(|own| own.index == hop.index).map(|own| own.address);
                let source =
                    sources.filter(|own| own.is_ipv4() == key.1.is_ipv4()).min_by_key(is_link_local)?;
                let mac = link.mac?.0;
                self.routers.entry(key).or_insert_with(|| {
                    let watch =
                        before.remove(&key).map_or_else(|| RouterWatch::new(now), |known| known.watch);
                    Router { interface: link.name.clone(), own: (source, mac), watch }
                });
                keys.insert(key);
            }
            Some(keys).filter(|keys| !keys.is_empty())
        };
        // Thousands of VIPs share a few LANs.
        let mut found = BTreeMap::new();
        let mut of_vip = |vip: IpAddr| {
            let lan = segments.get(&vip).map_or(0, |segment| segment.index);
            found.entry((lan, vip.is_ipv4())).or_insert_with(|| routers_of(vip, lan)).clone()
        };
        let mut paths = BTreeMap::new();
        for (address, _) in segments.iter().filter(|(_, segment)| !segment.is_guessed) {
            // A gateway sends its replies to the clients of its VIPs.
            let keys = match gateways.get(address) {
                Some(vips) => vips.iter().map(|vip| of_vip(*vip)).collect::<Option<Vec<_>>>(),
                None => of_vip(*address).map(|keys| vec![keys]),
            };
            paths.extend(keys.map(|keys| (*address, keys.into_iter().flatten().collect())));
        }
        self.paths = paths;
        Ok(())
    }

    /// Handles a received ARP or NDP packet.
    pub(super) fn handle_packet(&mut self, now: Instant, received: &DiscoveryPacket, packet: &[u8]) {
        let parsed = match received.family {
            Family::V4 => packets::parse_arp(packet),
            Family::V6 => packets::parse_ndp(packet, received.from.0),
        };
        // Clients' packets come by unicast, so only that is evidence.
        if let Some((address, ClaimKind::Reply)) = parsed.and_then(|parsed| parsed.claim)
            && received.is_unicast
            && let Some(router) = self.routers.get_mut(&(received.index, address))
        {
            router.watch.handle_reply(now, received.from.0);
        }
    }

    /// Returns the requests that are due, each with the index of its interface. Call it several times per second.
    pub(super) fn poll_requests(&mut self, now: Instant) -> Vec<(u32, Vec<u8>)> {
        let request = |(&(index, address), router): (&RouterKey, &mut Router)| {
            let to = match router.watch.poll_request(now)? {
                Request::To(mac) => Some(mac),
                Request::ToAll => None,
            };
            Some((index, packets::request(address, to, router.own)?))
        };
        self.routers.iter_mut().filter_map(request).collect()
    }

    /// Returns each router's state, which is cheaper to compare than [`Self::states`].
    pub(super) fn summary(&self) -> Vec<RouterState> {
        self.routers.values().map(|router| router.watch.state()).collect()
    }
}

/// Returns the next hops of the default route in the family of `address`, through the interface `index` unless that is 0.
pub(super) fn default_hops(netlink: &mut Netlink, address: IpAddr, index: u32) -> Vec<NextHop> {
    let remote = if address.is_ipv4() { REMOTE_V4 } else { REMOTE_V6 };
    netlink.lookup_route(&Lookup { index, ..Lookup::to(remote) }).map(|route| route.hops).unwrap_or_default()
}

/// A router does not forward a packet from such an address.
const fn is_link_local(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}
