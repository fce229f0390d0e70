//! The daemon's side of the source index in the kernel: claims for replicated records, and the scan for unused entries.

use std::sync::atomic::Ordering;

use phalanx_flow::source_nat::SourceKey;
use phalanx_flow::{FlowKey, Record, Upserted};
use phalanx_forwarder::FlowTable as _;
use phalanx_forwarder::engine::SourceIndex;

use crate::abi::{FlowChange, change};
use crate::maps::now_ms;
use crate::{XdpForwarder, lock};

/// The pause after a batch with few unused entries.
const BATCH_PAUSE_MS: u64 = 1_000;
/// The pause after a scan. The sources of ended connections are free in the meantime.
const SCAN_PAUSE_MS: u64 = 5_000;

/// A scan visits every bucket, which takes milliseconds however few entries there are. Unused entries only take room, so
/// the pause lasts up to this long while the index is certain to be less than 1/[`SPARSE`] full.
const SPARSE_PAUSE_MS: u64 = 60_000;
const SPARSE: u64 = 64;

/// Only a write to a flow table adds an entry. After a batch with few unused entries, the next one therefore waits for this
/// many writes, or for [`SPARSE_PAUSE_MS`]. The scan still reads at least 16 entries for each new one.
const WRITES_PER_BATCH: u64 = 256;

/// The position of the scan.
#[derive(Debug, Default)]
pub(crate) struct SourceScan {
    cursor: Option<u32>,
    next_ms: u64,
    /// The time from which a sparse index is scanned too.
    latest_ms: u64,
    /// The flow tables' count of writes when the last scan began, and the entries that it has left.
    writes: u64,
    left: u64,
    /// The time and the count of writes at the last batch, if few of its entries were unused.
    idle_since: Option<(u64, u64)>,
}

impl SourceScan {
    /// Whether to begin a scan of an index with this capacity. Each new entry comes with a write to a flow table.
    const fn is_worthwhile(&self, now_ms: u64, writes: u64, capacity: u64) -> bool {
        now_ms >= self.latest_ms || self.left + writes.saturating_sub(self.writes) >= capacity / SPARSE
    }

    /// Whether the next batch can wait, because the last one found little and the index has hardly grown since.
    fn can_rest(&self, now_ms: u64, writes: u64, capacity: u64) -> bool {
        self.idle_since.is_some_and(|(at_ms, earlier)| {
            now_ms < at_ms + SPARSE_PAUSE_MS
                && writes.saturating_sub(earlier) < WRITES_PER_BATCH.min(capacity / SPARSE)
        })
    }
}

impl SourceIndex for XdpForwarder {
    fn indexed(&self, source: &SourceKey) -> Option<FlowKey> {
        self.maps.source_index.get(source).ok().flatten()
    }

    fn index(&self, source: &SourceKey, key: &FlowKey) {
        if self.maps.source_index.put(source, key).is_err() {
            self.table_full.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn stored(&self, key: &FlowKey) -> Option<Record> {
        self.get(key)
    }
}

impl XdpForwarder {
    /// Claims the sources of those records that the flow table has just stored. Most have theirs from the SYN.
    pub(crate) fn claim_all(&self, records: &[Record], results: &[Upserted]) {
        let plan = self.engine.plan();
        let stored = records.iter().zip(results).filter(|(_, result)| **result == Upserted::Applied);
        let query = |record: &Record| {
            Some(FlowChange::of_source(change::IS_INDEXED, &plan.source_key(record)?, &record.key))
        };
        let (records, queries): (Vec<_>, Vec<_>) =
            stored.filter_map(|(record, _)| Some((record, query(record)?))).unzip();
        for (record, is_indexed) in records.into_iter().zip(self.maps.apply.make(&queries)) {
            if !is_indexed {
                self.claim(&plan, record);
            }
        }
    }

    /// Removes the unused entries from one batch, if one is due.
    pub(crate) fn scan_sources(&self) {
        let (mut scan, plan, now_ms) = (lock(&self.source_scan), self.engine.plan(), now_ms());
        if now_ms < scan.next_ms || !plan.has_sources() || !self.installed.load(Ordering::Relaxed) {
            return;
        }
        let writes = self.maps.flow_writes();
        if scan.can_rest(now_ms, writes, self.limits.flows as u64) {
            scan.next_ms = now_ms + BATCH_PAUSE_MS;
            return;
        }
        if scan.cursor.is_none() {
            if !scan.is_worthwhile(now_ms, writes, self.limits.flows as u64) {
                scan.next_ms = now_ms + SCAN_PAUSE_MS;
                return;
            }
            *scan = SourceScan { latest_ms: now_ms + SPARSE_PAUSE_MS, writes, ..SourceScan::default() };
        }
        let mut changes = Vec::new();
        let next = self.maps.source_index.batch(scan.cursor, &mut |source, key| {
            changes.push(FlowChange::of_source(change::PRUNE_SOURCE, source, key));
        });
        let removed = self.maps.apply.make(&changes).into_iter().filter(|made| *made).count();
        scan.left += (changes.len() - removed) as u64;
        scan.cursor = next.ok().flatten();
        let is_productive = removed > changes.len() / 4;
        scan.idle_since = (!is_productive).then_some((now_ms, writes));
        scan.next_ms = match scan.cursor {
            None => now_ms + SCAN_PAUSE_MS,
            // The scan keeps up with short connections.
            Some(_) if is_productive => now_ms,
            Some(_) => now_ms + BATCH_PAUSE_MS,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sparse_index_is_scanned_rarely() {
        // The time, the entries that the last scan left, the writes since it began, and whether a scan begins.
        for (now_ms, left, writes, expected) in [
            (5_000, 0, 0, false),
            (5_000, 500, 499, false),
            (5_000, 500, 500, true),
            (5_000, 1_000, 0, true),
            (5_000, 0, 1_000, true),
            (60_000, 0, 0, true),
        ] {
            let scan = SourceScan { latest_ms: 60_000, writes: 7_000, left, ..SourceScan::default() };
            assert_eq!(
                scan.is_worthwhile(now_ms, 7_000 + writes, 64_000),
                expected,
                "{now_ms} {left} {writes}"
            );
        }
        assert!(SourceScan::default().is_worthwhile(0, 0, 64_000), "an adopted index may be full");
    }

    #[test]
    fn index_of_idle_flows_is_not_scanned() {
        let idle = SourceScan { idle_since: Some((1_000, 7_000)), ..SourceScan::default() };
        // The time, the writes since the last batch, the capacity, and whether the scan rests.
        for (now_ms, writes, capacity, expected) in [
            (2_000, 0, 64_000, true),
            (60_999, 255, 64_000, true),
            (61_000, 0, 64_000, false),
            (2_000, 256, 64_000, false),
            (2_000, 10, 640, false),
        ] {
            assert_eq!(
                idle.can_rest(now_ms, 7_000 + writes, capacity),
                expected,
                "{now_ms} {writes} {capacity}"
            );
        }
        assert!(!SourceScan::default().can_rest(0, 0, 64_000), "a productive scan continues");
    }
}
