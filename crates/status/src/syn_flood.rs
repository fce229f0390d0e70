//! Reports that the forwarder's SYN flood guard is active.

use std::time::Instant;

use crate::{Code, Problems, Reporter, Severity, Subject, condition};

/// Watches the forwarder's count of SYNs that it forwarded without a record.
#[derive(Debug)]
pub struct SynFloodMonitor {
    problems: Problems,
    reporter: Reporter,
    /// The count at the last update. An adopted XDP program has counted before the first one.
    unrecorded: Option<u64>,
    /// The count before the latest flood.
    unrecorded_before: u64,
}

impl SynFloodMonitor {
    /// Creates a monitor that has seen no flood.
    pub fn new(problems: &Problems) -> Self {
        Self {
            problems: problems.clone(),
            reporter: problems.reporter(),
            unrecorded: None,
            unrecorded_before: 0,
        }
    }

    /// `unrecorded` is the forwarder's total.
    pub fn update(&mut self, now: Instant, unrecorded: u64) {
        let Some(before) = self.unrecorded.replace(unrecorded).filter(|before| unrecorded > *before) else {
            return;
        };
        if !self.problems.has(Code::SynFlood, &Subject::default()) {
            self.unrecorded_before = before;
        }
        let syns = unrecorded.saturating_sub(self.unrecorded_before);
        let detail = "SYNs arrive faster than forwarder.syn_flood_rate: new connections are recorded only after \
                      their handshake, and established ones are unaffected; filter the flood upstream, or raise \
                      the rate if this traffic is legitimate";
        let flood = condition!(Code::SynFlood, Severity::Warning, "SYN flood", detail)
            .logging_at_end(move || tracing::info!(unrecorded_syns = syns, "SYN flood ended"));
        self.reporter.report_once(now, flood);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const OVER_AFTER: Duration = Code::SynFlood.definition().clear_after;

    #[test]
    fn warning_lasts_until_a_while_after_the_last_unrecorded_syn() {
        let (problems, start) = (Problems::default(), Instant::now());
        let mut monitor = SynFloodMonitor::new(&problems);
        let mut warns = |after: Duration, unrecorded| {
            monitor.update(start + after, unrecorded);
            problems.handle_timeout(start + after);
            !problems.of(Severity::Warning).is_empty()
        };
        assert!(!warns(Duration::ZERO, 5), "a flood before the restart");
        assert!(warns(Duration::ZERO, 7));
        assert!(warns(OVER_AFTER / 2, 9));
        assert!(warns(OVER_AFTER, 9), "a pause does not end the flood");
        assert!(!warns(OVER_AFTER * 3 / 2, 9));
        assert!(warns(OVER_AFTER * 2, 10), "the next flood is reported too");
    }
}
