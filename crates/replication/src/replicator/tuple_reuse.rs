//! Tuples that are reused through another site (rule 9 in docs/contributing/design/decision.md).
//!
//! The new connection has other holders than the previous one, and only the global owner holds both. If it were lost,
//! the others would forward by the previous record. So any member that sees both records invalidates the previous one
//! on them.

use phalanx_flow::cache_fill::FRESH_MS;
use phalanx_flow::key::TCP;
use phalanx_flow::{FlowFlags, FlowKey, Record};

use super::{Flows, Replicator};

/// The result of [`Replicator::remove_earlier_connection`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    /// There was nothing to remove, or the record is gone.
    Done,
    /// The record stays. It may only look fresh, because a new owner restarts the idle timers of its rows.
    KeptFresh,
}

impl Replicator {
    /// Detects reused tuples among records that are about to be stored in the flow table.
    pub(super) fn detect_reused_tuples(&mut self, flows: &dyn Flows, records: &[Record]) {
        if !self.is_by_site() {
            return;
        }
        for theirs in records.iter().filter(|record| record.key.protocol == TCP) {
            let Some(ours) = flows.get(&theirs.key) else { continue };
            let (earlier, later) =
                if ours.created_at < theirs.created_at { (&ours, theirs) } else { (theirs, &ours) };
            if !later.flags.has(FlowFlags::RECOVERED)
                && self.row_of(&earlier.key, earlier.created_at) != self.row_of(&later.key, later.created_at)
            {
                self.invalidate_reused_tuple(later);
            }
        }
    }

    /// Removes the tuple's earlier connection, because a SYN has opened a new one at `created_at`. A fresh live record
    /// stays: it may be the same connection, whose SYN was retransmitted.
    pub(super) fn remove_earlier_connection(
        &mut self,
        flows: &mut dyn Flows,
        key: &FlowKey,
        created_at: u64,
    ) -> Removal {
        if !self.is_by_site() || key.protocol != TCP {
            return Removal::Done;
        }
        let Some(ours) = flows.get(key).filter(|ours| ours.created_at < created_at) else {
            return Removal::Done;
        };
        let idle_time_ms = if ours.state.is_live() { FRESH_MS as u32 } else { 0 };
        if !flows.remove(key, ours.created_at, idle_time_ms) {
            return Removal::KeptFresh;
        }
        self.note_end(key, ours.created_at, self.now);
        Removal::Done
    }

    fn is_by_site(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.ranking.is_by_site())
    }
}
