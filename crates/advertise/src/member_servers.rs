//! What members tell each other about their own servers (`backends = "members"`), and which of them has each VIP (sans-io).
//!
//! Each member derives a [`Claim`] to a VIP from its own file and checks, and the highest claim wins. Members whose
//! files have different priorities thus elect the same member.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use phalanx_decisions::backends::ServerState;
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;
use phalanx_membership::Digest;
use serde::{Deserialize, Serialize};

use crate::takeover_delay::Delayed;
use crate::trackers::PriorityChange;
use crate::vip_offer::{Member, VipOffer, octets};
use crate::vip_state::LanLink;

/// This member's server for one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnServer {
    /// The service.
    pub service: ServiceKey,
    /// The server's state.
    pub state: ServerState,
    /// The latest result of the server's check contradicts its state.
    pub is_wavering: bool,
    /// The server is drained, alone or with its member.
    pub is_drained: bool,
    /// Only one member takes the service's new connections.
    pub is_exclusive: bool,
    /// While the server fails, the member may answer for the VIP to forward its packets, but does not take it.
    pub must_pass: bool,
    /// This member's priority.
    pub priority: u32,
    /// The value of `service.preempt`.
    pub preempt: bool,
    /// The value of `service.group`.
    pub group: Option<String>,
    /// The value of `service.takeover_delay`.
    pub takeover_delay: Duration,
}

/// The part of a member's offer that is about its own servers. This is a wire format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerOffer {
    /// The state of the member's server, by service.
    pub states: BTreeMap<ServiceKey, ServerState>,
    /// The member is leaving, so its servers take no new connections.
    pub is_leaving: bool,
    pub(crate) claims: BTreeMap<IpAddr, Claim>,
}

/// How well a member suits a VIP. This is a wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    fitness: Fitness,
    /// The value of `service.preempt`.
    preempts: bool,
    pub(crate) priority: u32,
    /// The member has the VIP.
    pub(crate) holds: bool,
    /// A hash of the group and the member's ID, which spreads the VIPs.
    score: u64,
}

/// The part of a [`Claim`] that outweighs any priority. The fields are compared in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Fitness {
    /// The member is ready, and neither drained nor leaving.
    is_available: bool,
    /// The number of services in the VIP's group that the member's servers cannot serve.
    failed: Reverse<usize>,
    /// The number of those services whose VIP the member cannot advertise.
    unadvertised: Reverse<usize>,
}

impl Claim {
    pub(crate) const fn has_failures(&self) -> bool {
        self.fitness.failed.0 > 0
    }

    pub(crate) const fn is_available(&self) -> bool {
        self.fitness.is_available
    }
}

/// The order among the claims to one VIP.
#[derive(Clone, Copy)]
pub(crate) struct Ranking {
    /// The fitness of the member that has the VIP.
    held: Option<Fitness>,
}

impl Ranking {
    pub(crate) fn among(claims: impl IntoIterator<Item = Claim>) -> Self {
        Self { held: claims.into_iter().filter(|claim| claim.holds).map(|claim| claim.fitness).max() }
    }

    /// Returns the key by which the best claim is the greatest. As in VRRP, only a member that preempts takes the VIP
    /// from one that is as fit, and only with a higher priority.
    pub(crate) fn key(self, claim: Claim) -> impl Ord + use<> {
        let contends = claim.holds || claim.preempts || self.held != Some(claim.fitness);
        (claim.fitness, contends, claim.priority, claim.holds, claim.score)
    }
}

/// The facts from which this member's [`ServerOffer`] follows.
pub(crate) struct Situation<'a> {
    pub(crate) local: MemberId,
    pub(crate) servers: &'a [OwnServer],
    pub(crate) links: &'a BTreeMap<IpAddr, LanLink>,
    pub(crate) members: &'a [Member],
    pub(crate) is_ready: bool,
    pub(crate) is_leaving: bool,
    pub(crate) is_drained: bool,
    /// A peer's offer is yet to arrive, and may claim a VIP.
    pub(crate) awaits_offers: bool,
    pub(crate) delayed: &'a Delayed,
    /// See [`crate::takeover_delay::Takeovers::resumable`].
    pub(crate) resumable: &'a BTreeSet<IpAddr>,
    pub(crate) priority_changes: &'a [PriorityChange],
}

/// Returns the servers that move together.
pub(crate) fn groups(servers: &[OwnServer]) -> BTreeMap<Vec<u8>, Vec<&OwnServer>> {
    let mut groups: BTreeMap<Vec<u8>, Vec<&OwnServer>> = BTreeMap::new();
    for server in servers {
        groups.entry(group_of(server)).or_default().push(server);
    }
    groups
}

