//! The peers' votes on the backends that this member would reset, drain or undrain.
//!
//! A failed check may be this member's own fault, and neither a reset nor a failover can be undone. The member therefore
//! asks each peer, and keeps asking while a backend is in question, so an agreement can also end.
//!
//! | the peer | counts as |
//! |---|---|
//! | finds the backend unhealthy, or does not have it | consent, until a query goes unanswered |
//! | does not find it unhealthy | an objection, until the peer withdraws it, leaves or is confirmed dead |
//! | is silent | a reason to wait, for [`PATIENCE`] |

pub(crate) mod own_votes;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_control::peer_replies::NoReply;
use phalanx_flow::MemberId;
use phalanx_forwarder::{BackendKey, ServiceKey};
use serde::{Deserialize, Serialize};

/// For this long after a backend fails, queries are frequent and a peer that does not reply blocks the agreement. The
/// peers' checks usually fail within this time, and a peer that is only busy replies.
pub(crate) const PATIENCE: Duration = Duration::from_secs(3);

/// The interval between queries within [`PATIENCE`].
const FAST_INTERVAL: Duration = Duration::from_millis(200);

/// The interval between later queries.
const SLOW_INTERVAL: Duration = Duration::from_secs(1);

/// A backend of a service.
pub type ServiceBackend = (ServiceKey, BackendKey);

/// A member's opinion of a backend. The order of the variants is the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Vote {
    /// The backend is unhealthy for the member, and has failed its latest check.
    Unhealthy,
    /// The backend is healthy, recovering, unknown or not checked.
    NotUnhealthy,
    /// The member's configuration lacks the backend.
    Abstain,
}

/// What this member believes of a backend, and asks its peers to confirm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// The backend has failed.
    Failed,
    /// It works, and only a cut between sites had failed its checks.
    Recovered,
}

/// The peers' answer to a [`Claim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tally {
    /// A peer has yet to reply.
    Pending,
    /// This peer contradicts it.
    Objection(MemberId),
    /// All peers that reply confirm it, and the others have been silent for [`PATIENCE`].
    SomeSilent,
    /// All peers confirm it.
    Unanimous,
}

/// The open claims, and each peer's latest votes on them.
#[derive(Debug, Default)]
pub(crate) struct Votes {
    /// Each claim has the time since which votes count for it.
    claims: BTreeMap<ServiceBackend, (Claim, Instant)>,
    /// The claims for whose confirmation clients wait.
    urgent: BTreeSet<ServiceBackend>,
    voters: BTreeMap<MemberId, Voter>,
}

#[derive(Debug)]
struct Voter {
    /// When it appeared in the view, or last connected.
    since: Instant,
    suspected_since: Option<Instant>,
    /// Each vote has the time of its query.
    votes: BTreeMap<ServiceBackend, (Vote, Instant)>,
    /// The backends of the query that awaits its reply.
    pending: Option<Vec<ServiceBackend>>,
    asked_at: Option<Instant>,
    /// It is asked as soon as it has no query pending.
    is_due: bool,
    /// The time of its latest query, if that got no reply.
    unanswered_at: Option<Instant>,
}

impl Tally {
    /// Returns true if the member may act on the claim.
    pub(crate) const fn is_agreed(self) -> bool {
        matches!(self, Self::SomeSilent | Self::Unanimous)
    }
}

impl Claim {
    /// The vote that contradicts the claim.
    const fn objection(self) -> Vote {
        match self {
            Self::Failed => Vote::NotUnhealthy,
            Self::Recovered => Vote::Unhealthy,
        }
    }
}

