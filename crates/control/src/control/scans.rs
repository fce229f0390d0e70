//! Schedules the background scans of the flow table. Each turn reads at most one slice for each, so that events and frames
//! never wait for long.
//!
//! ```text
//!   each turn, for each scan:  schedule ─► handle_slice ─► handle_end ─► end_turn ─► Control carries out the actions
//!                                 │ Wait        │ not the last slice        ▲
//!                                 └─────────────┴───────────────────────────┘
//! ```
//! Each concern is a type that implements [`Scan`] and owns its state. It sees the member through a [`Context`], and
//! changes flows and the installed plan only through [`Action`]s. The scans of a handover are not here: they must be
//! complete before the next input.

use std::ops::{Deref, DerefMut};
use std::time::Instant;

use phalanx_flow::{BackendId, FlowState, Record, Upserted};
use phalanx_forwarder::{Forwarder, RowSet, STALE_AFTER, ScanCursor, ServiceKey};
use phalanx_membership::View;
use phalanx_replication::{Flows as _, Replicator, TransferPlan};

use super::anti_entropy::Repair;
use super::catch_up::CatchUp;
use super::load_scan::LoadScan;
use super::nat_retention::NatRetention;
use super::removed_backends::RemovedBackends;
use super::reset_probes::ResetProbes;
use super::source_nat::SourceNat;
use super::terminated_backends::TerminatedBackends;
use super::unconfirmed_flows::UnconfirmedFlows;
use super::{Control, Event, Settings};
use crate::planner::Planner;

/// The normal number of records in a slice, which takes about 3 ms to read from the kernel.
pub const SCAN_SLICE: usize = 8_192;

/// A concern that reads the whole flow table in the background.
pub(super) trait Scan {
    /// Says whether this turn reads a slice.
    fn schedule(&mut self, context: &mut Context<'_>) -> Step;

    /// Handles the next records.
    fn handle_slice(&mut self, context: &mut Context<'_>, records: &[Record]);

    /// Handles the end of the flow table, after its last slice.
    fn handle_end(&mut self, context: &mut Context<'_>);

    /// Does the concern's other work, also in a turn that has read no slice.
    fn end_turn(&mut self, _context: &mut Context<'_>) {}

    /// Whether there is work that waits for nothing but the next turn.
    fn is_urgent(&self, now: Instant) -> bool;
}

/// What a scan reads in one turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing. A scan in progress keeps its position.
    Wait,
    /// The first slice. A scan in progress is abandoned.
    Begin,
    /// The next slice.
    Continue,
}

/// The member, as a scan sees it during one turn.
pub(super) struct Context<'a> {
    pub(super) now: Instant,
    pub(super) settings: &'a Settings,
    pub(super) view: &'a View,
    pub(super) forwarder: &'a dyn Forwarder,
    pub(super) planner: &'a mut Planner,
    pub(super) replicator: &'a mut Replicator,
    pub(super) activity: Activity,
    /// What the scan leaves to [`Control`], in this order.
    pub(super) actions: Vec<Action>,
}

impl Context<'_> {
    /// Sends a probe to the record's client. Returns whether the host has sent it.
    pub(super) fn probe_client(&self, record: &Record) -> bool {
        self.forwarder.send_to_client(&self.planner.client_probe(record)).is_ok()
    }
}

/// What else the member is doing, which a scan may have to wait for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Activity {
    /// Events or records are waiting.
    pub(super) has_backlog: bool,
    /// Replication has not yet made up for an overload.
    pub(super) is_catching_up: bool,
    pub(super) is_transferring: bool,
    /// Every active member has gossiped the digest of this member's view.
    pub(super) have_all_switched: bool,
    /// Records may be missing because of a recent membership change.
    pub(super) is_changing: bool,
    /// The members may disagree about a flow's holders, because a handover has not [settled](super::settled_handover).
    pub(super) is_unsettled: bool,
    /// The process was paused, and has not yet marked its records as stale.
    pub(super) was_paused: bool,
    /// When a flow last changed.
    pub(super) last_flow_change: Option<Instant>,
}

