//! The daemon's operations on the flow table and the flow cache.

use std::sync::atomic::Ordering;
use std::time::Duration;

use phalanx_flow::position::UNKNOWN_BLOCK;
use phalanx_flow::{BackendId, BackendIndex, FlowEntry, FlowFlags, FlowKey, Record, flow_hash};

use super::entry::{entry_of, is_confirmed, is_replaced};
use super::flow_table::{ByShard, Put, Shard};
use super::{CompiledPlan, Engine, GROUP, record};
use crate::{FlowVersion, RowSet, ScanCursor, Upserted};

impl Engine {
    /// Writes records from other members or from the daemon to the flow table, unless it has newer ones. See
    /// [`crate::FlowTable::upsert`].
    pub fn upsert(&self, records: &[Record]) -> Vec<Upserted> {
        let plan = self.plan();
        let now_ms = self.now_ms();
        self.follow_timestamp(records.iter().map(|record| record.created_at).max().unwrap_or_default());
        let mut results = vec![Upserted::UnknownBackend; records.len()];
        let mut last: Option<(BackendId, BackendIndex)> = None;
        // Grouping by shard takes each lock once, and lets the prefetches of several records overlap. The records of
        // one flow keep their order.
        let mut groups = ByShard::new(records.iter().map(|record| flow_hash(plan.plan.seed, &record.key)));
        while let Some((mut shard, positions)) = groups.next_shard(&self.table) {
            for group in positions.chunks(GROUP) {
                shard.prefetch_for_writes(group.iter().map(|(_, hash)| *hash));
                for &(position, hash) in group {
                    let record = &records[position];
                    let index = match last {
                        Some((id, index)) if id == record.backend => index,
                        _ => {
                            let Some(index) = plan.backend_index(&record.backend) else { continue };
                            last = Some((record.backend, index));
                            index
                        }
                    };
                    results[position] = self.upsert_one(&plan, &mut shard, hash, record, index, now_ms);
                }
            }
        }
        self.claim_all(&plan, records, &results);
        results
    }

    fn upsert_one(
        &self,
        plan: &CompiledPlan,
        shard: &mut Shard,
        hash: u64,
        record: &Record,
        index: BackendIndex,
        now_ms: u64,
    ) -> Upserted {
        let mut entry = entry_of(record, index, now_ms);
        let mut is_new = true;
        if let Some(current) = shard.get_mut(hash, &record.key) {
            let backend = plan.backend(current.backend).map(|backend| backend.id);
            if !is_replaced(current, backend, record) {
                if is_confirmed(current, record) {
                    current.flags = current.flags.with(FlowFlags::STALE, false);
                }
                if current.created_at == record.created_at {
                    current.position.advance_to(record.block);
                }
                return Upserted::Stale;
            }
            entry.last_seen_ms = entry.last_seen_ms.max(current.last_seen_ms);
            if entry.created_at == current.created_at {
                entry.last_passed_ms = current.last_passed_ms;
            }
            entry.keep_server_fin(current);
            entry.keep_position(current);
            is_new = false;
        }
        // The flow cache is usually empty, and a lookup would cost another hash.
        if !shard.cache.is_empty() {
            shard.cache.pop(&record.key);
        }
        let put =
            if is_new { shard.insert(hash, record.key, entry) } else { shard.put(hash, record.key, entry) };
        match put {
            Put::Done => Upserted::Applied,
            Put::Evicted => {
                self.counters.half_open_evicted.fetch_add(1, Ordering::Relaxed);
                Upserted::Applied
            }
            Put::Full => {
                self.counters.table_full.fetch_add(1, Ordering::Relaxed);
                Upserted::Full
            }
        }
    }

    /// Hints that this many records may arrive soon, so that a growable table can preallocate memory. See
    /// [`crate::FlowTable::preallocate`].
    pub fn preallocate(&self, records: usize) {
        self.table.preallocate(records);
    }

    /// Whether all requested preallocation has finished. See [`crate::FlowTable::is_preallocated`].
    pub fn is_preallocated(&self) -> bool {
        self.table.is_preallocated()
    }

