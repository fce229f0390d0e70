//! The daemon's operations on [young](phalanx_flow::FlowFlags::YOUNG) flows.

use std::sync::atomic::Ordering;
use std::time::Duration;

use phalanx_flow::{FlowEntry, FlowEvent, FlowEventKind, FlowFlags, Record};

use super::flow_table::Put;
use super::{Engine, record};
use crate::FlowVersion;

impl Engine {
    /// Sets the age up to which connections may stay young. See [`crate::Forwarder::set_replicate_after`].
    pub fn set_replicate_after(&self, age: Duration) {
        self.replicate_after_ms.store(u32::try_from(age.as_millis()).unwrap_or(u32::MAX), Ordering::Relaxed);
    }

    /// The records of the young flows. See [`crate::FlowTable::young`].
    pub fn young(&self) -> Vec<Record> {
        self.read_half_open_table(FlowEntry::is_young)
    }

    /// Moves young flows to the main flow table. See [`crate::FlowTable::release_young`].
    pub fn release_young(&self, versions: &[FlowVersion]) -> usize {
        let (plan, now_ms) = (self.plan(), self.now_ms());
        let mut released = 0;
        for &(key, created_at, update) in versions {
            let hash = self.hash(&key);
            let mut shard = self.table.shard(hash);
            let Some(young) =
                shard.get(hash, &key).filter(|entry| entry.is_young_version(created_at, update))
            else {
                continue;
            };
            let entry = FlowEntry { flags: young.flags.with(FlowFlags::YOUNG, false), ..*young };
            if shard.put(hash, key, entry) == Put::Full {
                self.counters.table_full.fetch_add(1, Ordering::Relaxed);
                if entry.flow_state().is_live() {
                    shard.put(hash, key, entry.half_open_again());
                }
            } else if let Some(record) = record(&plan, &key, &entry, now_ms) {
                self.push_event(FlowEvent::new(FlowEventKind::Released, record));
                released += 1;
            }
        }
        released
    }
}
