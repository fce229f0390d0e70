//! The [`Forwarder`] and [`FlowTable`] implementations, which the rest of the daemon calls.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use phalanx_flow::syn_flood::SynMeter;
use phalanx_flow::{
    BackendId, FlowEntry, FlowEvent, FlowFlags, FlowKey, MemberId, MemberSlot, Record, Requester, flow_hash,
};
use phalanx_forwarder::engine::FlowSnapshot;
use phalanx_forwarder::engine::entry::{entry_of, invalidates_microflow, is_replaced, is_visible, record_of};
use phalanx_forwarder::{
    Counters, Draft, Drop as Reason, FlowTable, Forwarder, InstallError, InterfaceFault, NextHops, Plan,
    RowSet, SendError, SlowInterface, Totals, Upserted, rewrite,
};

use crate::abi::{self, Change, change};
use crate::event_ring::kind_of;
use crate::flow_tables::AnyFlows as _;
use crate::map_syscalls::Map;
use crate::maps::{Kind, now_ms};
use crate::writer::Names;
use crate::{XdpForwarder, check_limits, lock, read};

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
                if current.flags.has(FlowFlags::STALE) {
                    // The sender treats this member as an owner or backup and has no newer record, so the local one is
                    // up to date.
                    self.set_stale(&[record.key], false);
                }
                return Upserted::Stale;
            }
            entry.last_seen_ms = entry.last_seen_ms.max(current.last_seen_ms);
            if entry.created_at == current.created_at {
                entry.last_passed_ms = current.last_passed_ms;
            }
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

    fn records_of(&self, entries: &HashMap<FlowKey, FlowEntry>) -> Vec<Record> {
        let now_ms = now_ms();
        let names = read(&self.names);
        entries.iter().filter_map(|(key, entry)| self.record(&names, key, entry, now_ms)).collect()
    }

    /// Queries on which interfaces the program can transmit. Returns true if the answer has changed.
    fn refresh_egresses(&self) -> bool {
        let Some(egresses) = lock(&self.attached).as_mut().map(|attached| attached.interfaces.egresses())
        else {
            return false;
        };
        let mut known = lock(&self.egresses);
        let changed = *known != egresses;
        *known = egresses;
        changed
    }

    /// Rewrites the active forwarding plan with the current next hops and interfaces.
    fn rewrite_plan(&self) {
        if let Err(error) = self.write() {
            tracing::error!(%error, "cannot write next hops to the BPF maps");
        }
    }
}

impl FlowTable for XdpForwarder {
    fn timestamp(&self) -> u64 {
        self.engine.timestamp()
    }

    fn follow_timestamp(&self, created_at: u64) {
        if let Some(ahead_ms) = self.engine.follow_timestamp(created_at)
            && let Err(error) = lock(&self.writer).set_ahead(&self.maps, ahead_ms)
        {
            tracing::warn!(%error, "cannot advance the XDP program's clock to match peers; new flows get local timestamps");
        }
    }

    fn upsert(&self, records: &[Record]) -> Vec<Upserted> {
        self.follow_timestamp(records.iter().map(|record| record.created_at).max().unwrap_or_default());
        let now_ms = now_ms();
        let names = read(&self.names);
        let mut replaced = Vec::new();
        let upserted =
            records.iter().map(|record| self.upsert_one(&names, record, now_ms, &mut replaced)).collect();
        self.maps.invalidate_microflows(&replaced);
        upserted
    }

    fn remove(&self, key: &FlowKey, created_at: u64, min_idle: Duration) -> bool {
        let seen_ms = now_ms().saturating_sub(min_idle.as_millis() as u64);
        self.maps.apply.make(&[Change { created_at, seen_ms, ..Change::new(change::REMOVE, key) }]) == [true]
    }

    fn stamp(&self, key: &FlowKey, created_at: u64) -> bool {
        self.maps.apply.make(&[Change { created_at, ..Change::new(change::STAMP, key) }]) == [true]
    }

    fn protect(&self, key: &FlowKey, created_at: u64, update: u32) {
        self.maps.apply.make(&[Change { update, created_at, ..Change::new(change::PROTECT, key) }]);
    }

    fn set_stale(&self, keys: &[FlowKey], stale: bool) {
        let changes: Vec<Change> = keys
            .iter()
            .map(|key| Change { update: u32::from(stale), ..Change::new(change::STALE, key) })
            .collect();
        self.maps.apply.make(&changes);
    }

