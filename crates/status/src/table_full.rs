//! Warns when this member's flow table is full. Its peers do not repeat the warning, because the fix is on this member.

use std::time::Instant;

use crate::{Code, Problems, Reporter, Severity, condition};

/// Watches the forwarder's count of refused flows.
#[derive(Debug)]
pub struct TableFullMonitor {
    reporter: Reporter,
    refused: u64,
}

impl TableFullMonitor {
    /// Creates a monitor that has seen no refusal.
    pub fn new(problems: &Problems) -> Self {
        Self { reporter: problems.reporter(), refused: 0 }
    }

    /// `refused` is the total number of flows that did not fit in the table.
    pub fn update(&mut self, now: Instant, refused: u64) {
        if refused > self.refused {
            self.refused = refused;
            let detail = "this member's flow table is full of open connections: new connections are forwarded without a record, and can break when \
                          backends or members change; raise forwarder.max_flows and restart";
            self.reporter.report_once(
                now,
                condition!(Code::FlowTableFull, Severity::Warning, "flow table full", detail),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_lasts_until_a_while_after_the_last_refusal() {
        let problems = Problems::default();
        let mut monitor = TableFullMonitor::new(&problems);
        let start = Instant::now();
        for (seconds, refused, expected) in [(0, 0, 0), (0, 7, 1), (30, 9, 1), (60, 9, 1), (90, 9, 0)] {
            let now = start + std::time::Duration::from_secs(seconds);
            monitor.update(now, refused);
            problems.handle_timeout(now);
            assert_eq!(problems.of(Severity::Warning).len(), expected, "after {seconds} s");
        }
    }
}
