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
use phalanx_membership::Release;
use phalanx_replication::{Digests, FlowVersion, Ranking, RowDigest, TransferPlan, row_digests};

use super::Control;
use super::row_summary::{RowSummary, is_compared, version_of};
use super::table_scan::TableScan;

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
    scan: Option<(TableScan, Purpose)>,
    /// The result of the last scan for digests, and the time until which it may be reused.
    summary: Option<(RowSummary, Instant)>,
    /// The round of the latest comparison with our backups. A final comparison may start before they reply.
    compared: u64,
    /// That round's comparison with each backup.
    comparisons: BTreeMap<MemberId, Comparison>,
    /// The final comparison before the handover ends: its round, the number of missing replies, and its start.
    final_round: Option<(u64, usize, Instant)>,
    counters: RepairCounters,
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

    fn note_differing(&mut self, peer: MemberId, rows: impl IntoIterator<Item = u32>) {
        for row in rows {
            self.differing.entry(peer).or_default().insert(row);
        }
    }
}

impl Control {
    /// The repair counters.
    pub const fn repair_counters(&self) -> &RepairCounters {
        &self.repair.counters
    }

    pub(super) fn handle_digests(&mut self, from: MemberId, digests: Digests) {
        // A peer's new round supersedes one that a backlog has kept us from answering.
        let is_superseded = |known: &Digests| known.former == digests.former && known.round != digests.round;
        self.repair.asked.retain(|(peer, known)| *peer != from || !is_superseded(known));
        self.repair.asked.push((from, digests));
    }

    pub(super) fn handle_differing(&mut self, now: Instant, from: MemberId, round: u64, rows: Vec<u32>) {
        if let Some((final_round, missing, _)) = &mut self.repair.final_round
            && *final_round == round
        {
            *missing = missing.saturating_sub(1);
        }
        let rows: BTreeSet<u32> = rows.into_iter().collect();
        // A matching digest acknowledges the row's records, whichever member sent them to the backup.
        if round == self.repair.compared
            && rows.len() < phalanx_replication::codec::MAX_ROWS
            && let Some(comparison) = self.repair.comparisons.get_mut(&from)
        {
            comparison.unconfirmed.retain(|(row, _)| !rows.contains(row));
            comparison.missing_replies = comparison.missing_replies.saturating_sub(1);
            // Each reply covers a range of rows, so only the last one shows which of them match.
            if comparison.missing_replies == 0 {
                let held: Vec<FlowVersion> = comparison.unconfirmed.drain(..).map(|(_, held)| held).collect();
                let (replicator, mut flows) = self.with_flows(now);
                replicator.handle_compared(now, &mut flows, from, &held);
            }
        }
        self.repair.note_differing(from, rows);
    }

    /// Replies to peers' digests, sends the records of differing rows, and starts a comparison if one is
    /// due.
    pub(super) fn repair_if_due(&mut self, now: Instant) {
        self.repair.summary.take_if(|(_, until)| *until <= now);
        if self.has_backlog() || self.catch_up.is_active() {
            return;
        }
        let next = *self.repair.next.get_or_insert(now + REPAIR_EVERY);
        if next <= now && !self.may_compare() {
            self.repair.next = Some(now + POSTPONE_BY);
        }
        let needs_summary = !self.repair.asked.is_empty() || next <= now && self.may_compare();
        if needs_summary && self.repair.summary.is_none() && self.repair.scan.is_none() {
            self.repair.scan = Some((TableScan::default(), Purpose::Summarize(RowSummary::default())));
        }
        self.summarize_slice(now);
        if let Some((mut summary, until)) = self.repair.summary.take() {
            self.answer_digests(&summary);
            // Join a peer's round if ours is near, so that one scan serves both.
            let interval = REPAIR_EVERY.max(INTERVAL_PER_RECORD * summary.records());
            let is_large = summary.records() as usize > self.settings.scan_slice;
            let early_by = if is_large && !self.is_changing() { interval / 2 } else { Duration::ZERO };
            if next <= now + early_by && self.may_compare() {
                self.repair.next = Some(now + interval);
                self.compare_with_backups(&mut summary);
            }
            self.repair.summary = Some((summary, until));
        }
        if self.repair.scan.is_none() && !self.repair.differing.is_empty() {
            let differing = std::mem::take(&mut self.repair.differing);
            self.repair.scan = Some((TableScan::default(), Purpose::Send(differing)));
        }
        self.send_differing_slice(now);
    }

