//! From the kernel's routes and neighbours to next hops.
//!
//! Routes are read when something changed that decides on them; what is heard of neighbours is taken as it comes, and only theirs that
//! we send to.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_control::{Destination, Destinations};
use phalanx_forwarder::{NextHop, NextHops};
use phalanx_netlink::{Hop, Link, Lookup, Mac, Neighbour, Netlink, Reachability, RouteKind};

use super::obstacle::{Obstacle, Role, Unreachable};
use super::own_backend::{OWN_TUNNEL_SOURCE, OwnBackend};
use crate::path_mtu::learned::PathMtus;
use crate::source_address::{self, NoSource};

/// Neighbours are confirmed this often, so that a MAC that moved is noticed though we never hear its owner's replies.
const CONFIRM: Duration = Duration::from_secs(10);
/// One that does not answer is asked again this often.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// An address on an interface.
type Place = (u32, IpAddr);

/// A way that the kernel's routes name.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Way {
    interface: u32,
    /// For sentences.
    name: String,
    source: Mac,
    mtu: u16,
    /// Whose hardware address is needed: the router's, or the destination's own. None where packets have no link header.
    neighbour: Option<IpAddr>,
    is_router: bool,
}

/// What the routes say of a destination.
#[derive(Clone, Debug)]
enum Found {
    /// A member at an address of this host: nothing is ever sent to it.
    Local,
    /// A backend at an address of this host, and the way back into it.
    Own(NextHop),
    /// These ways, the kernel's choice first. Others are looked for only if nobody answers there.
    Ways(Vec<Way>),
    /// None.
    Nothing(Obstacle),
}

/// What is known of a neighbour that we send to.
#[derive(Clone, Copy, Debug)]
struct Peer {
    /// The last good one: who is being confirmed, or does not answer for a moment, keeps it.
    mac: Option<Mac>,
    answers: Answers,
    /// Set by hand, and never asked about.
    is_fixed: bool,
    asked: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answers {
    NotYet,
    Yes,
    No,
}

impl Peer {
    const NEW: Self = Self { mac: None, answers: Answers::NotYet, is_fixed: false, asked: None };

    /// Takes what the kernel says now; whether that changes where packets go, or what is said of them.
    fn hear(&mut self, neighbour: &Neighbour) -> bool {
        let before = (self.mac, self.answers);
        self.is_fixed = neighbour.is_fixed();
        match (neighbour.usable_mac(), neighbour.state) {
            (Some(mac), _) => (self.mac, self.answers) = (Some(mac), Answers::Yes),
            (None, Reachability::Failed) => self.answers = Answers::No,
            // Being asked, or forgotten: what was known counts until the kernel says more, which it is asked for at once.
            (None, Reachability::Unknown) => self.asked = None,
            (None, _) => {}
        }
        before != (self.mac, self.answers)
    }
}

/// What is known of all destinations.
#[derive(Debug, Default)]
pub(super) struct Answer {
    pub(super) next_hops: NextHops,
    pub(super) unreachable: BTreeSet<Unreachable>,
    /// Needed ones without any next hop.
    pub(super) unresolved: BTreeSet<IpAddr>,
    /// How many backends of services can be reached.
    pub(super) reachable: usize,
    /// Members that send this host clients' packets in plain frames, because it is a backend.
    pub(super) fellows: Vec<[u8; 6]>,
}

pub(super) struct Resolver {
    netlink: Netlink,
    /// What routers say of paths, which may be less than what the first interface takes.
    path_mtus: Arc<PathMtus>,
    found: HashMap<Destination, Found>,
    /// Outer source addresses of the tunnels that do not use `member.address`.
    sources: HashMap<Destination, IpAddr>,
    peers: HashMap<Place, Peer>,
    /// As they were when the routes were read.
    links: HashMap<u32, Link>,
    own_backend: OwnBackend,
}

impl Resolver {
    pub(super) fn new(netlink: Netlink, path_mtus: Arc<PathMtus>) -> Self {
        Self {
            netlink,
            path_mtus,
            found: HashMap::new(),
            sources: HashMap::new(),
            peers: HashMap::new(),
            links: HashMap::new(),
            own_backend: OwnBackend::default(),
        }
    }

