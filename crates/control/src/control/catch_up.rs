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

use phalanx_flow::{FlowFlags, MemberId, Record};

use super::Event;
use super::scans::{Action, Context, Scan, Step};

/// The state of the recovery.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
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

impl Scan for CatchUp {
    fn schedule(&mut self, context: &mut Context<'_>) -> Step {
        if context.activity.has_backlog {
            return Step::Wait;
        }
        if self.running.is_some() {
            return Step::Continue;
        }
        let Some(losses) = self.due.take() else { return Step::Wait };
        self.running = Some(Running { losses, replayed: 0 });
        Step::Begin
    }

    /// Replicates the unprotected flows.
    fn handle_slice(&mut self, context: &mut Context<'_>, records: &[Record]) {
        let Some(running) = &mut self.running else { return };
        // `PROTECTED` says nothing about the members that a planned change will make holders, so during one all records
        // are replayed.
        let replays_all = context.view.pending.is_some();
        let is_missed = |record: &&Record| {
            replays_all
                || !record.flags.has(FlowFlags::PROTECTED)
                    && context.replicator.is_own(&record.key, record.created_at)
        };
        let records: Vec<Record> = records.iter().filter(is_missed).copied().collect();
        running.replayed += records.len();
        context.actions.push(Action::Replay { records, has_lost_events: running.losses.has_lost_events });
    }

    fn handle_end(&mut self, context: &mut Context<'_>) {
        let Some(Running { losses, replayed }) = self.running.take() else { return };
        if losses.has_lost_events {
            context.actions.push(Action::Report(Event::EventsLost(replayed)));
        }
        for peer in losses.peers {
            context.actions.push(Action::Report(Event::Resynchronised(peer, replayed)));
        }
        // A comparison finds what this member changed in other members' rows.
        context.actions.push(Action::CompareSoon);
    }

    fn is_urgent(&self, _: Instant) -> bool {
        self.is_active()
    }
}