/// Returns this member's priority for a group, with the weights of its trackers.
fn priority(group: &[&OwnServer], changes: &[PriorityChange]) -> u32 {
    let applies = |change: &&PriorityChange| {
        change.addresses.is_empty()
            || group.iter().any(|server| change.addresses.contains(&server.service.address))
    };
    let total =
        changes.iter().filter(applies).fold(0_i32, |total, change| total.saturating_add(change.amount));
    group[0].priority.saturating_add_signed(total)
}

/// What moves together: a named group, or else one VIP.
fn group_of(server: &OwnServer) -> Vec<u8> {
    server
        .group
        .as_ref()
        .map_or_else(|| octets(server.service.address), |name| format!("group {name}").into())
}

impl ServerOffer {
    /// Returns true if the member has `vip`.
    pub(crate) fn holds(&self, vip: IpAddr) -> bool {
        self.claims.get(&vip).is_some_and(|claim| claim.holds)
    }

    /// Returns the offer that succeeds this one. `vips` says what the member can advertise.
    pub(crate) fn next(&self, situation: &Situation<'_>, vips: &BTreeMap<IpAddr, VipOffer>) -> Self {
        let mut next =
            Self { is_leaving: situation.is_leaving && !situation.servers.is_empty(), ..Self::default() };
        for server in situation.servers {
            let state = match situation.links.get(&server.service.address) {
                Some(LanLink::Down { interface }) => {
                    ServerState::Unreachable(format!("its interface {interface} is down or has no carrier"))
                }
                _ => server.state.clone(),
            };
            next.states.insert(server.service, state);
        }
        for (group, servers) in groups(situation.servers) {
            let (first, count) = (servers[0], |test: &dyn Fn(&OwnServer) -> bool| {
                servers.iter().filter(|one| test(one)).count()
            });
            let held = servers.iter().any(|server| self.holds(server.service.address));
            let has_failed = |server: &OwnServer| match &next.states[&server.service] {
                // A new service must not move the VIP to whichever member checks it first.
                ServerState::Undecided { .. } if held => server.is_drained,
                state => server.is_drained || !state.is_usable(),
            };
            let is_delayed = situation.delayed.contains_key(&first.service.address);
            // Peers must not conclude that it has released the VIP.
            let is_informed = !(is_delayed && situation.awaits_offers);
            let priority = priority(&servers, situation.priority_changes);
            let is_unadvertised = |server: &OwnServer| {
                is_delayed || !vips.get(&server.service.address).is_some_and(|vip| vip.l2 || vip.route)
            };
            let claim = |holds: bool| Claim {
                fitness: Fitness {
                    is_available: is_informed
                        && situation.is_ready
                        && !situation.is_leaving
                        && !situation.is_drained,
                    failed: Reverse(count(&has_failed)),
                    unadvertised: Reverse(count(&is_unadvertised)),
                },
                preempts: first.preempt,
                priority,
                holds,
                score: Digest::of(&[&group[..], &situation.local.0.to_be_bytes()].concat()).0,
            };
            // While a VIP is being added to the group, some members have no claim to it yet.
            let of_peers =
                situation.members.iter().filter(|peer| peer.eligible && peer.id != situation.local);
            let of_peers = of_peers.filter_map(|peer| {
                Some((servers.iter().find_map(|server| peer.claim(server.service.address))?, peer.id))
            });
            let may_hold = situation.is_ready && !is_delayed && (held || !situation.awaits_offers);
            // A peer's offer may not show yet that it waits for this member.
            let ranks_as_holder = held || situation.resumable.contains(&first.service.address);
            let best = best_first(of_peers.chain([(claim(ranks_as_holder), situation.local)]).collect())[0];
            let claim = claim(may_hold && best == situation.local);
            next.claims.extend(servers.iter().map(|server| (server.service.address, claim)));
        }
        next
    }
}

/// Returns the eligible members that have a claim to `vip`, the best first.
pub(crate) fn preference(vip: IpAddr, members: &[Member]) -> Vec<MemberId> {
    let eligible = members.iter().filter(|member| member.eligible);
    best_first(eligible.filter_map(|member| Some((member.claim(vip)?, member.id))).collect())
}

fn best_first(mut claims: Vec<(Claim, MemberId)>) -> Vec<MemberId> {
    let ranking = Ranking::among(claims.iter().map(|(claim, _)| *claim));
    claims.sort_unstable_by_key(|(claim, id)| Reverse((ranking.key(*claim), *id)));
    claims.into_iter().map(|(_, id)| id).collect()
}
