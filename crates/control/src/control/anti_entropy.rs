//! Anti-entropy: holders compare row digests and send each other missing records (docs/contributing/design/membership.md, "Repair").
//!
//! ```text
//!   owner                                   backup                     previous holder                   new holder
//!     │ every REPAIR_EVERY, at rest:           │                             │ before handover ends:           │
//!     │ digests of the rows they share ───────►│                             │ digests of its records ────────►│
//!     │◄──────────── the rows that differ ─────│                             │◄── the rows that differ ────────│
//!     │◄──────────── its records of them ──────│                             │ its records of them ───────────►│
//!     │ its records of them ──────────────────►│                             │ drops them all                  │
//! ```
//! Repair only adds records. They are copied with their idle time, and the newer version wins. An ended flow is
//! rejected for the lifetime of its tombstone (120 s), and its sender is notified of the end.
//!
//! The flow table is read in slices, and only while replication has no backlog.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_flow::{FlowFlags, MemberId, Record};
use phalanx_forwarder::RowSet;
use phalanx_replication::{Digests, FlowVersion, Ranking, RowDigest, TransferPlan, row_digests};

use super::Control;
use super::row_summary::{RowSummary, is_compared, version_of};
use super::scans::{Action, Context, Scan, Step};
use super::transfer_offers::is_offer;

/// Interval at which an owner compares its rows with their backups. It is a quarter of a tombstone's
/// lifetime, so that a lost end is repeated before the record could return.
pub const REPAIR_EVERY: Duration = Duration::from_secs(30);

/// A large flow table is compared less often, so that the scans' share of a CPU does not grow with it. With a million
/// flows the interval is two minutes.
const INTERVAL_PER_RECORD: Duration = Duration::from_micros(120);

/// The records of differing rows are collected only while fewer than this many wait in transfers.
const MAX_UNSENT: usize = 65_536;

/// Delay between a row table switch and the next digest comparison, which lets records in flight arrive.
const AFTER_CHANGE: Duration = Duration::from_secs(2);

/// A comparison is postponed by this while views change or transfers run, because it would only find records in flight.
const POSTPONE_BY: Duration = Duration::from_secs(2);

/// A previous holder (owner or backup) drops its records after this time even without a reply, as when a new holder is
/// partitioned.
const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// The state of the digest comparisons in progress.
#[derive(Debug, Default)]
pub(super) struct Repair {
    next: Option<Instant>,
    pub(super) round: u64,
    asked: Vec<(MemberId, Digests)>,
    differing: BTreeMap<MemberId, BTreeSet<u32>>,
    /// The rows that have matched so far in each peer's latest offer, with its round.
    matching: BTreeMap<MemberId, (u64, Vec<u32>)>,
    scan: Option<Purpose>,
    /// The result of the last scan for digests, and the time until which it may be reused.
    summary: Option<(RowSummary, Instant)>,
    /// The round of the latest comparison with our backups. A final comparison may start before they reply.
    compared: u64,
    /// That round's comparison with each backup.
    comparisons: BTreeMap<MemberId, Comparison>,
    /// The final comparison before the handover ends: its round, the number of missing replies, and its start.
    final_round: Option<(u64, usize, Instant)>,
    pub(super) counters: RepairCounters,
}

/// A comparison with one backup.
#[derive(Debug)]
struct Comparison {
    missing_replies: usize,
    /// The flows that are not known to be protected, each with its row.
    unconfirmed: Vec<(u32, FlowVersion)>,
}

/// The purpose of a scan of the flow table.
#[derive(Debug)]
enum Purpose {
    /// Computing the digests of all rows.
    Summarize(RowSummary),
    /// Sending each peer our records of these rows.
    Send(BTreeMap<MemberId, BTreeSet<u32>>),
}

/// Repair counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCounters {
    /// Comparisons that this member started as an owner.
    pub rounds: u64,
    /// Rows that were found to differ.
    pub rows: u64,
    /// Records sent for differing rows.
    pub records: u64,
}

