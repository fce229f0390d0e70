//! A hold-down timer, which keeps a notice set for a while after its cause, so that the notice does not flap.

use std::time::{Duration, Instant};

/// Runs until a given time after the last occurrence of a condition.
#[derive(Debug, Default)]
pub(crate) struct HoldDown {
    until: Option<Instant>,
}

impl HoldDown {
    /// Starts or restarts the timer.
    pub(crate) fn restart(&mut self, now: Instant, length: Duration) {
        self.until = Some(now + length);
    }

    /// Stops the timer if its time is over, and returns whether this call did.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        self.until.take_if(|until| *until <= now).is_some()
    }

    pub(crate) const fn is_running(&self) -> bool {
        self.until.is_some()
    }
}
