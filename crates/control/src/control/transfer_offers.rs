//! Spares a member that returns with its flow table the records that it still has.
//!
//! ```text
//!   sender                                               returning member
//!     │ digests of the established flows of a transfer ───────►│ scans its table
//!     │◄───────────────────────────────── the rows that differ │ trusts its records of the other rows again
//!     │ the records of those rows ────────────────────────────►│
//! ```
//! Ended flows are always sent, because the receiver needs their idle times. Without a reply, so are all others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_flow::{FlowFlags, FlowKey, MemberId, Record};
use phalanx_forwarder::RowSet;
use phalanx_membership::{MemberState, MemberView};
use phalanx_replication::{FlowVersion, Ranking as _, TransferPlan, aged, row_digests};

use super::Control;
use super::row_summary::{is_compared, version_of};

/// The bit that marks the round of a comparison as that of an offer.
const OFFER: u64 = 1 << 63;

/// The receiver scans a million records in about a second. This is half the time after which a transfer counts as stuck.
pub(super) const REPLY_WITHIN: Duration = Duration::from_secs(5);

/// The offers that await their replies.
#[derive(Debug, Default)]
pub(super) struct Offers {
    by_peer: BTreeMap<MemberId, Offer>,
    rounds: u64,
}

#[derive(Debug)]
struct Offer {
    records: Vec<Record>,
    /// When their idle times were read.
    read_at: Instant,
    /// `None` until the digests are sent, which needs a connection.
    asked: Option<Asked>,
}

#[derive(Debug)]
struct Asked {
    round: u64,
    missing_replies: usize,
    differing: BTreeSet<u32>,
}

/// Whether digests or their reply belong to an offer.
pub(super) const fn is_offer(round: u64) -> bool {
    round & OFFER != 0
}

/// Whether a member has served apart from this one, and so has a flow table.
fn takes_offers(member: &MemberView) -> bool {
    member.state == MemberState::Active && !member.admitted
}

impl Offers {
    pub(super) fn is_waiting(&self) -> bool {
        !self.by_peer.is_empty()
    }

    /// Has the digests sent again on a new stream, because they or their replies may have been lost with the old one.
    pub(super) fn handle_connected(&mut self, peer: MemberId) {
        if let Some(offer) = self.by_peer.get_mut(&peer) {
            offer.asked = None;
        }
    }
}

impl Control {
    /// Takes the records that a returning member may have out of `transfer`, and offers them instead.
    pub(super) fn offer_records(&mut self, now: Instant, transfer: &mut TransferPlan) {
        for (peer, records) in &mut transfer.holders {
            // A small transfer is over before a reply could arrive.
            let is_large = records.len() > self.settings.scan_slice;
            if is_large && self.settings.replication && self.view.get(*peer).is_some_and(takes_offers) {
                let offered = records.extract_if(.., |record| is_compared(record, false)).collect();
                self.offers.by_peer.insert(*peer, Offer { records: offered, read_at: now, asked: None });
            }
        }
    }

    /// Sends the digests of new offers, and all records of those that are overdue.
    pub(super) fn advance_offers(&mut self, now: Instant) {
        let mut overdue = Vec::new();
        for (&peer, offer) in &mut self.offers.by_peer {
            if now >= offer.read_at + REPLY_WITHIN {
                overdue.push(peer);
            } else if offer.asked.is_none() && self.replicator.is_connected(peer) {
                self.offers.rounds += 1;
                let round = OFFER | self.offers.rounds;
                let table = self.planner.rows.current();
                let range = [0, table.row_count().saturating_sub(1)];
                let missing_replies =
                    self.replicator.compare(peer, round, true, range, &row_digests(&*table, &offer.records));
                offer.asked = Some(Asked { round, missing_replies, differing: BTreeSet::new() });
            }
        }
        for peer in overdue {
            self.end_offer(now, peer, |_| true);
        }
    }

    /// Handles one of a peer's replies to an offer. After the last, sends the records of the rows that differ.
    pub(super) fn handle_offer_reply(&mut self, now: Instant, from: MemberId, round: u64, rows: Vec<u32>) {
        let asked = self.offers.by_peer.get_mut(&from).and_then(|offer| offer.asked.as_mut());
        let Some(asked) = asked.filter(|asked| asked.round == round) else { return };
        asked.differing.extend(rows);
        asked.missing_replies = asked.missing_replies.saturating_sub(1);
        if asked.missing_replies == 0 {
            let differing = std::mem::take(&mut asked.differing);
            self.end_offer(now, from, |row| differing.contains(&row));
        }
    }

    /// Sends all offered records, because the row table switches without waiting for the replies.
    pub(super) fn send_offered_records(&mut self, now: Instant) {
        while let Some(peer) = self.offers.by_peer.keys().next().copied() {
            self.end_offer(now, peer, |_| true);
        }
    }

    /// Drops the offers of a planned change that was cancelled or replaced.
    pub(super) fn withdraw_offers(&mut self, now: Instant) {
        if self.offers.is_waiting() {
            self.offers.by_peer.clear();
            // The replicator then reports the end of the transfers.
            self.begin_transfer(now, TransferPlan::default());
        }
    }

    /// Clears the stale marks in the rows in which a peer has offered exactly this member's records, as their transfer would have.
    pub(super) fn confirm_rows(&self, rows: &RowSet) {
        let mut keys = Vec::new();
        self.forwarder.visit(rows, &mut |record| {
            if record.flags.has(FlowFlags::STALE)
                && is_compared(record, false)
                && self.planner.rows.is_current_or_pending_holder(
                    self.settings.local,
                    &record.key,
                    record.created_at,
                )
            {
                keys.push(record.key);
            }
        });
        self.forwarder.set_stale(&keys, false);
    }

    /// Sends `peer` the offered records of the rows that it `lacks`, and treats the others as acknowledged.
    fn end_offer(&mut self, now: Instant, peer: MemberId, lacks: impl Fn(u32) -> bool) {
        let Some(Offer { records, read_at, .. }) = self.offers.by_peer.remove(&peer) else { return };
        let table = self.planner.rows.current();
        let mut missing = Vec::new();
        let mut held: Vec<FlowVersion> = Vec::new();
        let mut confirmed: Vec<FlowKey> = Vec::new();
        for record in records {
            if lacks(table.row_of(&record.key, record.created_at)) {
                missing.push(Record { idle_ms: aged(record.idle_ms, read_at, now), ..record });
                continue;
            }
            held.push(version_of(&record));
            if record.flags.has(FlowFlags::STALE) {
                confirmed.push(record.key);
            }
        }
        self.forwarder.set_stale(&confirmed, false);
        let (replicator, mut flows) = self.with_flows(now);
        replicator.handle_held(now, &mut flows, peer, &held);
        self.begin_transfer(
            now,
            TransferPlan { holders: BTreeMap::from([(peer, missing)]), ..TransferPlan::default() },
        );
    }
}
