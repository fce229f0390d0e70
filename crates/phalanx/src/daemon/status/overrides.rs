//! Converts runtime overrides (drains and weights) to their admin API form.

use std::time::Instant;

use phalanx_admin::Override;

use super::{Source, Status};
use phalanx_control::overrides::Subject;
use phalanx_services::format_value;

impl Source {
    /// Returns the active override of `subject`.
    pub(super) fn overridden(&self, status: &Status, subject: &Subject) -> Option<Override> {
        let now = Instant::now();
        let set = status.overrides.get(now, subject)?;
        let left = |at: Instant| at.saturating_duration_since(now).as_millis() as u64;
        Some(Override {
            says: format_value(set.value),
            file: status.configured.value_of(self.local, subject),
            author: set.author.clone(),
            member: set.version.member,
            at_ms: set.version.at_ms,
            ends_in_ms: set.ends.map(left),
            resets_in_ms: set.resets.map(left),
        })
    }
}
