//! Records when the backends change, so that the affinity check leaves those times out.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::super::action::LabAction;
use super::Lab;

/// The time that members get to apply a change of the backends. It also bounds the age of a member's metrics.
const SETTLE_TIME: Duration = Duration::from_secs(2);

impl Lab {
    /// Records an action that began at `begun` and has just returned, if it edits the backends.
    pub(super) fn note_backend_edit(&mut self, action: LabAction, begun: Instant) {
        if matches!(
            action,
            LabAction::AddBackend(_) | LabAction::DrainBackend(_) | LabAction::ChangeCatalog(_)
        ) {
            self.backend_changes.note(begun..Instant::now() + SETTLE_TIME);
        }
    }

    /// Records a change if the members disagree on the backends' health, or report another one than before.
    pub(super) fn note_backend_health(&mut self, now: Instant) {
        let verdicts: BTreeSet<_> =
            (0..self.members.len()).filter_map(|index| self.scraper.unhealthy_backends(index)).collect();
        for unhealthy in verdicts {
            if unhealthy != self.unhealthy {
                self.unhealthy = unhealthy;
                self.backend_changes.note(now.checked_sub(SETTLE_TIME).unwrap_or(now)..now + SETTLE_TIME);
            }
        }
    }
}
