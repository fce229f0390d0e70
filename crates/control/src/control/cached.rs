//! What a cache has to offer when members are lost (claim 20, \[750\]).
//!
//! Owner and backup that are lost in one moment are confirmed down one after the other, and what the first owned may be flushed from the
//! cache by then: what stood in it is kept for a while, and offered again when the next one is confirmed, by the table that counted before the
//! first.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::learn::FRESH_MS;
use phalanx_flow::{FlowKey, Record};
use phalanx_replication::{
    Change, Flows as _, Ranking as _, aged, cache_entries_of_departed, plan_cache_offers,
};

use super::Control;
use super::former::is_doubted;
use crate::planner::TableRanking;

/// Members that are lost in one moment are confirmed down within this of each other: some probe rounds, also under load. Far shorter than
/// an end is remembered (120 s), so that nothing is offered that has ended.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// What stood in the cache when somebody was lost.
pub(super) struct Kept {
    /// When somebody was last lost: the time of the idle times.
    at: Instant,
    /// The table that was in force before.
    base: Arc<TableRanking>,
    records: HashMap<FlowKey, Record>,
}

fn is_silent(record: &Record) -> bool {
    u64::from(record.idle_ms) >= FRESH_MS
}

impl Control {
    /// Members are gone: offers what the cache has of flows all of whose holders are, and flushes what the departed owned.
    pub(super) fn offer_cached(&mut self, now: Instant, old: &Arc<TableRanking>, change: &Change<'_>) {
        let mut kept = self.kept_cached.take().unwrap_or_else(|| Kept {
            at: now,
            base: Arc::clone(old),
            records: HashMap::new(),
        });
        for record in kept.records.values_mut() {
            record.idle_ms = aged(record.idle_ms, kept.at, now);
        }
        kept.at = now;
        let cached = self.flush_departed(change, &kept.base);
        // Nobody tells a cache that a tuple is used again: where a connection has ended there, whoever recovers the next one knows
        // better. What was only learned may have ended unheard if it was silent.
        let counts = |record: &Record| record.state.is_live() && (self.settings.cache || !is_silent(record));
        kept.records.extend(cached.into_iter().map(|record| (record.key, record)));
        kept.records.retain(|_, record| counts(record));
        let change = Change { old: &*kept.base, ..*change };
        let mut records: Vec<Record> = kept.records.values().copied().collect();
        records.sort_by_key(|record| record.key);
        let offers = plan_cache_offers(&change, records.iter().copied());
        // What is ours from now on nobody else need send us.
        let is_ours = |record: &Record| {
            let row = change.new.row_of(&record.key, record.created_at);
            change.sender(row).is_none() && change.receivers(row).any(|member| member == change.local)
        };
        records.retain(is_ours);
        let (_, mut flows) = self.with_flows(now);
        flows.upsert(&records);
        self.send(now, offers);
        self.kept_cached = Some(kept);
    }

    /// Flushes what the departed owned from the cache, where `flush_on_leave` is set, and returns all that stood in it. What packets go by
    /// stays (rule 1), and what nobody would send again: the others own it, or no holder by `base` is heard.
    fn flush_departed(&self, change: &Change<'_>, base: &TableRanking) -> Vec<Record> {
        let cached = self.forwarder.cached();
        if self.settings.flush_on_leave && self.settings.cache {
            let is_heard = |id| change.survivors.keeps_state(id) && !self.view.get(id).is_none_or(is_doubted);
            let is_spare = |record: &Record| {
                let holders = base.holders(base.row_of(&record.key, record.created_at));
                is_silent(record) && holders.into_iter().flatten().any(is_heard)
            };
            let spare = cached.iter().copied().filter(is_spare);
            let departed: Vec<FlowKey> = cache_entries_of_departed(change, spare).collect();
            self.forwarder.remove_cache(&departed);
        }
        cached
    }

    /// Lets go of what is kept.
    pub(super) fn forget_cached_if_due(&mut self, now: Instant) {
        self.kept_cached.take_if(|kept| now.saturating_duration_since(kept.at) >= KEPT_FOR);
    }
}
