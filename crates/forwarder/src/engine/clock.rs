//! What the engine tells time by.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use phalanx_flow::TIMESTAMP_MS_BITS;

/// The time of day, in milliseconds since 1970; 0 before that.
pub fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// A clock that counts milliseconds and never goes back. Read once a batch, so that the choice costs nothing a packet.
#[derive(Clone, Debug)]
pub enum Clock {
    /// The time since then, by the system's monotonic clock.
    Since(Instant),
    /// Whatever the owner of this counter says: virtual time.
    Told(Arc<AtomicU64>),
}

impl Clock {
    /// The system's clock, from now on.
    pub fn started_now() -> Self {
        Self::Since(Instant::now())
    }

    /// Milliseconds since the clock was started.
    #[inline]
    pub(super) fn elapsed_ms(&self) -> u64 {
        match self {
            Self::Since(start) => start.elapsed().as_millis() as u64,
            Self::Told(elapsed_ms) => elapsed_ms.load(Ordering::Relaxed),
        }
    }
}

/// So far ahead of our time of day others are followed: a minute. Whoever is further ahead has a wrong clock.
const MAX_AHEAD_MS: u64 = 60_000;

/// The time by which connections are born. It is the time of day, but never behind that of others, as their connections' births tell it:
/// members' clocks may differ, and of two connections of one tuple the later one counts.
#[derive(Debug)]
pub(super) struct TimestampClock {
    /// The time of day when the engine's clock stood at 0.
    wall_ms: AtomicU64,
    ahead_ms: AtomicU64,
}

impl TimestampClock {
    pub(super) fn started_now() -> Self {
        Self { wall_ms: AtomicU64::new(wall_ms()), ahead_ms: AtomicU64::new(0) }
    }

    pub(super) fn start_at(&self, wall_ms: u64) {
        self.wall_ms.store(wall_ms, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn now_ms(&self, elapsed_ms: u64) -> u64 {
        self.wall_ms.load(Ordering::Relaxed) + self.ahead_ms.load(Ordering::Relaxed) + elapsed_ms
    }

    /// Takes note of a birth that another member gave. How far ahead of our time of day we are then, if that has changed.
    pub(super) fn follow(&self, created_at: u64, elapsed_ms: u64) -> Option<u64> {
        let ours = self.wall_ms.load(Ordering::Relaxed) + elapsed_ms;
        let ahead_ms =
            (created_at >> TIMESTAMP_MS_BITS).checked_sub(ours).filter(|ahead| *ahead <= MAX_AHEAD_MS)?;
        (self.ahead_ms.fetch_max(ahead_ms, Ordering::Relaxed) < ahead_ms).then_some(ahead_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn births_follow_a_clock_that_is_ahead_by_a_minute_at_the_most() {
        let births = TimestampClock::started_now();
        births.start_at(1_000_000);
        let born_at = |ms: u64| ms << TIMESTAMP_MS_BITS;
        assert_eq!(births.follow(born_at(1_000_900), 1_000), None, "it is behind");
        assert_eq!(births.follow(born_at(1_006_000), 1_000), Some(5_000));
        assert_eq!(births.now_ms(1_000), 1_006_000);
        assert_eq!(births.follow(born_at(1_005_000), 1_000), None, "we are ahead already");
        assert_eq!(births.follow(born_at(1_062_000), 1_000), None, "a wrong clock");
        assert_eq!(births.now_ms(2_000), 1_007_000);
    }
}