    /// Removes a flow if it has this creation time (0 matches any) and has been idle for `min_idle`. See
    /// [`crate::FlowTable::remove`].
    pub fn remove(&self, key: &FlowKey, created_at: u64, min_idle: Duration) -> bool {
        let hash = self.hash(key);
        let seen_before_ms = self.now_ms().saturating_sub(min_idle.as_millis() as u64);
        let mut shard = self.table.shard(hash);
        let is_removable = shard.get(hash, key).is_some_and(|entry| {
            (created_at == 0 || entry.created_at == created_at) && entry.last_seen_ms <= seen_before_ms
        });
        if is_removable {
            shard.remove(hash, key);
        }
        is_removable
    }

    /// Sets the creation time of an entry that has none. See [`crate::FlowTable::stamp`].
    pub fn stamp(&self, key: &FlowKey, created_at: u64) -> bool {
        self.with_entry(key, |entry| {
            let unstamped = entry.created_at == 0;
            if unstamped {
                entry.created_at = created_at;
            }
            unstamped
        })
        .unwrap_or(false)
    }

    /// Marks each flow as acknowledged by its backups, if it still has the given version. See
    /// [`crate::FlowTable::protect`].
    pub fn protect(&self, versions: &[FlowVersion]) {
        for (key, created_at, update) in versions {
            self.with_entry(key, |entry| {
                if (entry.created_at, entry.update) == (*created_at, *update) {
                    entry.flags = entry.flags.with(FlowFlags::PROTECTED, true);
                }
            });
        }
    }

    /// Sets or clears `STALE` in the flows' entries. See [`crate::FlowTable::set_stale`].
    pub fn set_stale(&self, keys: &[FlowKey], stale: bool) {
        for key in keys {
            self.with_entry(key, |entry| entry.flags = entry.flags.with(FlowFlags::STALE, stale));
        }
    }

    /// Makes the flows' blocks unknown. See [`crate::FlowTable::forget_blocks`].
    pub fn forget_blocks(&self, keys: &[FlowKey]) {
        for key in keys {
            self.with_entry(key, |entry| entry.position.block = UNKNOWN_BLOCK);
        }
    }

    /// Refreshes flow table entries with the idle times, in milliseconds, that another owner or backup reports. See
    /// [`crate::FlowTable::touch`].
    pub fn touch(&self, flows: &[(FlowKey, u32)]) {
        let now_ms = self.now_ms();
        for (key, idle_ms) in flows {
            self.with_entry(key, |entry| {
                entry.last_seen_ms = entry.last_seen_ms.max(now_ms.saturating_sub(u64::from(*idle_ms)));
            });
        }
    }

    pub(super) fn hash(&self, key: &FlowKey) -> u64 {
        flow_hash(self.state.load().plan.plan.seed, key)
    }

    fn with_entry<T>(&self, key: &FlowKey, change: impl FnOnce(&mut FlowEntry) -> T) -> Option<T> {
        let hash = self.hash(key);
        self.table.shard(hash).get_mut(hash, key).map(change)
    }

    /// Writes records to the flow cache, unless the flow table has the flow or the cache has a newer record. See
    /// [`crate::FlowTable::upsert_cache`].
    pub fn upsert_cache(&self, records: &[Record]) {
        let plan = self.plan();
        let now_ms = self.now_ms();
        for record in records {
            let Some(index) = plan.backend_index(&record.backend) else { continue };
            let hash = flow_hash(plan.plan.seed, &record.key);
            let mut shard = self.table.shard(hash);
            if shard.get(hash, &record.key).is_some() {
                continue;
            }
            let newer = shard.cache.peek(&record.key).is_none_or(|current| {
                is_replaced(current, plan.backend(current.backend).map(|backend| backend.id), record)
            });
            if newer {
                shard.cache.put(record.key, entry_of(record, index, now_ms));
            }
        }
    }

