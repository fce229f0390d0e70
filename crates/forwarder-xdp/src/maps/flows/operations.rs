//! The [`FlowTable`] implementation: the daemon's operations on the flow tables in the kernel.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use phalanx_flow::{BackendId, FlowEntry, FlowFlags, FlowKey, FlowState, Record, flow_hash};
use phalanx_forwarder::engine::entry::{
    entry_of, invalidates_microflow, is_confirmed, is_replaced, record_of,
};
use phalanx_forwarder::{FlowTable, FlowVersion, RowSet, ScanCursor, Upserted, eviction_threshold};

use crate::abi::{FlowChange, change};
use crate::maps::flows::tables::{AnyFlows as _, Walk};
use crate::maps::plan::writer::Names;
use crate::maps::{Kind, now_ms};
use crate::{XdpForwarder, lock, read};

impl XdpForwarder {
    pub(crate) fn record(
        &self,
        names: &Names,
        key: &FlowKey,
        entry: &FlowEntry,
        now_ms: u64,
    ) -> Option<Record> {
        Some(record_of(key, entry, names.name(entry.backend)?, now_ms))
    }

    /// Adds the flow to `replaced` if its microflow cache entry may now be outdated.
    fn upsert_one(
        &self,
        names: &Names,
        record: &Record,
        now_ms: u64,
        replaced: &mut Vec<FlowKey>,
    ) -> Upserted {
        let Some(backend) = names.number(&record.backend) else { return Upserted::UnknownBackend };
        let mut entry = entry_of(record, backend, now_ms);
        let known = self.maps.entry(&record.key);
        if let Some((current, _)) = &known {
            if !is_replaced(current, names.name(current.backend), record) {
                if current.flags.has(FlowFlags::STALE) && is_confirmed(current, record) {
                    self.set_stale(&[record.key], false);
                }
                return Upserted::Stale;
            }
            entry.last_seen_ms = entry.last_seen_ms.max(current.last_seen_ms);
            if entry.created_at == current.created_at {
                entry.last_passed_ms = current.last_passed_ms;
            }
            entry.keep_server_fin(current);
            entry.keep_position(current);
        }
        let is_outdated = known.as_ref().is_some_and(|(current, _)| invalidates_microflow(current, &entry));
        let was_cached = self.maps.delete(Kind::Cached, &record.key);
        if is_outdated || was_cached {
            replaced.push(record.key);
        }
        if self.maps.put(&record.key, &entry, known.map(|(_, kind)| kind)) {
            Upserted::Applied
        } else {
            self.table_full.fetch_add(1, Ordering::Relaxed);
            Upserted::Full
        }
    }

    /// Returns all flow cache entries, including those that still wait for a cache fill.
    fn cache_entries(&self) -> HashMap<FlowKey, FlowEntry> {
        let mut found = HashMap::new();
        let _ = self.maps.cache.each(&mut |key, entry| {
            found.insert(*key, *entry);
        });
        found
    }

    fn read_half_open_table(&self, is_wanted: impl Fn(&FlowEntry) -> bool) -> Vec<Record> {
        let (names, now_ms) = (read(&self.names), now_ms());
        let mut records = Vec::new();
        self.visit_half_open(&mut |key, entry| {
            if is_wanted(entry) {
                records.extend(self.record(&names, key, entry, now_ms));
            }
        });
        records
    }

    /// Removes the flows that still have these versions, and have been idle for that long. `what` is the kind of change.
    pub(crate) fn remove_idle(&self, what: u32, flows: &[(FlowVersion, Duration)]) -> Vec<bool> {
        let now_ms = now_ms();
        let change = |(version, min_idle): &(FlowVersion, Duration)| {
            let seen_ms = now_ms.saturating_sub(min_idle.as_millis() as u64);
            FlowChange { seen_ms, ..of_version(what, version) }
        };
        self.maps.apply.make(&flows.iter().map(change).collect::<Vec<_>>())
    }

