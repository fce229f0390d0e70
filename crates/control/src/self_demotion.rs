//! Self-demotion: a member gives up its flows if another member reaches backends that it cannot.
//!
//! A member that has lost its path to the backends still answers gossip and echoes, so no failover would occur. It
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

use std::collections::BTreeMap;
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
    /// The live peers that own flows. Empty unless this member may own flows too.
    owners: Vec<MemberId>,
    query: Option<Query>,
    awaits_replies: bool,
    /// The replies that the next [`Self::handle_outage`] evaluates.
    replies: Replies<Serves>,
    turn: usize,
}

impl SelfDemotion {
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
        self.owners.clear();
        if !wants_flows || view.get(local).is_none_or(|own| own.state != MemberState::Active) {
            // A member that owns no flows, such as a director, need not reach any backend.
            self.state = DemotionState::Serving;
            return;
        }
        let others = || view.ranked().map(|(member, _)| member).filter(|member| member.id != local);
        self.owners
            .extend(others().filter(|member| member.liveness == Liveness::Alive).map(|member| member.id));
        // A suspected member keeps its rows until it is confirmed dead.
        let has_others = others().next().is_some();
        // All peers may have been too busy to reply, which proves nothing.
        let has_reply = replies.iter().any(|(_, reply)| !matches!(reply, Err(NoReply::Silent(_))));
        if has_reply || self.outage.is_empty() || !has_others {
            let better = self.query.as_ref().and_then(|query| {
                replies
                    .iter()
                    .find(|(_, reply)| is_better(reply, &self.outage, query))
                    .map(|(member, _)| *member)
            });
            self.state = self.state.next(now, better, has_others);
        }
    }

    /// Handles the results of the last query.
    pub fn handle_replies(&mut self, replies: Replies<Serves>) {
        (self.replies, self.awaits_replies) = (replies, false);
    }

    /// Returns the members to ask, and the services to ask them about, if a query is due.
    pub fn poll_query(&mut self, now: Instant) -> Option<(Vec<MemberId>, Vec<ServiceKey>)> {
        let is_due = self.query.as_ref().is_none_or(|query| now.duration_since(query.at) >= QUERY_INTERVAL);
        if self.outage.is_empty() || self.owners.is_empty() || self.awaits_replies || !is_due {
            return None;
        }
        let count = self.owners.len().min(QUERY_FANOUT);
        let asked = self.owners.iter().cycle().skip(self.turn).take(count).copied().collect();
        self.turn = (self.turn + count) % self.owners.len();
        self.awaits_replies = true;
        Some((asked, self.query.insert(self.outage.query(now)).services.clone()))
    }
}

/// The services that this member cannot serve.
#[derive(Clone, Debug, Default)]
pub struct Outage {
    /// The member cannot forward any packets.
    pub blocked: bool,
    /// The services with no reachable backend, and since when. A check that a peer passes after that time proves the
    /// backend alive.
    pub services: BTreeMap<ServiceKey, Instant>,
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
    /// in milliseconds rounded up. `None` if the peer reaches no backend of the service.
    pub answered_ms: Vec<Option<u64>>,
    /// The services with no backend that the peer reaches, at most 64.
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
    // Only a check that passed after our outage began counts. Otherwise the backend may have died since.
    let mut proofs = query.services.iter().zip(&theirs.answered_ms);
    let has_more = proofs.any(|(key, answered)| match (outage.services.get(key), answered) {
        (Some(since), Some(ago)) => query.at.saturating_duration_since(*since) > Duration::from_millis(*ago),
        _ => false,
    });
    !theirs.blocked && has_ours && (outage.blocked || has_more)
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
