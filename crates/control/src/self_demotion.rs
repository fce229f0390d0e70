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
use phalanx_forwarder::ServiceKey;
use serde::{Deserialize, Serialize};

/// The most services listed in a query or reply. A member with more unserved services sets a flag, and is compared only
/// by whether it serves anything.
pub const MAX_NAMED: usize = 64;

/// A demoted member is restored after no peer has served more for this long. The delay prevents flapping, because each
/// change moves flows.
const RECOVERY_DELAY: Duration = Duration::from_secs(5);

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
    pub fn query(&self, now: Instant) -> Query {
        Query { services: self.services.keys().take(MAX_NAMED).copied().collect(), at: now }
    }
}

/// A query that was sent to the peers.
#[derive(Clone, Debug)]
pub struct Query {
    /// The services that the query lists.
    pub services: Vec<ServiceKey>,
    /// When the query was sent. Ages in the replies count back from this time, because their transit time is unknown.
    pub at: Instant,
}

/// A peer's report of the services that it reaches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Serves {
    /// The peer cannot forward any packets.
    pub blocked: bool,
    /// For each queried service, the age of the latest check that one of its backends passed, from the check's start,
    /// in milliseconds rounded up. `None` if the peer reaches no backend of the service.
    pub answered_ms: Vec<Option<u64>>,
    /// The services with no backend that the peer reaches, at most [`MAX_NAMED`].
    pub lacks: Vec<ServiceKey>,
    /// The `lacks` list is truncated.
    pub lacks_more: bool,
}

/// A peer's reply to a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerReply {
    /// The peer reported what it serves.
    Serves(Serves),
    /// The peer's version does not support the query. It is only known to own flows.
    Unknown,
}

