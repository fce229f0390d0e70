//! Paces the steps of a [chaos](crate::chaos) run.

use std::time::Duration;

use super::{SAMPLE, World};
use crate::chaos::Steps;

/// The minimum wait after a change. Before that, the members' status may not reflect the change yet.
const MIN_WAIT: Duration = Duration::from_millis(1_500);

/// It is a violation if the cluster is not fully replicated after this time.
const PROTECTED_WITHIN: Duration = Duration::from_secs(60);

impl World {
    /// Applies one step after another for `length`.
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
        self.run_for(MIN_WAIT);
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
