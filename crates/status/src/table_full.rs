//! Warns when this member's flow table is full. Its peers do not repeat the warning, because the fix is on this member.

use std::time::Instant;

use crate::{Code, Condition, Problems, Reporter, Severity, condition};

/// Watches the forwarder's count of refused flows.
///
/// While the table has room, only repeated refusals are a problem, such as those of a full source index. XDP also refuses
/// a flow if another CPU holds a lock of the table for too long, for example while a hypervisor has preempted that CPU.
#[derive(Debug)]
pub struct TableFullMonitor {
    reporter: Reporter,
    /// The count at the last update. An adopted XDP program has counted before the first one.
    refused: Option<u64>,
}

impl TableFullMonitor {
    /// Creates a monitor that has no count yet.
    pub fn new(problems: &Problems) -> Self {
        Self { reporter: problems.reporter(), refused: None }
    }

    /// `refused` is the forwarder's total.
    pub fn update(&mut self, now: Instant, refused: u64, is_nearly_full: bool) {
        let has_grown = self.refused.replace(refused).is_some_and(|before| refused > before);
        let detail = "this member's flow table is full of open connections: new connections are forwarded without a record, and can break when \
                      backends or members change; raise forwarder.max_flows and restart";
        let full =
            has_grown.then(|| condition!(Code::FlowTableFull, Severity::Warning, "flow table full", detail));
        self.reporter.report(now, if is_nearly_full { full.map(Condition::at_once) } else { full });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the member warns after these counts, each with its time in seconds.
    fn warns(is_nearly_full: bool, counts: &[(u64, u64)]) -> bool {
        let (problems, start) = (Problems::default(), Instant::now());
        let mut monitor = TableFullMonitor::new(&problems);
        for (seconds, refused) in counts {
            let now = start + std::time::Duration::from_secs(*seconds);
            monitor.update(now, *refused, is_nearly_full);
            problems.handle_timeout(now);
        }
        let warnings = problems.of(Severity::Warning);
        assert!(warnings.len() <= 1, "{warnings:?}");
        !warnings.is_empty()
    }

    #[test]
    fn only_repeated_refusals_are_a_problem_while_the_table_has_room() {
        let once = [(0, 0), (1, 1), (2, 1), (5, 1)];
        assert_eq!([false, true].map(|is_nearly_full| warns(is_nearly_full, &once)), [false, true]);
        assert!(warns(false, &[(0, 0), (1, 7), (2, 14), (3, 21)]));
        assert!(warns(false, &[(0, 0), (1, 1), (2, 1), (40, 2)]), "few connections are opened");
        assert!(
            !warns(false, &[(0, 0), (1, 1), (2, 1), (100, 1), (101, 2), (102, 2), (105, 2)]),
            "far apart"
        );
    }

    #[test]
    fn refusals_before_a_restart_do_not_count() {
        assert!(!warns(true, &[(0, 900), (1, 900), (5, 900)]));
    }

    #[test]
    fn warning_lasts_until_a_while_after_the_last_refusal() {
        // The 60 s begin with the first update that finds no new refusal.
        let counts = [(0, 0), (0, 7), (30, 9), (30, 9), (60, 9), (89, 9), (90, 9)];
        for (last, expected) in [false, true, true, true, true, true, false].into_iter().enumerate() {
            assert_eq!(warns(true, &counts[..=last]), expected, "after {:?}", counts[last]);
        }
    }
}
