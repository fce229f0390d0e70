//! Recovery of flows from the cache when members are lost (claim 20, \[750\]).
//!
//! An owner and a backup that fail together are confirmed down one after the other, and the first one's flows may be
//! flushed from the cache in between. A snapshot of the cache is therefore kept for a while. At the next confirmation
//! it is offered again, by the table from before the first loss.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::cache_fill::FRESH_MS;
use phalanx_flow::{FlowKey, Record};
use phalanx_replication::{
    Flows as _, Ranking as _, RowTableChange, aged, cache_entries_of_departed, plan_cache_offers,
};

use super::Control;
use super::stale_records::is_suspected;
use crate::planner::TableRanking;

/// Members that fail together are confirmed down within this time: a few probe rounds, even under load. It is far
/// shorter than a tombstone's lifetime (120 s), so no ended flow is restored.
const SNAPSHOT_LIFETIME: Duration = Duration::from_secs(10);

/// The flow cache's content when a member was lost.
pub(super) struct CacheSnapshot {
    /// The time of the latest loss. The records' idle times are as of this time.
    at: Instant,
    /// The row table from before the first member was lost.
    base: Arc<TableRanking>,
    records: HashMap<FlowKey, Record>,
}

fn is_idle(record: &Record) -> bool {
    u64::from(record.idle_ms) >= FRESH_MS
}

impl Control {
    /// Handles departed members: sends cached flows that lost all their holders (owner and backups) to the new holders,
    /// and flushes the flows that the departed members owned.
    pub(super) fn offer_cached(
        &mut self,
        now: Instant,
        old: &Arc<TableRanking>,
        change: &RowTableChange<'_>,
    ) {
        // An earlier loss may have flushed entries that this loss needs, so its snapshot is extended.
        let mut kept = self.cache_snapshot.take().unwrap_or_else(|| CacheSnapshot {
            at: now,
            base: Arc::clone(old),
            records: HashMap::new(),
        });
        for record in kept.records.values_mut() {
            record.idle_ms = aged(record.idle_ms, kept.at, now);
        }
        kept.at = now;
        let cached = self.flush_departed(change, &kept.base);
        // Only records that are surely current are offered. A flow cache is not notified of a reused tuple, so an ended
        // record could override a recovered one of the next connection. An idle record from a cache fill may have ended
        // unnoticed.
        let counts = |record: &Record| record.state.is_live() && (self.settings.cache || !is_idle(record));
        kept.records.extend(cached.into_iter().map(|record| (record.key, record)));
        kept.records.retain(|_, record| counts(record));
        // The table from before the first loss shows which flows have lost all their holders.
        let change = RowTableChange { old: &*kept.base, ..*change };
        let mut records: Vec<Record> = kept.records.values().copied().collect();
        records.sort_by_key(|record| record.key);
        let offers = plan_cache_offers(&change, records.iter().copied());
        // Records of which we are now owner or backup go directly into our flow table.
        let is_held = |record: &Record| {
            let row = change.new.row_of(&record.key, record.created_at);
            change.sender(row).is_none() && change.receivers(row).any(|member| member == change.local)
        };
        records.retain(is_held);
        let (_, mut flows) = self.with_flows(now);
        flows.upsert(&records);
        self.begin_transfer(now, offers);
        self.cache_snapshot = Some(kept);
    }

    /// Returns the flow cache's content. With `flush_on_leave`, it also flushes the flows that departed members owned.
    ///
    /// Fresh (recently used) entries stay (rule 1). So do entries that no member would send again: those of other
    /// owners, and those without a reachable holder in `base`.
    fn flush_departed(&self, change: &RowTableChange<'_>, base: &TableRanking) -> Vec<Record> {
        let cached = self.forwarder.cached();
        if self.settings.flush_on_leave && self.settings.cache {
            let is_reachable =
                |id| change.survivors.keeps_state(id) && !self.view.get(id).is_none_or(is_suspected);
            let is_spare = |record: &Record| {
                let holders = base.holders(base.row_of(&record.key, record.created_at));
                is_idle(record) && holders.into_iter().flatten().any(is_reachable)
            };
            let spare = cached.iter().copied().filter(is_spare);
            let departed: Vec<FlowKey> = cache_entries_of_departed(change, spare).collect();
            self.forwarder.remove_cache(&departed);
        }
        cached
    }

    /// Drops the snapshot of the flow cache once it has expired.
    pub(super) fn forget_cached_if_due(&mut self, now: Instant) {
        self.cache_snapshot.take_if(|kept| now.saturating_duration_since(kept.at) >= SNAPSHOT_LIFETIME);
    }
}
