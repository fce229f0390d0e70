//! Creation timestamps of records ([`FlowEntry::created_at`](crate::FlowEntry::created_at)), at the resolution of a hand-off.

use crate::decide::Tables;
use crate::entry::TIMESTAMP_MS_BITS;

/// A hand-off carries a timestamp in ticks of 2 ms.
const TICK: u64 = 1 << (TIMESTAMP_MS_BITS + 1);
/// The header has 30 bits for it, which wrap after 24 days.
const TICKS: u64 = 1 << 30;
/// How far another member's clock may be ahead, in ticks. A timestamp beyond that is taken to be 24 days older.
const MAX_TICKS_AHEAD: u64 = TICKS / 24;

/// The timestamp of a new flow whose tuple has no earlier record.
#[inline(always)]
pub(crate) fn first_timestamp<T: Tables>(tables: &T) -> u64 {
    later_timestamp(tables.timestamp(), 0)
}

/// `now`, or one tick after `other` if that is later.
#[inline(always)]
pub(super) fn later_timestamp(now: u64, other: u64) -> u64 {
    truncate(now).max(truncate(other).wrapping_add(TICK))
}

/// One tick before `timestamp`.
#[inline(always)]
pub(super) const fn earlier_timestamp(timestamp: u64) -> u64 {
    truncate(timestamp).wrapping_sub(TICK)
}

/// Rounds down to a whole tick, which also clears the bits that name the site.
#[inline(always)]
pub(super) const fn truncate(timestamp: u64) -> u64 {
    timestamp & !TICK.wrapping_sub(1)
}

/// The 30 bits that a hand-off carries.
#[inline(always)]
pub(super) const fn to_wire(timestamp: u64) -> u32 {
    (timestamp / TICK % TICKS) as u32
}

/// Restores a truncated timestamp from its 30 bits and the receiver's clock.
#[inline(always)]
pub(super) fn from_wire(ticks: u32, now: u64) -> u64 {
    // The result is the latest time that has these 30 bits, and is not too far in the future.
    let latest = (now / TICK).wrapping_add(MAX_TICKS_AHEAD);
    latest.saturating_sub(latest.wrapping_sub(u64::from(ticks)) % TICKS).wrapping_mul(TICK)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_700_000_000_000 << TIMESTAMP_MS_BITS;
    const MS: u64 = 1 << TIMESTAMP_MS_BITS;
    const DAY: u64 = 86_400_000 * MS;

    #[test]
    fn timestamps_round_trip_for_23_days_and_from_clocks_that_are_ahead() {
        let round_trip = |timestamp| from_wire(to_wire(timestamp), NOW);
        for timestamp in [NOW, NOW - 2 * MS, NOW - DAY, NOW - 23 * DAY, NOW + 1_000 * MS, NOW + DAY / 2] {
            assert_eq!(round_trip(timestamp), truncate(timestamp));
        }
        assert_ne!(round_trip(NOW - 25 * DAY), truncate(NOW - 25 * DAY));
    }

    #[test]
    fn a_later_timestamp_is_later_even_if_the_clock_is_behind() {
        assert_eq!(later_timestamp(NOW, 0), truncate(NOW));
        assert_eq!(later_timestamp(NOW, NOW + MS), truncate(NOW + MS) + TICK);
        assert!(earlier_timestamp(NOW) < truncate(NOW));
    }
}