    /// Reads the ways to all destinations anew.
    pub(super) fn read(&mut self, destinations: &Destinations, now: Instant) {
        self.links.clear();
        let before = std::mem::take(&mut self.found);
        for destination in destinations.members.iter().chain(&destinations.backends) {
            if !self.found.contains_key(destination) {
                let found = self.find(destination, &destinations.vips, before.get(destination), now);
                self.found.insert(*destination, found);
            }
        }
        self.sources.retain(|destination, _| self.found.contains_key(destination));
        let ways = self.found.values().filter_map(|found| match found {
            Found::Ways(ways) => Some(ways),
            Found::Local | Found::Own(_) | Found::Nothing(_) => None,
        });
        let places: HashSet<Place> = ways.flatten().filter_map(Way::place).collect();
        self.peers.retain(|place, _| places.contains(place));
    }

    /// Reads the ways to those destinations that are new.
    pub(super) fn read_new(&mut self, destinations: &Destinations, now: Instant) {
        for destination in destinations.members.iter().chain(&destinations.backends) {
            if !self.found.contains_key(destination) {
                let found = self.find(destination, &destinations.vips, None, now);
                self.found.insert(*destination, found);
            }
        }
    }

    /// Takes news of a neighbour; whether they matter to us.
    pub(super) fn hear(&mut self, neighbour: &Neighbour) -> bool {
        let peer = self.peers.get_mut(&(neighbour.index, neighbour.address));
        peer.is_some_and(|peer| peer.hear(neighbour))
    }

    /// Looks at every neighbour, after news of them were lost.
    pub(super) fn look_again(&mut self) {
        for (&(interface, address), peer) in &mut self.peers {
            let unknown = Neighbour { index: interface, address, mac: None, state: Reachability::Unknown };
            match self.netlink.neighbour(interface, address) {
                Ok(found) => _ = peer.hear(&found.unwrap_or(unknown)),
                Err(error) => tracing::debug!(%error, "next hops"),
            }
        }
    }

    /// Has the kernel ask for neighbours that do not answer, and confirm the others now and then.
    pub(super) fn ask(&mut self, now: Instant) {
        for (&(interface, address), peer) in &mut self.peers {
            let pause = if peer.answers == Answers::Yes { CONFIRM } else { ASK_AGAIN };
            if !peer.is_fixed && peer.asked.is_none_or(|asked| now.duration_since(asked) >= pause) {
                peer.asked = Some(now);
                if let Err(error) = self.netlink.resolve_neighbour(interface, address) {
                    tracing::debug!(%error, "next hops");
                }
            }
        }
    }

    /// Puts together what is known.
    pub(super) fn answer(&self, destinations: &Destinations, now: Instant) -> Answer {
        let mut answer = Answer::default();
        let mut of = |destinations: &[Destination], role: Role| -> Vec<Option<NextHop>> {
            let one = |destination: &Destination| {
                let (next_hop, obstacle) = self.choose(destination);
                // We are in the list of members ourselves.
                let is_us = role == Role::Member && destination.source == Some(destination.address);
                if destination.is_needed && !is_us {
                    answer.reachable += usize::from(role == Role::Backend && obstacle.is_none());
                    if let Some(why) = obstacle {
                        let address = destination.address;
                        if next_hop.is_none() {
                            answer.unresolved.insert(address);
                        }
                        answer.unreachable.insert(Unreachable { role, why, address });
                    }
                }
                let path = self.path_mtus.to(destination.address, now).unwrap_or(u16::MAX);
                next_hop.map(|next_hop| NextHop { mtu: next_hop.mtu.min(path), ..next_hop })
            };
            destinations.iter().map(one).collect()
        };
        let members = of(&destinations.members, Role::Member);
        let backends = of(&destinations.backends, Role::Backend);
        answer.fellows = self.fellows(destinations, &members);
        // The list stays empty where all tunnels use `member.address`, which saves the packet path a cache line.
        let with_source = destinations.backends.iter().filter(|_| !self.sources.is_empty());
        let sources = with_source.map(|backend| self.sources.get(backend).copied()).collect();
        answer.next_hops = NextHops { members, backends, sources };
        answer
    }

