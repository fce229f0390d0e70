//! Retransmission of stalled flows: unprotected flows with nothing in flight that a backup could acknowledge.
//!
//! A flow stalls if a peer refused its record, or if after a partition the peer acknowledged another record than the
//! counted one. Without a retransmission it would stay unprotected forever.

use std::time::{Duration, Instant};

use phalanx_flow::{FlowKey, MemberId, Record};

use super::{Flows, Replicator, Unprotected};
use crate::flow_map::KEPT_CAPACITY;

/// A record is sent within this time unless the peer is overloaded. In that case a retransmission only replaces the
/// queued record.
const SENT_WITHIN: Duration = Duration::from_secs(1);

impl Replicator {
    /// Returns up to `limit` stalled flows. A flow is stalled if it has no backup, or if a missing backup is connected
    /// and has acknowledged everything that was sent to it at the time.
    ///
    /// The flows are sorted by key, because the order decides what a nearly full peer accepts and runs must be
    /// reproducible. If there are more than `limit`, the next call continues after the last one.
    pub(super) fn stalled(&mut self, limit: usize) -> Vec<FlowKey> {
        let is_quiet = |backup: MemberId, since: Instant| {
            self.peers.get(&backup).is_some_and(|peer| {
                // A busy, distant peer always has batches in flight, so check the age of the oldest.
                let is_past = match peer.inflight.values().next() {
                    Some((oldest, _)) => *oldest > since + SENT_WITHIN,
                    None => peer.outbox.len() == 0,
                };
                peer.connected && is_past && peer.transfer.is_none()
            })
        };
        // Include flows without a backup. Otherwise one that has left the flow table would be counted forever.
        let waits = |flow: &Unprotected| {
            let mut missing = flow.missing.into_iter().flatten().peekable();
            missing.peek().is_none() || missing.any(|backup| is_quiet(backup, flow.since))
        };
        let waiting = self.unprotected.iter().filter(|(_, flow)| waits(flow)).map(|(key, _)| *key);
        let mut stalled: Vec<FlowKey> = waiting.collect();
        let last = self.stalled_cursor;
        let turn = |key: &FlowKey| (Some(*key) <= last, *key);
        let more = stalled.len() > limit;
        if more {
            stalled.select_nth_unstable_by_key(limit, turn);
            stalled.truncate(limit);
        }
        stalled.sort_unstable_by_key(turn);
        self.stalled_cursor = stalled.last().copied().filter(|_| more);
        stalled
    }

    /// Retransmits up to `limit` stalled flows that have a backup. Flows that have left the flow table stop counting as
    /// unprotected. Returns whether the limit left some out, and the call made progress.
    pub fn retransmit_stalled(&mut self, flows: &dyn Flows, limit: usize) -> bool {
        self.unprotected.shrink_to(KEPT_CAPACITY.max(2 * self.unprotected.len()));
        let mut has_progress = false;
        for key in self.stalled(limit) {
            let record =
                flows.get(&key).filter(|record| record.created_at != 0 && self.needs_replication(record));
            let has_no_backup = |record: &Record| {
                self.is_own(&key, record.created_at)
                    && self.backups_of_own(&key, record.created_at).iter().all(Option::is_none)
            };
            if record.as_ref().is_some_and(has_no_backup) {
                continue;
            }
            has_progress = true;
            self.unprotected.remove(&key);
            if let Some(record) = record {
                self.counters.retransmitted += 1;
                self.replicate(record);
            }
        }
        has_progress && self.stalled_cursor.is_some()
    }
}
