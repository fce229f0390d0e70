//! Tells the tc hook through which interface NAT replies leave a host that has IP forwarding off.
//!
//! `bpf_fib_lookup` fails on such a host. `bpf_redirect_neigh` routes a packet as if the host had sent it, but must be
//! given the interface, and checks no MTU. `CLIENT_ROUTES` therefore has both for each prefix in the host's routing tables.
//! For IPv4 it also has the next hop, if there is only one, which saves the kernel's lookup.
//! On every host it also has the addresses of the forwarder's interfaces, whose replies tc and XDP pass to the host.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use aya::Ebpf;
use ipnet::IpNet;
use phalanx_forwarder::Plan;
use phalanx_linux::{
    Family, Lookup, MAIN_TABLE, Netlink, NetworkLink, NextHop, Route, RouteKind, bridges_call_netfilter,
};

use crate::abi::{
    ANY_NEXT_HOP, ClientRoute, MAX_CLIENT_ROUTES, MAX_INTERFACE_MACS, ON_LINK, Prefix, TO_HOST,
};
use crate::maps;
use crate::maps::mirror::HashMirror;
use crate::maps::prefixes;
use crate::maps::syscalls::Map;

/// `RT_TABLE_LOCAL`, which has the host's own addresses.
const LOCAL_TABLE: u32 = 255;
/// The delay before a routing table that was too large is read again. A full BGP table takes seconds.
const RETRY: Duration = Duration::from_secs(600);

/// The route of prefixes whose replies the daemon sends.
const BY_DAEMON: ClientRoute = ClientRoute { interface: 0, mtu: 0, next_hop: ANY_NEXT_HOP };

/// The same for prefixes that are unreachable, so that the daemon only drops their replies.
const UNREACHABLE: ClientRoute = ClientRoute { mtu: 1, ..BY_DAEMON };

/// The route of this host's own addresses.
const LOCAL: ClientRoute = ClientRoute { interface: TO_HOST, mtu: u16::MAX as u32, ..BY_DAEMON };
/// The most of those that get it.
const MAX_OWN_ADDRESSES: usize = 64;

/// The most VIPs whose routes are looked up after each change of the routing tables.
const MAX_REVERSE_PATHS: usize = 64;

/// The map `CLIENT_ROUTES`, and what it contains.
#[derive(Debug)]
pub(crate) struct ClientRoutes {
    netlink: Netlink,
    map: Map<Prefix, ClientRoute>,
    written: HashMirror<Prefix, ClientRoute>,
    /// `INTERFACE_MACS`.
    macs: Map<u32, u64>,
    written_macs: HashMirror<u32, u64>,
    /// When each IP version last had too many routes.
    too_many_at: HashMap<u8, Instant>,
    /// The IP versions for which the daemon sends most replies.
    unrouted: BTreeSet<u8>,
    /// The sysctls of `br_netfilter` at the last update.
    bridge_sysctls: [Option<bool>; 2],
}

impl ClientRoutes {
    pub(crate) fn open(ebpf: &Ebpf) -> io::Result<Self> {
        Ok(Self {
            netlink: Netlink::open().map_err(io::Error::other)?,
            map: maps::open(ebpf, "CLIENT_ROUTES")?,
            written: HashMirror::default(),
            macs: maps::open(ebpf, "INTERFACE_MACS")?,
            written_macs: HashMirror::default(),
            too_many_at: HashMap::new(),
            unrouted: BTreeSet::new(),
            bridge_sysctls: bridge_sysctls(),
        })
    }

    /// Returns true if `br_netfilter` was loaded or switched since the last update. No event reports that.
    pub(crate) fn has_bridge_netfilter_changed(&self) -> bool {
        self.bridge_sysctls != bridge_sysctls()
    }

    /// Copies the routes of the IP versions that have NAT backends, and IP forwarding off on one of `interfaces`.
    pub(crate) fn update(&mut self, plan: &Plan, interfaces: &[String]) -> io::Result<()> {
        self.bridge_sysctls = bridge_sysctls();
        let translated = plan.backends.iter().filter(|backend| backend.id.is_translated());
        let mut versions: BTreeSet<u8> = translated.map(|backend| backend.id.family).collect();
        let own = self.own_addresses(plan, &versions, interfaces)?;
        if !own.is_empty() {
            self.write_macs(interfaces)?;
        }
        versions.retain(|version| interfaces.iter().any(|name| is_forwarding_off(name, *version)));
        let mut wanted = HashMap::new();
        self.unrouted.clear();
        for version in versions {
            let routes = self.read(version)?;
            let is_default_ambiguous = |routes: &BTreeMap<IpNet, ClientRoute>| {
                routes.iter().any(|(prefix, route)| prefix.prefix_len() == 0 && *route == BY_DAEMON)
            };
            if routes.as_ref().is_none_or(is_default_ambiguous) {
                self.unrouted.insert(version);
            }
            let key = |prefix| Prefix { protocol: version, ..prefixes::network(0, &prefix) };
            wanted.extend(routes.into_iter().flatten().map(|(prefix, route)| (key(prefix), route)));
        }
        wanted.extend(own.into_iter().map(|address| (address, LOCAL)));
        self.written.write(&self.map, &wanted)
    }