/// A change that a scan has found necessary.
#[derive(Debug)]
pub(super) enum Action {
    /// Install the planner's forwarding plan.
    Install,
    /// Install the slot tables that the pins have changed.
    ApplyPins,
    /// Replicate these records again. If their events were lost, also schedule the removal of those that have ended.
    Replay { records: Vec<Record>, has_lost_events: bool },
    /// Store these new versions of records, and replicate those that are still the newest.
    Update(Vec<Record>),
    /// Make this active or half-closed flow dormant.
    MakeDormant(Record),
    /// Ask the server of this flow with source NAT whether it still has the connection.
    AskServer(Record),
    /// Reset this version of a record, as a RST of its client would.
    End(Record),
    /// Store a record that has another backend, and decide on its SYN with this sequence number again. The record is not
    /// replicated, because the SYN replaces it on both holders.
    MoveSyn { moved: Record, sequence: u32 },
    /// Count a backend's refusal of a SYN, and have the backend checked.
    ReportRefusal(ServiceKey, BackendId),
    /// Count a refused SYN that moves to no other backend.
    ReportLastRefusal(ServiceKey, BackendId),
    /// Count a SYN that a backend has ignored, and have the backend checked.
    ReportSilence(ServiceKey, BackendId),
    /// Send these records to other members.
    Transfer(TransferPlan),
    /// Trust the established flows of these rows again, because a peer has offered the same.
    ConfirmRows(RowSet),
    /// Bring the next comparison of digests forward.
    CompareSoon,
    /// Report an event to the caller.
    Report(Event),
}

/// A scan, and its position in the flow table.
#[derive(Debug, Default)]
pub(super) struct Scheduled<S: ?Sized> {
    cursor: ScanCursor,
    scan: S,
}

/// All background scans.
#[derive(Debug, Default)]
pub(super) struct Scans {
    pub(super) catch_up: Scheduled<CatchUp>,
    pub(super) repair: Scheduled<Repair>,
    pub(super) removed: Scheduled<RemovedBackends>,
    pub(super) probes: Scheduled<ResetProbes>,
    pub(super) terminated: Scheduled<TerminatedBackends>,
    pub(super) nat: Scheduled<NatRetention>,
    pub(super) load: Scheduled<LoadScan>,
    pub(super) unconfirmed: Scheduled<UnconfirmedFlows>,
}

/// Selects one of the scans.
type Select = fn(&mut Scans) -> &mut Scheduled<dyn Scan>;

/// The scans that get a turn with the timers.
const PERIODIC: [Select; 8] = [
    |scans| &mut scans.catch_up,
    |scans| &mut scans.repair,
    |scans| &mut scans.removed,
    |scans| &mut scans.probes,
    |scans| &mut scans.terminated,
    |scans| &mut scans.nat,
    |scans| &mut scans.load,
    |scans| &mut scans.unconfirmed,
];

impl Scans {
    /// Whether any scan [is urgent](Scan::is_urgent).
    pub(super) fn is_urgent(&self, now: Instant) -> bool {
        let Self { catch_up, repair, removed, probes, terminated, nat, load, unconfirmed } = self;
        let all: [&Scheduled<dyn Scan>; _] =
            [catch_up, repair, removed, probes, terminated, nat, load, unconfirmed];
        all.iter().any(|scan| scan.is_urgent(now))
    }
}

impl Control {
    /// Gives each periodic scan a turn. Each call starts with a different one, so that none comes to depend on their order.
    pub(super) fn run_scans(&mut self, now: Instant) {
        let (last, first) = PERIODIC.split_at(self.turn % PERIODIC.len());
        for select in first.iter().chain(last) {
            self.run_scan(now, *select);
        }
    }

    /// Gives one scan a turn, and carries out its actions. Returns whether it has read a slice.
    pub(super) fn run_scan(&mut self, now: Instant, select: Select) -> bool {
        self.with_context(now, |scans, _, context| select(scans).take_turn(context))
    }

