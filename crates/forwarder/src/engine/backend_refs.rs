//! Finds the backends that flow entries still refer to, so that the indexes of the others can be reused.

use std::collections::HashSet;

use phalanx_flow::{BackendId, BackendIndex};

use super::Engine;
use crate::plan::PlanBackend;

impl Engine {
    /// The backend indexes that the flow table or the flow cache refers to.
    fn referenced_indexes(&self) -> HashSet<BackendIndex> {
        let mut referenced = HashSet::new();
        for shard in self.table.shards() {
            referenced.extend(shard.iter().map(|(_, _, entry)| entry.backend));
            referenced.extend(shard.cache.iter().map(|(_, entry)| entry.backend));
        }
        referenced
    }

    /// The backends that the flow table or the flow cache refers to. See [`crate::FlowTable::referenced_backends`].
    pub fn referenced_backends(&self) -> HashSet<BackendId> {
        let plan = self.plan();
        self.referenced_indexes().into_iter().filter_map(|index| Some(plan.backend(index)?.id)).collect()
    }

    /// Whether every entry refers to the same backend in the `new` list as in the `old` one. The list must never
    /// shrink.
    pub(super) fn keeps_backends(&self, old: &[PlanBackend], new: &[PlanBackend]) -> bool {
        if new.len() < old.len() {
            return false;
        }
        let replaced = |(index, old): (u32, &PlanBackend)| {
            let same = new.get(index as usize).is_some_and(|new| new.id == old.id);
            (!same && !old.is_vacant()).then_some(BackendIndex(index))
        };
        let replaced: Vec<BackendIndex> = (0..).zip(old).filter_map(replaced).collect();
        if replaced.is_empty() {
            return true;
        }
        let referenced = self.referenced_indexes();
        replaced.iter().all(|index| !referenced.contains(index))
    }
}