    fn records_of(&self, entries: &HashMap<FlowKey, FlowEntry>) -> Vec<Record> {
        let now_ms = now_ms();
        let names = read(&self.names);
        entries.iter().filter_map(|(key, entry)| self.record(&names, key, entry, now_ms)).collect()
    }

    /// Stores records in the kernel, in batches, where that needs no comparison by the daemon: the first record of a
    /// flow and its later updates. Returns for each record whether it was stored.
    fn merge(&self, names: &Names, records: &[Record], now_ms: u64) -> Vec<bool> {
        let half_open = self.maps.half_open.table.get_all(records.iter().map(|record| &record.key));
        let mut changes = Vec::with_capacity(records.len());
        let mut positions = Vec::with_capacity(records.len());
        for (position, (record, known)) in records.iter().zip(&half_open).enumerate() {
            if let Some(backend) = names.number(&record.backend)
                && let Some(entry) = entry_to_merge(entry_of(record, backend, now_ms), known.as_ref())
            {
                changes.push(FlowChange::of_entry(change::MERGE, &record.key, &entry));
                positions.push(Some(position));
                if known.is_some() {
                    changes.push(FlowChange::new(change::PROMOTE, &record.key));
                    positions.push(None);
                }
            }
        }
        let mut merged = vec![false; records.len()];
        for (position, made) in positions.into_iter().zip(self.maps.apply.make(&changes)) {
            if let Some(position) = position {
                merged[position] = made;
            }
        }
        merged
    }
}

/// Returns the entry that [`change::MERGE`] stores for a `received` one, or `None` if the daemon must compare it with the
/// flow's entry in the half-open table.
fn entry_to_merge(received: FlowEntry, half_open: Option<&FlowEntry>) -> Option<FlowEntry> {
    if received.flow_state() == FlowState::HalfOpen {
        return None;
    }
    let Some(known) = half_open else { return Some(received) };
    let is_update = known.created_at == received.created_at
        && known.backend == received.backend
        && known.flags.with(FlowFlags::PROTECTED | FlowFlags::STALE, false) == received.flags
        && known.update < received.update;
    if !is_update {
        return None;
    }
    let last_seen_ms = received.last_seen_ms.max(known.last_seen_ms);
    Some(FlowEntry { last_seen_ms, last_passed_ms: known.last_passed_ms, ..received })
}

/// Returns a change that applies to one version of a flow only.
fn of_version(what: u32, &(key, created_at, update): &FlowVersion) -> FlowChange {
    FlowChange { update, created_at, ..FlowChange::new(what, &key) }
}

impl FlowTable for XdpForwarder {
    fn timestamp(&self) -> u64 {
        self.engine.timestamp()
    }

    fn follow_timestamp(&self, created_at: u64) {
        if let Some(ahead_ms) = self.engine.follow_timestamp(created_at)
            && let Err(error) = lock(&self.writer).set_ahead(&self.maps, ahead_ms)
        {
            tracing::warn!(%error, "cannot advance the BPF program's clock to match peers; new flows get local timestamps");
        }
    }

    fn upsert(&self, records: &[Record]) -> Vec<Upserted> {
        self.follow_timestamp(records.iter().map(|record| record.created_at).max().unwrap_or_default());
        let now_ms = now_ms();
        let names = read(&self.names);
        let mut replaced = Vec::new();
        let upsert = |(record, is_merged)| {
            if is_merged { Upserted::Applied } else { self.upsert_one(&names, record, now_ms, &mut replaced) }
        };
        let upserted: Vec<_> = records.iter().zip(self.merge(&names, records, now_ms)).map(upsert).collect();
        // A claim takes this lock again.
        drop(names);
        self.claim_all(records, &upserted);
        self.maps.invalidate_microflows(&replaced);
        upserted
    }

    fn remove(&self, key: &FlowKey, created_at: u64, min_idle: Duration) -> bool {
        let seen_ms = now_ms().saturating_sub(min_idle.as_millis() as u64);
        self.maps.apply.make(&[FlowChange { created_at, seen_ms, ..FlowChange::new(change::REMOVE, key) }])
            == [true]
    }