impl Repair {
    /// Whether a scan of the flow table is in progress.
    pub(super) const fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }

    /// Queues a peer's digests until a scan has computed this member's own.
    pub(super) fn handle_digests(&mut self, from: MemberId, digests: Digests) {
        // A peer's new round supersedes one that a backlog has kept us from answering.
        let is_superseded = |known: &Digests| known.former == digests.former && known.round != digests.round;
        self.asked.retain(|(peer, known)| *peer != from || !is_superseded(known));
        self.asked.push((from, digests));
    }

    /// Handles a row table switch: abandons the digest comparisons in progress, whose peers may no longer hold the rows.
    pub(super) fn handle_switch(&mut self, now: Instant) {
        self.comparisons.clear();
        self.summary = None;
        self.scan.take_if(|purpose| matches!(purpose, Purpose::Summarize(_)));
        self.final_round = None;
        self.compare_soon(now);
    }

    /// Schedules an early comparison, to find records missed during a switch or our absence.
    pub(super) fn compare_soon(&mut self, now: Instant) {
        let soon = now + AFTER_CHANGE;
        self.next = Some(self.next.map_or(soon, |next| next.min(soon)));
    }

    /// Handles a peer's reply to our digests, which lists the `rows` that differ.
    ///
    /// After the last reply of a comparison, returns the flows that the peer is now known to hold.
    fn handle_differing(&mut self, from: MemberId, round: u64, rows: Vec<u32>) -> Option<Vec<FlowVersion>> {
        if let Some((final_round, missing, _)) = &mut self.final_round
            && *final_round == round
        {
            *missing = missing.saturating_sub(1);
        }
        let rows: BTreeSet<u32> = rows.into_iter().collect();
        let mut held = None;
        // A matching digest acknowledges the row's records, whichever member sent them to the backup.
        if round == self.compared
            && rows.len() < phalanx_replication::codec::MAX_ROWS
            && let Some(comparison) = self.comparisons.get_mut(&from)
        {
            comparison.unconfirmed.retain(|(row, _)| !rows.contains(row));
            comparison.missing_replies = comparison.missing_replies.saturating_sub(1);
            // Each reply covers a range of rows, so only the last one shows which of them match.
            if comparison.missing_replies == 0 {
                held = Some(comparison.unconfirmed.drain(..).map(|(_, version)| version).collect());
            }
        }
        self.note_differing(from, rows);
        held
    }

    fn note_differing(&mut self, peer: MemberId, rows: impl IntoIterator<Item = u32>) {
        for row in rows {
            self.differing.entry(peer).or_default().insert(row);
        }
    }

    /// Sends each backup of our rows their digests.
    fn compare_with_backups(&mut self, context: &mut Context<'_>, summary: &mut RowSummary) {
        let local = context.settings.local;
        let table = context.planner.rows.current();
        // Ask every backup of our rows, even if we have no records there, because it may have some that we lack.
        let mut shared: BTreeMap<MemberId, Vec<u32>> = BTreeMap::new();
        for row in 0..table.row_count() {
            let [owner, backups @ ..] = table.holders(row);
            for backup in backups.into_iter().flatten().filter(|_| owner == Some(local)) {
                shared.entry(backup).or_default().push(row);
            }
        }
        self.counters.rounds += 1;
        self.round += 1;
        self.compared = self.round;
        self.comparisons.clear();
        let unconfirmed = std::mem::take(&mut summary.unconfirmed);
        for (backup, rows) in shared {
            let digests = summary.digests(rows.into_iter(), compares_closing_flows(context));
            let range = [0, table.row_count().saturating_sub(1)];
            let missing_replies = context.replicator.compare(backup, self.round, false, range, &digests);
            let is_shared = |(row, _): &&(u32, FlowVersion)| table.holders(*row).contains(&Some(backup));
            let unconfirmed = unconfirmed.iter().filter(is_shared).copied().collect();
            self.comparisons.insert(backup, Comparison { missing_replies, unconfirmed });
        }
    }

    /// Replies to one part of an [offer](super::transfer_offers) with the rows whose records this member needs.
    fn answer_offer(
        &mut self,
        context: &mut Context<'_>,
        summary: &RowSummary,
        from: MemberId,
        digests: &Digests,
    ) {
        let theirs: BTreeMap<u32, RowDigest> =
            digests.rows.iter().map(|&(row, count, sum)| (row, RowDigest { count, sum })).collect();
        let ours = summary.digests(theirs.keys().copied(), false);
        context.replicator.answer(from, digests.round, phalanx_replication::differing_rows(&ours, &theirs));
        let earlier = self.matching.remove(&from).filter(|(round, _)| *round == digests.round);
        let mut matching = earlier.map(|(_, rows)| rows).unwrap_or_default();
        matching.extend(
            ours.iter().filter(|&(row, digest)| theirs.get(row) == Some(digest)).map(|(row, _)| *row),
        );
        // Confirming reads the whole flow table, so it waits for the last part.
        if digests.last >= context.planner.rows.current().row_count().saturating_sub(1) {
            context.actions.push(Action::ConfirmRows(RowSet::from_rows(matching)));
        } else {
            self.matching.insert(from, (digests.round, matching));
        }
    }

    /// Compares each peer's queued digests with `summary`, and replies with the rows that differ.
    fn answer_digests(&mut self, context: &mut Context<'_>, summary: &RowSummary) {
        let local = context.settings.local;
        let table = context.planner.rows.current();
        for (from, digests) in std::mem::take(&mut self.asked) {
            if is_offer(digests.round) {
                self.answer_offer(context, summary, from, &digests);
                continue;
            }
            let range = digests.first..=digests.last;
            // A previous holder asks about any row that this member holds now. An owner asks about the rows in which
            // this member is its backup.
            let concerns = |row: &u32| {
                let holders = table.holders(*row);
                if digests.former {
                    holders.contains(&Some(local))
                } else {
                    holders[0] == Some(from) && holders[1..].contains(&Some(local)) && range.contains(row)
                }
            };
            let theirs = digests.rows.iter().filter(|(row, ..)| concerns(row));
            let theirs: BTreeMap<u32, RowDigest> =
                theirs.map(|&(row, count, sum)| (row, RowDigest { count, sum })).collect();
            // A previous holder only wants to know whether we lack its records. An owner also needs the rows in which
            // only we have any.
            let ours = if digests.former {
                summary.digests(theirs.keys().copied(), true)
            } else {
                let rows = digests.first..summary.row_count().min(digests.last.saturating_add(1));
                summary.digests(rows.filter(concerns), compares_closing_flows(context))
            };
            let mut rows = phalanx_replication::differing_rows(&ours, &theirs);
            rows.truncate(phalanx_replication::codec::MAX_ROWS);
            self.counters.rows += rows.len() as u64;
            context.replicator.answer(from, digests.round, rows.clone());
            // A previous holder is about to drop its records, so only an owner is sent ours.
            if !digests.former {
                self.note_differing(from, rows);
            }
        }
    }
}

