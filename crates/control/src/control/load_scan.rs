//! Scans the flow table in the background for the services that balance by load, or have `affinity_timeout` or
//! source NAT.

use std::time::{Duration, Instant};

use super::Control;
use super::interval_timer::Interval;
use super::table_scan::TableScan;

/// The time between two turns while flows change, and otherwise. A turn reads one slice, which is 3 % of a CPU at most.
const BUSY_TURN: Duration = Duration::from_millis(100);
const IDLE_TURN: Duration = Duration::from_secs(1);

/// The least time between the beginnings of two scans.
const SCAN_EVERY: Duration = Duration::from_millis(250);
/// That time if only the sources are counted.
const COUNT_SOURCES_EVERY: Duration = Duration::from_secs(5);

/// The schedule and progress of the scan.
#[derive(Debug, Default)]
pub(super) struct LoadScan {
    turns: Interval,
    scans: Interval,
    scan: Option<TableScan>,
}

impl LoadScan {
    /// Brings the next turn forward, because a new forwarding plan has no picks.
    pub(super) fn hurry(&mut self) {
        self.turns = Interval::default();
    }

    /// Abandons the scan in progress.
    pub(super) fn restart(&mut self) {
        *self = Self::default();
    }
}

impl Control {
    pub(super) fn scan_load_if_due(&mut self, now: Instant) {
        let is_busy = self.load.scan.is_some() || self.last_activity.is_some_and(|at| now < at + IDLE_TURN);
        if !self.load.turns.is_due(now, if is_busy { BUSY_TURN } else { IDLE_TURN }) {
            return;
        }
        self.end_temporary_picks(now);
        if self.planner.needs_load_scan() {
            self.count_taken_picks();
            self.scan_next_slice(now, SCAN_EVERY);
        } else if self.planner.has_sources() || !self.source_usage().is_empty() {
            self.scan_next_slice(now, COUNT_SOURCES_EVERY);
        }
        self.write_picks(now);
        self.update_pins(now);
    }

    fn scan_next_slice(&mut self, now: Instant, every: Duration) {
        if self.load.scan.is_none() && self.load.scans.is_due(now, every) {
            self.load.scan = Some(TableScan::default());
            self.picks.begin_scan();
            self.sources.begin_scan();
        }
        let Some(scan) = &mut self.load.scan else { return };
        let mut records = Vec::new();
        let is_complete =
            scan.advance(&*self.forwarder, self.settings.scan_slice, |record| records.push(*record));
        self.count_connections(&records);
        self.count_sources(now, &records);
        self.pin_slots_of(now, records.iter());
        if is_complete {
            self.load.scan = None;
            self.picks.finish_scan();
            self.finish_source_count();
            self.expire_pins_if_due(now);
        }
    }
}
