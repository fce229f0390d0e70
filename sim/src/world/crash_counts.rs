//! Counts crashes, to show how far a run exercises batching and `replicate_after`.

use std::ops::AddAssign;

use phalanx_forwarder::FlowTable as _;

use super::World;
use super::traffic::Flow;

/// The crashes of hosts with a running daemon.
#[derive(Clone, Copy, Debug, Default)]
pub struct Crashes {
    /// Their number.
    pub all: usize,
    /// Those of a member that was batching records.
    pub while_batching: usize,
    /// The live connections of which such a member had the only record.
    pub unreplicated: usize,
}

impl AddAssign for Crashes {
    fn add_assign(&mut self, other: Self) {
        self.all += other.all;
        self.while_batching += other.while_batching;
        self.unreplicated += other.unreplicated;
    }
}

impl World {
    /// Counts the crash of `node`, which must not have happened yet.
    pub(super) fn count_crash(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        self.crashes.all += 1;
        if !process.control.is_batching(self.nodes[node].clock(self.epoch, self.now)) {
            return;
        }
        let is_only_here = |flow: &&Flow| {
            let has_record = |at: &usize| {
                self.nodes[*at].forwarder.as_ref().is_some_and(|table| table.get(&flow.key).is_some())
            };
            flow.is_live()
                && flow.established.is_some()
                && (0..self.nodes.len()).filter(has_record).eq([node])
        };
        let unreplicated = self.flows.iter().filter(is_only_here).count();
        self.crashes.while_batching += 1;
        self.crashes.unreplicated += unreplicated;
    }
}
