//! The source index, which leads from a source on a backend to the flow that has it.
//!
//! An entry counts only while the flow's record agrees with it. Removing a record therefore needs no change here, and a
//! scan removes the unused entries later.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use hashbrown::HashMap;
use phalanx_flow::source_nat::{Precedence, SourceKey};
use phalanx_flow::{FlowKey, Record, Upserted};

use super::{CompiledPlan, Engine, lock};

const SHARDS: usize = 64;

/// The time between the scans of two shards.
const SCAN_STEP_MS: u64 = 250;

/// Unused entries only take memory. A shard that has grown by less than one part in this many is therefore scanned in only
/// one round of as many.
const IDLE_ONE_IN: usize = 16;

/// A forwarder's source index and flow table, as the daemon changes them. Packets may change both at any time.
pub trait SourceIndex {
    /// The flow that the source index names.
    fn indexed(&self, source: &SourceKey) -> Option<FlowKey>;
    /// Inserts or replaces an entry.
    fn index(&self, source: &SourceKey, key: &FlowKey);

    /// The flow table's record of a flow.
    fn stored(&self, key: &FlowKey) -> Option<Record>;

    /// The flow's record, if it has this source.
    fn user(&self, plan: &CompiledPlan, source: &SourceKey, key: &FlowKey) -> Option<Record> {
        self.stored(key).filter(|record| plan.source_key(record) == Some(*source))
    }

    /// Claims a record's source, unless a flow with a higher precedence has it.
    fn claim(&self, plan: &CompiledPlan, record: &Record) {
        let Some(source) = plan.source_key(record) else { return };
        let indexed = self.indexed(&source);
        if indexed == Some(record.key) {
            return;
        }
        let rival = indexed.and_then(|key| self.user(plan, &source, &key));
        if rival.is_none_or(|rival| Precedence::of_record(&rival) < Precedence::of_record(record)) {
            self.index(&source, &record.key);
        }
    }
}

/// The source index in user space.
#[derive(Debug)]
pub(super) struct SourceShards {
    shards: [Mutex<HashMap<SourceKey, FlowKey>>; SHARDS],
    /// The last step of the scan, in [`SCAN_STEP_MS`].
    scanned: AtomicU64,
    /// The number of entries that each shard's last scan has left.
    left: [AtomicUsize; SHARDS],
}

impl SourceShards {
    pub(super) fn new() -> Self {
        Self {
            shards: std::array::from_fn(|_| Mutex::default()),
            scanned: AtomicU64::new(0),
            left: std::array::from_fn(|_| AtomicUsize::new(0)),
        }
    }

    fn of(&self, source: &SourceKey) -> &Mutex<HashMap<SourceKey, FlowKey>> {
        &self.shards[usize::from(source.row) % SHARDS]
    }
}

impl SourceIndex for Engine {
    #[inline]
    fn indexed(&self, source: &SourceKey) -> Option<FlowKey> {
        lock(self.sources.of(source)).get(source).copied()
    }

    fn index(&self, source: &SourceKey, key: &FlowKey) {
        lock(self.sources.of(source)).insert(*source, *key);
    }

    fn stored(&self, key: &FlowKey) -> Option<Record> {
        self.get(key)
    }
}

impl Engine {
    /// Removes an entry of the source index, and returns it.
    pub fn take_indexed(&self, source: &SourceKey) -> Option<FlowKey> {
        lock(self.sources.of(source)).remove(source)
    }

    /// Claims the sources of those records that the flow table has just stored.
    pub(super) fn claim_all(&self, plan: &CompiledPlan, records: &[Record], results: &[Upserted]) {
        for (record, _) in records.iter().zip(results).filter(|(_, result)| **result == Upserted::Applied) {
            self.claim(plan, record);
        }
    }

    /// Removes the unused entries from the shards that are due.
    pub(super) fn scan_sources(&self) {
        let (step, plan) = (self.now_ms() / SCAN_STEP_MS, self.plan());
        let last = self.sources.scanned.swap(step, Ordering::Relaxed);
        for step in (last + 1..=step).take(SHARDS) {
            let (round, number) = (step as usize / SHARDS, step as usize % SHARDS);
            let shard = &self.sources.shards[number];
            let left = self.sources.left[number].load(Ordering::Relaxed);
            let has_grown = lock(shard).len() > left + left / IDLE_ONE_IN;
            // The shards take turns, so that no round scans them all.
            if !has_grown && !(round + number).is_multiple_of(IDLE_ONE_IN) {
                continue;
            }
            let entries: Vec<_> = lock(shard).iter().map(|(source, key)| (*source, *key)).collect();
            for (source, _) in entries.iter().filter(|(source, key)| self.user(&plan, source, key).is_none())
            {
                // A SYN may claim the source between the test and the removal.
                if let Some(record) = self.take_indexed(source).and_then(|key| self.user(&plan, source, &key))
                {
                    self.claim(&plan, &record);
                }
            }
            self.sources.left[number].store(lock(shard).len(), Ordering::Relaxed);
        }
    }
}