    fn touch(&self, flows: &[(FlowKey, u32)]) {
        let now_ms = now_ms();
        let changes: Vec<Change> = flows
            .iter()
            .map(|(key, idle_ms)| Change {
                seen_ms: now_ms.saturating_sub(u64::from(*idle_ms)),
                ..Change::new(change::TOUCH, key)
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
                tracing::error!(%error, "cannot enable the flow cache in the XDP program");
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
                let _ = self.maps.cache.put(&record.key, &entry);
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
        let (entry, _) = self.maps.entry(key).filter(|(entry, _)| is_visible(entry))?;
        self.record(&names, key, &entry, now_ms())
    }

    fn visit(&self, rows: &RowSet, visitor: &mut dyn FnMut(&Record)) {
        let plan = self.engine.plan();
        let names = read(&self.names);
        let now_ms = now_ms();
        for (_, table) in self.maps.tables().into_iter().filter(|(kind, _)| *kind != Kind::Cached) {
            let read = table.each(&mut |key, entry| {
                let row = plan.plan.row_function.row_of(
                    key,
                    flow_hash(plan.plan.seed, key),
                    entry.created_at as u8,
                );
                if is_visible(entry)
                    && rows.contains(row)
                    && let Some(record) = self.record(&names, key, entry, now_ms)
                {
                    visitor(&record);
                }
            });
            if let Err(error) = read {
                tracing::error!(%error, "cannot read the flow table");
            }
        }
    }
}

impl Forwarder for XdpForwarder {
    fn prepare(&self, draft: &Draft) {
        self.prepare_slots(draft);
    }

    fn install(&self, plan: Plan) -> Result<(), InstallError> {
        if plan.members.len() > abi::MAX_MEMBERS as usize {
            return Err(InstallError::Inconsistent(format!("more than {} members", abi::MAX_MEMBERS)));
        }
        check_limits(&plan)?;
        if plan.services.len() > self.engine.plan().plan.services.len()
            || !self.installed.load(Ordering::Relaxed)
        {
            self.ensure_slot_room(plan.services.len())?;
        }
        // Hold the lock until the engine has the forwarding plan too, so that no other thread rewrites the previous one.
        let mut writer = lock(&self.writer);
        self.engine.install_with(plan, |plan, next_hops| self.write_plan(&mut writer, plan, next_hops))?;
        self.installed.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn set_next_hops(&self, next_hops: NextHops) {
        let hops = &self.adopted_hops;
        let hops_expired = now_ms() >= hops.until_ms && !hops.abandoned.swap(true, Ordering::Relaxed);
        // The daemon calls this again whenever a link changes.
        let macs_changed = lock(&self.links).refresh();
        let outdated = lock(&self.egresses).are_outdated(&next_hops);
        let egresses_changed = outdated && self.refresh_egresses();
        if !hops_expired && !macs_changed && !egresses_changed && *self.engine.next_hops() == next_hops {
            return;
        }
        self.engine.set_next_hops(next_hops);
        self.rewrite_plan();
    }

    fn follow_interfaces(&self) -> Vec<InterfaceFault> {
        // The program must know a new interface's MAC address before it receives packets there.
        let macs_changed = lock(&self.links).refresh();
        // An adopted forwarding plan stays active until this process installs its first.
        let installed = self.installed.load(Ordering::Relaxed);
        if macs_changed && installed {
            self.rewrite_plan();
        }
        let mut faults = lock(&self.attached).as_mut().map_or_else(Vec::new, |attached| {
            let faults = attached.interfaces.follow();
            attached.renew_pins();
            faults
        });
        if self.refresh_egresses() && installed {
            self.rewrite_plan();
        }
        for overflowing in lock(&self.links).overflowing() {
            if faults.iter().all(|known| known.interface != overflowing.interface) {
                faults.push(overflowing);
            }
        }
        faults
    }

    fn slow_interfaces(&self) -> Vec<SlowInterface> {
        let (egresses, next_hops) = (lock(&self.egresses).clone(), self.engine.next_hops());
        let mut attached = lock(&self.attached);
        attached.as_mut().map_or_else(Vec::new, |attached| attached.interfaces.slow(&egresses, &next_hops))
    }

    fn renew_lease(&self, term: Duration) {
        extend(&self.maps.lease, term);
    }

    fn set_lease_grace(&self, term: Duration) {
        extend(&self.maps.lease_grace, term);
    }

    fn set_syn_flood_rate(&self, per_second: u32) {
        if let Err(error) = self.maps.syn_meter.put(&0, &SynMeter::new(per_second)) {
            tracing::error!(%error, "cannot set the SYN flood rate in the XDP program; the previous rate stays in force");
        }
    }

    fn save_checkpoint(&self, checkpoint: &[u8]) {
        if let Some(kept) = &self.checkpoint
            && let Err(error) = kept.write(checkpoint)
        {
            tracing::error!(%error, "cannot save checkpoint; a restarted daemon will not resume with these flows");
        }
    }

    fn read(&self, key: &FlowKey) -> FlowSnapshot {
        self.snapshot(key)
    }

    fn poll_events(&self, events: &mut Vec<FlowEvent>, limit: usize) -> bool {
        let before = events.len();
        self.find_expired(events);
        let names = read(&self.names);
        let mut reader = lock(&self.events);
        let now_ms = now_ms();
        while events.len() - before < limit {
            let Some(event) = reader.next(&mut lock(&self.echoes)) else { return false };
            if let (Some(kind), Some(record)) =
                (kind_of(event.kind), self.record(&names, &event.key, &event.entry, now_ms))
            {
                let requester = Requester { member: MemberId(event.requester), token: event.token };
                events.push(FlowEvent { kind, urgent: event.urgent != 0, record, requester });
            }
        }
        true
    }

    fn send_echo(&self, to: MemberSlot, token: u64) -> Result<(), SendError> {
        let frame = rewrite::echo_frame(&self.engine.batch(), to, token)?;
        Ok(self.frames.send(frame.interface, &frame.bytes)?)
    }

    fn poll_echoes(&self, tokens: &mut Vec<u64>) {
        let mut reader = lock(&self.events);
        let mut echoes = lock(&self.echoes);
        reader.find_echoes(&mut echoes);
        tokens.append(&mut echoes);
    }

    fn send_probe(&self, backend: &BackendId, ip_packet: &[u8]) -> Result<(), SendError> {
        let frame = rewrite::probe_frame(&self.engine.batch(), backend, ip_packet)?;
        Ok(self.frames.send(frame.interface, &frame.bytes)?)
    }

    /// There is no backlog, because the kernel processes each packet on arrival.
    fn discard_backlog(&self) {}

    /// The program cannot stall, because it runs for each packet. Echoes between members show whether packets arrive.
    fn idle_for(&self) -> Duration {
        Duration::ZERO
    }

    fn traffic(&self) -> Totals {
        let names = read(&self.names);
        let mut traffic = match lock(&self.maps.stats).read(names.all()) {
            Ok(totals) => totals.clone(),
            Err(error) => {
                tracing::error!(%error, "cannot read per-backend traffic counters");
                Totals::default()
            }
        };
        // Add the packets that the daemon sent for the program.
        traffic.add_all(&self.engine.traffic());
        traffic
    }

    fn counters(&self) -> Counters {
        let mut counters = self.engine.read_counters();
        for cpu in self.maps.counters.per_cpu(self.cpus).unwrap_or_default() {
            for (sum, value) in counters.outcomes.iter_mut().zip(cpu.outcomes) {
                *sum += value;
            }
            for (sum, value) in counters.drops.iter_mut().zip(cpu.drops) {
                *sum += value;
            }
            counters.handoffs_in += cpu.handoffs_in;
            counters.handoffs_cross_site += cpu.outcomes[abi::HANDOFFS_REMOTE];
            counters.table_full += cpu.table_full;
            counters.events_lost += cpu.events_lost;
            counters.fib_lookups += cpu.fib_lookups;
            counters.other_host += cpu.other_host;
            counters.punted += cpu.punted;
            counters.half_open_evicted += cpu.half_open_evicted;
            counters.drops[Reason::RingFull as usize] += cpu.punts_lost;
            counters.drops[Reason::Transmit as usize] += cpu.faults;
        }
        let syns = self.maps.cpu_syns.per_cpu(self.cpus).unwrap_or_default();
        counters.syns_unrecorded += syns.iter().map(|cpu| cpu.unrecorded).sum::<u64>();
        counters.table_full += self.table_full.load(Ordering::Relaxed);
        let counted = self.counted();
        counters.flows = counted.flows;
        counters.half_open = counted.half_open;
        counters.cached = counted.cached;
        counters
    }
}

/// Sets the deadline in `until` to `term` from now. A zero `term` ends it immediately.
fn extend(until: &Map<u32, u64>, term: Duration) {
    let until_ms = if term.is_zero() { 0 } else { now_ms() + term.as_millis() as u64 };
    if let Err(error) = until.put(&0, &until_ms) {
        tracing::error!(%error, "cannot renew the lease in the XDP program");
    }
}