    /// The members that send to this host by their hardware addresses, if it is a backend that is reached so. Who is behind a router has
    /// the router's.
    fn fellows(&self, destinations: &Destinations, next_hops: &[Option<NextHop>]) -> Vec<[u8; 6]> {
        let is_own = |backend: &Destination| matches!(self.found.get(backend), Some(Found::Own(_)));
        if !destinations.backends.iter().any(|backend| backend.is_on_link() && is_own(backend)) {
            return Vec::new();
        }
        let is_neighbour = |member: &Destination| matches!(self.found.get(member), Some(Found::Ways(ways)) if ways.iter().all(|way| !way.is_router));
        let members = destinations.members.iter().zip(next_hops);
        members
            .filter(|(member, _)| is_neighbour(member))
            .filter_map(|(_, next_hop)| Some(next_hop.as_ref()?.destination_mac))
            .filter(|mac| *mac != [0; 6])
            .collect()
    }

    /// The first way where somebody answers; else the first by which somebody once did, and what is amiss with it.
    fn choose(&self, destination: &Destination) -> (Option<NextHop>, Option<Obstacle>) {
        let ways = match self.found.get(destination) {
            Some(Found::Ways(ways)) => ways,
            Some(Found::Local) => return (None, None),
            Some(Found::Own(next_hop)) => return (Some(*next_hop), None),
            Some(Found::Nothing(obstacle)) => return (None, Some(obstacle.clone())),
            None => return (None, Some(Obstacle::Asked)),
        };
        let mut last = None;
        let mut obstacle = None;
        for way in ways {
            let Some(place) = way.place() else { return (Some(way.next_hop(Mac::default())), None) };
            let peer = self.peers.get(&place).copied().unwrap_or(Peer::NEW);
            let next_hop = peer.mac.map(|mac| way.next_hop(mac));
            if next_hop.is_some() && peer.answers == Answers::Yes {
                return (next_hop, None);
            }
            last = last.or(next_hop);
            obstacle = obstacle.or_else(|| {
                Some(match (peer.answers, way.is_router) {
                    (Answers::No, true) => Obstacle::SilentRouter(place.1, way.name.clone()),
                    (Answers::No, false) => Obstacle::Silent(way.name.clone()),
                    _ => Obstacle::Asked,
                })
            });
        }
        (last, obstacle)
    }

    /// Selects the outer source address of a tunnel that cannot use `member.address`. The outer error is a failed netlink request.
    fn select_source(
        &mut self,
        backend: IpAddr,
        vips: &BTreeSet<IpAddr>,
    ) -> phalanx_netlink::Result<Result<IpAddr, NoSource>> {
        match self.netlink.lookup(&Lookup::to(backend)) {
            Ok(Hop { kind: RouteKind::Local, .. }) => Ok(Ok(backend)),
            Ok(Hop { kind: RouteKind::Unicast, source, .. }) => {
                Ok(source_address::for_tunnel(source, |source| vips.contains(source)))
            }
            Err(error) if !error.is_no_way() => Err(error),
            Ok(_) | Err(_) => Ok(Err(NoSource::NoRoute)),
        }
    }