    fn stamp(&self, key: &FlowKey, created_at: u64) -> bool {
        self.maps.apply.make(&[FlowChange { created_at, ..FlowChange::new(change::STAMP, key) }]) == [true]
    }

    fn remove_versions(&self, flows: &[(FlowVersion, Duration)]) -> Vec<bool> {
        self.remove_idle(change::REMOVE_VERSION, flows)
    }

    fn protect(&self, versions: &[FlowVersion]) {
        let change = |version| of_version(change::PROTECT, version);
        self.maps.apply.make(&versions.iter().map(change).collect::<Vec<_>>());
    }

    fn set_stale(&self, keys: &[FlowKey], stale: bool) {
        let changes: Vec<FlowChange> = keys
            .iter()
            .map(|key| FlowChange { update: u32::from(stale), ..FlowChange::new(change::STALE, key) })
            .collect();
        self.maps.apply.make(&changes);
    }

    fn forget_blocks(&self, keys: &[FlowKey]) {
        self.maps
            .apply
            .make(&keys.iter().map(|key| FlowChange::new(change::FORGET_BLOCK, key)).collect::<Vec<_>>());
    }

    fn touch(&self, flows: &[(FlowKey, u32)]) {
        let now_ms = now_ms();
        let changes: Vec<FlowChange> = flows
            .iter()
            .map(|(key, idle_ms)| FlowChange {
                seen_ms: now_ms.saturating_sub(u64::from(*idle_ms)),
                ..FlowChange::new(change::TOUCH, key)
            })
            .collect();
        self.maps.apply.make(&changes);
    }

    fn upsert_cache(&self, records: &[Record]) {
        if !self.caching.load(Ordering::Relaxed) {
            if !self.installed.load(Ordering::Relaxed) {
                // The adopted forwarding plan, which has the flow cache disabled, stays active until this process
                // installs its first.
                return;
            }
            self.caching.store(true, Ordering::Relaxed);
            if let Err(error) = self.write() {
                tracing::error!(%error, "cannot enable the flow cache in the BPF program");
                self.caching.store(false, Ordering::Relaxed);
                return;
            }
        }
        let now_ms = now_ms();
        let names = read(&self.names);
        let mut replaced = Vec::new();
        for record in records {
            let Some(backend) = names.number(&record.backend) else { continue };
            if self.maps.entry(&record.key).is_some() {
                continue;
            }
            let current = self.maps.cache.get(&record.key).ok().flatten();
            if current.is_none_or(|current| is_replaced(&current, names.name(current.backend), record)) {
                let entry = entry_of(record, backend, now_ms);
                let _ = self.maps.filter.with_key(&record.key, || self.maps.cache.put(&record.key, &entry));
                replaced.extend(current.filter(|old| invalidates_microflow(old, &entry)).map(|_| record.key));
            }
        }
        self.maps.invalidate_microflows(&replaced);
    }

    fn fill_cache(&self, fills: &[(Record, u16)]) {
        let mut replaced = Vec::new();
        let now_ms = now_ms();
        let names = read(&self.names);
        for (record, token) in fills {
            let Some(backend) = names.number(&record.backend) else { continue };
            let known = self.maps.cache.get(&record.key).ok().flatten();
            if known.is_some_and(|entry| entry.token == *token) {
                let entry = FlowEntry { token: *token, ..entry_of(record, backend, now_ms) };
                // If a SYN has removed the entry in the meantime, it must not be recreated.
                let _ = self.maps.cache.table.replace(&record.key, &entry);
                replaced.extend(known.filter(|old| invalidates_microflow(old, &entry)).map(|_| record.key));
            }
        }
        self.maps.invalidate_microflows(&replaced);
    }

    fn remove_cache(&self, keys: &[FlowKey]) {
        for key in keys {
            self.maps.delete(Kind::Cached, key);
        }
        self.maps.invalidate_microflows(keys);
    }