impl Scan for Repair {
    /// Continues the scan in progress, or begins one. It sends the records of differing rows first, and otherwise
    /// computes digests if a peer has asked or a comparison is due.
    fn schedule(&mut self, context: &mut Context<'_>) -> Step {
        let now = context.now;
        self.summary.take_if(|(_, until)| *until <= now);
        if must_wait(context) {
            return Step::Wait;
        }
        let is_due = *self.next.get_or_insert(now + REPAIR_EVERY) <= now;
        if is_due && !may_compare(context) {
            self.next = Some(now + POSTPONE_BY);
        }
        let needs_summary = !self.asked.is_empty() || is_due && may_compare(context);
        match self.scan {
            Some(Purpose::Summarize(_)) => Step::Continue,
            Some(Purpose::Send(_)) if has_full_transfers(context) => Step::Wait,
            Some(Purpose::Send(_)) => Step::Continue,
            // Differing rows come first, so that a stream of peers' digests cannot hold them up.
            None if !self.differing.is_empty() && !has_full_transfers(context) => {
                self.scan = Some(Purpose::Send(std::mem::take(&mut self.differing)));
                Step::Begin
            }
            None if needs_summary && self.summary.is_none() => {
                self.scan = Some(Purpose::Summarize(RowSummary::default()));
                Step::Begin
            }
            None => Step::Wait,
        }
    }

    fn handle_slice(&mut self, context: &mut Context<'_>, records: &[Record]) {
        match &mut self.scan {
            Some(Purpose::Summarize(summary)) => summarize(context, summary, records),
            Some(Purpose::Send(differing)) => {
                let holders = records_to_send(context, differing, records);
                self.counters.records += holders.values().map(Vec::len).sum::<usize>() as u64;
                if !holders.is_empty() {
                    context
                        .actions
                        .push(Action::Transfer(TransferPlan { holders, ..TransferPlan::default() }));
                }
            }
            None => {}
        }
    }

    fn handle_end(&mut self, context: &mut Context<'_>) {
        if let Some(Purpose::Summarize(summary)) = self.scan.take() {
            let until = summary.reusable_until(context.now);
            self.summary = Some((summary, until));
        }
    }

    /// Replies to peers' digests, and starts a comparison if one is due.
    fn end_turn(&mut self, context: &mut Context<'_>) {
        if must_wait(context) {
            return;
        }
        let Some((mut summary, until)) = self.summary.take() else { return };
        self.answer_digests(context, &summary);
        // A large table is expensive to scan. If a peer's round has caused this scan and ours is near, ours starts
        // early, so that one scan serves both.
        let interval = REPAIR_EVERY.max(INTERVAL_PER_RECORD * summary.records());
        let is_large = summary.records() as usize > context.settings.scan_slice;
        let early_by = if is_large && !context.activity.is_changing { interval / 2 } else { Duration::ZERO };
        if self.next.is_some_and(|next| next <= context.now + early_by) && may_compare(context) {
            self.next = Some(context.now + interval);
            self.compare_with_backups(context, &mut summary);
        }
        self.summary = Some((summary, until));
    }

    fn is_urgent(&self, _: Instant) -> bool {
        self.is_scanning() || !self.differing.is_empty()
    }
}