    fn write_macs(&mut self, interfaces: &[String]) -> io::Result<()> {
        let macs = interfaces.iter().filter_map(|name| {
            let link = self.netlink.link(name).ok()?;
            let [a, b, c, d, e, f] = link.mac?.0;
            Some((link.index, u64::from_le_bytes([a, b, c, d, e, f, 0, 0])))
        });
        self.written_macs.write(&self.macs, &macs.take(MAX_INTERFACE_MACS as usize).collect())
    }

    /// Returns the addresses of `interfaces` that have one of the IP `versions`. It leaves IPv4 to the daemon if the
    /// reverse path filter may drop a reply, and both versions on a bridge with `br_netfilter`.
    fn own_addresses(
        &mut self,
        plan: &Plan,
        versions: &BTreeSet<u8>,
        interfaces: &[String],
    ) -> io::Result<Vec<Prefix>> {
        if versions.is_empty() {
            return Ok(Vec::new());
        }
        let links: Vec<NetworkLink> =
            interfaces.iter().filter_map(|name| self.netlink.link(name).ok()).collect();
        let indexes: Vec<u32> = links.iter().map(|link| link.index).collect();
        let passes_ipv4 = indexes.iter().all(|index| self.passes_reverse_path(plan, *index));
        let mut addresses = self.netlink.addresses().map_err(io::Error::other)?;
        addresses.retain(|own| indexes.contains(&own.index) && (passes_ipv4 || own.address.is_ipv6()));
        for family in [Family::V4, Family::V6] {
            // Connection tracking runs before the program there, and would never see the translated reply. The daemon's
            // path works on any interface, so an error selects it too.
            if links.iter().any(|link| self.netlink.has_bridge_netfilter(link, family).unwrap_or(true)) {
                addresses.retain(|own| Family::of(own.address) != family);
            }
        }
        let keys = addresses.iter().map(|own| Prefix {
            protocol: if own.address.is_ipv4() { 4 } else { 6 },
            ..prefixes::network(0, &own.address.into())
        });
        Ok(keys.filter(|key| versions.contains(&key.protocol)).take(MAX_OWN_ADDRESSES).collect())
    }

    /// Returns true if the host accepts packets from all IPv4 VIPs on an interface. A strict filter requires that their routes
    /// lead through it.
    fn passes_reverse_path(&mut self, plan: &Plan, index: u32) -> bool {
        if matches!(self.netlink.has_strict_reverse_path(index), Ok(false)) {
            return true;
        }
        let vips: BTreeSet<IpAddr> =
            plan.services.iter().map(|service| service.address).filter(IpAddr::is_ipv4).collect();
        vips.len() <= MAX_REVERSE_PATHS
            && vips
                .into_iter()
                .all(|vip| self.netlink.lookup(&Lookup::to(vip)).is_ok_and(|hop| hop.index == index))
    }

    /// Returns true if the tc hook can send the replies of this IP version without IP forwarding.
    pub(crate) fn are_routed(&self, version: u8) -> bool {
        !self.unrouted.contains(&version)
    }

    /// Returns `None` if the host has too many routes.
    fn read(&mut self, version: u8) -> io::Result<Option<BTreeMap<IpNet, ClientRoute>>> {
        if self.too_many_at.get(&version).is_some_and(|at| at.elapsed() < RETRY) {
            return Ok(None);
        }
        let routes = self
            .netlink
            .routes(if version == 4 { Family::V4 } else { Family::V6 })
            .map_err(io::Error::other)?;
        if routes.len() > MAX_CLIENT_ROUTES as usize {
            self.too_many_at.insert(version, Instant::now());
            return Ok(None);
        }
        let links = self.netlink.links().map_err(io::Error::other)?;
        let mtus =
            links.iter().filter(|link| link.running && !link.loopback).map(|link| (link.index, link.mtu));
        Ok(Some(by_prefix(&routes, &mtus.collect())))
    }
}

fn bridge_sysctls() -> [Option<bool>; 2] {
    [Family::V4, Family::V6].map(bridges_call_netfilter)
}

/// The sysctl that allows forwarding from an interface.
pub(crate) fn forwarding_setting(interface: &str, version: u8) -> String {
    format!("net/ipv{version}/conf/{interface}/forwarding")
}

/// Reads that sysctl in the calling thread's network namespace.
pub(crate) fn is_forwarding_off(interface: &str, version: u8) -> bool {
    let path = format!("/proc/sys/{}", forwarding_setting(interface, version));
    std::fs::read_to_string(path).is_ok_and(|value| value.trim() == "0")
}

