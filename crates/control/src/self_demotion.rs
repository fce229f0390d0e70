//! Self-demotion: a member gives up its flows if another member reaches backends or clients that it cannot.
//!
//! A member that has lost its path to the backends, or that of its replies to the clients, still answers gossip and echoes, so no failover would occur. It
//! therefore asks its peers which services they reach. If one serves more, the member demotes itself by requesting
//! weight 0, as a planned change. The others take over its flows, and it hands off the packets that still arrive.
//!
//! ```text
//!             another member serves more                  none does, for RECOVERY_DELAY
//!   Serving ────────────────────────────► Demoted ──────────────────────────────────► Serving
//!                                           └──────── no other member owns rows ────────▲
//! ```
//! "Serves more" is a strict order. Two members with the same outage never yield to each other, and the member that
//! serves most is never demoted. A dead backend affects all members equally, and demotes none.
//!
//! The same comparison, for the services of one VIP, tells the member which routes to leave to a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::ServiceKey;
use phalanx_membership::{MemberState, View};
use serde::{Deserialize, Serialize};

use crate::peer_replies::{NoReply, Replies};

/// The most services listed in a query or reply. A member with more unserved services sets a flag, and is compared only
/// by whether it serves anything.
const MAX_NAMED: usize = 64;

/// A demoted member is restored after no peer has served more for this long. The delay prevents flapping, because each
/// change moves flows.
const RECOVERY_DELAY: Duration = Duration::from_secs(5);

/// The number of members queried per round, in rotation, so that the cost does not grow with the cluster.
const QUERY_FANOUT: usize = 8;

/// The interval between queries to peers while this member cannot reach some service's backends.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// Decides whether this member demotes itself (sans-io).
///
/// Call [`handle_outage`](Self::handle_outage) several times per second, and then [`poll_query`](Self::poll_query).
/// Pass the results of each query to [`handle_replies`](Self::handle_replies).
#[derive(Debug, Default)]
pub struct SelfDemotion {
    state: DemotionState,
    outage: Outage,
    /// Flows are owned at the site where they enter, so only a peer at this member's site can take its flows.
    owns_at_entry: bool,
    /// The live peers that own flows: those that could take this member's, and the others. Empty unless this member may own
    /// flows too.
    owners: [Vec<MemberId>; 2],
    /// The VIPs of which a peer serves more, each with that peer, and when it has last shown that.
    better_served: BTreeMap<(IpAddr, MemberId), Instant>,
    query: Option<Query>,
    awaits_replies: bool,
    /// The replies that the next [`Self::handle_outage`] evaluates.
    replies: Replies<Serves>,
    turns: [usize; 2],
}

impl SelfDemotion {
    /// Creates the state of a serving member. `owns_at_entry` is true with `owner_site = "entry"`.
    pub fn new(owns_at_entry: bool) -> Self {
        Self { owns_at_entry, ..Self::default() }
    }

    /// Lists the VIPs of which a peer serves all services that this member does, and more, each with such a peer.
    pub fn better_served(&self) -> impl Iterator<Item = (IpAddr, MemberId)> {
        self.better_served.keys().copied()
    }

    /// Whether the member is demoted.
    pub const fn state(&self) -> DemotionState {
        self.state
    }

    /// The services that this member cannot serve.
    pub const fn outage(&self) -> &Outage {
        &self.outage
    }

    /// Builds the reply to a peer's query. `passed_ms` returns a value of [`Serves::answered_ms`].
    pub fn serves(&self, asked: &[ServiceKey], passed_ms: impl Fn(&ServiceKey) -> Option<u64>) -> Serves {
        let Outage { blocked, services, .. } = &self.outage;
        let answered = |key| if services.contains_key(key) { None } else { passed_ms(key) };
        Serves {
            blocked: *blocked,
            answered_ms: asked.iter().take(MAX_NAMED).map(answered).collect(),
            lacks: services.keys().take(MAX_NAMED).copied().collect(),
            lacks_more: services.len() > MAX_NAMED,
        }
    }

