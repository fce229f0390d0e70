//! One background scan of the flow table for the three features that depend on which flows exist:
//!
//! - Least connections counts each backend's connections, to choose the *picks*: the backends for the next SYNs.
//! - `affinity_timeout` renews the *pins*, which keep a hash slot on its backend while flows use it.
//! - Source NAT counts the sources (addresses and ports) that each backend has in use.
//!
//! The scan works in only some of the scheduler's turns, so that it takes little CPU time.

use std::time::{Duration, Instant};

use phalanx_flow::Record;

use super::interval_timer::Interval;
use super::pick_lists::PickLists;
use super::pinned_slots::PinnedSlots;
use super::scans::{Action, Context, Scan, Step};
use super::source_usage::Sources;

/// The time between two turns while flows change, and otherwise. A turn reads one slice, which is 3 % of a CPU at most.
const BUSY_TURN: Duration = Duration::from_millis(100);
const IDLE_TURN: Duration = Duration::from_secs(1);

/// The least time between the beginnings of two scans.
const SCAN_EVERY: Duration = Duration::from_millis(250);
/// That time if only the sources are counted.
const COUNT_SOURCES_EVERY: Duration = Duration::from_secs(5);

/// The scan, and the three concerns that share it.
#[derive(Debug, Default)]
pub(super) struct LoadScan {
    pub(super) picks: PickLists,
    pub(super) pinned: PinnedSlots,
    pub(super) sources: Sources,
    turns: Interval,
    scans: Interval,
    /// The current turn of the scheduler is one of `turns`.
    has_turn: bool,
    is_scanning: bool,
}

impl LoadScan {
    /// Brings the next turn forward, because a new forwarding plan has no picks.
    pub(super) fn hurry(&mut self) {
        self.turns = Interval::default();
    }

    /// Abandons the scan in progress.
    pub(super) fn restart(&mut self) {
        self.hurry();
        self.scans = Interval::default();
        self.is_scanning = false;
        self.sources.invalidate();
    }
}

impl Scan for LoadScan {
    /// Takes a turn every [`BUSY_TURN`] or [`IDLE_TURN`], and in it continues the scan, or begins one if a service
    /// needs that and one is due.
    fn schedule(&mut self, context: &mut Context<'_>) -> Step {
        let now = context.now;
        let is_busy = self.is_scanning
            || self.picks.awaits_handshakes(now)
            || context.activity.last_flow_change.is_some_and(|at| now < at + IDLE_TURN);
        self.has_turn = self.turns.is_due(now, if is_busy { BUSY_TURN } else { IDLE_TURN });
        if !self.has_turn {
            return Step::Wait;
        }
        let every = if context.planner.needs_load_scan() {
            self.picks.count_taken(context);
            SCAN_EVERY
        } else if context.planner.has_sources() || !self.sources.usage.is_empty() {
            COUNT_SOURCES_EVERY
        } else {
            return Step::Wait;
        };
        if self.is_scanning {
            return Step::Continue;
        }
        if !self.scans.is_due(now, every) {
            return Step::Wait;
        }
        if !context.planner.needs_load_scan() && !self.sources.review(context) {
            return Step::Wait;
        }
        self.is_scanning = true;
        self.picks.begin_scan();
        self.sources.begin_scan(now);
        Step::Begin
    }

    fn handle_slice(&mut self, context: &mut Context<'_>, records: &[Record]) {
        self.picks.count(context, records);
        self.sources.count(context, records);
        self.pinned.pin_slots_of(context.now, context.planner, context.forwarder, records.iter());
    }

    fn handle_end(&mut self, context: &mut Context<'_>) {
        self.is_scanning = false;
        self.picks.finish_scan();
        self.sources.finish_scan(context);
        self.pinned.expire_if_due(context.now, context.planner);
    }

    /// Updates the picks and pins in each of this scan's own turns, whether or not it has read a slice: looks for
    /// stalled backends, refills the forwarder's picks, sends new pins to the peers and applies them, and ends the
    /// picks that a service had only for a rebalance.
    fn end_turn(&mut self, context: &mut Context<'_>) {
        if !self.has_turn {
            return;
        }
        self.picks.watch_handshakes(context);
        self.picks.write(context);
        // Pins normally expire at the end of a scan, which shows that no flow renews them. Once no service has pins or
        // picks, there may be no further scan, so the leftover pins expire here.
        if !context.planner.needs_load_scan() {
            self.pinned.expire_if_due(context.now, context.planner);
        }
        self.pinned.review(context.planner);
        self.pinned.share(context.now, context.settings.local, context.view, context.replicator);
        context.actions.push(Action::ApplyPins);
        if context.planner.end_lent_picks(context.now) {
            context.actions.push(Action::Install);
        }
    }

    /// The scan has a pace of its own.
    fn is_urgent(&self, _: Instant) -> bool {
        false
    }
}
