//! Finds a default route whose gateway forwards nothing.
//!
//! A gateway may filter pings, so its silence alone proves nothing. A member therefore tests its gateway only while a peer has
//! another one on a LAN of this host, and pings a VIP through both.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_advertise::{PingRoute, Pinger};
use phalanx_control::peer_replies::live_peers;
use phalanx_decisions::member::fitness::prober::{Pace, PingPath};
use phalanx_decisions::member::fitness::routers::working_gateway;
use phalanx_flow::MemberId;
use phalanx_linux::{Family, Lookup, Netlink, RouteKind, RoutedSender};
use phalanx_membership::View;

/// The interval at which a member asks for its peers' gateways, unless its own changes.
const QUERY_INTERVAL: Duration = Duration::from_secs(5);

/// The most peers that are asked, so that the cost does not grow with the cluster.
const QUERY_FANOUT: usize = 3;

/// This host's gateway, which has failed the test, and a peer's, which has passed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WrongGateway {
    pub(super) own: IpAddr,
    pub(super) working: IpAddr,
}

/// Tests the default gateways for IPv4 and IPv6.
pub(in crate::daemon::control) struct Gateways {
    pub(super) netlink: Netlink,
    /// `None` without a default route, or without a VIP that needs it.
    tests: [Option<Test>; 2],
    of_peers: BTreeSet<IpAddr>,
    asked_at: Option<Instant>,
}

/// An interface's index, and a router on it.
type Gateway = (u32, IpAddr);

/// The test of one gateway.
struct Test {
    gateway: Gateway,
    /// It is open only while there is something to compare.
    pinger: Option<Pinger<Gateway>>,
    /// Selects the VIP. It advances while no ping returns.
    turn: usize,
    /// The peer's gateway, once this host's has failed.
    working: Option<IpAddr>,
}

impl Gateways {
    pub(super) fn open() -> phalanx_linux::Result<Self> {
        Ok(Self { netlink: Netlink::open()?, tests: [None, None], of_peers: BTreeSet::new(), asked_at: None })
    }

    /// This host's gateways, for a peer that asks.
    pub(in crate::daemon::control) fn own(&self) -> Vec<IpAddr> {
        self.tests.iter().flatten().map(|test| test.gateway.1).collect()
    }

    pub(super) fn wrong_gateway(&self, vip: IpAddr) -> Option<WrongGateway> {
        let test = self.tests[usize::from(vip.is_ipv6())].as_ref()?;
        Some(WrongGateway { own: test.gateway.1, working: test.working? })
    }

    /// Returns the peers of member `local` to ask for their gateways, if that is due.
    pub(in crate::daemon::control) fn poll_query(
        &mut self,
        now: Instant,
        view: &View,
        local: MemberId,
    ) -> Option<Vec<MemberId>> {
        if self.tests.iter().all(Option::is_none) || self.asked_at.is_some_and(|at| now < at + QUERY_INTERVAL)
        {
            return None;
        }
        let site = |id| view.get(id).map(|member| &member.metadata.site);
        let mut peers = live_peers(view, local);
        peers.retain(|peer| site(*peer) == site(local));
        peers.truncate(QUERY_FANOUT);
        if peers.is_empty() {
            return None;
        }
        self.asked_at = Some(now);
        Some(peers)
    }

    /// Makes a query due, because a peer has become reachable.
    pub(in crate::daemon::control) const fn handle_connected(&mut self) {
        self.asked_at = None;
    }

    /// Handles the gateways in the replies to a query.
    pub(in crate::daemon::control) fn handle_replies(&mut self, replies: &[Vec<IpAddr>]) {
        if !replies.is_empty() {
            self.of_peers = replies.iter().flatten().copied().collect();
        }
    }

