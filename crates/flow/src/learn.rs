//! How a member learns what becomes of packets that it hands off, to forward the next ones itself (docs/design/decision.md).
//!
//! ```text
//!  client ──► member: knows nothing ──── packet, token 7 ────► owner: has the record ──► backend
//!             its cache: awaits 7   ◄──── record, token 7 ──── its daemon
//!  client ──► member: forwards by its cache, until the flow was silent for SILENCE_MS
//! ```
//! A SYN, FIN or RST takes the token back, so that an answer that was on its way says nothing of the tuple's next use.

use crate::BackendIndex;
use crate::entry::FlowEntry;
use crate::member::MemberId;

/// What was learned of a flow counts for this long after the last packet that passed here: clients take longer to use a tuple again, and
/// who has learned is told of that only if it happens sooner.
pub const FRESH_MS: u64 = 2_000;

/// What was not answered for this long is asked for anew.
const ASK_AGAIN_MS: u16 = 1_000;

/// A member is taught a flow that it has handed off for this long: shorter ones are over before that is worth it.
const CACHE_FILL_AFTER_MS: u16 = 100;

/// A member that has handed a packet off and wants to learn its flow's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(C)]
pub struct Learner {
    /// Who.
    pub member: MemberId,
    /// Tells the answer from a late one to what was asked before; 0: nobody wants to learn.
    pub token: u16,
}

impl Learner {
    /// Nobody.
    pub const NONE: Self = Self { member: MemberId(0), token: 0 };

    /// In [`FlowEntry::learner`]: several members hand the flow off, because a router spreads its packets. None of them learns it: they would
    /// not hear of the tuple's next use, whose packets come to all of them.
    pub const SEVERAL: MemberId = MemberId(u32::MAX);

    /// Whether there is one.
    #[inline(always)]
    pub const fn is_some(self) -> bool {
        self.token != 0
    }
}

/// A clock's low bits, never 0.
#[inline(always)]
#[expect(
    clippy::cast_possible_truncation,
    reason = "what they are compared with is younger than a minute, or as good as none"
)]
const fn stamp(now_ms: u64) -> u16 {
    now_ms as u16 | 1
}

impl FlowEntry {
    /// Whether a cache's entry has a record, and does not only await one.
    #[inline(always)]
    pub const fn is_known(&self) -> bool {
        self.backend.0 != BackendIndex::NONE.0
    }

    /// Whether it has a record, with another backend than this one.
    #[inline(always)]
    pub const fn is_other_than(&self, backend: BackendIndex) -> bool {
        self.is_known() && self.backend.0 != backend.0
    }

    /// Whether what was learned still counts.
    #[inline(always)]
    pub const fn is_recent(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.last_seen_ms) < FRESH_MS
    }

    /// Awaits the flow's record with a new token, unless an answer to the last one may still come; whether it is a new one.
    #[inline(always)]
    pub const fn await_record(&mut self, now_ms: u64) -> bool {
        let now = stamp(now_ms);
        let awaits = self.token != 0 && now.wrapping_sub(self.token) <= ASK_AGAIN_MS;
        if !awaits {
            self.token = now;
        }
        !awaits
    }

    /// Whether one other member alone is known to hand the flow off.
    #[inline(always)]
    pub const fn has_learner(&self) -> bool {
        self.learner.0.wrapping_add(1) > 1
    }

    /// Notes who hands off the flow, which we forward: whether it is time to teach it, and whether its packets have come by several ways since
    /// the last time. If it `is_used` and nobody was noted, they came to us before.
    #[inline(always)]
    pub const fn note_learner(&mut self, learner: Learner, is_used: bool, now_ms: u64) -> (bool, bool) {
        let now = stamp(now_ms);
        let since_ms = now.wrapping_sub(self.token);
        if self.token == 0 || since_ms as u64 > FRESH_MS {
            self.token = now;
            self.learner = if is_used { Learner::SEVERAL } else { learner.member };
            return (false, false);
        }
        let is_spread = self.learner.0 != learner.member.0;
        if since_ms < CACHE_FILL_AFTER_MS {
            if is_spread {
                self.learner = Learner::SEVERAL;
            }
            return (false, is_spread);
        }
        (self.token, self.learner) = (now, learner.member);
        (true, is_spread)
    }
}

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use super::*;
    use crate::decide::Decision;

    const ENTRY: FlowEntry = Decision::PASS.entry;

    #[test]
    fn an_answer_is_awaited_for_a_while_and_then_asked_for_anew() {
        let mut entry = ENTRY;
        assert!(entry.await_record(70_000), "nothing was awaited yet");
        let first = entry.token;
        assert_ne!(first, 0);
        assert!(!entry.await_record(70_900) && entry.token == first, "the answer may be on its way");
        assert!(entry.await_record(71_100) && entry.token != first);
        // The clock's low bits are 0 now and then, which would be no token.
        assert!(entry.await_record(1 << 20) && entry.token != 0);
    }

    #[test]
    fn what_was_learned_counts_while_the_flow_is_not_silent() {
        let entry = FlowEntry { last_seen_ms: 10_000, ..ENTRY };
        assert!(entry.is_recent(10_000 + FRESH_MS - 1));
        assert!(!entry.is_recent(10_000 + FRESH_MS));
    }

    fn by(member: u32) -> Learner {
        Learner { member: MemberId(member), token: 1 }
    }

    #[test]
    fn who_hands_a_flow_off_for_a_while_is_taught_it_once_in_that_time() {
        let mut entry = ENTRY;
        let at = (0..20).map(|n| 100_000 + n * 20);
        let taught: Vec<u64> =
            at.filter(|at| entry.note_learner(by(3), false, *at) == (true, false)).collect();
        assert_eq!(taught, [100_100, 100_200, 100_300]);
        // After a pause it begins anew.
        assert_eq!(entry.note_learner(by(4), false, 110_000), (false, false));
        assert_eq!(entry.learner, MemberId(4));
    }

    #[test]
    fn a_flow_whose_packets_came_to_us_a_moment_ago_is_taught_later() {
        let mut entry = ENTRY;
        assert_eq!(entry.note_learner(by(3), true, 100_000), (false, false));
        assert_eq!(entry.note_learner(by(3), true, 100_200), (true, true), "both ways may be its router's");
        assert_eq!(entry.note_learner(by(3), true, 100_400), (true, false), "its route had changed");
    }

    #[test]
    fn several_members_that_hand_a_flow_off_are_noticed_and_forgotten_when_one_alone_does() {
        let mut entry = ENTRY;
        for (at, member) in [(0, 3), (20, 4), (40, 3)] {
            entry.note_learner(by(member), false, 100_000 + at);
        }
        assert_eq!(entry.learner, Learner::SEVERAL);
        assert_eq!(entry.note_learner(by(3), false, 100_400), (true, true));
        assert_eq!(entry.note_learner(by(3), false, 100_800), (true, false), "its route had changed");
        assert_eq!(entry.note_learner(by(4), false, 101_200), (true, true));
    }
}
