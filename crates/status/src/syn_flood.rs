//! Reports that the forwarder's SYN flood guard is active.

use std::time::{Duration, Instant};

use crate::hold_down::HoldDown;
use crate::{Code, Notices, Severity, notice};

/// A flood counts as over this long after the last unrecorded SYN, so that one with short pauses is reported once.
const OVER_AFTER: Duration = Duration::from_secs(5);

const TOPIC: &str = "SYN flood";

/// Watches the forwarder's count of SYNs that it forwarded without a record.
#[derive(Debug, Default)]
pub struct SynFloodMonitor {
    unrecorded: u64,
    /// The count at the end of the last flood.
    unrecorded_before: u64,
    flood: HoldDown,
}

impl SynFloodMonitor {
    /// Sets or clears the notice. `unrecorded` is the forwarder's total.
    pub fn update(&mut self, now: Instant, unrecorded: u64, notices: &Notices) {
        let before = std::mem::replace(&mut self.unrecorded, unrecorded);
        if unrecorded > before {
            self.flood.restart(now, OVER_AFTER);
            let detail = "SYNs arrive faster than forwarder.syn_flood_rate: new connections are recorded only after \
                          their handshake, and established ones are unaffected; filter the flood upstream, or raise \
                          the rate if this traffic is legitimate";
            notice!(notices, TOPIC, Code::SynFlood, Severity::Warning, "SYN flood", detail);
        } else if self.flood.expire(now) {
            let syns = unrecorded.saturating_sub(std::mem::replace(&mut self.unrecorded_before, unrecorded));
            if notices
                .resolve(TOPIC, &format!("SYN flood ended: {syns} SYNs were forwarded without a record"))
            {
                tracing::info!(unrecorded_syns = syns, "SYN flood ended");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_lasts_until_a_while_after_the_last_unrecorded_syn() {
        let (notices, start) = (Notices::default(), Instant::now());
        let mut monitor = SynFloodMonitor::default();
        let mut warns = |after: Duration, unrecorded| {
            monitor.update(start + after, unrecorded, &notices);
            !notices.of(Severity::Warning).is_empty()
        };
        assert!(!warns(Duration::ZERO, 0));
        assert!(warns(Duration::ZERO, 7));
        assert!(warns(OVER_AFTER / 2, 9));
        assert!(warns(OVER_AFTER, 9), "a pause does not end the flood");
        assert!(!warns(OVER_AFTER * 3 / 2, 9));
        assert!(warns(OVER_AFTER * 2, 10), "the next flood is reported too");
    }
}