    /// Builds a [`Context`], runs `work` with it, and then carries out the actions that `work` has queued.
    pub(super) fn with_context<R>(
        &mut self,
        now: Instant,
        work: impl FnOnce(&mut Scans, &mut SourceNat, &mut Context<'_>) -> R,
    ) -> R {
        let mut context = Context {
            activity: Activity {
                has_backlog: self.has_backlog(),
                is_catching_up: self.scans.catch_up.is_active(),
                is_transferring: self.transferring,
                have_all_switched: self.all_switched(),
                is_changing: self.handover.in_handover() || self.handover.in_stale_period() || self.leaving(),
                is_unsettled: self.handover.in_handover() && !self.planner.is_settled() || self.leaving(),
                was_paused: self.last_run.is_some_and(|at| now >= at + STALE_AFTER),
                last_flow_change: self.last_activity,
            },
            now,
            settings: &self.settings,
            view: &self.view,
            forwarder: &*self.forwarder,
            planner: &mut self.planner,
            replicator: &mut self.replicator,
            actions: Vec::new(),
        };
        let result = work(&mut self.scans, &mut self.source_nat, &mut context);
        for action in context.actions {
            self.carry_out(now, action);
        }
        result
    }

    /// Stores new versions of records, and replicates those that are still the newest.
    pub(super) fn update_records(&mut self, now: Instant, records: Vec<Record>) {
        let results = self.with_flows(now).1.upsert(&records);
        for (record, result) in records.into_iter().zip(results) {
            if result == Upserted::Applied {
                self.replay(now, record);
            }
        }
    }

    /// Makes a change that a scan or a part of source NAT has asked for. They cannot make it themselves, because it
    /// needs other parts of the [`Control`].
    fn carry_out(&mut self, now: Instant, action: Action) {
        match action {
            Action::Install => self.install(),
            Action::ApplyPins => self.apply_pins(now),
            Action::Replay { records, has_lost_events } => {
                for record in records {
                    if has_lost_events {
                        let is_replicated = self.replicator.needs_replication(&record);
                        self.ended.schedule(now, &self.planner, &record, is_replicated);
                    }
                    self.replay(now, record);
                }
            }
            Action::Update(records) => self.update_records(now, records),
            Action::MakeDormant(record) => {
                if let Some(dormant) = self.with_flows(now).1.set_dormant(&record) {
                    self.replay(now, dormant);
                }
            }
            Action::AskServer(record) => {
                self.connection_log.handle_probe(&self.planner, &*self.forwarder, &record);
                self.source_nat.probes.ask_once(now, &record);
            }
            Action::End(current) => {
                let local = self.settings.local;
                self.connection_log.handle_end_by_server(local, &self.planner, &*self.forwarder, &current);
                // With its old idle time, the record could expire here before the other holders have it.
                let ended = Record { state: FlowState::Reset, ..current.refreshed() };
                self.update_records(now, vec![ended]);
            }
            Action::MoveSyn { moved, sequence } => {
                self.with_flows(now).1.upsert(&[moved]);
                self.forwarder.repeat_syn(&moved.key, sequence);
            }
            Action::ReportRefusal(service, backend) => {
                self.completed.count_refusal(service, backend);
                self.events.push_back(Event::HandshakesStalled(service, backend));
            }
            Action::ReportLastRefusal(service, backend) => {
                self.completed.count_last_refusal(service, backend)
            }
            Action::ReportSilence(service, backend) => {
                self.completed.count_silence(service, backend);
                self.events.push_back(Event::HandshakesStalled(service, backend));
            }
            Action::Transfer(transfer) => self.begin_transfer(now, transfer),
            Action::ConfirmRows(rows) => self.confirm_rows(&rows),
            Action::CompareSoon => self.scans.repair.compare_soon(now),
            Action::Report(event) => {
                if matches!(event, Event::Discarded(..)) {
                    self.changed.note_unknown();
                }
                self.events.push_back(event);
            }
        }
    }
}

impl Scheduled<dyn Scan> {
    /// Gives the scan one turn, as in the module's diagram. Returns whether it has read a slice.
    fn take_turn(&mut self, context: &mut Context<'_>) -> bool {
        let step = self.scan.schedule(context);
        if step == Step::Begin {
            self.cursor = ScanCursor::default();
        }
        if step != Step::Wait {
            self.read_slice(context);
        }
        self.scan.end_turn(context);
        step != Step::Wait
    }

    /// Passes the next slice of records to the scan, and ends the scan at the end of the flow table.
    fn read_slice(&mut self, context: &mut Context<'_>) {
        let mut records = Vec::new();
        let next = read_until(context.settings.scan_slice, &mut records, self.cursor, |cursor, records| {
            context.forwarder.visit_slice(cursor, &mut |record| records.push(*record))
        });
        self.scan.handle_slice(context, &records);
        match next {
            Some(cursor) => self.cursor = cursor,
            None => self.scan.handle_end(context),
        }
    }
}

/// Calls `visit` from `cursor` on, until `records` has at least `size` of them. Returns the next cursor, or `None` at the end
/// of the flow table.
pub(super) fn read_until(
    size: usize,
    records: &mut Vec<Record>,
    cursor: ScanCursor,
    visit: impl Fn(ScanCursor, &mut Vec<Record>) -> Option<ScanCursor>,
) -> Option<ScanCursor> {
    let mut next = Some(cursor);
    while let Some(cursor) = next
        && records.len() < size
    {
        next = visit(cursor, records);
    }
    next
}

impl<S: ?Sized> Deref for Scheduled<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.scan
    }
}

impl<S: ?Sized> DerefMut for Scheduled<S> {
    fn deref_mut(&mut self) -> &mut S {
        &mut self.scan
    }
}
