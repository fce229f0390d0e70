//! When the next step of [chaos](crate::chaos) comes.

use std::time::Duration;

use super::{SAMPLE, World};
use crate::chaos::Steps;

/// What members say sooner after a change may be of the time before it.
const CALM: Duration = Duration::from_millis(1_500);

/// A cluster that is not protected after this long is a fault of its own.
const PROTECTED_WITHIN: Duration = Duration::from_secs(60);

impl World {
    /// Makes one step after the other for so long.
    pub(super) fn run_chaos(&mut self, length: Duration) {
        let (mut steps, until) = (Steps::new(&self.settings), self.now + length);
        while self.now < until && self.wait_until_protected() {
            let step = steps.next(self);
            let lasts = step.iter().map(|(after, change)| *after + change.length()).max();
            self.plan_from_now(step);
            self.run_for(lasts.unwrap_or_default());
        }
    }

    fn wait_until_protected(&mut self) -> bool {
        self.run_for(CALM);
        let until = self.now + PROTECTED_WITHIN;
        while let Some(reason) = self.why_not_protected() {
            if self.now >= until {
                self.findings.violate_as(
                    "converges",
                    self.now,
                    format!("after {PROTECTED_WITHIN:?}: {reason}"),
                );
                return false;
            }
            self.run_for(SAMPLE);
        }
        true
    }
}
