//! Limits work that every packet of a flood could cause.

use std::time::{Duration, Instant};

/// Admits up to `PER_SECOND` events in the second that begins with the first of them.
#[derive(Debug, Default)]
pub struct RateLimit<const PER_SECOND: u32> {
    admitted: u32,
    since: Option<Instant>,
}

impl<const PER_SECOND: u32> RateLimit<PER_SECOND> {
    /// Takes one event from the budget. Returns `false` if it is used up.
    pub fn admit(&mut self, now: Instant) -> bool {
        if self.since.is_none_or(|since| now.saturating_duration_since(since) >= Duration::from_secs(1)) {
            *self = Self { admitted: 0, since: Some(now) };
        }
        let has_room = self.admitted < PER_SECOND;
        self.admitted += u32::from(has_room);
        has_room
    }
}
