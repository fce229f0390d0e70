//! Estimates how many sources each backend with source NAT has in use, and frees those of dormant flows when they run low.

use std::collections::BTreeMap;
use std::time::Instant;

use phalanx_flow::{BackendId, Method, Record};
use phalanx_replication::Ranking as _;

use super::Control;
use super::pick_lists::owner;

/// A backend's records in the whole cluster, estimated from the rows that this member owns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceUsage {
    /// The number of records, each of which has a source.
    pub records: u64,
    /// The [capacity](phalanx_forwarder::source_capacity) of the smallest prefix among their services.
    pub capacity: u64,
}

impl SourceUsage {
    /// Whether half of the capacity is in use. About one SYN in a million finds no source then.
    pub const fn is_high(self) -> bool {
        self.records > self.capacity / 2
    }
}

/// The results of the last scan, and this member's own records in the scan in progress.
#[derive(Debug, Default)]
pub(super) struct Sources {
    usage: BTreeMap<BackendId, SourceUsage>,
    counted: BTreeMap<BackendId, SourceUsage>,
}

impl Sources {
    pub(super) fn begin_scan(&mut self) {
        self.counted.clear();
    }
}

impl Control {
    /// The use of sources by backend.
    pub const fn source_usage(&self) -> &BTreeMap<BackendId, SourceUsage> {
        &self.sources.usage
    }

    /// Counts the scanned records that have a source, and removes the dormant ones of a backend that runs low.
    pub(super) fn count_sources(&mut self, now: Instant, records: &[Record]) {
        let table = self.planner.rows.current();
        for record in records.iter().filter(|record| record.backend.uses(Method::Snat)) {
            let prefix = self.planner.service_of(&record.key).and_then(|service| service.source);
            let Some(prefix) = prefix.filter(|_| owner(&*table, record) == Some(self.settings.local)) else {
                continue;
            };
            if record.is_dormant()
                && self.sources.usage.get(&record.backend).is_some_and(|usage| usage.is_high())
            {
                self.evict_dormant(now, record);
                continue;
            }
            let capacity = phalanx_forwarder::source_capacity(prefix);
            let usage =
                self.sources.counted.entry(record.backend).or_insert(SourceUsage { records: 0, capacity });
            *usage = SourceUsage { records: usage.records + 1, capacity: usage.capacity.min(capacity) };
        }
    }

    pub(super) fn finish_source_count(&mut self) {
        self.sources.usage = std::mem::take(&mut self.sources.counted);
        if self.sources.usage.is_empty() {
            return;
        }
        let (table, local) = (self.planner.rows.current(), Some(self.settings.local));
        let owned = (0..table.row_count()).filter(|row| table.holders(*row)[0] == local).count() as u64;
        for usage in self.sources.usage.values_mut() {
            usage.records = usage.records * u64::from(table.row_count()) / owned.max(1);
        }
    }
}
