//! Warns while replication lags behind the traffic.

use std::time::{Duration, Instant};

use crate::hold_down::HoldDown;
use crate::{Notices, Severity, notice};

/// The warning stays for this long after the last backlog, so that a member at its limit does not flap.
const BEHIND_FOR: Duration = Duration::from_secs(1);

const TOPIC: &str = "replication backlog";

/// Turns samples of the replication backlog into one notice.
#[derive(Debug, Default)]
pub struct OverloadMonitor {
    behind: HoldDown,
}

impl OverloadMonitor {
    /// Sets or clears the notice, and returns whether it is set.
    pub fn update(&mut self, now: Instant, is_behind: bool, notices: &Notices) -> bool {
        if is_behind {
            self.behind.restart(now, BEHIND_FOR);
            let detail = "replication is behind, so the newest connections have no backup: a peer is slow to respond, or \
                          connections open faster than the members can replicate them; if this lasts, add members or CPUs";
            notice!(notices, TOPIC, Severity::Warning, "replication is behind", detail);
        } else if self.behind.expire(now) {
            notices.clear(TOPIC);
        }
        self.behind.is_running()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_outlasts_short_gaps_in_the_backlog() {
        let (notices, now) = (Notices::default(), Instant::now());
        let mut overload = OverloadMonitor::default();
        let samples = [(0, false), (1, true), (2, false), (3, true), (6, false), (7, false)];
        let shown = samples.map(|(quarters, is_behind)| {
            let is_set = overload.update(now + BEHIND_FOR * quarters / 4, is_behind, &notices);
            assert_eq!(notices.of(Severity::Warning).len(), usize::from(is_set));
            is_set
        });
        assert_eq!(shown, [false, true, true, true, true, false]);
    }
}