    /// Stores records that this member requested in the flow cache. See [`crate::FlowTable::fill_cache`].
    pub fn fill_cache(&self, fills: &[(Record, u16)]) {
        let plan = self.plan();
        let now_ms = self.now_ms();
        for (record, token) in fills {
            let Some(index) = plan.backend_index(&record.backend) else { continue };
            let hash = flow_hash(plan.plan.seed, &record.key);
            if let Some(entry) = self.table.shard(hash).cache.peek_mut(&record.key)
                && entry.token == *token
            {
                *entry = FlowEntry { token: *token, ..entry_of(record, index, now_ms) };
            }
        }
    }

    /// Removes flows from the flow cache. See [`crate::FlowTable::remove_cache`].
    pub fn remove_cache(&self, keys: &[FlowKey]) {
        for key in keys {
            self.table.shard(self.hash(key)).cache.pop(key);
        }
    }

    /// The records in the flow cache. See [`crate::FlowTable::cached`].
    pub fn cached(&self) -> Vec<Record> {
        self.read_cache(|_| {})
    }

    /// Empties the flow cache and returns its records. See [`crate::FlowTable::flush_cache`].
    pub fn flush_cache(&self) -> Vec<Record> {
        self.read_cache(|shard| shard.cache.clear())
    }

    /// Reads the flow cache shard by shard, and calls `then` on each shard while it is still locked.
    fn read_cache(&self, then: impl Fn(&mut Shard)) -> Vec<Record> {
        let plan = self.plan();
        let now_ms = self.now_ms();
        let mut records = Vec::new();
        for mut shard in self.table.shards() {
            records.extend(shard.cache.iter().filter_map(|(key, entry)| record(&plan, key, entry, now_ms)));
            then(&mut shard);
        }
        records
    }

    /// The flow table's record of a flow. See [`crate::FlowTable::get`].
    pub fn get(&self, key: &FlowKey) -> Option<Record> {
        let hash = self.hash(key);
        let entry = self.table.shard(hash).get(hash, key).copied()?;
        record(&self.plan(), key, &entry, self.now_ms())
    }

    /// Calls `visitor` for every flow of the given rows, including half-open ones, in no particular
    /// order. See [`crate::FlowTable::visit`].
    pub fn visit(&self, rows: &RowSet, visitor: &mut dyn FnMut(&Record)) {
        let plan = self.plan();
        let now_ms = self.now_ms();
        for shard in self.table.shards() {
            for (key, hash, entry) in shard.iter() {
                if rows.contains(plan.row_of(key, hash, entry.created_at as u8))
                    && let Some(record) = record(&plan, key, entry, now_ms)
                {
                    visitor(&record);
                }
            }
        }
    }

    /// Calls `visitor` for the flows of one shard. See [`crate::FlowTable::visit_slice`].
    pub fn visit_slice(&self, cursor: ScanCursor, visitor: &mut dyn FnMut(&Record)) -> Option<ScanCursor> {
        let (plan, now_ms) = (self.plan(), self.now_ms());
        for (key, _, entry) in self.table.shard_at(cursor.part)?.iter() {
            if let Some(record) = record(&plan, key, entry, now_ms) {
                visitor(&record);
            }
        }
        Some(ScanCursor { part: cursor.part + 1, position: None })
    }

    /// The records of the half-open flows. See [`crate::FlowTable::half_open`].
    pub fn half_open(&self) -> Vec<Record> {
        self.read_half_open_table(|entry| !entry.is_young())
    }

    pub(super) fn read_half_open_table(&self, is_wanted: impl Fn(&FlowEntry) -> bool) -> Vec<Record> {
        let (plan, now_ms) = (self.plan(), self.now_ms());
        let mut records = Vec::new();
        for shard in self.table.shards() {
            let wanted = shard.half_open().filter(|(_, entry)| is_wanted(entry));
            records.extend(wanted.filter_map(|(key, entry)| record(&plan, key, entry, now_ms)));
        }
        records
    }

    /// The number of flows by which the flow table is too full. See [`crate::FlowTable::excess`].
    pub fn excess(&self) -> usize {
        self.table.excess()
    }
}