impl Votes {
    /// Returns what `peers` say of the claim about a backend.
    pub(crate) fn tally(
        &self,
        now: Instant,
        backend: &ServiceBackend,
        peers: impl IntoIterator<Item = MemberId>,
    ) -> Tally {
        let Some(&(claim, claimed_at)) = self.claims.get(backend) else { return Tally::Pending };
        let mut tally = Tally::Unanimous;
        for peer in peers {
            let Some(voter) = self.voters.get(&peer) else { continue };
            let since = claimed_at.max(voter.since);
            match voter.votes.get(backend) {
                Some((vote, _)) if *vote == claim.objection() => return Tally::Objection(peer),
                // Consent counts only if it is newer than the claim, and the peer still answers.
                Some((_, asked_at)) if *asked_at >= since && voter.unanswered_at.is_none() => {}
                // A pending vote outweighs another peer's long silence.
                _ if !voter.has_long_been_silent(now, since) => tally = Tally::Pending,
                _ if tally == Tally::Unanimous => tally = Tally::SomeSilent,
                _ => {}
            }
        }
        tally
    }

    /// Returns true if a peer must be asked about an urgent claim now.
    pub(crate) fn has_due_query(&self) -> bool {
        !self.urgent.is_empty() && self.voters.values().any(|voter| voter.is_due && voter.pending.is_none())
    }

    /// Replaces the open claims. One that is still open keeps its votes.
    pub(crate) fn set_claims(&mut self, now: Instant, claims: &BTreeMap<ServiceBackend, Claim>) {
        self.claims.retain(|backend, (claim, _)| claims.get(backend) == Some(claim));
        for voter in self.voters.values_mut() {
            voter.votes.retain(|backend, _| self.claims.contains_key(backend));
        }
        for (backend, claim) in claims {
            if let Entry::Vacant(entry) = self.claims.entry(*backend) {
                entry.insert((*claim, now));
                self.voters.values_mut().for_each(|voter| voter.is_due = true);
            }
        }
    }

    /// Has the peers asked often about these claims, for as long as they have not confirmed them.
    pub(crate) fn set_urgent(&mut self, urgent: BTreeSet<ServiceBackend>) {
        self.urgent = urgent;
    }

    /// Handles a peer's query about a backend. A peer that has objected to an urgent claim may have come to share it, and
    /// is about to act on it, so the objectors are asked again at once.
    pub(crate) fn handle_query(&mut self, backend: &ServiceBackend) {
        if self.urgent.contains(backend) {
            for voter in self.voters.values_mut() {
                voter.is_due |= voter.votes.get(backend).is_none_or(|(vote, _)| *vote == Vote::NotUnhealthy);
            }
        }
    }

    /// Suspends all agreements until each peer has voted again, because this member may miss their withdrawals.
    pub(crate) fn require_new_votes(&mut self, now: Instant) {
        self.voters.values_mut().for_each(|voter| voter.since = now);
    }

    /// Replaces the peers. `suspected` has those of them that have stopped answering.
    pub(crate) fn set_voters(
        &mut self,
        now: Instant,
        peers: &BTreeSet<MemberId>,
        suspected: &BTreeSet<MemberId>,
    ) {
        self.voters.retain(|peer, _| peers.contains(peer));
        for peer in peers {
            let voter = self.voters.entry(*peer).or_insert_with(|| Voter::new(now));
            if suspected.contains(peer) {
                voter.suspected_since.get_or_insert(now);
            } else {
                voter.suspected_since = None;
            }
        }
    }

    /// Suspends all agreements until `peer` has voted again. After a partition, it brings connections to backends that only
    /// this side has found unhealthy.
    pub(crate) fn handle_connected(&mut self, now: Instant, peer: MemberId) {
        if let Some(voter) = self.voters.get_mut(&peer) {
            voter.since = now;
            voter.suspected_since = None;
        }
    }

