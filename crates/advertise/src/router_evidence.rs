//! Remembers the members' tests of their routers (sans-io).
//!
//! A router may ignore pings, or filter those for a VIP. A lost ping therefore counts only if this member has seen such
//! a ping pass, in its own tests or in a peer's. Offers carry only the present results, so a restart of all members, one
//! after another, makes them accept a new filter.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use phalanx_decisions::member::fitness::routers::{RouterPath, RouterState, RouterTest, SitePings, VipPings};
use phalanx_flow::MemberId;

use crate::advertisements::Advertisement;
use crate::vip_offer::Member;

/// A member's tests, by VIP or gateway.
pub(crate) type RouterTests = BTreeMap<IpAddr, Vec<RouterTest>>;

/// A VIP or a gateway, and one of its routers.
pub(crate) type Way = (IpAddr, IpAddr);

/// What this member has seen of the routers.
#[derive(Debug, Default)]
pub(crate) struct RouterEvidence {
    /// The router has answered a member's pings.
    has_answered: BTreeSet<Way>,
    /// The VIPs and gateways for which a router answers a peer's pings at present.
    peer_is_answered: BTreeSet<IpAddr>,
    /// The router has passed a holder's pings on to the VIP.
    has_passed: BTreeSet<Way>,
    /// The router has stopped doing so, and no holder's ping has passed since.
    misdirected: BTreeSet<Way>,
    /// The best router of each VIP and gateway that has one.
    paths: BTreeMap<IpAddr, RouterPath>,
}

impl RouterEvidence {
    /// Takes this member's tests and those in its peers' offers.
    pub(crate) fn handle_tests(&mut self, local: MemberId, own: &RouterTests, members: &[Member]) {
        // Routers of other sites may have the same address.
        let site = members.iter().find(|member| member.id == local).map(|member| &member.site);
        let peers = members.iter().filter(|member| member.id != local && Some(&member.site) == site);
        let of_peers = peers.filter_map(|peer| Some(&peer.offer.as_ref()?.router_tests));
        let mut current = BTreeSet::new();
        let answered = of_peers.clone().flatten().filter(|(_, tests)| has_answered_pings(tests));
        self.peer_is_answered = answered.map(|(address, _)| *address).collect();
        for (address, tests) in of_peers.chain([own]).flatten() {
            current.insert(*address);
            for test in tests {
                let way = (*address, test.router);
                if test.pings == RouterState::Answering {
                    self.has_answered.insert(way);
                }
                if test.vip_pings == VipPings::Passing {
                    self.has_passed.insert(way);
                }
            }
        }
        self.has_answered.retain(|(address, _)| current.contains(address));
        self.has_passed.retain(|(address, _)| current.contains(address));
        let best = |(address, tests): (&IpAddr, &Vec<RouterTest>)| {
            let paths = tests.iter().map(|test| self.judge(*address, test));
            Some((*address, paths.min_by_key(|path| path.state)?))
        };
        self.paths = own.iter().filter_map(best).collect();
    }

    pub(crate) fn path(&self, address: IpAddr) -> Option<&RouterPath> {
        self.paths.get(&address)
    }

    /// Returns the state of the best router of each VIP and gateway that has one.
    pub(crate) fn states(&self) -> BTreeMap<IpAddr, RouterState> {
        self.paths.iter().map(|(address, path)| (*address, path.state)).collect()
    }

    /// Returns the VIPs that a router no longer sends to their holder, although it reaches that member. A VIP stays among
    /// them when it moves, until the next holder's ping passes.
    pub(crate) fn misdirected(
        &mut self,
        members: &[Member],
        vips: &BTreeMap<IpAddr, Advertisement>,
    ) -> BTreeSet<Way> {
        let is_misdirected = |way @ (vip, router): &Way| {
            let elected = vips.get(vip)?.elected?;
            let holder = members.iter().find(|member| member.id == elected)?;
            let test = holder.router_tests(*vip).iter().find(|test| test.router == *router)?;
            let is_known = self.misdirected.contains(way);
            Some(match test.vip_pings {
                VipPings::Passing => false,
                VipPings::Undecided => is_known,
                VipPings::Lost => is_known || self.judge(*vip, test).answers_all(),
            })
        };
        self.misdirected =
            self.has_passed.iter().filter(|way| is_misdirected(way) == Some(true)).copied().collect();
        self.misdirected.clone()
    }

    fn judge(&self, address: IpAddr, test: &RouterTest) -> RouterPath {
        let site = SitePings {
            were_answered: self.has_answered.contains(&(address, test.router)),
            peer_is_answered: self.peer_is_answered.contains(&address),
        };
        RouterPath::of(test, site)
    }
}

/// Returns true if a router answers the pings of the member with these tests.
pub(crate) fn has_answered_pings(tests: &[RouterTest]) -> bool {
    tests.iter().any(|test| test.pings == RouterState::Answering)
}
