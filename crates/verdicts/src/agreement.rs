//! Decides when the connections of an unhealthy backend may be reset (`on_failure = "reset"`).
//!
//! A failed check may be this member's own fault, and a reset cannot be undone. The member therefore asks its peers, and
//! resets only while all that can be asked find the backend unhealthy too. It keeps asking while the backend is
//! unhealthy, so the agreement can also end.
//!
//! This module is sans-io: the caller sends each query to all live peers, and passes their replies back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_control::peer_replies::{NoReply, Replies};
use phalanx_forwarder::{BackendKey, ServiceKey};
use serde::{Deserialize, Serialize};

/// For this long after a backend fails, queries are frequent and a peer that does not reply blocks the agreement. The
/// peers' checks usually fail within this time, and a peer that is only busy replies.
const PATIENCE: Duration = Duration::from_secs(3);

/// The interval between queries within [`PATIENCE`].
const FAST_INTERVAL: Duration = Duration::from_millis(200);

/// The interval between later queries.
const SLOW_INTERVAL: Duration = Duration::from_secs(1);

/// A backend of a service.
pub type ServiceBackend = (ServiceKey, BackendKey);

/// A member's opinion of a backend. The order of the variants is the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Vote {
    /// The backend fails the member's checks.
    Unhealthy,
    /// The backend is healthy, unknown or not checked.
    NotUnhealthy,
    /// The member's configuration lacks the backend.
    Abstain,
}

/// When a member that has lost all its peers decides about a backend by itself. Its checks may have failed because it is
/// cut off, and packets can reach it again before its peers do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoneDecision {
    /// It does not wait.
    AtOnce,
    /// It waits as for a peer that does not reply.
    AfterWaiting,
    /// It is probably cut off, so the wait has not begun.
    NotYet,
}

/// The peers' agreement on each backend that this member would reset.
#[derive(Debug, Default)]
pub(crate) struct ResetAgreement {
    backends: BTreeMap<ServiceBackend, Entry>,
    /// The backends of the query that awaits its replies.
    pending: Option<Vec<ServiceBackend>>,
    queried_at: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    since: Instant,
    is_agreed: bool,
}

impl ResetAgreement {
    /// Returns true if the backend's connections may be reset.
    pub(crate) fn is_agreed(&self, backend: &ServiceBackend) -> bool {
        self.backends.get(backend).is_some_and(|entry| entry.is_agreed)
    }

    /// Sets the backends whose connections this member would reset, by its own checks.
    pub(crate) fn handle_unhealthy(&mut self, now: Instant, unhealthy: BTreeSet<ServiceBackend>) {
        self.backends.retain(|backend, _| unhealthy.contains(backend));
        for backend in unhealthy {
            self.backends.entry(backend).or_insert(Entry { since: now, is_agreed: false });
        }
    }

    /// Suspends all agreements until the next query, because a peer has connected that had no part in them. After a
    /// partition it brings connections to backends that only this side found unhealthy. Returns true if there were any.
    pub(crate) fn handle_new_voter(&mut self, now: Instant) -> bool {
        let was_agreed = self.backends.values().any(|entry| entry.is_agreed);
        for entry in self.backends.values_mut() {
            *entry = Entry { since: now, is_agreed: false };
        }
        was_agreed
    }

    /// Returns the backends to ask all live peers about, if a query is due. [`Self::handle_replies`] must follow.
    pub(crate) fn poll_query(&mut self, now: Instant) -> Option<Vec<ServiceBackend>> {
        let is_urgent = |entry: &Entry| !entry.is_agreed && now < entry.since + PATIENCE;
        let interval = if self.backends.values().any(is_urgent) { FAST_INTERVAL } else { SLOW_INTERVAL };
        if self.backends.is_empty()
            || self.pending.is_some()
            || self.queried_at.is_some_and(|at| now < at + interval)
        {
            return None;
        }
        self.queried_at = Some(now);
        self.pending = Some(self.backends.keys().copied().collect());
        self.pending.clone()
    }

    /// Handles the replies of all queried peers, which have one vote for each backend of the query. Returns the backends
    /// whose agreement began or ended.
    pub(crate) fn handle_replies(
        &mut self,
        now: Instant,
        replies: &Replies<Vec<Vote>>,
    ) -> Vec<ServiceBackend> {
        self.end_query(|index, _, entry| {
            replies.iter().all(|(_, reply)| match reply {
                Ok(votes) => matches!(votes.get(index), Some(Vote::Unhealthy | Vote::Abstain)),
                Err(NoReply::Unsupported) => true,
                Err(NoReply::Silent(_)) => now >= entry.since + PATIENCE,
            })
        })
    }

    /// Replaces [`Self::handle_replies`] if this member has peers, but all are suspected or down.
    pub(crate) fn handle_lost_voters(
        &mut self,
        now: Instant,
        decision: impl Fn(&ServiceBackend) -> LoneDecision,
    ) -> Vec<ServiceBackend> {
        self.end_query(|_, backend, entry| match decision(backend) {
            LoneDecision::AtOnce => true,
            LoneDecision::AfterWaiting => now >= entry.since + PATIENCE,
            LoneDecision::NotYet => {
                entry.since = now;
                false
            }
        })
    }

