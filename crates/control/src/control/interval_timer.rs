//! A timer for periodic work.

use std::time::{Duration, Instant};

/// The time when the timer last fired.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Interval(Option<Instant>);

impl Interval {
    /// Fires on the first call, and then whenever `period` has passed since it last fired.
    pub(super) fn is_due(&mut self, now: Instant, period: Duration) -> bool {
        let is_due = self.has_passed(now, period);
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }

    /// Whether [`Self::is_due`] would fire.
    pub(super) fn has_passed(self, now: Instant, period: Duration) -> bool {
        self.0.is_none_or(|last| now.saturating_duration_since(last) >= period)
    }
}