/// Returns the interface and MTU of each prefix. `mtus` has the interfaces that can send.
///
/// Routing rules choose among the tables by more than the destination. A prefix therefore gets an interface only if all
/// tables that cover it agree.
fn by_prefix(routes: &[Route], mtus: &HashMap<u32, u32>) -> BTreeMap<IpNet, ClientRoute> {
    let mut tables: BTreeMap<u32, HashMap<IpNet, ClientRoute>> = BTreeMap::new();
    let mut preferred_first: Vec<&Route> = routes.iter().collect();
    preferred_first.sort_by_key(|route| route.priority());
    for route in preferred_first {
        let Ok(prefix) = IpNet::new(route.destination, route.prefix) else { continue };
        let egress = if route.kind == RouteKind::Unicast {
            let mut hops = route.hops.iter().filter_map(|hop| Some((hop.index, *mtus.get(&hop.index)?)));
            let Some((interface, mtu)) = hops.next() else { continue };
            let mtu = route.mtu.unwrap_or(mtu).min(mtu).min(u16::MAX.into());
            ClientRoute { interface, mtu, next_hop: only_next_hop(route) }
        } else if route.table == LOCAL_TABLE || route.table == MAIN_TABLE && route.kind == RouteKind::Local {
            BY_DAEMON
        } else if route.table == MAIN_TABLE {
            UNREACHABLE
        } else {
            // Such a route serves marked packets, as for a transparent proxy.
            continue;
        };
        tables.entry(route.table).or_default().entry(prefix.trunc()).or_insert(egress);
    }
    let agreed = |prefix: IpNet| {
        let longest_match = |table: &HashMap<IpNet, ClientRoute>| {
            std::iter::successors(Some(prefix), IpNet::supernet)
                .find_map(|covering| table.get(&covering).copied())
        };
        let merge = |one: ClientRoute, other: ClientRoute| {
            if one.interface == other.interface {
                let next_hop = if one.next_hop == other.next_hop { one.next_hop } else { ANY_NEXT_HOP };
                ClientRoute { mtu: one.mtu.min(other.mtu), next_hop, ..one }
            } else {
                BY_DAEMON
            }
        };
        tables.values().filter_map(longest_match).reduce(merge).unwrap_or(BY_DAEMON)
    };
    tables.values().flat_map(HashMap::keys).map(|prefix| (*prefix, agreed(*prefix))).collect()
}

fn only_next_hop(route: &Route) -> u32 {
    match (route.destination, &route.hops[..]) {
        (IpAddr::V4(_), [NextHop { gateway: None, .. }]) => ON_LINK,
        (IpAddr::V4(_), [NextHop { gateway: Some(IpAddr::V4(router)), .. }]) => {
            u32::from_ne_bytes(router.octets())
        }
        _ => ANY_NEXT_HOP,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(prefix: &str, interfaces: &[u32]) -> Route {
        let prefix: IpNet = prefix.parse().unwrap();
        Route::new(
            prefix.addr(),
            prefix.prefix_len(),
            interfaces.iter().copied().map(NextHop::direct).collect(),
        )
    }

    #[test]
    fn prefix_gets_the_interface_on_which_all_tables_agree() {
        // Interface 4 has no carrier.
        let mtus = HashMap::from([(2, 1500), (3, 9000)]);
        let to = |interface, mtu| ClientRoute { interface, mtu, next_hop: ON_LINK };
        let via = |router: &str| Route {
            hops: vec![NextHop::via(2, router.parse().unwrap())],
            ..route("10.1.0.0/16", &[])
        };
        let by = |next_hop, route| Some(ClientRoute { next_hop, ..route });
        let in_table = |table, route| Route { table, ..route };
        let net = "10.1.0.0/16";
        let cases = [
            ("a longer prefix", route(net, &[3]), Some(to(3, 9000))),
            ("the route's MTU", Route { mtu: Some(1400), ..route(net, &[3]) }, Some(to(3, 1400))),
            ("ECMP with a dead link", route(net, &[4, 3]), by(ANY_NEXT_HOP, to(3, 9000))),
            ("a router", via("10.0.1.1"), by(u32::from_ne_bytes([10, 0, 1, 1]), to(2, 1500))),
            ("a router with an IPv6 address", via("fe80::1"), by(ANY_NEXT_HOP, to(2, 1500))),
            ("another table has another router", in_table(9, via("10.0.1.1")), by(ANY_NEXT_HOP, to(2, 1500))),
            ("only a dead link", route(net, &[4]), None),
            ("a blackhole", Route { kind: RouteKind::Blackhole, ..route(net, &[]) }, Some(UNREACHABLE)),
            (
                "own addresses",
                in_table(LOCAL_TABLE, Route { kind: RouteKind::Local, ..route(net, &[2]) }),
                Some(BY_DAEMON),
            ),
            (
                "another table agrees",
                in_table(9, Route { mtu: Some(1300), ..route(net, &[2]) }),
                Some(to(2, 1300)),
            ),
            ("another table differs", in_table(9, route(net, &[3])), Some(BY_DAEMON)),
            ("a transparent proxy", in_table(9, Route { kind: RouteKind::Local, ..route(net, &[1]) }), None),
        ];
        for (case, other, expected) in cases {
            let fallback = Route { metric: Some(100), ..route("0.0.0.0/0", &[3]) };
            let found = by_prefix(&[fallback, route("0.0.0.0/0", &[2]), other], &mtus);
            assert_eq!(found.get(&net.parse().unwrap()).copied(), expected, "{case}");
            assert_eq!(found[&"0.0.0.0/0".parse().unwrap()], to(2, 1500), "{case}");
        }
    }
}
