//! The forwarding engine's monotonic clock, and the clock that provides creation times.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use phalanx_flow::TIMESTAMP_MS_BITS;

/// The time of day in milliseconds since the Unix epoch, or 0 if it is earlier.
pub fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// A monotonic millisecond clock. It is read once per batch, so the dispatch adds no cost per packet.
#[derive(Clone, Debug)]
pub enum Clock {
    /// The time since this instant, by the system's monotonic clock.
    Since(Instant),
    /// Virtual time: the owner of the counter sets the elapsed milliseconds.
    Manual(Arc<AtomicU64>),
}

impl Clock {
    /// The system's monotonic clock, starting now.
    pub fn started_now() -> Self {
        Self::Since(Instant::now())
    }

    /// Milliseconds since the clock was started.
    #[inline]
    pub(super) fn elapsed_ms(&self) -> u64 {
        match self {
            Self::Since(start) => start.elapsed().as_millis() as u64,
            Self::Manual(elapsed_ms) => elapsed_ms.load(Ordering::Relaxed),
        }
    }
}

/// A peer's clock is followed up to one minute ahead of the local time of day. A clock that is further ahead is
/// considered wrong.
const MAX_AHEAD_MS: u64 = 60_000;

/// Provides the creation times of records: the time of day, but never behind the timestamps received from peers.
/// Members' clocks may differ, and the later of two connections of one tuple must get the later timestamp.
#[derive(Debug)]
pub(super) struct TimestampClock {
    /// The time of day at which the forwarding engine's clock started.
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

    /// Advances the clock to a peer's timestamp. Returns the new lead over the local time of day, if it has grown.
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
    fn timestamps_follow_a_peer_up_to_a_minute_ahead() {
        let clock = TimestampClock::started_now();
        clock.start_at(1_000_000);
        let timestamp = |ms: u64| ms << TIMESTAMP_MS_BITS;
        assert_eq!(clock.follow(timestamp(1_000_900), 1_000), None, "the peer's clock is behind");
        assert_eq!(clock.follow(timestamp(1_006_000), 1_000), Some(5_000));
        assert_eq!(clock.now_ms(1_000), 1_006_000);
        assert_eq!(clock.follow(timestamp(1_005_000), 1_000), None, "the clock is already further ahead");
        assert_eq!(clock.follow(timestamp(1_062_000), 1_000), None, "more than a minute ahead");
        assert_eq!(clock.now_ms(2_000), 1_007_000);
    }
}
