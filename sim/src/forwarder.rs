//! A forwarder in virtual time. It runs the real forwarder engine on parsed packets, without packet bytes.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use phalanx_flow::decide::Decision;
use phalanx_flow::encap::BareSegment;
use phalanx_flow::member::Liveness;
use phalanx_flow::packet::Packet;
use phalanx_flow::{
    Arrival, BackendId, FlowEvent, FlowEventKind, FlowFlags, FlowKey, FlowState, MemberId, MemberSlot, Record,
};
use phalanx_forwarder::engine::entry::invalidates_microflow;
use phalanx_forwarder::engine::{Clock, CompiledPlan, Engine, FlowSnapshot, SourceIndex as _, TableLimits};
use phalanx_forwarder::{
    Counters, FlowTable, FlowVersion, Forwarder, InstallError, NextHops, Plan, RowSet, ScanCursor, SendError,
    Upserted,
};

use crate::faults::{Fault, decision};
use crate::microflow_cache::MicroflowCache;

/// The forwarder of a simulated member.
pub struct SimForwarder {
    engine: Engine,
    local: MemberId,
    fault: Option<Fault>,
    elapsed_ms: Arc<AtomicU64>,
    /// The value of `elapsed_ms` when the run starts.
    lead_ms: u64,
    microflow_cache: MicroflowCache,
    installs: AtomicU64,
    /// A copy of the flow cache, for [`Fault::CacheUsedForSyn`].
    cached: Mutex<std::collections::BTreeMap<FlowKey, BackendId>>,
    sent: Mutex<Vec<Sent>>,
}

