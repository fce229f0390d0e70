//! Flows that are counted as unprotected though nothing is on its way that could be acknowledged.
//!
//! A peer refused them; or, after members had been cut off from each other, what it acknowledged was another record of the flow than
//! the one that was counted. Nobody would ever protect them.

use std::time::{Duration, Instant};

use phalanx_flow::{FlowKey, MemberId, Record};

use super::{Flows, Replicator, Unprotected};

/// A record is sent within this, unless its peer is overrun: then to tell it again only takes the place of what waits.
const SENT_WITHIN: Duration = Duration::from_secs(1);

impl Replicator {
    /// Some of them, at most `limit`: those of which a backup that has not acknowledged them is connected and has acknowledged all it was
    /// sent at that time, and those that have no backup. In the order of their keys: in what order a full peer is told decides what it takes, and a run must be
    /// one that can be repeated. If there are more, the next call goes on where this one ends.
    pub(super) fn stalled(&mut self, limit: usize) -> Vec<FlowKey> {
        let is_quiet = |backup: MemberId, since: Instant| {
            self.peers.get(&backup).is_some_and(|peer| {
                // To a busy peer far away something is always on its way.
                let is_past = match peer.inflight.values().next() {
                    Some((oldest, _)) => *oldest > since + SENT_WITHIN,
                    None => peer.outbox.len() == 0,
                };
                peer.connected && is_past && peer.transfer.is_none()
            })
        };
        // Where there is no backup nothing is on its way, and what is gone from the table would count for good.
        let waits = |flow: &Unprotected| {
            let mut missing = flow.missing.into_iter().flatten().peekable();
            missing.peek().is_none() || missing.any(|backup| is_quiet(backup, flow.since))
        };
        let waiting = self.unprotected.iter().filter(|(_, flow)| waits(flow)).map(|(key, _)| *key);
        let mut stalled: Vec<FlowKey> = waiting.collect();
        let last = self.told_last;
        let turn = |key: &FlowKey| (Some(*key) <= last, *key);
        let more = stalled.len() > limit;
        if more {
            stalled.select_nth_unstable_by_key(limit, turn);
            stalled.truncate(limit);
        }
        stalled.sort_unstable_by_key(turn);
        self.told_last = stalled.last().copied().filter(|_| more);
        stalled
    }

    /// Tells of stalled flows again, of `limit` at the most, if there is anybody to tell. Those that are in the table no more are no longer
    /// counted.
    pub fn tell_stalled(&mut self, flows: &dyn Flows, limit: usize) {
        for key in self.stalled(limit) {
            let record =
                flows.get(&key).filter(|record| record.created_at != 0 && self.is_worth_telling(record));
            let has_no_backup = |record: &Record| {
                self.is_own(&key, record.created_at)
                    && self.backups_of_own(&key, record.created_at).iter().all(Option::is_none)
            };
            if record.as_ref().is_some_and(has_no_backup) {
                continue;
            }
            self.unprotected.remove(&key);
            if let Some(record) = record {
                self.counters.told_again += 1;
                self.replicate(record);
            }
        }
    }
}