    fn cached(&self) -> Vec<Record> {
        self.records_of(&self.cache_entries())
    }

    fn flush_cache(&self) -> Vec<Record> {
        let found = self.cache_entries();
        let keys: Vec<FlowKey> = found.keys().copied().collect();
        self.remove_cache(&keys);
        self.records_of(&found)
    }

    fn referenced_backends(&self) -> HashSet<BackendId> {
        self.backends_in_entries()
    }

    fn get(&self, key: &FlowKey) -> Option<Record> {
        let names = read(&self.names);
        let (entry, _) = self.maps.entry(key)?;
        self.record(&names, key, &entry, now_ms())
    }

    fn visit(&self, rows: &RowSet, visitor: &mut dyn FnMut(&Record)) {
        let plan = self.engine.plan();
        let is_wanted = |Record { key, created_at, .. }: &Record| {
            matches!(rows, RowSet::All)
                || rows.contains(plan.plan.row_function.row_of(
                    key,
                    flow_hash(plan.plan.seed, key),
                    *created_at as u8,
                ))
        };
        // Each slice takes the lock of the backends' names again, so a long walk does not hold up a new plan.
        let mut next = Some(ScanCursor::default());
        while let Some(cursor) = next {
            next = self.visit_slice(cursor, &mut |record| {
                if is_wanted(record) {
                    visitor(record);
                }
            });
        }
    }

    fn visit_slice(&self, cursor: ScanCursor, visitor: &mut dyn FnMut(&Record)) -> Option<ScanCursor> {
        let mut tables = self.maps.tables().into_iter().filter(|(kind, _)| *kind != Kind::Cached);
        let (_, table) = tables.nth(cursor.part)?;
        let (names, now_ms) = (read(&self.names), now_ms());
        let mut walk = Walk::at(cursor.position);
        let has_more = table.next_batch(&mut walk, &mut |key, entry| {
            if let Some(record) = self.record(&names, key, entry, now_ms) {
                visitor(&record);
            }
        });
        match has_more.inspect_err(|error| tracing::error!(%error, "cannot read the flow table")) {
            Ok(true) => Some(ScanCursor { position: walk.position(), ..cursor }),
            _ => Some(ScanCursor { part: cursor.part + 1, position: None }),
        }
    }

    fn visit_fullest(&self, cursor: ScanCursor, visitor: &mut dyn FnMut(&Record)) -> Option<ScanCursor> {
        // The first two parts are the tables of IPv4 and IPv6. They have the same size, so a position is valid in both.
        let [ipv4, ipv6] = self.maps.flow_counts();
        let part = usize::from(ipv6 > ipv4);
        self.visit_slice(ScanCursor { part, ..cursor }, visitor).filter(|next| next.part == part)
    }

    fn half_open(&self) -> Vec<Record> {
        self.read_half_open_table(|entry| !entry.is_young())
    }

    fn young(&self) -> Vec<Record> {
        self.read_half_open_table(FlowEntry::is_young)
    }

    fn release_young(&self, versions: &[FlowVersion]) -> usize {
        // Most flows have ended by now. The mapped table shows that without a system call.
        let entries = self.maps.half_open.table.get_all(versions.iter().map(|(key, ..)| key));
        let unchanged = versions.iter().zip(entries).filter(|((_, created_at, update), entry)| {
            entry.is_some_and(|entry| entry.is_young_version(*created_at, *update))
        });
        let changes: Vec<FlowChange> =
            unchanged.map(|(version, _)| of_version(change::RELEASE, version)).collect();
        self.maps.apply.make(&changes).into_iter().filter(|made| *made).count()
    }

    fn excess(&self) -> usize {
        // Each address family has a table of this capacity.
        let threshold = eviction_threshold(self.limits.flows);
        self.maps.flow_counts().iter().map(|count| count.saturating_sub(threshold)).sum()
    }
}
