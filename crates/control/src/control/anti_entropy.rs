//! Anti-entropy: holders compare row digests and send each other missing records (docs/design/membership.md, "Repair").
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

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_flow::{FlowFlags, FlowState, MemberId, Record};
use phalanx_forwarder::RowSet;
use phalanx_replication::{Digests, FlowVersion, Ranking, RowDigest, TransferPlan, row_digests};

use super::Control;

/// Interval at which an owner compares its rows (hash buckets) with their backups. It is a quarter of a tombstone's
/// lifetime, so that a lost end is repeated before the record could return.
pub const REPAIR_EVERY: Duration = Duration::from_secs(30);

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
    differing: Vec<(MemberId, BTreeSet<u32>)>,
    /// The round of the latest comparison with our backups. A final comparison may start before they reply.
    compared: u64,
    /// The flows of the current digest comparison that are not known to be protected, by backup and with their rows
    /// (hash buckets).
    unconfirmed: BTreeMap<MemberId, Vec<(u32, FlowVersion)>>,
    /// The final comparison before the handover ends: its round, the number of missing replies, and its start.
    final_round: Option<(u64, usize, Instant)>,
    counters: RepairCounters,
}

/// Repair counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCounters {
    /// Comparisons that this member started as an owner.
    pub rounds: u64,
    /// Rows that were found to differ.
    pub rows: u64,
    /// Records sent for differing rows (hash buckets).
    pub records: u64,
}

/// Whether a record takes part in comparisons. Half-open and reset flows are too short-lived.
fn counts(record: &Record) -> bool {
    record.created_at != 0 && matches!(record.state, FlowState::Established | FlowState::Closing)
}

impl Control {
    /// The repair counters.
    pub const fn repair_counters(&self) -> &RepairCounters {
        &self.repair.counters
    }

    pub(super) fn handle_digests(&mut self, from: MemberId, digests: Digests) {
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
            && let Some(unconfirmed) = self.repair.unconfirmed.get(&from)
        {
            let held: Vec<FlowVersion> =
                unconfirmed.iter().filter(|(row, _)| !rows.contains(row)).map(|(_, held)| *held).collect();
            let (replicator, mut flows) = self.with_flows(now);
            replicator.handle_compared(now, &mut flows, from, &held);
        }
        if !rows.is_empty() {
            self.repair.differing.push((from, rows));
        }
    }

    /// Replies to peers' digests, sends the records of differing rows (hash buckets), and starts a comparison if one is
    /// due.
    pub(super) fn repair_if_due(&mut self, now: Instant) {
        self.answer_digests(now);
        self.send_differing(now);
        let next = *self.repair.next.get_or_insert(now + REPAIR_EVERY);
        if next > now {
            return;
        }
        if self.transferring || self.view.pending.is_some() || !self.all_switched() {
            self.repair.next = Some(now + POSTPONE_BY);
            return;
        }
        self.repair.next = Some(now + REPAIR_EVERY);
        self.repair.counters.rounds += 1;
        let (local, table) = (self.settings.local, self.planner.rows.current());
        let last = table.row_count().saturating_sub(1);
        // Ask every backup of our rows, even if we have no records there, because it may have some that we lack.
        let backups: BTreeSet<MemberId> = (0..table.row_count())
            .map(|row| table.holders(row))
            .filter(|holders| holders[0] == Some(local))
            .flat_map(|[_, backups @ ..]| backups.into_iter().flatten())
            .collect();
        let mut held: BTreeMap<MemberId, Vec<Record>> = backups.iter().map(|&id| (id, Vec::new())).collect();
        let mut unconfirmed: BTreeMap<MemberId, Vec<(u32, FlowVersion)>> = BTreeMap::new();
        self.forwarder.visit(&RowSet::All, &mut |record| {
            let row = table.row_of(&record.key, record.created_at);
            let [owner, backups @ ..] = table.holders(row);
            if owner == Some(local) && counts(record) {
                let is_unconfirmed =
                    !record.flags.has(FlowFlags::PROTECTED) || self.replicator.is_unprotected(&record.key);
                for backup in backups.into_iter().flatten() {
                    if is_unconfirmed {
                        let version = (record.key, record.created_at, record.update);
                        unconfirmed.entry(backup).or_default().push((row, version));
                    }
                    held.entry(backup).or_default().push(*record);
                }
            }
        });
        self.repair.unconfirmed = unconfirmed;
        self.repair.round += 1;
        self.repair.compared = self.repair.round;
        for (backup, records) in held {
            let digests = row_digests(&*table, &records);
            self.replicator.compare(backup, self.repair.round, false, [0, last], &digests);
        }
    }

