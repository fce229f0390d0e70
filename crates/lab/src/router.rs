//! A simulated router. It maintains an ECMP route to the VIP and removes a dead next hop after a delay, as BFD would.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::Result;
use phalanx_linux::{Netlink, NextHop, Route};

use super::netns::Netns;
use super::network::{Host, World, host_prefix};

/// The route to the VIP and the state of its next hops.
#[derive(Debug)]
pub struct Router {
    netlink: Netlink,
    service: IpAddr,
    detect: Duration,
    hops: Vec<Hop>,
    pinned: Option<u32>,
    installed: Vec<NextHop>,
}

#[derive(Clone, Copy, Debug)]
struct Hop {
    number: u32,
    hop: NextHop,
    state: State,
}

/// ```text
///          alive                 dead
///   Out ──────────► In ────────────────────► Dying
///    ▲               ▲          alive          │ │
///    │               └─────────────────────────┘ │
///    └────────── withdrawn, or detected ◄────────┘
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The member is not a next hop of the router's ECMP route.
    Out,
    /// The member is a next hop of the router's ECMP route.
    In,
    /// Dead since this time, but still in the route because the failure has not been detected yet.
    Dying(Instant),
}

impl Router {
    /// Creates a router without next hops that detects a failure after `detect`.
    pub fn new(netns: &Netns, service: IpAddr, detect: Duration) -> Result<Self> {
        Ok(Self {
            netlink: netns.netlink()?,
            service,
            detect,
            hops: Vec::new(),
            pinned: None,
            installed: Vec::new(),
        })
    }

    /// Adds a next hop. The router uses it once it is reported alive.
    pub fn add(&mut self, number: u32, hop: NextHop) {
        self.hops.push(Hop { number, hop, state: State::Out });
    }

    /// Reports a next hop's liveness. A live one is used immediately, and a dead one is removed after the detection
    /// time.
    pub fn handle_liveness(&mut self, number: u32, alive: bool, now: Instant) {
        for hop in self.hops.iter_mut().filter(|hop| hop.number == number) {
            hop.state = match (hop.state, alive) {
                (_, true) => State::In,
                (State::In, false) => State::Dying(now),
                (state, false) => state,
            };
        }
    }

    /// Removes a next hop immediately, as for a graceful leave.
    pub fn withdraw(&mut self, number: u32) {
        for hop in self.hops.iter_mut().filter(|hop| hop.number == number) {
            hop.state = State::Out;
        }
    }

    /// Sends all packets to one next hop, or restores ECMP if `None`. A dead or withdrawn next hop stays unused.
    pub fn pin(&mut self, number: Option<u32>) {
        self.pinned = number;
    }

    /// Returns true if a next hop is in use.
    pub fn uses(&self, number: u32) -> bool {
        self.hops.iter().any(|hop| hop.number == number && hop.state != State::Out)
    }

    /// Removes next hops whose detection time has passed, and updates the kernel's route.
    pub fn poll(&mut self, now: Instant) -> Result<()> {
        self.drop_dead(now);
        self.install(self.wanted())
    }

    fn drop_dead(&mut self, now: Instant) {
        for hop in &mut self.hops {
            if let State::Dying(since) = hop.state
                && now.saturating_duration_since(since) >= self.detect
            {
                hop.state = State::Out;
            }
        }
    }

    fn wanted(&self) -> Vec<NextHop> {
        self.hops
            .iter()
            .filter(|hop| hop.state != State::Out && self.pinned.is_none_or(|number| hop.number == number))
            .map(|hop| hop.hop)
            .collect()
    }

    fn install(&mut self, wanted: Vec<NextHop>) -> Result<()> {
        if wanted == self.installed {
            return Ok(());
        }
        let route = Route::new(self.service, host_prefix(self.service), wanted.clone());
        if wanted.is_empty() {
            self.netlink.delete_route(&route)?;
        } else {
            self.netlink.replace_route(&route)?;
        }
        self.installed = wanted;
        Ok(())
    }
}

/// One router per site, simulating anycast. Client packets enter at their own site, or at the next site that has
/// members if theirs has none.
#[derive(Debug)]
pub struct SiteRouters {
    sites: Vec<Router>,
    /// The next hop from each site to each other site.
    inter_site_hops: Vec<Vec<NextHop>>,
    rerouted: BTreeSet<usize>,
}

impl SiteRouters {
    /// Creates the routers of `world`, without next hops.
    pub fn new(world: &World, detect: Duration) -> Result<Self> {
        let sites = world.routers().map(|router| Router::new(router, world.service(), detect));
        Ok(Self {
            sites: sites.collect::<Result<_>>()?,
            inter_site_hops: world.inter_site_hops.clone(),
            rerouted: BTreeSet::new(),
        })
    }

    /// Calls [`Router::add`] on the router of the host's site.
    pub fn add(&mut self, host: &Host, hop: NextHop) {
        self.sites[host.site].add(host.number, hop);
    }

    /// Calls [`Router::handle_liveness`] on every router.
    pub fn handle_liveness(&mut self, number: u32, alive: bool, now: Instant) {
        self.sites.iter_mut().for_each(|router| router.handle_liveness(number, alive, now));
    }

    /// Calls [`Router::withdraw`] on every router.
    pub fn withdraw(&mut self, number: u32) {
        self.sites.iter_mut().for_each(|router| router.withdraw(number));
    }

    /// Calls [`Router::pin`] on every router.
    pub fn pin(&mut self, number: Option<u32>) {
        self.sites.iter_mut().for_each(|router| router.pin(number));
    }

    /// Routes the clients of these sites to another site. All other clients enter at their own site.
    pub fn reroute(&mut self, sites: BTreeSet<usize>) {
        self.rerouted = sites;
    }

    /// Removes next hops whose detection time has passed, and updates every site's route.
    pub fn poll(&mut self, now: Instant) -> Result<()> {
        self.sites.iter_mut().for_each(|router| router.drop_dead(now));
        let own: Vec<Vec<NextHop>> = self.sites.iter().map(Router::wanted).collect();
        let count = own.len();
        for (at, router) in self.sites.iter_mut().enumerate() {
            let serves = |site: &usize| !own[*site].is_empty() && !self.rerouted.contains(site);
            let hops = match (0..count).map(|far| (at + far) % count).find(serves) {
                Some(site) if site != at => vec![self.inter_site_hops[at][site]],
                _ => own[at].clone(),
            };
            router.install(hops)?;
        }
        Ok(())
    }
}