    /// Calls `agrees` with each backend of the query and its index. Returns those whose agreement began or ended.
    fn end_query(
        &mut self,
        agrees: impl Fn(usize, &ServiceBackend, &mut Entry) -> bool,
    ) -> Vec<ServiceBackend> {
        let mut changed = Vec::new();
        for (index, backend) in self.pending.take().into_iter().flatten().enumerate() {
            // Replies to a query from before the backend's latest failure do not count.
            let entry = self.backends.get_mut(&backend).filter(|entry| Some(entry.since) <= self.queried_at);
            let Some(entry) = entry else { continue };
            let is_agreed = agrees(index, &backend, entry);
            if std::mem::replace(&mut entry.is_agreed, is_agreed) != is_agreed {
                changed.push(backend);
            }
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use phalanx_flow::MemberId;

    use super::*;

    type Reply = Result<Vec<Vote>, NoReply>;

    fn numbered(replies: &[Reply]) -> Replies<Vec<Vote>> {
        (2..).map(MemberId).zip(replies.iter().cloned()).collect()
    }

    fn backend(last: u8) -> ServiceBackend {
        (
            ServiceKey { address: [192, 0, 2, 1].into(), port: 80, protocol: 6 },
            std::net::IpAddr::from([10, 0, 2, last]).into(),
        )
    }

    fn failed(now: Instant) -> ResetAgreement {
        let mut agreement = ResetAgreement::default();
        agreement.handle_unhealthy(now, [backend(1)].into());
        agreement
    }

    /// Runs one query, and returns whether backend 1 may then be reset.
    fn ask(agreement: &mut ResetAgreement, now: Instant, replies: &[Reply]) -> bool {
        agreement.poll_query(now).expect("a query is due");
        agreement.handle_replies(now, &numbered(replies));
        agreement.is_agreed(&backend(1))
    }

    fn vote(vote: Vote) -> Reply {
        Ok(vec![vote])
    }

    #[test]
    fn every_peer_that_can_be_asked_must_agree() {
        let now = crate::tests::epoch();
        assert!(!failed(now).is_agreed(&backend(1)), "no peer was asked yet");
        assert!(ask(&mut failed(now), now, &[]), "a member that is alone decides alone");
        for (reply, at_first, later) in [
            (vote(Vote::Unhealthy), true, true),
            (vote(Vote::Abstain), true, true),
            (Err(NoReply::Unsupported), true, true),
            (Err(NoReply::Silent(String::new())), false, true),
            (vote(Vote::NotUnhealthy), false, false),
            (Ok(Vec::new()), false, false),
        ] {
            let (mut agreement, replies) = (failed(now), [vote(Vote::Unhealthy), reply]);
            assert_eq!(ask(&mut agreement, now, &replies), at_first, "{replies:?}");
            assert_eq!(ask(&mut agreement, now + PATIENCE, &replies), later, "{replies:?}");
        }
    }

    #[test]
    fn agreement_is_per_backend_and_can_end() {
        let now = crate::tests::epoch();
        let mut agreement = failed(now);
        agreement.handle_unhealthy(now, [backend(1), backend(2)].into());
        assert!(ask(&mut agreement, now, &[Ok(vec![Vote::Unhealthy, Vote::NotUnhealthy])]));
        assert!(!agreement.is_agreed(&backend(2)));
        assert!(!ask(&mut agreement, now + SLOW_INTERVAL, &[Ok(vec![Vote::NotUnhealthy, Vote::Unhealthy])]));
        agreement.handle_unhealthy(now + SLOW_INTERVAL, BTreeSet::new());
        assert!(!agreement.is_agreed(&backend(2)));
        assert_eq!(agreement.poll_query(now + PATIENCE), None);
    }

    #[test]
    fn agreement_of_one_side_does_not_outlast_a_partition() {
        let now = crate::tests::epoch();
        let mut agreement = failed(now);
        assert!(ask(&mut agreement, now, &[]));
        let healed = now + PATIENCE;
        assert!(agreement.handle_new_voter(healed) && !agreement.is_agreed(&backend(1)));
        assert!(!ask(&mut agreement, healed, &[Err(NoReply::Silent(String::new()))]));
        assert!(ask(&mut agreement, healed + FAST_INTERVAL, &[vote(Vote::Unhealthy)]));
    }

    #[test]
    fn member_that_has_lost_its_peers_waits_from_the_end_of_its_isolation() {
        // One query per second: `!` decides at once, `w` after waiting, and `-` not yet.
        for (decisions, expected) in
            [("!!", "xx"), ("wwwww", "...xx"), ("-----www", ".......x"), ("wwww-www", "...x...x")]
        {
            let start = crate::tests::epoch();
            let mut agreement = failed(start);
            let step = |(second, decision)| {
                let now = start + SLOW_INTERVAL * second;
                agreement.poll_query(now).expect("a query is due");
                agreement.handle_lost_voters(now, |_| match decision {
                    '!' => LoneDecision::AtOnce,
                    'w' => LoneDecision::AfterWaiting,
                    _ => LoneDecision::NotYet,
                });
                if agreement.is_agreed(&backend(1)) { 'x' } else { '.' }
            };
            assert_eq!((0..).zip(decisions.chars()).map(step).collect::<String>(), expected, "{decisions}");
        }
    }

    #[test]
    fn replies_about_an_earlier_failure_are_ignored() {
        let now = crate::tests::epoch();
        let mut agreement = failed(now);
        agreement.poll_query(now);
        let later = now + SLOW_INTERVAL;
        agreement.handle_unhealthy(later, BTreeSet::new());
        agreement.handle_unhealthy(later, [backend(1)].into());
        assert_eq!(agreement.poll_query(later), None, "one query at a time");
        assert_eq!(agreement.handle_replies(later, &numbered(&[vote(Vote::Unhealthy)])), []);
        assert!(ask(&mut agreement, later, &[vote(Vote::Unhealthy)]));
        assert_eq!(
            agreement.poll_query(later + FAST_INTERVAL),
            None,
            "queries slow down after the agreement"
        );
    }
}
