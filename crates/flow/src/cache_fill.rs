//! Cache fill: a member that hands packets off receives the flow's record, and then forwards them itself.
//! See rule 7 in docs/contributing/design/decision.md.
//!
//! ```text
//!  client ──► member: has no record ──── packet, token 7 ────► owner: has the record ──► backend
//!             its cache: awaits 7   ◄──── record, token 7 ──── its daemon
//!  client ──► member: forwards by its cache, until the flow has been idle for FRESH_MS
//! ```
//! A SYN, FIN or RST removes the token, so that a reply in flight is not applied to the tuple's next connection.

use crate::BackendIndex;
use crate::entry::FlowEntry;
use crate::member::MemberId;

/// A record counts as fresh (recently used) for this long after the flow's last packet passed this member. Clients
/// normally take longer to reuse a tuple, and the owner invalidates cached records only if one reuses it sooner.
pub const FRESH_MS: u64 = 2_000;

/// An unanswered request is repeated with a new token after this time.
const RETRY_MS: u16 = 1_000;

/// A member receives a cache fill (a copy of a flow's record) after it has handed a flow off for this long. Shorter
/// flows are not worth one.
const CACHE_FILL_AFTER_MS: u16 = 100;

/// The sender of a hand-off, and its request for a cache fill (a copy of the flow's record).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(C)]
pub struct Requester {
    /// The member that handed the packet off.
    pub member: MemberId,
    /// Distinguishes the reply from a late reply to an earlier request. 0: no cache fill is requested.
    pub token: u16,
}

impl Requester {
    /// No sender and no request.
    pub const NONE: Self = Self { member: MemberId(0), token: 0 };

    /// A value of [`FlowEntry::requester`]: the flow's packets arrive through several members, because a router sprays
    /// them. None of those members gets a cache fill, since it could miss the SYN that reuses the tuple and still
    /// receive later packets.
    pub const SEVERAL: MemberId = MemberId(u32::MAX);

    /// Whether a cache fill (a copy of the flow's record) is requested.
    #[inline(always)]
    pub const fn is_some(self) -> bool {
        self.token != 0
    }
}

/// The low 16 bits of the clock, made non-zero.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "only intervals shorter than a minute matter")]
const fn stamp(now_ms: u64) -> u16 {
    now_ms as u16 | 1
}

impl FlowEntry {
    /// Whether this cache entry holds a record, and not just the token of a pending request.
    #[inline(always)]
    pub const fn is_known(&self) -> bool {
        self.backend.0 != BackendIndex::NONE.0
    }

    /// Whether the entry holds a record whose backend differs from `backend`.
    #[inline(always)]
    pub const fn is_other_than(&self, backend: BackendIndex) -> bool {
        self.is_known() && self.backend.0 != backend.0
    }

    /// Whether the flow was last seen less than [`FRESH_MS`] ago.
    #[inline(always)]
    pub const fn is_recent(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.last_seen_ms) < FRESH_MS
    }

    /// Sets a new token, unless the reply to the current one may still arrive. Returns whether the token is new.
    #[inline(always)]
    pub const fn await_record(&mut self, now_ms: u64) -> bool {
        let now = stamp(now_ms);
        let is_pending = self.token != 0 && now.wrapping_sub(self.token) <= RETRY_MS;
        if !is_pending {
            self.token = now;
        }
        !is_pending
    }

    /// Whether exactly one other member is known to hand the flow off.
    #[inline(always)]
    pub const fn has_requester(&self) -> bool {
        self.requester.0.wrapping_add(1) > 1
    }

    /// Records that `requester` handed off a packet of a flow that this member forwards.
    ///
    /// Returns whether a cache fill is due, and whether packets have arrived by several paths since the last one.
    /// `was_fresh` means that the flow's previous packet passed recently. If no requester is recorded, that packet came
    /// directly from the wire.
    #[inline(always)]
    pub const fn track_requester(
        &mut self,
        requester: Requester,
        was_fresh: bool,
        now_ms: u64,
    ) -> (bool, bool) {
        let now = stamp(now_ms);
        let since_ms = now.wrapping_sub(self.token);
        if self.token == 0 || since_ms as u64 > FRESH_MS {
            self.token = now;
            self.requester = if was_fresh { Requester::SEVERAL } else { requester.member };
            return (false, false);
        }
        let is_sprayed = self.requester.0 != requester.member.0;
        if since_ms < CACHE_FILL_AFTER_MS {
            if is_sprayed {
                self.requester = Requester::SEVERAL;
            }
            return (false, is_sprayed);
        }
        (self.token, self.requester) = (now, requester.member);
        (true, is_sprayed)
    }
}

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use super::*;
    use crate::decide::Decision;

    const ENTRY: FlowEntry = Decision::PASS.entry;

    #[test]
    fn token_is_renewed_after_the_retry_interval() {
        let mut entry = ENTRY;
        assert!(entry.await_record(70_000), "no request was pending");
        let first = entry.token;
        assert_ne!(first, 0);
        assert!(!entry.await_record(70_900) && entry.token == first, "the reply may be in flight");
        assert!(entry.await_record(71_100) && entry.token != first);
        // The clock's low bits are sometimes 0, which would mean "no token".
        assert!(entry.await_record(1 << 20) && entry.token != 0);
    }

    #[test]
    fn cached_record_is_recent_until_the_flow_is_idle() {
        let entry = FlowEntry { last_seen_ms: 10_000, ..ENTRY };
        assert!(entry.is_recent(10_000 + FRESH_MS - 1));
        assert!(!entry.is_recent(10_000 + FRESH_MS));
    }

    fn by(member: u32) -> Requester {
        Requester { member: MemberId(member), token: 1 }
    }

    #[test]
    fn cache_fill_is_due_once_per_interval() {
        let mut entry = ENTRY;
        let at = (0..20).map(|n| 100_000 + n * 20);
        let filled: Vec<u64> =
            at.filter(|at| entry.track_requester(by(3), false, *at) == (true, false)).collect();
        assert_eq!(filled, [100_100, 100_200, 100_300]);
        // After a pause the delay starts again.
        assert_eq!(entry.track_requester(by(4), false, 110_000), (false, false));
        assert_eq!(entry.requester, MemberId(4));
    }

    #[test]
    fn flow_that_just_arrived_directly_counts_as_sprayed_once() {
        let mut entry = ENTRY;
        assert_eq!(entry.track_requester(by(3), true, 100_000), (false, false));
        assert_eq!(
            entry.track_requester(by(3), true, 100_200),
            (true, true),
            "the router may use both paths"
        );
        assert_eq!(entry.track_requester(by(3), true, 100_400), (true, false), "the flow was only rerouted");
    }

    #[test]
    fn spraying_is_detected_and_cleared_when_one_sender_remains() {
        let mut entry = ENTRY;
        for (at, member) in [(0, 3), (20, 4), (40, 3)] {
            entry.track_requester(by(member), false, 100_000 + at);
        }
        assert_eq!(entry.requester, Requester::SEVERAL);
        assert_eq!(entry.track_requester(by(3), false, 100_400), (true, true));
        assert_eq!(entry.track_requester(by(3), false, 100_800), (true, false), "the flow was only rerouted");
        assert_eq!(entry.track_requester(by(4), false, 101_200), (true, true));
    }
}
