//! The hybrid logical clock that assigns creation times.
//!
//! ```text
//!  63                      22 21         10 9            0
//! ┌──────────────────────────┬─────────────┬──────────────┐
//! │ milliseconds since 1970  │   counter   │ member, mixed│
//! └──────────────────────────┴─────────────┴──────────────┘
//! ```
//! Follows Kulkarni et al., "Logical Physical Clocks" (2014): the clock is monotonic, and each timestamp is later than
//! all that the member has seen. Timestamps that two members assign in the same millisecond differ in the low bits. If
//! their mixed ids collide, members still agree, because records with equal creation times are ordered by backend.

use phalanx_flow::MemberId;

/// Bits of the counter. The clock runs ahead of real time only above 4,096 timestamps per millisecond.
const COUNTER_BITS: u32 = 12;
/// Bits of the mixed member id.
const MEMBER_BITS: u32 = 10;
/// Hand-offs read the milliseconds from a timestamp, so the layouts must match.
const _: () = assert!(COUNTER_BITS + MEMBER_BITS == phalanx_flow::TIMESTAMP_MS_BITS);
/// The clock follows a peer's timestamp only if it is at most this far ahead. Beyond that the peer's clock is broken,
/// and following it would spread the error.
pub const MAX_AHEAD_MS: u64 = 24 * 3600 * 1000;

/// One member's clock.
#[derive(Clone, Debug)]
pub struct Hlc {
    /// Milliseconds and counter of the last timestamp, shifted down by [`MEMBER_BITS`].
    last: u64,
    member: u64,
}

impl Hlc {
    /// The clock of `member`.
    pub const fn new(member: MemberId) -> Self {
        let id = member.0;
        let mixed = (id ^ (id >> 10) ^ (id >> 20) ^ (id >> 30)) & ((1 << MEMBER_BITS) - 1);
        Self { last: 0, member: mixed as u64 }
    }

    /// Returns a timestamp later than all earlier ones, and never 0, which means "not stamped". `wall_ms` is Unix time
    /// in milliseconds.
    pub fn stamp(&mut self, wall_ms: u64) -> u64 {
        self.last = (wall_ms << COUNTER_BITS).max(self.last.wrapping_add(1)).max(1);
        (self.last << MEMBER_BITS) | self.member
    }

    /// Advances the clock to another member's timestamp. Returns `false` and ignores it if it is more than
    /// [`MAX_AHEAD_MS`] ahead.
    pub fn observe(&mut self, wall_ms: u64, created_at: u64) -> bool {
        let seen = created_at >> MEMBER_BITS;
        if seen >> COUNTER_BITS > wall_ms.saturating_add(MAX_AHEAD_MS) {
            return false;
        }
        self.last = self.last.max(seen);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000;

    #[test]
    fn timestamps_increase_when_the_wall_clock_stops_or_goes_back() {
        let mut clock = Hlc::new(MemberId(1));
        let mut last = clock.stamp(NOW);
        for step in 0..10_000 {
            let created_at = clock.stamp(NOW - step);
            assert!(created_at > last);
            last = created_at;
        }
    }

    #[test]
    fn timestamp_is_later_than_every_observed_one() {
        let mut ahead = Hlc::new(MemberId(1));
        let mut behind = Hlc::new(MemberId(2));
        let created_at = ahead.stamp(NOW + 5_000);
        assert!(behind.stamp(NOW) < created_at, "negative control: it is earlier before observing");
        assert!(behind.observe(NOW, created_at));
        assert!(behind.stamp(NOW) > created_at);
    }

    #[test]
    fn a_broken_clock_is_not_followed() {
        let mut clock = Hlc::new(MemberId(1));
        let before = clock.stamp(NOW);
        assert!(!clock.observe(NOW, u64::MAX - 1));
        assert!(clock.stamp(NOW) < before + (1 << 20));
    }

    #[test]
    fn members_stamp_differently_in_one_millisecond() {
        assert_ne!(Hlc::new(MemberId(1)).stamp(NOW), Hlc::new(MemberId(2)).stamp(NOW));
        let first = u32::from_be_bytes([10, 0, 0, 1]);
        assert_ne!(Hlc::new(MemberId(first)).stamp(NOW), Hlc::new(MemberId(first + 1)).stamp(NOW));
    }
}
