//! Compares a member with its peers: it steps aside for one that reaches backends or clients that it cannot.
//!
//! A member that has lost its path to the backends, or that of its replies to the clients, still answers gossip and echoes, so no
//! failover would occur. If a peer serves more, the member demotes itself by requesting weight 0, as a planned change. The others
//! take over its flows, and it hands off the packets that still arrive.
//!
//! ```text
//!             another member serves more                  none does, for RECOVERY_DELAY
//!   Serving ────────────────────────────► Demoted ──────────────────────────────────► Serving
//!                                           └──────── no other member owns rows ────────▲
//! ```
//! "Serves more" is a strict order. Two members with the same outage never yield to each other, and the member that
//! serves most is never demoted. A dead backend affects all members equally, and demotes none.
//!
//! Nor does a backend that recovers or is promoted, although one member's check always finds that first. A peer's pass counts
//! only once this member has failed a later check of each backend. That must be later than the peer's *first* pass, because its
//! latest one is always newer.
//!
//! The same comparison, for the services of one VIP, tells the member which routes to leave to a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_control::peer_replies::NoReply;
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;
use serde::{Deserialize, Serialize};

use crate::member::fitness::OwnCondition;
use crate::member::fitness::queries::{Owners, PeerServices, Query};

/// The most services listed in a query or reply. A member with more unserved services sets a flag, and is compared only
/// by whether it serves anything.
const MAX_NAMED: usize = 64;

/// A demoted member is restored after no peer has served more for this long. The delay prevents flapping, because each
/// change moves flows.
const RECOVERY_DELAY: Duration = Duration::from_secs(5);

/// Decides whether the member demotes itself, and so leaves its flows to a peer. `last` is the previous result.
pub(crate) fn flows(
    now: Instant,
    own: &OwnCondition<'_>,
    peers: &PeerServices,
    last: DemotionState,
) -> DemotionState {
    // A member that owns no flows, such as a director, need not reach any backend.
    let Some(owners) = Owners::of(own) else { return DemotionState::Serving };
    // A peer that could only take this member's routes is no reason to give up the flows.
    let replies = || peers.replies().filter(|(_, member, _)| !owners.remote.contains(member));
    let better = replies().find(|(query, _, reply)| is_better(reply, own.outage, query));
    // All peers may have been too busy to reply. That proves nothing, so the state stays as it is.
    let has_reply = replies().any(|(.., reply)| !matches!(reply, Err(NoReply::Silent(_))));
    if has_reply || own.outage.is_empty() || !owners.has_successor {
        last.next(now, better.map(|(_, member, _)| member), owners.has_successor)
    } else {
        last
    }
}

/// Returns the VIPs whose routes this member leaves to a peer, each with that peer and the time at which it last served
/// more of the VIP's services. An entry lasts for [`RECOVERY_DELAY`].
pub(crate) fn routes(
    now: Instant,
    own: &OwnCondition<'_>,
    peers: &PeerServices,
    last: &BTreeMap<(IpAddr, MemberId), Instant>,
) -> BTreeMap<(IpAddr, MemberId), Instant> {
    let mut routes = last.clone();
    routes.retain(|_, at| now.saturating_duration_since(*at) < RECOVERY_DELAY);
    for (query, member, reply) in peers.replies() {
        let vips = reply.iter().flat_map(|theirs| better_vips(theirs, own.outage, query));
        routes.extend(vips.map(|vip| ((vip, member), now)));
    }
    routes
}

/// Returns when a peer has first reported a passed check during the outage, for each service in [`Outage::failed_checks`].
///
/// That pass counts against this member only once it has failed a later check. Otherwise the backend may just have
/// recovered.
pub(crate) fn first_passes(
    now: Instant,
    outage: &Outage,
    peers: &PeerServices,
    last: &BTreeMap<ServiceKey, Instant>,
) -> BTreeMap<ServiceKey, Instant> {
    let mut passes = last.clone();
    // A pass from before the current outage says nothing about it.
    passes.retain(|key, reported_at| outage.services.get(key).is_some_and(|since| *reported_at > *since));
    for (query, _, reply) in peers.replies() {
        for key in reply.iter().flat_map(|theirs| proven(theirs, outage, query)) {
            passes.entry(*key).or_insert(now);
        }
    }
    // A recovered backend can end only an outage that rests on failed checks. It does not help a member that cannot
    // reach the clients, so there a peer's pass counts at once.
    passes.retain(|key, _| outage.failed_checks.contains_key(key) && !outage.clients.contains_key(key));
    passes
}

/// The services that this member cannot serve.
#[derive(Clone, Debug, Default)]
pub struct Outage {
    /// The member cannot forward any packets.
    pub blocked: bool,
    /// The fault also loses the member's hand-off echoes: another tc program takes the forwarder's packets, or its
    /// hand-offs reach no peer.
    pub has_lost_echoes: bool,
    /// The services that it cannot serve, and since when. A check that a peer passes after that time proves a backend
    /// alive.
    pub services: BTreeMap<ServiceKey, Instant>,
    /// The services in `services` for which failed checks are the only evidence, each with a time. Every undrained
    /// backend has failed a check that began at that time or later.
    pub failed_checks: BTreeMap<ServiceKey, Instant>,
    /// Those of `services` whose replies do not reach the clients, each with a client to which the host has no route, if
    /// that is the cause.
    pub clients: BTreeMap<ServiceKey, Option<IpAddr>>,
    /// The member serves none of its services.
    pub all: bool,
}