impl PeerReply {
    /// Returns true if the peer serves everything that this member does, and more.
    pub fn is_better(&self, outage: &Outage, query: &Query) -> bool {
        match self {
            // A member that forwards nothing loses nothing by yielding.
            Self::Unknown => outage.blocked,
            Self::Serves(theirs) => {
                let has_ours = outage.all
                    || outage.blocked
                    || !theirs.lacks_more && theirs.lacks.iter().all(|key| outage.services.contains_key(key));
                // Only a check that passed after our outage began counts. Otherwise the backend may have died since.
                let mut proofs = query.services.iter().zip(&theirs.answered_ms);
                let has_more = proofs.any(|(key, answered)| match (outage.services.get(key), answered) {
                    (Some(since), Some(ago)) => {
                        query.at.saturating_duration_since(*since) > Duration::from_millis(*ago)
                    }
                    _ => false,
                });
                !theirs.blocked && has_ours && (outage.blocked || has_more)
            }
        }
    }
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
    pub fn next(self, now: Instant, better: Option<MemberId>, others: bool) -> Self {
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
mod tests {
    use super::*;

    fn key(port: u16) -> ServiceKey {
        ServiceKey { address: [192, 0, 2, 1].into(), port, protocol: 6 }
    }

    /// Returns an outage of these services that began ten seconds ago.
    fn outage(now: Instant, ports: &[u16], all: bool) -> Outage {
        let since = now - Duration::from_secs(10);
        Outage { blocked: false, services: ports.iter().map(|port| (key(*port), since)).collect(), all }
    }

    fn serves(answered_ms: &[Option<u64>], lacks: &[u16]) -> Serves {
        Serves {
            blocked: false,
            answered_ms: answered_ms.to_vec(),
            lacks: lacks.iter().map(|port| key(*port)).collect(),
            lacks_more: false,
        }
    }

    fn better(answer: Serves, outage: &Outage, now: Instant) -> bool {
        PeerReply::Serves(answer).is_better(outage, &outage.query(now))
    }

    #[test]
    fn peer_is_better_only_if_it_serves_a_strict_superset() {
        let now = crate::test_epoch() + Duration::from_secs(100);
        let ours = outage(now, &[80], false);
        assert!(better(serves(&[Some(500)], &[]), &ours, now));
        assert!(!better(serves(&[None], &[80]), &ours, now), "the backend is dead for both");
        assert!(!better(serves(&[Some(500)], &[443]), &ours, now), "each serves what the other lacks");
        assert!(!better(Serves { lacks_more: true, ..serves(&[Some(500)], &[]) }, &ours, now));
        assert!(!better(Serves { blocked: true, ..serves(&[Some(500)], &[]) }, &ours, now));
        // A member that serves nothing loses nothing by yielding.
        assert!(better(serves(&[Some(500)], &[443]), &outage(now, &[80], true), now));
    }

    #[test]
    fn recently_dead_backend_causes_no_demotion() {
        let now = crate::test_epoch() + Duration::from_secs(100);
        let ours = outage(now, &[80], true);
        assert!(!better(serves(&[Some(10_500)], &[]), &ours, now));
        assert!(better(serves(&[Some(9_500)], &[]), &ours, now), "it has answered since");
    }

    #[test]
    fn blocked_member_yields_to_unblocked_peer_of_any_version() {
        let now = crate::test_epoch() + Duration::from_secs(100);
        let blocked = Outage { blocked: true, ..outage(now, &[], false) };
        assert!(better(serves(&[], &[80]), &blocked, now));
        assert!(!better(Serves { blocked: true, ..serves(&[], &[]) }, &blocked, now));
        assert!(PeerReply::Unknown.is_better(&blocked, &blocked.query(now)));
        let ours = outage(now, &[80], true);
        assert!(!PeerReply::Unknown.is_better(&ours, &ours.query(now)), "nothing shows that it is");
    }

    #[test]
    fn two_members_never_yield_to_each_other() {
        let now = crate::test_epoch() + Duration::from_secs(100);
        let sets: [&[u16]; 5] = [&[], &[1], &[2], &[1, 2], &[1, 2, 3]];
        let answer = |own: &[u16], blocked, query: &[ServiceKey]| Serves {
            blocked,
            answered_ms: query.iter().map(|key| (!own.contains(&key.port)).then_some(0)).collect(),
            lacks: own.iter().map(|port| key(*port)).collect(),
            lacks_more: false,
        };
        for (a, b) in sets.iter().flat_map(|a| sets.iter().map(move |b| (a, b))) {
            for (a_blocked, b_blocked) in [(false, false), (false, true), (true, false), (true, true)] {
                let of = |ports: &[u16], blocked| Outage { blocked, ..outage(now, ports, ports.len() == 3) };
                let (ours, theirs) = (of(a, a_blocked), of(b, b_blocked));
                let a_yields = better(answer(b, b_blocked, &ours.query(now).services), &ours, now);
                let b_yields = better(answer(a, a_blocked, &theirs.query(now).services), &theirs, now);
                assert!(!(a_yields && b_yields), "{a:?} {a_blocked} {b:?} {b_blocked}");
            }
        }
    }

    #[test]
    fn member_is_restored_after_the_delay_or_when_alone() {
        let now = crate::test_epoch();
        let other = MemberId(2);
        let demoted = DemotionState::Serving.next(now, Some(other), true);
        assert_eq!((demoted.weight(100), DemotionState::Serving.weight(100)), (0, 100));
        let waits = demoted.next(now, None, true);
        assert_eq!(waits.next(now + RECOVERY_DELAY / 2, None, true).weight(100), 0);
        assert_eq!(waits.next(now + RECOVERY_DELAY, None, true), DemotionState::Serving);
        // The fault returns, which restarts the delay.
        let again =
            waits.next(now + RECOVERY_DELAY / 2, Some(other), true).next(now + RECOVERY_DELAY, None, true);
        assert_eq!(again.weight(100), 0);
        assert_eq!(demoted.next(now, Some(other), false), DemotionState::Serving);
    }
}