/// A packet that the daemon has sent through its forwarder.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sent {
    /// A segment from a VIP.
    ToClient(BareSegment),
    /// A probe with this sequence number.
    ToServer(Record, u32),
    /// The flow's SYN with this sequence number, again.
    Syn(FlowKey, u32),
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SimForwarder {
    /// Creates a forwarder with empty flow tables and its clock at `lead_ms`.
    pub(crate) fn new(
        local: MemberId,
        plan: Plan,
        limits: TableLimits,
        fault: Option<Fault>,
        wall_ms: u64,
        lead_ms: u64,
    ) -> Result<Self, InstallError> {
        let elapsed_ms = Arc::new(AtomicU64::new(lead_ms));
        let engine = Engine::with_clock(plan, limits, Clock::Manual(Arc::clone(&elapsed_ms)))?;
        engine.set_wall_ms(wall_ms - lead_ms);
        Ok(Self {
            engine,
            local,
            fault: fault.filter(|fault| fault.concerns(local)),
            elapsed_ms,
            lead_ms,
            microflow_cache: MicroflowCache::new(fault == Some(Fault::IndexNeverEnds)),
            installs: AtomicU64::new(0),
            cached: Mutex::default(),
            sent: Mutex::default(),
        })
    }

    /// Sets the forwarder's clock.
    pub(crate) fn set_elapsed(&self, elapsed: Duration) {
        self.elapsed_ms.store(self.lead_ms + elapsed.as_millis() as u64, Ordering::Relaxed);
    }

    /// Decides on one packet and updates the flow tables.
    pub(crate) fn decide(&self, packet: &Packet, arrival: &Arrival) -> Decision {
        let mut arrival = *arrival;
        decision::corrupt_arrival(self.fault, &mut arrival);
        let packet = &decision::corrupt_packet(self.fault, &self.engine, packet);
        decision::decide_with_fault(self.fault, &self.engine, packet, &arrival, |arrival| {
            self.microflow_cache.decide(&self.engine, packet, arrival)
        })
    }

    /// Evicts the flow's record if it is half-open, as a SYN flood would.
    pub(crate) fn evict_half_open(&self, key: &FlowKey) {
        if self.engine.get(key).is_some_and(|record| record.state == FlowState::HalfOpen) {
            self.engine.remove(key, 0, Duration::ZERO);
            self.engine.counters.half_open_evicted.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Runs `change`, and evicts the flow from the microflow cache if it has ended or has another backend.
    fn change_cache(&self, key: &FlowKey, change: impl FnOnce()) {
        let cached = || self.engine.snapshot(key).cached;
        let before = cached();
        change();
        if before.zip(cached()).is_some_and(|(old, new)| invalidates_microflow(&old, &new)) {
            self.microflow_cache.forget(&self.engine, key);
        }
    }

    /// Returns a cached flow's backend if [`Fault::CacheUsedForSyn`] is planted.
    pub(crate) fn cached_for_syn(&self, key: &FlowKey) -> Option<BackendId> {
        (self.fault == Some(Fault::CacheUsedForSyn)).then(|| lock(&self.cached).get(key).copied()).flatten()
    }

    /// Takes the packets that the daemon has sent since the last call.
    pub(crate) fn take_sent(&self) -> Vec<Sent> {
        std::mem::take(&mut lock(&self.sent))
    }

    /// Returns the installed forwarding plan.
    pub fn plan(&self) -> Arc<CompiledPlan> {
        self.engine.plan()
    }

    /// Returns true if the member has a lease.
    pub fn is_leased(&self) -> bool {
        self.engine.is_leased()
    }

    /// Returns all records, sorted by key.
    pub fn flows(&self) -> Vec<Record> {
        let mut flows = Vec::new();
        self.engine.visit(&RowSet::All, &mut |record| flows.push(*record));
        flows.sort_unstable_by_key(|record| record.key);
        flows
    }

    /// Drops the reply entries of TCP backends that are in no hash slot, which are the removed and the dead ones.
    fn drop_removed_nat_replies(plan: &mut Plan) {
        let indexes = plan.services.iter().flat_map(|service| service.slots.backends());
        let used: HashSet<_> =
            indexes.filter_map(|index| Some(plan.backends.get(index.0 as usize)?.id.ip())).collect();
        let kept = plan.nat_replies.iter().filter(|entry| {
            entry.service.protocol != phalanx_flow::key::TCP || used.contains(&entry.backend.ip())
        });
        plan.nat_replies = kept.copied().collect();
    }

    fn swap_ranks(plan: &mut Plan) {
        let ids: Vec<u32> = plan.members.iter().map(|member| member.id.0).collect();
        let id = |slot: MemberSlot| ids.get(usize::from(slot.0)).copied();
        let mut rows = plan.rows.to_vec();
        for row in &mut rows {
            let [first, second, _] = row.ranks;
            if let (Some(a), Some(b)) = (id(first), id(second))
                && (a ^ b) % 2 == 1
            {
                row.ranks.swap(0, 1);
            }
        }
        plan.rows = rows.into();
    }
}

impl FlowTable for SimForwarder {
    fn timestamp(&self) -> u64 {
        self.engine.timestamp()
    }

    fn follow_timestamp(&self, created_at: u64) {
        self.engine.follow_timestamp(created_at);
    }

    fn upsert(&self, records: &[Record]) -> Vec<Upserted> {
        match self.fault {
            Some(Fault::RecoveredOverwrites) => {
                for record in records.iter().filter(|record| record.flags.has(FlowFlags::RECOVERED)) {
                    self.engine.remove(&record.key, 0, Duration::ZERO);
                }
                self.engine.upsert(records)
            }
            Some(Fault::SourceNotClaimed) => {
                let plan = self.engine.plan();
                let mut sources: Vec<_> =
                    records.iter().filter_map(|record| plan.source_key(record)).collect();
                sources.retain(|source| self.engine.indexed(source).is_none());
                let upserted = self.engine.upsert(records);
                for source in &sources {
                    self.engine.take_indexed(source);
                }
                upserted
            }
            Some(Fault::BackendRecomputed) => {
                let plan = self.engine.plan();
                let mut records = records.to_vec();
                for record in &mut records {
                    if let Some(service) = plan.service_of(&record.key)
                        && let Some(backend) =
                            plan.backend(service.slots.get(service.slot(plan.plan.seed, &record.key)))
                    {
                        record.backend = backend.id;
                    }
                }
                self.engine.upsert(&records)
            }
            _ => {
                let before: Vec<FlowSnapshot> =
                    records.iter().map(|record| self.engine.snapshot(&record.key)).collect();
                let upserted = self.engine.upsert(records);
                for (record, before) in records.iter().zip(before) {
                    let entries = before.flow.zip(self.engine.snapshot(&record.key).flow);
                    if before.cached.is_some()
                        || entries.is_some_and(|(old, new)| invalidates_microflow(&old, &new))
                    {
                        self.microflow_cache.forget(&self.engine, &record.key);
                    }
                }
                upserted
            }
        }
    }

    fn remove(&self, key: &FlowKey, created_at: u64, min_idle: Duration) -> bool {
        // Both a previous holder's sweep and a peer's notice of a flow's end remove records without a minimum idle
        // time. The row distinguishes the two.
        if self.fault == Some(Fault::FormerKept) && min_idle.is_zero() && !self.holds(key) {
            return false;
        }
        let removed = self.engine.remove(key, created_at, min_idle);
        if removed {
            self.microflow_cache.forget(&self.engine, key);
        }
        removed
    }

    fn referenced_backends(&self) -> HashSet<BackendId> {
        self.engine.referenced_backends()
    }

    fn stamp(&self, key: &FlowKey, created_at: u64) -> bool {
        self.engine.stamp(key, created_at)
    }

    fn protect(&self, versions: &[FlowVersion]) {
        self.engine.protect(versions);
    }

    fn set_stale(&self, keys: &[FlowKey], former: bool) {
        if !former || self.fault != Some(Fault::AbsenceIgnored) {
            self.engine.set_stale(keys, former);
        }
    }

    fn forget_blocks(&self, keys: &[FlowKey]) {
        self.engine.forget_blocks(keys);
    }

    fn touch(&self, flows: &[(FlowKey, u32)]) {
        self.engine.touch(flows);
    }

    fn upsert_cache(&self, records: &[Record]) {
        if self.fault == Some(Fault::CacheUsedForSyn) {
            lock(&self.cached).extend(records.iter().map(|record| (record.key, record.backend)));
        }
        for record in records {
            self.change_cache(&record.key, || self.engine.upsert_cache(&[*record]));
        }
    }

    fn remove_cache(&self, keys: &[FlowKey]) {
        self.engine.remove_cache(keys);
        for key in keys {
            self.microflow_cache.forget(&self.engine, key);
        }
    }

    fn fill_cache(&self, fills: &[(Record, u16)]) {
        for fill in fills {
            self.change_cache(&fill.0.key, || self.engine.fill_cache(&[*fill]));
        }
    }

    fn cached(&self) -> Vec<Record> {
        if self.fault == Some(Fault::NotInherited) { Vec::new() } else { self.engine.cached() }
    }

    fn flush_cache(&self) -> Vec<Record> {
        let flushed = self.engine.flush_cache();
        for record in &flushed {
            self.microflow_cache.forget(&self.engine, &record.key);
        }
        flushed
    }

    fn get(&self, key: &FlowKey) -> Option<Record> {
        self.engine.get(key)
    }

    fn visit(&self, rows: &RowSet, show: &mut dyn FnMut(&Record)) {
        self.engine.visit(rows, show);
    }

    fn visit_slice(&self, cursor: ScanCursor, visitor: &mut dyn FnMut(&Record)) -> Option<ScanCursor> {
        self.engine.visit_slice(cursor, visitor)
    }

    fn visit_fullest(&self, cursor: ScanCursor, visitor: &mut dyn FnMut(&Record)) -> Option<ScanCursor> {
        self.engine.visit_slice(cursor, &mut |record| {
            if self.fault != Some(Fault::OnlyDormantEvicted) || record.is_dormant() {
                visitor(record);
            }
        })
    }

    fn half_open(&self) -> Vec<Record> {
        self.engine.half_open()
    }

    fn young(&self) -> Vec<Record> {
        self.engine.young()
    }

    fn release_young(&self, versions: &[FlowVersion]) -> usize {
        self.engine.release_young(versions)
    }

    fn excess(&self) -> usize {
        self.engine.excess()
    }
}

impl Forwarder for SimForwarder {
    fn install(&self, mut plan: Plan) -> Result<(), InstallError> {
        let installs = self.installs.fetch_add(1, Ordering::Relaxed);
        match self.fault {
            Some(Fault::WrongTieBreak) => Self::swap_ranks(&mut plan),
            Some(Fault::EarlierSlotsIgnored) => {
                plan.services.iter_mut().for_each(|service| service.earlier = None)
            }
            Some(Fault::SuspicionStaysNew) => plan.has_new_suspect = true,
            Some(Fault::SiteSuspicionIgnored) => {
                for service in &mut plan.services {
                    service.earlier.take_if(|slots| slots.is_empty());
                }
            }
            Some(Fault::FailureIgnored) => {
                plan.services.iter_mut().for_each(|service| service.closed = Arc::default())
            }
            Some(Fault::DormantDropped) => {
                plan.services.iter_mut().for_each(|service| service.dormant = Duration::ZERO)
            }
            Some(Fault::ServersIgnored) => plan.is_settled = false,
            Some(Fault::RepliesUnchecked) => plan.checks_replies = false,
            Some(Fault::NoWindow) => plan.previous = None,
            Some(Fault::SettledAtOnce) => {
                plan.is_settled = true;
                for member in plan.members.iter_mut().filter(|member| member.liveness == Liveness::Suspect) {
                    member.liveness = Liveness::Down;
                }
            }
            Some(Fault::NatReplyDropped) => Self::drop_removed_nat_replies(&mut plan),
            Some(Fault::AffinityIgnored) => {
                plan.services.iter_mut().for_each(|service| service.affinity = None)
            }
            // Let the cold start finish, since its first views come in quick succession.
            Some(Fault::StaleTable) if installs > 8 && self.elapsed_ms.load(Ordering::Relaxed) > 9_000 => {
                // Keep the new backends and member slots, or the engine would reject later input.
                let old = self.engine.plan();
                if plan.members.len() == old.plan.members.len() {
                    plan.rows = Arc::clone(&old.plan.rows);
                    plan.previous = None;
                }
            }
            _ => {}
        }
        self.engine.install(plan)?;
        self.microflow_cache.start_plan();
        Ok(())
    }

    fn set_next_hops(&self, next_hops: NextHops) {
        self.engine.set_next_hops(next_hops);
    }

    fn renew_lease(&self, term: Duration) {
        if self.fault == Some(Fault::NoLease) {
            return self.engine.renew_lease(Duration::from_secs(1 << 20));
        }
        self.engine.renew_lease(term);
    }

    fn set_lease_grace(&self, term: Duration) {
        self.engine.set_lease_grace(term);
    }

    fn set_syn_flood_rate(&self, per_second: u32) {
        self.engine.set_syn_flood_rate(per_second);
    }

    fn set_replicate_after(&self, age: Duration) {
        self.engine.set_replicate_after(age);
    }

    fn set_picks(&self, service: u32, picks: &[BackendId]) {
        self.engine.set_picks(service, picks);
    }

    fn picks_left(&self, service: u32) -> Option<usize> {
        self.engine.picks_left(service)
    }

    fn read(&self, key: &FlowKey) -> FlowSnapshot {
        self.engine.snapshot(key)
    }

    fn poll_events(&self, events: &mut Vec<FlowEvent>, limit: usize) -> bool {
        let has_more = self.engine.poll_events(events, limit);
        if self.fault == Some(Fault::CacheNotInvalidated) {
            for event in events.iter_mut().filter(|event| event.kind == FlowEventKind::Moved) {
                event.kind = FlowEventKind::New;
            }
        }
        if self.fault == Some(Fault::SilenceUnnoticed) {
            // The SYN itself still carries its record to the other holder.
            events.retain(|event| event.kind != FlowEventKind::New);
        }
        if self.fault == Some(Fault::ServersIgnored) {
            events.retain(|event| !event.kind.is_about_reply());
        }
        if self.fault == Some(Fault::NoSteps) {
            events.retain(|event| event.kind != FlowEventKind::StepSkipped);
        }
        let believed = match self.fault {
            Some(Fault::ResetBelieved) => Some(FlowEventKind::ServerReset),
            Some(Fault::ProbeBelieved) => Some(FlowEventKind::ServerGone),
            _ => None,
        };
        if let Some(kind) = believed {
            for event in events.iter_mut().filter(|event| event.kind == kind) {
                let reset =
                    Record { state: FlowState::Reset, update: event.record.update + 1, ..event.record };
                self.engine.upsert(&[reset]);
                *event = FlowEvent::new(FlowEventKind::Changed, reset);
            }
        }
        if self.fault == Some(Fault::SourcesNotHeld) {
            let has_ended =
                |event: &mut FlowEvent| event.kind == FlowEventKind::Expired && !event.record.state.is_live();
            for FlowEvent { record, .. } in events.extract_if(.., has_ended) {
                self.engine.remove(&record.key, record.created_at, Duration::ZERO);
            }
        }
        if self.fault == Some(Fault::SpreadFlowCached) {
            for event in events.iter_mut().filter(|event| event.kind == FlowEventKind::CacheFill) {
                event.urgent = false;
            }
        }
        has_more
    }

    fn send_echo(&self, _: MemberSlot, _: u64) -> Result<(), SendError> {
        // `World` simulates echoes itself.
        Ok(())
    }

    fn poll_ready(&self, on: phalanx_forwarder::WakeOn, waker: &std::task::Waker) -> std::task::Poll<()> {
        self.engine.poll_ready(on, waker)
    }

    fn poll_echoes(&self, _: &mut Vec<u64>) {}

    fn send_probe(&self, _: &BackendId, _: &[u8]) -> Result<(), SendError> {
        // The schedule determines backend health.
        Ok(())
    }

    fn send_to_client(&self, segment: &BareSegment) -> std::io::Result<()> {
        if self.fault != Some(Fault::ProbesLost) {
            lock(&self.sent).push(Sent::ToClient(*segment));
        }
        Ok(())
    }

    fn probe_server(&self, flow: &Record, sequence: u32) -> Result<(), SendError> {
        lock(&self.sent).push(Sent::ToServer(*flow, sequence));
        Ok(())
    }

    fn repeat_syn(&self, key: &FlowKey, sequence: u32) -> bool {
        let has_copy = self.fault != Some(Fault::SynCopyLost);
        if has_copy {
            lock(&self.sent).push(Sent::Syn(*key, sequence));
        }
        has_copy
    }

    fn discard_backlog(&self) {}

    fn idle_for(&self) -> Duration {
        Duration::ZERO
    }

    fn counters(&self) -> Counters {
        self.engine.read_counters()
    }
}

impl SimForwarder {
    fn holds(&self, key: &FlowKey) -> bool {
        let plan = self.engine.plan();
        let row = plan.plan.row_function.row_of(key, phalanx_flow::flow_hash(plan.plan.seed, key), 0);
        let ours = |rows: &Arc<[phalanx_flow::Row]>| {
            rows.get(row as usize).is_some_and(|row| {
                let member = |slot: MemberSlot| plan.member(slot).map(|member| member.id);
                member(row.owner()) == Some(self.local) || member(row.backup()) == Some(self.local)
            })
        };
        ours(&plan.plan.rows) || plan.plan.previous.as_ref().is_some_and(ours)
    }
}
