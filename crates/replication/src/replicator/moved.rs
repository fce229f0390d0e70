//! Tuples that are used again by way of another site (rule 9 of docs/design/decision.md).
//!
//! The next connection has other holders than the one before, and only the best member of all is among both. If that one is lost, the others
//! would go by the record of before. So whoever meets the two has them forget it.

use phalanx_flow::key::TCP;
use phalanx_flow::learn::FRESH_MS;
use phalanx_flow::{FlowFlags, FlowKey, Record};

use super::{Flows, Replicator};

impl Replicator {
    /// These records are about to meet those of the flow table.
    pub(super) fn note_moved(&mut self, flows: &dyn Flows, records: &[Record]) {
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
                self.unteach(later);
            }
        }
    }

    /// A SYN has begun a connection at `created_at`: an earlier one is over, whoever holds it. One that is in use stays, since it may be the
    /// same, whose SYN was sent twice.
    pub(super) fn forget_earlier(&mut self, flows: &mut dyn Flows, key: &FlowKey, created_at: u64) {
        if !self.is_by_site() || key.protocol != TCP {
            return;
        }
        let Some(ours) = flows.get(key).filter(|ours| ours.created_at < created_at) else { return };
        let idle_time_ms = if ours.state.is_live() { FRESH_MS as u32 } else { 0 };
        if flows.remove(key, ours.created_at, idle_time_ms) {
            self.note_end(key, ours.created_at, self.now);
        }
    }

    fn is_by_site(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.ranking.is_by_site())
    }
}
