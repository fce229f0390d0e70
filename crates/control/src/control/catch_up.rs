//! Recovers from overload.
//!
//! An overloaded member drops events and queued records, which keeps its memory bounded. The flow table still shows
//! which flows no backup has acknowledged, so a scan replicates them later. The scan runs only while there is no
//! backlog, and therefore never adds to one.
//!
//! ```text
//!               events lost, or an overflowed queue has drained        no backlog
//!   UP TO DATE ───────────────────────────────────────────────► DUE ─────────────► SCANNING: one slice per turn
//!       ▲                                                        ▲  further losses    │
//!       └────────────────────────────────────────────────────────┴────────────────────┘ complete
//! ```

use std::collections::BTreeSet;
use std::time::Instant;

use phalanx_flow::{FlowFlags, MemberId};

use super::table_scan::TableScan;
use super::{Control, Event};

/// The state of the recovery.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// The forwarder had more events than the last turn took.
    pub(super) has_waiting_events: bool,
    /// The losses since the last scan began.
    due: Option<Losses>,
    running: Option<Running>,
}

#[derive(Debug, Default)]
struct Losses {
    has_lost_events: bool,
    /// The peers whose queues overflowed.
    peers: BTreeSet<MemberId>,
}

#[derive(Debug)]
struct Running {
    scan: TableScan,
    losses: Losses,
    replayed: usize,
}

impl CatchUp {
    pub(super) fn note_lost_events(&mut self) {
        self.due.get_or_insert_default().has_lost_events = true;
    }

    pub(super) fn note_overflow(&mut self, peer: MemberId) {
        self.due.get_or_insert_default().peers.insert(peer);
    }

    /// Whether a scan is due or running.
    pub(super) const fn is_active(&self) -> bool {
        self.due.is_some() || self.running.is_some()
    }
}

impl Control {
    /// Whether replication lags behind the traffic, or has not yet made up for an overload.
    pub fn is_behind(&self, now: Instant) -> bool {
        self.has_backlog() || self.catch_up.is_active() || self.replicator.has_lagging_peer(now)
    }

    /// Whether events or records are waiting, so that background work must wait too.
    pub(super) fn has_backlog(&self) -> bool {
        self.catch_up.has_waiting_events || self.replicator.has_backlog()
    }

    /// Replicates the unprotected flows in the next slice of the flow table.
    pub(super) fn catch_up_if_due(&mut self, now: Instant) {
        if !self.catch_up.is_active() || self.has_backlog() {
            return;
        }
        let CatchUp { due, running, .. } = &mut self.catch_up;
        let begin = || Some(Running { scan: TableScan::default(), losses: due.take()?, replayed: 0 });
        let Some(mut running) = running.take().or_else(begin) else { return };
        // The flag says nothing about the members that a planned change will make holders.
        let replays_all = self.view.pending.is_some();
        let mut missed = Vec::new();
        let is_complete = running.scan.advance(&*self.forwarder, self.settings.scan_slice, |record| {
            if replays_all
                || !record.flags.has(FlowFlags::PROTECTED)
                    && self.replicator.is_own(&record.key, record.created_at)
            {
                missed.push(*record);
            }
        });
        running.replayed += missed.len();
        for record in missed {
            if running.losses.has_lost_events {
                self.ended.schedule(now, &self.planner, &record, self.replicator.needs_replication(&record));
            }
            self.replay(now, record);
        }
        if !is_complete {
            self.catch_up.running = Some(running);
            return;
        }
        let Running { losses, replayed, .. } = running;
        self.events.extend(losses.has_lost_events.then_some(Event::EventsLost(replayed)));
        self.events.extend(losses.peers.into_iter().map(|peer| Event::Resynchronised(peer, replayed)));
        // A comparison finds what this member changed in other members' rows.
        self.compare_soon(now);
    }
}