impl Control {
    /// Handles a peer's reply to our digests, and tells the replicator which flows the comparison has shown it to hold.
    pub(super) fn handle_differing(&mut self, now: Instant, from: MemberId, round: u64, rows: Vec<u32>) {
        if let Some(held) = self.scans.repair.handle_differing(from, round, rows) {
            let (replicator, mut flows) = self.with_flows(now);
            replicator.handle_compared(now, &mut flows, from, &held);
        }
    }

    /// Runs the final digest comparison, which sends the new owners and backups any record that they lack before we
    /// drop it (case \[656\]). Returns `true` once it has finished or timed out.
    ///
    /// Peers with late acknowledgements are included. They may have recorded flows for us, and we hand packets off to
    /// them only during the handover.
    pub(super) fn final_comparison_done(&mut self, now: Instant) -> bool {
        if let Some((_, missing, since)) = self.scans.repair.final_round {
            let answered = missing == 0
                && self.scans.repair.differing.is_empty()
                && !matches!(self.scans.repair.scan, Some(Purpose::Send(_)))
                && !self.transferring;
            if answered || now.saturating_duration_since(since) >= ANSWER_WAIT {
                self.scans.repair.final_round = None;
                return true;
            }
            return false;
        }
        // No final comparison is running. Start one, for the records of the rows that this member no longer holds.
        let local = self.settings.local;
        let table = self.planner.rows.current();
        let mut lost: BTreeMap<MemberId, Vec<Record>> =
            self.replicator.late_peers(now).map(|peer| (peer, Vec::new())).collect();
        self.forwarder.visit(&RowSet::All, &mut |record| {
            let holders = table.holders(table.row_of(&record.key, record.created_at));
            if is_compared(record, true) && !holders.contains(&Some(local)) {
                for holder in holders.into_iter().flatten() {
                    lost.entry(holder).or_default().push(*record);
                }
            }
        });
        self.scans.repair.round += 1;
        let last = table.row_count().saturating_sub(1);
        let mut missing = 0;
        for (holder, records) in lost {
            let digests = row_digests(&*table, &records);
            missing += self.replicator.compare(holder, self.scans.repair.round, true, [0, last], &digests);
        }
        if missing == 0 {
            return true;
        }
        self.scans.repair.final_round = Some((self.scans.repair.round, missing, now));
        false
    }
}

/// Whether replication has work that comes before repair.
const fn must_wait(context: &Context<'_>) -> bool {
    context.activity.has_backlog || context.activity.is_catching_up
}

/// Whether a comparison would find more than records in flight.
const fn may_compare(context: &Context<'_>) -> bool {
    !context.activity.is_transferring && context.view.pending.is_none() && context.activity.have_all_switched
}

/// Whether so many records await their acknowledgement that repair must not queue more.
fn has_full_transfers(context: &Context<'_>) -> bool {
    context.replicator.transfers().map(|transfer| transfer.total - transfer.acked).sum::<usize>() > MAX_UNSENT
}

/// Whether comparisons include closing flows. In a stable cluster they do not: such flows come and go so fast that
/// most rows would differ, and the owner resends those that are still active.
fn compares_closing_flows(context: &Context<'_>) -> bool {
    context.activity.is_changing
}

/// Adds one slice of records to the rows' digests. Also notes this member's unprotected flows, which a backup's
/// matching digest will acknowledge.
fn summarize(context: &Context<'_>, summary: &mut RowSummary, records: &[Record]) {
    let includes_closing = compares_closing_flows(context);
    let table = context.planner.rows.current();
    for record in records {
        let row = table.row_of(&record.key, record.created_at);
        summary.add(table.row_count(), row, record);
        if is_compared(record, includes_closing)
            && table.holders(row)[0] == Some(context.settings.local)
            && (!record.flags.has(FlowFlags::PROTECTED) || context.replicator.is_unprotected(&record.key))
        {
            summary.unconfirmed.push((row, version_of(record)));
        }
    }
}

/// Returns for each peer the records of the rows in which it differs.
fn records_to_send(
    context: &Context<'_>,
    differing: &BTreeMap<MemberId, BTreeSet<u32>>,
    records: &[Record],
) -> BTreeMap<MemberId, Vec<Record>> {
    let includes_closing = compares_closing_flows(context);
    let table = context.planner.rows.current();
    let mut holders: BTreeMap<MemberId, Vec<Record>> = BTreeMap::new();
    for record in records.iter().filter(|record| is_compared(record, includes_closing)) {
        let row = table.row_of(&record.key, record.created_at);
        // A peer that is no longer the row's owner or backup gets nothing.
        for to in table.holders(row).into_iter().flatten() {
            if differing.get(&to).is_some_and(|rows| rows.contains(&row)) {
                holders.entry(to).or_default().push(*record);
            }
        }
    }
    holders
}