    /// Ends the last round of pings, and begins the next if it is due.
    pub(super) fn handle_tick(&mut self, now: Instant, vips: &BTreeSet<IpAddr>, routes: &mut RoutedSender) {
        for (slot, family) in self.tests.iter_mut().zip([Family::V4, Family::V6]) {
            let vips: Vec<IpAddr> = vips.iter().copied().filter(|vip| Family::of(*vip) == family).collect();
            // A default route through a point-to-point link has no gateway.
            let gateway = vips.first().and_then(|vip| {
                let outside = self.netlink.default_destination(family);
                routes.neighbour(*vip, outside).filter(|(_, next)| *next != outside)
            });
            // A new gateway needs a new test, and the peers' gateways to compare it with.
            if slot.as_ref().map(|test| test.gateway) != gateway {
                self.asked_at = None;
                *slot = gateway.map(|gateway| Test { gateway, pinger: None, turn: 0, working: None });
            }
            if let Some(test) = slot {
                test.handle_tick(now, &mut self.netlink, &vips, &self.of_peers);
            }
        }
    }
}

impl Test {
    /// Pings a VIP through this host's gateway and through those of its peers, and compares the results.
    fn handle_tick(
        &mut self,
        now: Instant,
        netlink: &mut Netlink,
        vips: &[IpAddr],
        of_peers: &BTreeSet<IpAddr>,
    ) {
        let (index, own) = self.gateway;
        let others = of_peers.iter().filter(|other| **other != own && other.is_ipv4() == own.is_ipv4());
        // Only a gateway on one of this host's LANs can be tested. A link-local one is assumed to be on the same link
        // as ours.
        let on_own_lan = |other: &IpAddr| {
            Some((if is_link_local(*other) { index } else { on_link(netlink, *other)? }, *other))
        };
        let others: Vec<Gateway> = others.filter_map(on_own_lan).collect();
        if others.is_empty() {
            self.pinger = None;
            self.working = None;
            return;
        }
        self.pinger = self.pinger.take().or_else(|| Pinger::open(Pace::OF_GATEWAYS).ok());
        let Some(pinger) = &mut self.pinger else { return };
        pinger.receive();
        if !pinger.prober().is_due(now) {
            return;
        }
        let own = pinger.prober().streak(&self.gateway);
        let streaks: Vec<_> = others.iter().map(|other| (other.1, pinger.prober().streak(other))).collect();
        let has_passed = streaks.iter().any(|(_, streak)| streak.passes > 0);
        // No ping returns through any gateway, so the VIP itself may be at fault. Try the next one.
        if own.passes == 0 && !has_passed {
            self.turn += 1;
        }
        // While only a peer's gateway passes the pings, they are sent in every round, so that the result comes soon.
        let path =
            PingPath { is_urgent: own.losses > 0 && has_passed && self.working.is_none(), is_silent: false };
        let paths = others.into_iter().chain([self.gateway]).map(|gateway| (gateway, path));
        pinger.start_round(now, paths, |gateway| route(netlink, *gateway, vips[self.turn % vips.len()]));
        self.working = working_gateway(pinger.prober().streak(&self.gateway), &streaks, self.working);
    }
}

/// Returns the index of the interface on whose LAN `address` is.
pub(super) fn on_link(netlink: &mut Netlink, address: IpAddr) -> Option<u32> {
    let hop = netlink.lookup(&Lookup::to(address)).ok()?;
    (hop.kind == RouteKind::Unicast && hop.gateway.is_none()).then_some(hop.index)
}

/// Returns the route of a ping for `vip` through a gateway. If its MAC address is unknown, the kernel is asked to resolve it.
fn route(netlink: &mut Netlink, (index, gateway): Gateway, vip: IpAddr) -> Option<PingRoute> {
    let Some(to) = netlink.neighbour(index, gateway).ok()?.and_then(|entry| entry.usable_mac()) else {
        let _ = netlink.resolve_neighbour(index, gateway);
        return None;
    };
    // No router forwards a packet from a link-local address, which the kernel would pick for such a gateway.
    let towards = if is_link_local(gateway) || gateway.is_ipv4() != vip.is_ipv4() {
        netlink.default_destination(Family::of(vip))
    } else {
        gateway
    };
    let own = (netlink.lookup(&Lookup::to(towards)).ok()?.source?, netlink.link_by_index(index).ok()?.mac?);
    Some(PingRoute { index, own, router: to, vip })
}

const fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}
