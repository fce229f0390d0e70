//! Warns when this member's flow table is full. Its peers do not repeat the warning, because the fix is on this member.

use std::time::{Duration, Instant};

use crate::hold_down::HoldDown;
use crate::{Code, Notices, Severity, notice};

/// The table counts as full for this long after the last refused flow. Peers retry refused records every few seconds.
const FULL_FOR: Duration = Duration::from_secs(60);

const TOPIC: &str = "flow table";

/// Watches the forwarder's count of refused flows.
#[derive(Debug, Default)]
pub struct TableFullMonitor {
    refused: u64,
    full: HoldDown,
}

impl TableFullMonitor {
    /// Sets or clears the notice. `refused` is the total number of flows that did not fit in the table.
    pub fn update(&mut self, now: Instant, refused: u64, notices: &Notices) {
        if refused > self.refused {
            self.refused = refused;
            self.full.restart(now, FULL_FOR);
            let detail = "this member's flow table is full of open connections: new connections are forwarded without a record, and can break when \
                          backends or members change; raise forwarder.max_flows and restart";
            notice!(notices, TOPIC, Code::FlowTableFull, Severity::Warning, "flow table full", detail);
        } else if self.full.expire(now) {
            notices.clear(TOPIC);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_lasts_until_a_while_after_the_last_refusal() {
        let (notices, now) = (Notices::default(), Instant::now());
        let mut table_full = TableFullMonitor::default();
        let warnings = |notices: &Notices| notices.of(Severity::Warning).len();
        table_full.update(now, 0, &notices);
        assert_eq!(warnings(&notices), 0);
        table_full.update(now, 7, &notices);
        assert_eq!(warnings(&notices), 1);
        table_full.update(now + FULL_FOR / 2, 9, &notices);
        table_full.update(now + FULL_FOR, 9, &notices);
        assert_eq!(warnings(&notices), 1, "the table still counts as full");
        table_full.update(now + FULL_FOR / 2 + FULL_FOR, 9, &notices);
        assert_eq!(warnings(&notices), 0);
    }
}