    /// Replies to all queued digests, with one scan of the flow table.
    fn answer_digests(&mut self, now: Instant) {
        let asked = std::mem::take(&mut self.repair.asked);
        if asked.is_empty() {
            return;
        }
        let (local, table) = (self.settings.local, self.planner.rows.current());
        let listed: Vec<BTreeSet<u32>> =
            asked.iter().map(|(_, digests)| digests.rows.iter().map(|(row, ..)| *row).collect()).collect();
        let concerns = |index: usize, row: u32| {
            let (from, digests) = &asked[index];
            let holders = table.holders(row);
            if digests.former {
                holders.contains(&Some(local)) && listed[index].contains(&row)
            } else {
                holders[0] == Some(*from)
                    && holders[1..].contains(&Some(local))
                    && (digests.first..=digests.last).contains(&row)
            }
        };
        let mut ours: Vec<BTreeMap<u32, RowDigest>> = vec![BTreeMap::new(); asked.len()];
        self.forwarder.visit(&RowSet::All, &mut |record| {
            if counts(record) {
                let row = table.row_of(&record.key, record.created_at);
                for (index, ours) in ours.iter_mut().enumerate() {
                    if concerns(index, row) {
                        ours.entry(row).or_default().add(record);
                    }
                }
            }
        });
        for (index, ours) in ours.into_iter().enumerate() {
            let (from, digests) = &asked[index];
            let theirs: BTreeMap<u32, RowDigest> = digests
                .rows
                .iter()
                .filter(|(row, ..)| concerns(index, *row))
                .map(|&(row, count, sum)| (row, RowDigest { count, sum }))
                .collect();
            let mut rows = phalanx_replication::differing_rows(&ours, &theirs);
            rows.truncate(phalanx_replication::codec::MAX_ROWS);
            self.repair.counters.rows += rows.len() as u64;
            self.replicator.answer(*from, digests.round, rows.clone());
            if !digests.former {
                self.repair.differing.push((*from, rows.into_iter().collect()));
            }
        }
        self.send_differing(now);
    }

    /// Sends our records of the rows (hash buckets) in which a peer differs.
    fn send_differing(&mut self, now: Instant) {
        let differing = std::mem::take(&mut self.repair.differing);
        if differing.iter().all(|(_, rows)| rows.is_empty()) {
            return;
        }
        let table = self.planner.rows.current();
        let mut holders: BTreeMap<MemberId, Vec<Record>> = BTreeMap::new();
        self.forwarder.visit(&RowSet::All, &mut |record| {
            let row = table.row_of(&record.key, record.created_at);
            for (to, rows) in &differing {
                // Skip a peer that is no longer the row's owner or backup.
                if counts(record) && rows.contains(&row) && table.holders(row).contains(&Some(*to)) {
                    holders.entry(*to).or_default().push(*record);
                }
            }
        });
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
            let answered = missing == 0 && self.repair.differing.is_empty() && !self.transferring;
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
            if counts(record) && !holders.contains(&Some(local)) {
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

    /// Handles a row table switch: abandons the digest comparisons in progress, whose peers may no longer hold the rows
    /// (hash buckets).
    pub(super) fn table_changed(&mut self, now: Instant) {
        self.repair.unconfirmed.clear();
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