    /// Looks up the route to a destination, and updates its entry in `sources`.
    fn find(
        &mut self,
        destination: &Destination,
        vips: &BTreeSet<IpAddr>,
        before: Option<&Found>,
        now: Instant,
    ) -> Found {
        // A failed request says nothing about the route, so the previous result stays.
        let unchanged = |error: phalanx_netlink::Error| {
            tracing::debug!(address = %destination.address, "next hop: {error}");
            before.cloned().unwrap_or(Found::Nothing(Obstacle::NoRoute))
        };
        // A packet that is not wrapped keeps its client's address, and rules about ours do not concern it.
        let is_said =
            |source: &IpAddr| !destination.is_on_link() && source.is_ipv4() == destination.address.is_ipv4();
        let mut source = destination.source.filter(is_said);
        let is_tunnel = destination.backend.is_some_and(|_| !destination.is_on_link());
        if is_tunnel && source.is_none() {
            match self.select_source(destination.address, vips) {
                Ok(Ok(selected)) => source = Some(selected),
                Ok(Err(why)) => {
                    self.sources.remove(destination);
                    return Found::Nothing(Obstacle::NoSource(why));
                }
                Err(error) => return unchanged(error),
            }
        }
        let lookup = Lookup { source, ..Lookup::to(destination.address) };
        let mut asked = self.netlink.lookup(&lookup);
        if lookup.source.is_some() && asked.as_ref().is_err_and(phalanx_netlink::Error::is_no_way) {
            // The kernel finds no way from an address that is on no interface at the moment.
            asked = self.netlink.lookup(&Lookup::to(destination.address));
        }
        if let Ok(hop) = &asked {
            let is_own_ipv6 = is_tunnel && hop.kind == RouteKind::Local && destination.address.is_ipv6();
            let outer = if is_own_ipv6 { Some(OWN_TUNNEL_SOURCE) } else { source };
            match outer.filter(|_| outer != destination.source) {
                Some(outer) => self.sources.insert(*destination, outer),
                None => self.sources.remove(destination),
            };
        }
        let hop = match asked {
            Ok(Hop { kind: RouteKind::Local, .. }) if destination.backend.is_none() => return Found::Local,
            Ok(Hop { kind: RouteKind::Local, .. }) => {
                return match self.own_backend.next_hop(&mut self.netlink) {
                    Ok(next_hop) => Found::Own(next_hop),
                    Err(why) => Found::Nothing(Obstacle::Own(format!("{why:#}"))),
                };
            }
            Ok(hop) if hop.kind == RouteKind::Unicast => hop,
            Ok(_) => return Found::Nothing(Obstacle::NoRoute),
            Err(error) if error.is_no_way() => return Found::Nothing(Obstacle::NoRoute),
            Err(error) => return unchanged(error),
        };
        let first = self.way(destination, hop.index, hop.gateway, hop.mtu, now);
        let answers = first.as_ref().is_ok_and(|way| {
            way.place()
                .is_none_or(|place| self.peers.get(&place).is_none_or(|peer| peer.answers != Answers::No))
        });
        let mut ways: Vec<Way> = first.iter().cloned().collect();
        if !answers && let Ok(route) = self.netlink.lookup_route(&lookup) {
            for hop in route.hops.iter().filter(|hop| hop.index != 0) {
                let other = self.way(destination, hop.index, hop.gateway, route.mtu, now);
                ways.extend(other.ok().filter(|other| !ways.contains(other)));
            }
        }
        match first {
            Err(obstacle) if ways.is_empty() => Found::Nothing(obstacle),
            _ => Found::Ways(ways),
        }
    }

    /// The way by this interface and router, if packets can go there as they are sent.
    fn way(
        &mut self,
        destination: &Destination,
        interface: u32,
        router: Option<IpAddr>,
        mtu: Option<u32>,
        now: Instant,
    ) -> Result<Way, Obstacle> {
        let router = router.filter(|router| *router != destination.address);
        let link = match self.links.entry(interface) {
            std::collections::hash_map::Entry::Occupied(link) => link.into_mut(),
            std::collections::hash_map::Entry::Vacant(place) => {
                // It went away since the kernel named it: the next news say more.
                let link = self.netlink.link_by_index(interface).map_err(|_| Obstacle::NoRoute)?;
                place.insert(link)
            }
        };
        if destination.is_on_link() {
            if let Some(router) = router {
                return Err(Obstacle::BehindRouter(router));
            }
            if !link.ethernet {
                return Err(Obstacle::NotEthernet(link.name.clone()));
            }
        }
        if !link.running {
            return Err(Obstacle::NoCarrier(link.name.clone()));
        }
        let mtu = mtu.map_or(link.mtu, |mtu| mtu.min(link.mtu)).min(u32::from(u16::MAX)) as u16;
        let way = Way {
            interface,
            name: link.name.clone(),
            source: link.mac.filter(|_| link.ethernet).unwrap_or_default(),
            mtu,
            neighbour: link.ethernet.then(|| router.unwrap_or(destination.address)),
            is_router: router.is_some(),
        };
        if let Some(place) = way.place()
            && !self.peers.contains_key(&place)
        {
            let peer = self.meet(place, now);
            self.peers.insert(place, peer);
        }
        Ok(way)
    }

    /// Looks a neighbour up for the first time, and has the kernel ask for it if need be.
    fn meet(&mut self, (interface, address): Place, now: Instant) -> Peer {
        let mut peer = Peer::NEW;
        let mut look = |netlink: &mut Netlink| match netlink.neighbour(interface, address) {
            Ok(Some(neighbour)) => {
                peer.hear(&neighbour);
            }
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "next hops"),
        };
        look(&mut self.netlink);
        if peer.mac.is_none() {
            let asked = self.netlink.resolve_neighbour(interface, address);
            // Where there is no ARP the kernel knows at once.
            if asked.is_ok()
                && let Ok(Some(neighbour)) = self.netlink.neighbour(interface, address)
            {
                peer.hear(&neighbour);
            }
            peer.asked = Some(now);
        }
        peer
    }
}