    /// Whether a comparison would find more than records in flight.
    fn may_compare(&self) -> bool {
        !self.transferring && self.view.pending.is_none() && self.all_switched()
    }

    /// Whether records may be missing because of a recent membership change.
    fn is_changing(&self) -> bool {
        self.handover.in_handover() || self.handover.in_stale_period() || self.leaving()
    }

    /// Whether comparisons include closing flows. In a stable cluster they do not: such flows come and go so fast that
    /// most rows would differ, and the owner resends those that are still active.
    fn compares_closing_flows(&self) -> bool {
        // The digests of earlier releases always include them.
        self.is_changing() || self.view.members.iter().any(|member| member.predates(Release::V0_3))
    }

    /// Adds the next slice of the flow table to the summary, if one is being computed.
    fn summarize_slice(&mut self, now: Instant) {
        let includes_closing = self.repair.is_scanning() && self.compares_closing_flows();
        let Some((scan, Purpose::Summarize(summary))) = &mut self.repair.scan else { return };
        let (local, table) = (self.settings.local, self.planner.rows.current());
        let is_complete = scan.advance(&*self.forwarder, self.settings.scan_slice, |record| {
            let row = table.row_of(&record.key, record.created_at);
            summary.add(table.row_count(), row, record);
            if is_compared(record, includes_closing)
                && table.holders(row)[0] == Some(local)
                && (!record.flags.has(FlowFlags::PROTECTED) || self.replicator.is_unprotected(&record.key))
            {
                summary.unconfirmed.push((row, version_of(record)));
            }
        });
        if is_complete {
            let until = summary.reusable_until(now);
            self.repair.summary = Some((std::mem::take(summary), until));
            self.repair.scan = None;
        }
    }

    /// Sends each backup of our rows their digests.
    fn compare_with_backups(&mut self, summary: &mut RowSummary) {
        let (local, table) = (self.settings.local, self.planner.rows.current());
        // Ask every backup of our rows, even if we have no records there, because it may have some that we lack.
        let mut shared: BTreeMap<MemberId, Vec<u32>> = BTreeMap::new();
        for row in 0..table.row_count() {
            let [owner, backups @ ..] = table.holders(row);
            for backup in backups.into_iter().flatten().filter(|_| owner == Some(local)) {
                shared.entry(backup).or_default().push(row);
            }
        }
        self.repair.counters.rounds += 1;
        self.repair.round += 1;
        self.repair.compared = self.repair.round;
        self.repair.comparisons.clear();
        let unconfirmed = std::mem::take(&mut summary.unconfirmed);
        for (backup, rows) in shared {
            let digests = summary.digests(rows.into_iter(), self.compares_closing_flows());
            let range = [0, table.row_count().saturating_sub(1)];
            let missing_replies = self.replicator.compare(backup, self.repair.round, false, range, &digests);
            let is_shared = |(row, _): &&(u32, FlowVersion)| table.holders(*row).contains(&Some(backup));
            let unconfirmed = unconfirmed.iter().filter(is_shared).copied().collect();
            self.repair.comparisons.insert(backup, Comparison { missing_replies, unconfirmed });
        }
    }