impl Outage {
    /// Returns true if the member serves everything, so that no query is needed.
    pub fn is_empty(&self) -> bool {
        !self.blocked && self.services.is_empty()
    }

    /// Builds the reply to a peer's query. `passed_ms` returns a value of [`Serves::answered_ms`].
    pub fn serves(&self, asked: &[ServiceKey], passed_ms: impl Fn(&ServiceKey) -> Option<u64>) -> Serves {
        let answered = |key| if self.services.contains_key(key) { None } else { passed_ms(key) };
        Serves {
            blocked: self.blocked,
            answered_ms: asked.iter().take(MAX_NAMED).map(answered).collect(),
            lacks: self.services.keys().take(MAX_NAMED).copied().collect(),
            lacks_more: self.services.len() > MAX_NAMED,
        }
    }

    /// Builds the query for the peers.
    pub(crate) fn query(&self, now: Instant) -> Query {
        let services: Vec<_> = self.services.keys().take(MAX_NAMED).copied().collect();
        let clients = services.iter().filter_map(|key| Some((*key, *self.clients.get(key)?))).collect();
        Query { services, clients, at: now }
    }
}

/// A peer's report of the services that it reaches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Serves {
    /// The peer cannot forward any packets.
    pub blocked: bool,
    /// For each queried service, the age of the latest check that one of its backends passed, from the check's start,
    /// in milliseconds rounded up. `None` if the peer cannot serve the service.
    pub answered_ms: Vec<Option<u64>>,
    /// The services that the peer cannot serve, at most 64.
    pub lacks: Vec<ServiceKey>,
    /// The `lacks` list is truncated.
    pub lacks_more: bool,
}

/// Returns true if a peer's reply shows that it should have this member's flows.
fn is_better(reply: &Result<Serves, NoReply>, outage: &Outage, query: &Query) -> bool {
    match reply {
        Ok(theirs) => {
            let only_they_forward = outage.blocked && !theirs.blocked;
            only_they_forward || serves_more(theirs, outage, query, |_| true)
        }
        Err(_) => false,
    }
}

/// Returns the VIPs whose routes a peer should have.
fn better_vips(theirs: &Serves, outage: &Outage, query: &Query) -> BTreeSet<IpAddr> {
    let mut vips: BTreeSet<IpAddr> = outage.services.keys().map(|key| key.address).collect();
    vips.retain(|vip| serves_more(theirs, outage, query, |key| key.address == *vip));
    vips
}

/// Returns true if a peer is strictly better than this member for the services that `counts` selects: it serves all
/// that this member serves, and at least one that this member cannot.
///
/// `theirs` is the peer's reply to `query`, and `outage` has the services that this member cannot serve.
fn serves_more(
    theirs: &Serves,
    outage: &Outage,
    query: &Query,
    counts: impl Fn(&ServiceKey) -> bool,
) -> bool {
    let only_they_lack = |key: &ServiceKey| counts(key) && !outage.services.contains_key(key);
    // A truncated list may hide a service that only the peer lacks.
    let lacks_one_of_ours = theirs.lacks_more || theirs.lacks.iter().any(only_they_lack);
    let has_ours = outage.all || !lacks_one_of_ours;
    // A query names a limited number of services. If this member serves nothing, any service that the peer serves is
    // proof enough.
    !theirs.blocked && has_ours && proven(theirs, outage, query).any(|key| outage.all || counts(key))
}

/// Iterates over the services that a peer has served during this member's outage. If the backends are the cause, an earlier
/// check proves nothing, because they may have died since.
fn proven<'a>(
    theirs: &'a Serves,
    outage: &'a Outage,
    query: &'a Query,
) -> impl Iterator<Item = &'a ServiceKey> {
    query.services.iter().zip(&theirs.answered_ms).filter_map(|(key, answered)| {
        let age = query.at.saturating_duration_since(*outage.services.get(key)?);
        (age > Duration::from_millis((*answered)?) || outage.clients.contains_key(key)).then_some(key)
    })
}

/// The state machine of self-demotion, as in the diagram above.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DemotionState {
    /// The member owns its share of the flows.
    #[default]
    Serving,
    /// The member owns no flows.
    Demoted {
        /// The peer that serves more.
        better: MemberId,
        /// The time since which no peer has served more.
        recovering_since: Option<Instant>,
    },
}

impl DemotionState {
    /// Returns the next state. `better` is a peer that serves more, and `others` is true if any other member owns flows.
    #[must_use]
    fn next(self, now: Instant, better: Option<MemberId>, others: bool) -> Self {
        match (self, better) {
            _ if !others => Self::Serving,
            (_, Some(better)) => Self::Demoted { better, recovering_since: None },
            (Self::Serving, None) => Self::Serving,
            (Self::Demoted { better, recovering_since }, None) => {
                let since = recovering_since.unwrap_or(now);
                if now.saturating_duration_since(since) >= RECOVERY_DELAY {
                    Self::Serving
                } else {
                    Self::Demoted { better, recovering_since: Some(since) }
                }
            }
        }
    }

    /// The peer that has the member's flows, if it is demoted.
    pub const fn better(self) -> Option<MemberId> {
        match self {
            Self::Serving => None,
            Self::Demoted { better, .. } => Some(better),
        }
    }

    /// Returns the weight to gossip: 0 while demoted, or else `configured`.
    pub const fn weight(self, configured: u32) -> u32 {
        match self {
            Self::Serving => configured,
            Self::Demoted { .. } => 0,
        }
    }
}

#[cfg(test)]
mod tests;