impl Way {
    fn place(&self) -> Option<Place> {
        self.neighbour.map(|neighbour| (self.interface, neighbour))
    }

    fn next_hop(&self, destination: Mac) -> NextHop {
        NextHop {
            interface: self.interface,
            source_mac: self.source.0,
            destination_mac: destination.0,
            mtu: self.mtu,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: Mac = Mac([2, 0, 0, 0, 0, 9]);

    fn neighbour(state: Reachability, mac: Option<Mac>) -> Neighbour {
        Neighbour { index: 4, address: IpAddr::from([10, 0, 0, 9]), mac, state }
    }

    #[test]
    fn a_neighbour_keeps_its_address_while_it_is_asked_and_what_changes_nothing_is_no_news() {
        let mut peer = Peer::NEW;
        assert!(peer.hear(&neighbour(Reachability::Reachable, Some(MAC))));
        for state in [Reachability::Stale, Reachability::Reachable, Reachability::Permanent] {
            assert!(!peer.hear(&neighbour(state, Some(MAC))), "{state:?}");
        }
        assert!(!peer.hear(&neighbour(Reachability::Incomplete, None)));
        assert!(!peer.hear(&neighbour(Reachability::Unknown, None)));
        assert_eq!((peer.mac, peer.answers, peer.asked), (Some(MAC), Answers::Yes, None));
        assert!(peer.hear(&neighbour(Reachability::Failed, None)));
        assert_eq!((peer.mac, peer.answers), (Some(MAC), Answers::No));
        let moved = Mac([2, 0, 0, 0, 0, 10]);
        assert!(peer.hear(&neighbour(Reachability::NoArp, Some(moved))));
        assert_eq!((peer.mac, peer.answers, peer.is_fixed), (Some(moved), Answers::Yes, true));
    }

    fn way(neighbour: Option<[u8; 4]>, is_router: bool) -> Way {
        let neighbour = neighbour.map(IpAddr::from);
        Way { interface: 4, name: "eth1".to_owned(), source: MAC, mtu: 1500, neighbour, is_router }
    }

    fn resolver(ways: Vec<Way>, peers: &[([u8; 4], Option<Mac>, Answers)]) -> (Resolver, Destination) {
        let destination = Destination {
            address: IpAddr::from([10, 0, 0, 9]),
            source: None,
            backend: None,
            is_needed: true,
        };
        let mut resolver = Resolver::new(Netlink::open().unwrap(), Arc::default());
        resolver.found.insert(destination, Found::Ways(ways));
        for (address, mac, answers) in peers {
            let peer = Peer { mac: *mac, answers: *answers, ..Peer::NEW };
            resolver.peers.insert((4, IpAddr::from(*address)), peer);
        }
        (resolver, destination)
    }

    #[test]
    fn of_several_routers_one_that_answers_is_taken() {
        let ways = vec![way(Some([10, 0, 0, 1]), true), way(Some([10, 0, 0, 2]), true)];
        let other = Mac([2, 0, 0, 0, 0, 2]);
        let silent = ([10, 0, 0, 1], Some(MAC), Answers::No);
        let (both, destination) =
            resolver(ways.clone(), &[silent, ([10, 0, 0, 2], Some(other), Answers::Yes)]);
        let (next_hop, obstacle) = both.choose(&destination);
        assert_eq!((next_hop.map(|hop| hop.destination_mac), obstacle), (Some(other.0), None));
        // None answers: the kernel's choice, and its silence is told.
        let (none, destination) = resolver(ways, &[silent, ([10, 0, 0, 2], None, Answers::No)]);
        let (next_hop, obstacle) = none.choose(&destination);
        assert_eq!(next_hop.map(|hop| hop.destination_mac), Some(MAC.0));
        assert_eq!(obstacle, Some(Obstacle::SilentRouter(IpAddr::from([10, 0, 0, 1]), "eth1".to_owned())));
    }

    #[test]
    fn without_link_headers_nobody_needs_to_answer() {
        let (resolver, destination) = resolver(vec![way(None, false)], &[]);
        let (next_hop, obstacle) = resolver.choose(&destination);
        assert_eq!((next_hop.map(|hop| hop.destination_mac), obstacle), (Some([0; 6]), None));
    }
}