    /// Handles what member `local` currently cannot serve. `wants_flows` is false if it is leaving or has weight 0.
    pub fn handle_outage(
        &mut self,
        now: Instant,
        outage: Outage,
        view: &View,
        local: MemberId,
        wants_flows: bool,
    ) {
        self.outage = outage;
        let replies = std::mem::take(&mut self.replies);
        self.owners = Default::default();
        self.better_served.retain(|_, at| now.saturating_duration_since(*at) < RECOVERY_DELAY);
        let Some(own) = view.get(local).filter(|own| wants_flows && own.state == MemberState::Active) else {
            // A member that owns no flows, such as a director, need not reach any backend.
            self.state = DemotionState::Serving;
            return;
        };
        // A site that serves nothing has nothing to keep.
        let is_confined = self.owns_at_entry && !self.outage.all && !self.outage.blocked;
        let mut has_others = false;
        for (member, _) in view.ranked().filter(|(member, _)| member.id != local) {
            let is_elsewhere = is_confined && member.metadata.site != own.metadata.site;
            // A suspected member keeps its rows until it is confirmed dead.
            has_others |= !is_elsewhere;
            // A member that is itself the cause of its lost echoes must ask the peers that it suspects for them.
            if member.liveness == Liveness::Alive || self.outage.has_lost_echoes {
                self.owners[usize::from(is_elsewhere)].push(member.id);
            }
        }
        let mut better = None;
        // All peers may have been too busy to reply, which proves nothing.
        let mut has_reply = false;
        for (query, (member, reply)) in
            self.query.iter().flat_map(|query| std::iter::repeat(query).zip(&replies))
        {
            let vips = reply.iter().flat_map(|theirs| better_vips(theirs, &self.outage, query));
            self.better_served.extend(vips.map(|vip| ((vip, *member), now)));
            if !self.owners[1].contains(member) {
                has_reply |= !matches!(reply, Err(NoReply::Silent(_)));
                better = better.or_else(|| is_better(reply, &self.outage, query).then_some(*member));
            }
        }
        if has_reply || self.outage.is_empty() || !has_others {
            self.state = self.state.next(now, better, has_others);
        }
    }

    /// Handles the results of the last query.
    pub fn handle_replies(&mut self, replies: Replies<Serves>) {
        (self.replies, self.awaits_replies) = (replies, false);
    }

    /// Returns the members to ask, and the services to ask them about, if a query is due. For the services in
    /// [`Outage::clients`], a peer must also affirm that it reaches those clients.
    pub fn poll_query(&mut self, now: Instant) -> Option<(Vec<MemberId>, Vec<ServiceKey>)> {
        let is_due = self.query.as_ref().is_none_or(|query| now.duration_since(query.at) >= QUERY_INTERVAL);
        if self.outage.is_empty() || self.owners.iter().all(Vec::is_empty) || self.awaits_replies || !is_due {
            return None;
        }
        let mut asked = Vec::new();
        for (owners, turn) in self.owners.iter().zip(&mut self.turns).filter(|(owners, _)| !owners.is_empty())
        {
            let count = owners.len().min(QUERY_FANOUT);
            asked.extend(owners.iter().cycle().skip(*turn).take(count));
            *turn = (*turn + count) % owners.len();
        }
        self.awaits_replies = true;
        Some((asked, self.query.insert(self.outage.query(now)).services.clone()))
    }
}

/// The services that this member cannot serve.
#[derive(Clone, Debug, Default)]
pub struct Outage {
    /// The member cannot forward any packets.
    pub blocked: bool,
    /// The cause also loses its echoes: another tc program takes the forwarder's packets, or its hand-offs reach no peer.
    pub has_lost_echoes: bool,
    /// The services that it cannot serve, and since when. A check that a peer passes after that time proves a backend
    /// alive.
    pub services: BTreeMap<ServiceKey, Instant>,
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

    /// Builds the query for the peers.
    fn query(&self, now: Instant) -> Query {
        Query { services: self.services.keys().take(MAX_NAMED).copied().collect(), at: now }
    }
}

/// A query that was sent to the peers.
#[derive(Clone, Debug)]
struct Query {
    /// The services that the query lists.
    services: Vec<ServiceKey>,
    /// When the query was sent. Ages in the replies count back from this time, because their transit time is unknown.
    at: Instant,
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

/// Returns true if a peer's reply shows that it serves everything that this member does, and more.
fn is_better(reply: &Result<Serves, NoReply>, outage: &Outage, query: &Query) -> bool {
    let theirs = match reply {
        Ok(theirs) => theirs,
        // An old peer is only known to own flows. A member that forwards nothing loses nothing by yielding to it.
        Err(NoReply::Unsupported) => return outage.blocked,
        Err(NoReply::Silent(_)) => return false,
    };
    let has_ours = outage.all
        || outage.blocked
        || !theirs.lacks_more && theirs.lacks.iter().all(|key| outage.services.contains_key(key));
    !theirs.blocked && has_ours && (outage.blocked || proven(theirs, outage, query).next().is_some())
}

/// Returns the VIPs of which a peer serves everything that this member does, and more.
fn better_vips(theirs: &Serves, outage: &Outage, query: &Query) -> BTreeSet<IpAddr> {
    let mut vips: BTreeSet<IpAddr> = proven(theirs, outage, query).map(|key| key.address).collect();
    if outage.all && !vips.is_empty() {
        // The query names only some of the services.
        vips.extend(outage.services.keys().map(|key| key.address));
    }
    let only_they_lack = theirs.lacks.iter().filter(|key| !outage.services.contains_key(key));
    for key in only_they_lack.filter(|_| !outage.all) {
        vips.remove(&key.address);
    }
    vips.retain(|_| !theirs.blocked && (outage.all || !theirs.lacks_more));
    vips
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
