//! Finds out which connections have survived their backend's failure (docs/contributing/design/balance.md).
//!
//! A record is [unconfirmed](FlowClass::Unconfirmed) until its client sends again, but that packet need not pass the owner. Other
//! members do not know when the owner saw the recovery, or that it saw a failure at all, so the owner asks them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::{BackendId, Record};
use phalanx_forwarder::{FlowClass, ServiceKey};

use super::pick_lists::owner;
use super::scans::{Context, Scan, Step};

/// The least time between two scans.
const SCAN_EVERY: Duration = Duration::from_secs(1);

/// The pause that each query adds, so that a member sends at most 2,000 per second on average.
const PAUSE_PER_QUERY: Duration = Duration::from_micros(500);

/// The pause that each record adds, so that the scans take 3 % of a CPU at most.
const PAUSE_PER_RECORD: Duration = Duration::from_micros(12);

/// When each backend last recovered from a failed check.
pub type Recoveries = HashMap<(ServiceKey, BackendId), Instant>;

/// The scan that asks about unconfirmed records, for as long as it finds any.
#[derive(Debug, Default)]
pub(super) struct UnconfirmedFlows {
    pub(super) recoveries: Arc<Recoveries>,
    /// There may be new unconfirmed records.
    is_outdated: bool,
    /// The last scan has found unconfirmed records.
    has_unconfirmed: bool,
    /// The end of the pause after the last scan. Not even a backend's next recovery shortens it.
    paused_until: Option<Instant>,
    scan: Option<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// Caches may have the unconfirmed records.
    is_first: bool,
    queries: u32,
    records: u32,
}

impl UnconfirmedFlows {
    pub(super) fn set_recoveries(&mut self, recoveries: Recoveries) {
        if *self.recoveries != recoveries {
            self.recoveries = Arc::new(recoveries);
            self.rescan();
        }
    }

    /// Searches the flow table again, because this member may own other flows now.
    pub(super) fn rescan(&mut self) {
        self.is_outdated = !self.recoveries.is_empty();
    }
}

impl Scan for UnconfirmedFlows {
    fn schedule(&mut self, context: &mut Context<'_>) -> Step {
        if context.activity.has_backlog {
            return Step::Wait;
        }
        if self.scan.is_some() {
            return Step::Continue;
        }
        let is_paused = self.paused_until.is_some_and(|until| context.now < until);
        if is_paused || !self.is_outdated && !self.has_unconfirmed {
            return Step::Wait;
        }
        self.scan = Some(Progress { is_first: std::mem::take(&mut self.is_outdated), ..Progress::default() });
        Step::Begin
    }

    /// Asks the backups whether they have seen a packet of each unconfirmed flow that this member owns.
    fn handle_slice(&mut self, context: &mut Context<'_>, records: &[Record]) {
        let Some(scan) = &mut self.scan else { return };
        scan.records += records.len() as u32;
        let table = context.planner.rows.current();
        for record in records.iter().filter(|record| record.is_active()) {
            if FlowClass::of(record, context.planner.since_recovery(context.now, record))
                == FlowClass::Unconfirmed
                && owner(&*table, record) == Some(context.settings.local)
            {
                scan.queries += 1;
                context.replicator.query_backups(record);
                if scan.is_first {
                    // Remove the flow from all caches, so that its next packet is handed off to a holder, where it is
                    // noticed.
                    context.replicator.invalidate_reused_tuple(record);
                }
            }
        }
    }

    fn handle_end(&mut self, context: &mut Context<'_>) {
        let Some(scan) = self.scan.take() else { return };
        let pause = SCAN_EVERY.max(PAUSE_PER_QUERY * scan.queries).max(PAUSE_PER_RECORD * scan.records);
        self.has_unconfirmed = scan.queries > 0;
        self.paused_until = Some(context.now + pause);
    }

    /// Never urgent, because the scan sets its own pauses.
    fn is_urgent(&self, _: Instant) -> bool {
        false
    }
}