    /// Replies to all queued digests.
    fn answer_digests(&mut self, summary: &RowSummary) {
        let (local, table) = (self.settings.local, self.planner.rows.current());
        for (from, digests) in std::mem::take(&mut self.repair.asked) {
            let range = digests.first..=digests.last;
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
            let ours = if digests.former {
                summary.digests(theirs.keys().copied(), true)
            } else {
                let rows = digests.first..summary.row_count().min(digests.last.saturating_add(1));
                summary.digests(rows.filter(concerns), self.compares_closing_flows())
            };
            let mut rows = phalanx_replication::differing_rows(&ours, &theirs);
            rows.truncate(phalanx_replication::codec::MAX_ROWS);
            self.repair.counters.rows += rows.len() as u64;
            self.replicator.answer(from, digests.round, rows.clone());
            if !digests.former {
                self.repair.note_differing(from, rows);
            }
        }
    }

    /// Sends our records of the rows in which a peer differs, from the next slice of the flow table.
    fn send_differing_slice(&mut self, now: Instant) {
        let includes_closing = self.repair.is_scanning() && self.compares_closing_flows();
        let Some((scan, Purpose::Send(differing))) = &mut self.repair.scan else { return };
        if self.replicator.transfers().map(|transfer| transfer.total - transfer.acked).sum::<usize>()
            > MAX_UNSENT
        {
            return;
        }
        let table = self.planner.rows.current();
        let mut holders: BTreeMap<MemberId, Vec<Record>> = BTreeMap::new();
        let is_complete = scan.advance(&*self.forwarder, self.settings.scan_slice, |record| {
            if !is_compared(record, includes_closing) {
                return;
            }
            let row = table.row_of(&record.key, record.created_at);
            // A peer that is no longer the row's owner or backup gets nothing.
            for to in table.holders(row).into_iter().flatten() {
                if differing.get(&to).is_some_and(|rows| rows.contains(&row)) {
                    holders.entry(to).or_default().push(*record);
                }
            }
        });
        if is_complete {
            self.repair.scan = None;
        }
        self.repair.counters.records += holders.values().map(Vec::len).sum::<usize>() as u64;
        if !holders.is_empty() {
            self.send(now, TransferPlan { holders, ..TransferPlan::default() });
        }
    }

    /// Runs the final digest comparison, which sends the new owners and backups any record that they lack before we
    /// drop it (case \[656\]). Returns `true` once it has finished or timed out.
    ///
    /// Peers with late acknowledgements are included. They may have recorded flows for us, and we hand packets off to
    /// them only during the handover.
    pub(super) fn final_comparison_done(&mut self, now: Instant) -> bool {
        if let Some((_, missing, since)) = self.repair.final_round {
            let answered = missing == 0
                && self.repair.differing.is_empty()
                && !matches!(self.repair.scan, Some((_, Purpose::Send(_))))
                && !self.transferring;
            if answered || now.saturating_duration_since(since) >= ANSWER_WAIT {
                self.repair.final_round = None;
                return true;
            }
            return false;
        }
        let (local, table) = (self.settings.local, self.planner.rows.current());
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
        self.repair.round += 1;
        let last = table.row_count().saturating_sub(1);
        let mut missing = 0;
        for (holder, records) in lost {
            let digests = row_digests(&*table, &records);
            missing += self.replicator.compare(holder, self.repair.round, true, [0, last], &digests);
        }
        if missing == 0 {
            return true;
        }
        self.repair.final_round = Some((self.repair.round, missing, now));
        false
    }

    /// Handles a row table switch: abandons the digest comparisons in progress, whose peers may no longer hold the rows.
    pub(super) fn table_changed(&mut self, now: Instant) {
        self.repair.comparisons.clear();
        self.repair.summary = None;
        self.repair.scan.take_if(|(_, purpose)| matches!(purpose, Purpose::Summarize(_)));
        self.repair.final_round = None;
        // If we are leaving, our rows may have other holders now.
        self.leave = self.leave.table_switched();
        self.compare_soon(now);
    }

    /// Schedules an early comparison, to find records missed during a switch or our absence.
    pub(super) fn compare_soon(&mut self, now: Instant) {
        let soon = now + AFTER_CHANGE;
        self.repair.next = Some(self.repair.next.map_or(soon, |next| next.min(soon)));
    }
}
