//! A per-second rate limiter that threads can share.

use std::sync::atomic::{AtomicU64, Ordering};

/// A fixed-window rate limiter. `state` has the current second in its upper half, and the count in its lower half.
#[derive(Debug)]
pub(super) struct RateLimiter {
    limit: u32,
    state: AtomicU64,
}

impl RateLimiter {
    pub(super) fn new(limit: u32) -> Self {
        Self { limit, state: AtomicU64::new(0) }
    }

    /// Whether the limit allows one more event in this second. If so, the event is counted.
    pub(super) fn admit(&self, now_ms: u64) -> bool {
        let second = now_ms / 1_000;
        let admitted = self.state.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |state| {
            let count = if state >> 32 == second { state & 0xffff_ffff } else { 0 };
            (count < u64::from(self.limit)).then_some(second << 32 | (count + 1))
        });
        admitted.is_ok()
    }
}
