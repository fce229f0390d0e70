//! Reports the outcome of a reload of the configuration file.

use phalanx_admin::{ChangeLevel, EventKind};

use super::events::EventLog;
use crate::daemon::reconcile::ReloadOutcome;

/// Logs and counts a reload. `services` is the number of services that are now in force.
pub(super) fn report(outcome: ReloadOutcome, services: usize, log: &mut EventLog) {
    match outcome {
        ReloadOutcome::Applied(needs_restart) => {
            if !needs_restart.is_empty() {
                tracing::warn!(
                    sections = needs_restart.join(", "),
                    "some configuration changes need a restart; all others were applied"
                );
            }
            log.counters.reloads += 1;
            tracing::info!(services, "configuration reloaded");
            log.add_to_history(EventKind::Other, ChangeLevel::Info, "configuration reloaded");
        }
        ReloadOutcome::Refused(error) => {
            tracing::error!(error, "reload refused; keeping the previous configuration");
            log.count_refused_reload(&error);
        }
    }
}