    /// Handles the reply to a query of [`Self::poll_queries`], which has one vote for each of its backends.
    pub(crate) fn handle_reply(&mut self, peer: MemberId, reply: Result<Vec<Vote>, NoReply>) {
        let Some(voter) = self.voters.get_mut(&peer) else { return };
        let (Some(asked), Some(asked_at)) = (voter.pending.take(), voter.asked_at) else { return };
        let votes = match reply {
            Ok(votes) => votes,
            Err(NoReply::Unsupported) => vec![Vote::Abstain; asked.len()],
            Err(NoReply::Silent(_)) => {
                voter.unanswered_at = Some(asked_at);
                return;
            }
        };
        voter.unanswered_at = None;
        for (index, backend) in asked.into_iter().enumerate() {
            // A claim that was opened after the query needs a newer vote.
            let is_open = self.claims.get(&backend).is_some_and(|(_, claimed_at)| *claimed_at <= asked_at);
            // A withdrawal may have overtaken this reply.
            let is_newest = voter.votes.get(&backend).is_none_or(|(_, at)| *at < asked_at);
            if is_open && is_newest {
                // A reply that lacks a vote is no consent.
                let vote = votes.get(index).copied().unwrap_or(Vote::NotUnhealthy);
                voter.votes.insert(backend, (vote, asked_at));
            }
        }
    }

    /// Handles a peer's notice that it no longer finds these backends unhealthy.
    pub(crate) fn handle_withdrawal(&mut self, now: Instant, peer: MemberId, backends: &[ServiceBackend]) {
        let Some(voter) = self.voters.get_mut(&peer) else { return };
        for backend in backends.iter().filter(|backend| self.claims.contains_key(backend)) {
            voter.votes.insert(*backend, (Vote::NotUnhealthy, now));
        }
    }

    /// Returns the queries that are due. Each peer has one at a time, so a silent one delays no other.
    ///
    /// `concerns` returns true if a peer has a vote on a backend.
    pub(crate) fn poll_queries(
        &mut self,
        now: Instant,
        concerns: impl Fn(MemberId, &ServiceBackend) -> bool,
    ) -> Vec<(MemberId, Vec<ServiceBackend>)> {
        let mut queries = Vec::new();
        for (peer, voter) in self.voters.iter_mut().filter(|(_, voter)| voter.pending.is_none()) {
            let claims = || self.claims.iter().filter(|(backend, _)| concerns(*peer, backend));
            let intervals = claims().map(|(backend, (claim, claimed_at))| {
                voter.interval(now, backend, (*claim, *claimed_at), self.urgent.contains(backend))
            });
            let Some(interval) = intervals.min() else { continue };
            if voter.is_due || voter.asked_at.is_none_or(|at| now >= at + interval) {
                voter.is_due = false;
                let backends: Vec<ServiceBackend> = claims().map(|(backend, _)| *backend).collect();
                voter.asked_at = Some(now);
                voter.pending = Some(backends.clone());
                queries.push((*peer, backends));
            }
        }
        queries
    }
}

impl Voter {
    const fn new(now: Instant) -> Self {
        Self {
            since: now,
            suspected_since: None,
            votes: BTreeMap::new(),
            pending: None,
            asked_at: None,
            is_due: false,
            unanswered_at: None,
        }
    }

    /// Returns true if the member has waited long enough for a vote that it has needed `since` that time.
    fn has_long_been_silent(&self, now: Instant, since: Instant) -> bool {
        // The time alone proves nothing, because this member may have been paused.
        let has_ignored_query = self.unanswered_at.is_some_and(|at| at >= since) && now >= since + PATIENCE;
        has_ignored_query || self.suspected_since.is_some_and(|at| now >= at + PATIENCE)
    }

    /// Returns how long after its last query the peer is asked about a claim.
    fn interval(
        &self,
        now: Instant,
        backend: &ServiceBackend,
        (claim, claimed_at): (Claim, Instant),
        is_urgent: bool,
    ) -> Duration {
        let since = claimed_at.max(self.since);
        let has_confirmed =
            self.votes.get(backend).is_some_and(|(vote, at)| *vote != claim.objection() && *at >= since);
        if self.asked_at.is_some_and(|at| at < since) {
            // The last query is older than the claim or the connection, so its reply does not count.
            Duration::ZERO
        } else if !has_confirmed && (is_urgent || now < since + PATIENCE) {
            FAST_INTERVAL
        } else {
            SLOW_INTERVAL
        }
    }
}

#[cfg(test)]
mod tests;
