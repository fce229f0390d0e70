//! The user-space state that all forwarders share: flow table, plan, events, and the decision for one packet.
//!
//! [`Batch::decide`] neither parses nor sends. It calls [`decide_into`](phalanx_flow::decide_into) and applies the
//! decision to the flow table. [`Batch::target`] resolves the destination, and [`crate::rewrite`] builds the outgoing
//! frame.

mod backend_refs;
mod clock;
mod compiled_plan;
mod decision_snapshot;
mod delegation;
pub mod entry;
mod expiry_scan;
mod flow_operations;
mod flow_table;
mod fragment_queue;
mod huge_pages;
mod miss_rate_limit;
mod packet_batch;
mod pick_lists;
mod prefetch;
mod prefix_set;
mod rate_limiter;
mod recent_flows;
mod reply_table;
mod source_filter;
mod source_index;
mod syn_flood_guard;
#[cfg(test)]
mod tests;
mod traffic_counters;
mod unserved_clients;
mod young_flows;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use arc_swap::ArcSwap;
use clock::TimestampClock;
use entry::record_of;
use flow_table::FlowTable;
use hashbrown::HashSet;
use miss_rate_limit::MISSES_PER_SECOND;
use packet_batch::Fragments;
use phalanx_flow::key::octets;
use phalanx_flow::source_nat::SYN_COPY_BYTES;
use phalanx_flow::{FlowEntry, FlowEvent, FlowKey, Record, TIMESTAMP_MS_BITS};
use rate_limiter::RateLimiter;
use recent_flows::Recent;
pub use unserved_clients::UnservedClient;
use unserved_clients::UnservedClients;

use crate::counters::SharedCounters;
use crate::plan::{NextHops, Plan};
use crate::{Counters, Drop, InstallError, Sleeper, WakeOn};
pub use clock::{Clock, wall_ms};
pub use compiled_plan::CompiledPlan;
pub use decision_snapshot::FlowSnapshot;
pub use flow_table::GROUP;
pub use flow_table::TableLimits;
pub use fragment_queue::{HeldFrame, WaitingFrames};
pub use packet_batch::{Batch, Target};
pub use prefetch::Prefetcher;
pub use source_index::SourceIndex;

/// The capacity of the event queue. Further events are counted as lost, and the daemon's scan finds their flows.
const MAX_EVENTS: usize = 1 << 18;

/// The most echo replies that can wait for the daemon.
const MAX_ECHOES: usize = 4096;

/// The clock's initial value. It is large enough to subtract any record's 32-bit idle time.
const CLOCK_START_MS: u64 = 1 << 32;

/// The flow tables, forwarding plan and events of one member in user space.
#[derive(Debug)]
pub struct Engine {
    /// The forwarding plan and the next hops are swapped together, because the next hops use the plan's indexes.
    state: ArcSwap<State>,
    installing: Mutex<()>,
    table: FlowTable,
    sources: source_index::SourceShards,
    syns: Mutex<Recent<[u8; SYN_COPY_BYTES]>>,
    /// When each lost flow was last reset.
    lost: Mutex<Recent<u64>>,
    unrouted: Mutex<Recent<()>>,
    unserved: UnservedClients,
    fragments: Mutex<Fragments>,
    pub(crate) held: Mutex<WaitingFrames>,
    events: Mutex<VecDeque<FlowEvent>>,
    /// It is locked after `events`.
    sleeper: Mutex<Sleeper>,
    echoes: Mutex<Vec<u64>>,
    clock: Clock,
    timestamps: TimestampClock,
    lease_until_ms: AtomicU64,
    lease_grace_until_ms: AtomicU64,
    lease_term_ms: AtomicU64,
    replicate_after_ms: AtomicU32,
    icmp_limiter: RateLimiter,
    miss_limiter: RateLimiter,
    syn_meter: syn_flood_guard::Meter,
    next_identification: AtomicU64,
    traffic: traffic_counters::TrafficCounters,
    /// The counters. The forwarder adds the events that only it sees, such as a full ring.
    pub counters: SharedCounters,
}

#[derive(Debug)]
struct State {
    plan: Arc<CompiledPlan>,
    next_hops: Arc<NextHops>,
    /// [`Plan::cluster_addresses`].
    cluster_addresses: HashSet<[u8; 16]>,
    /// [`Plan::shared_vips`].
    shared_vips: HashSet<[u8; 16]>,
}

impl State {
    fn new(plan: Arc<CompiledPlan>, next_hops: NextHops) -> Arc<Self> {
        let cluster_addresses =
            plan.plan.cluster_addresses(&next_hops).map(|address| octets(address).0).collect();
        let shared_vips = plan.plan.shared_vips(&next_hops).into_iter().map(|vip| octets(vip).0).collect();
        Arc::new(Self { plan, next_hops: Arc::new(next_hops), cluster_addresses, shared_vips })
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The rate limit of ICMP errors (RFC 1812 §4.3.2.8, RFC 4443 §2.4 f).
const ERRORS_PER_SECOND: u32 = 1_000;

impl Engine {
    /// Creates a forwarding engine for `plan`, with empty flow tables and no lease.
    pub fn new(plan: Plan, limits: TableLimits) -> Result<Self, InstallError> {
        Self::with_clock(plan, limits, Clock::started_now())
    }

    /// Like [`Self::new`], but with the given clock.
    pub fn with_clock(plan: Plan, limits: TableLimits, clock: Clock) -> Result<Self, InstallError> {
        Ok(Self {
            state: ArcSwap::new(State::new(Arc::new(CompiledPlan::new(plan)?), NextHops::default())),
            installing: Mutex::default(),
            table: FlowTable::new(limits),
            sources: source_index::SourceShards::new(),
            syns: Mutex::default(),
            lost: Mutex::default(),
            unrouted: Mutex::default(),
            unserved: UnservedClients::default(),
            fragments: Mutex::default(),
            held: Mutex::default(),
            events: Mutex::default(),
            sleeper: Mutex::default(),
            echoes: Mutex::default(),
            clock,
            timestamps: TimestampClock::started_now(),
            lease_until_ms: AtomicU64::new(0),
            lease_grace_until_ms: AtomicU64::new(0),
            lease_term_ms: AtomicU64::new(0),
            replicate_after_ms: AtomicU32::new(0),
            icmp_limiter: RateLimiter::new(ERRORS_PER_SECOND),
            miss_limiter: RateLimiter::new(MISSES_PER_SECOND),
            syn_meter: syn_flood_guard::Meter::default(),
            next_identification: AtomicU64::new(0),
            traffic: traffic_counters::TrafficCounters::default(),
            counters: SharedCounters::default(),
        })
    }

    /// The monotonic clock of the entries, in milliseconds. It starts high enough that any idle time can be subtracted
    /// from it.
    pub fn now_ms(&self) -> u64 {
        CLOCK_START_MS + self.clock.elapsed_ms()
    }

    /// Sets the time of day at which the forwarding engine's clock started, in place of the host's. Creation times are
    /// based on it.
    pub fn set_wall_ms(&self, wall_ms: u64) {
        self.timestamps.start_at(wall_ms);
    }

    /// The creation time that a new connection would get now. See [`crate::FlowTable::timestamp`].
    pub fn timestamp(&self) -> u64 {
        self.timestamps.now_ms(self.clock.elapsed_ms()) << TIMESTAMP_MS_BITS
    }

    /// Ensures that new connections get a later creation time than `created_at`, as an `upsert` of such a record does.
    /// See [`crate::FlowTable::follow_timestamp`]. Returns the new lead over the time of day in milliseconds, if it has
    /// grown.
    pub fn follow_timestamp(&self, created_at: u64) -> Option<u64> {
        self.timestamps.follow(created_at, self.clock.elapsed_ms())
    }

    /// The forwarding plan in force.
    pub fn plan(&self) -> Arc<CompiledPlan> {
        Arc::clone(&self.state.load().plan)
    }

    /// The next hops in force.
    pub fn next_hops(&self) -> Arc<NextHops> {
        Arc::clone(&self.state.load().next_hops)
    }

    /// Installs a forwarding plan. See [`crate::Forwarder::install`].
    ///
    /// Existing entries must stay valid. The forwarding engine therefore refuses a plan that changes the seed, the row
    /// function, or the index of a backend in use.
    pub fn install(&self, plan: Plan) -> Result<(), InstallError> {
        self.install_with(plan, |_, _| Ok(()))
    }

    /// Like [`Self::install`], but calls `commit` once the forwarding plan is known to be valid, and keeps the previous
    /// plan if that fails.
    pub fn install_with(
        &self,
        plan: Plan,
        commit: impl FnOnce(&CompiledPlan, &NextHops) -> Result<(), InstallError>,
    ) -> Result<(), InstallError> {
        let _one_at_a_time = lock(&self.installing);
        let state = self.state.load_full();
        let old = &state.plan;
        if old.plan.seed != plan.seed || old.plan.row_function != plan.row_function {
            return Err(InstallError::Inconsistent(
                "the hash seed or the row function changed; they are fixed for the life of a cluster"
                    .to_owned(),
            ));
        }
        let compiled = CompiledPlan::replacing(plan, Some(old))?;
        if !self.keeps_backends(&old.plan.backends, &compiled.plan.backends) {
            return Err(InstallError::Inconsistent(
                "the index of a backend that is still in use changed".to_owned(),
            ));
        }
        // Members may have moved to other positions in the member list. Their next hops move with them until the daemon
        // sets new ones.
        let known = &state.next_hops.members;
        let members = compiled.plan.members.iter().map(|member| {
            let slot = old.slot_of(member.id);
            let same = old.member(slot).is_some_and(|before| before.address == member.address);
            if same { *known.get(usize::from(slot.0))? } else { None }
        });
        let next_hops = NextHops { members: members.collect(), ..NextHops::clone(&state.next_hops) };
        commit(&compiled, &next_hops)?;
        self.state.store(State::new(Arc::new(compiled), next_hops));
        Ok(())
    }

    /// Sets the next hops of the members and backends, by their indexes in the installed forwarding plan. See
    /// [`crate::Forwarder::set_next_hops`].
    pub fn set_next_hops(&self, next_hops: NextHops) {
        let _one_at_a_time = lock(&self.installing);
        self.state.store(State::new(self.plan(), next_hops));
    }

    /// Lets the local member own flows for `term` from now. See [`crate::Forwarder::renew_lease`].
    pub fn renew_lease(&self, term: Duration) {
        let until_ms = if term.is_zero() { 0 } else { self.now_ms() + term.as_millis() as u64 };
        self.lease_term_ms.store(term.as_millis() as u64, Ordering::Relaxed);
        self.lease_until_ms.store(until_ms, Ordering::Relaxed);
    }

    /// For `term` from now, lets the member decide without a lease where no other member can (rule 10). See
    /// [`crate::Forwarder::set_lease_grace`].
    pub fn set_lease_grace(&self, term: Duration) {
        let until_ms = if term.is_zero() { 0 } else { self.now_ms() + term.as_millis() as u64 };
        self.lease_grace_until_ms.store(until_ms, Ordering::Relaxed);
    }

    /// Whether the member may decide without a lease where no other member can (rule 10).
    pub fn in_lease_grace(&self) -> bool {
        self.now_ms() < self.lease_grace_until_ms.load(Ordering::Relaxed)
    }

    /// The term of the last lease, or zero if there was none.
    pub fn lease_term(&self) -> Duration {
        Duration::from_millis(self.lease_term_ms.load(Ordering::Relaxed))
    }

    /// Whether the rate limit allows another ICMP error. If so, the error is counted.
    pub fn may_send_error(&self) -> bool {
        self.icmp_limiter.admit(self.now_ms())
    }

    /// A new identification for an outer packet that is fragmented (RFC 6864).
    pub fn next_identification(&self) -> u32 {
        self.next_identification.fetch_add(1, Ordering::Relaxed) as u32
    }

    /// Queues the token of an echo reply for the daemon.
    pub fn push_echo(&self, token: u64) {
        let mut echoes = lock(&self.echoes);
        if echoes.len() < MAX_ECHOES {
            echoes.push(token);
        }
    }

    /// Appends the tokens of the echo replies that have arrived. See [`crate::Forwarder::poll_echoes`].
    pub fn poll_echoes(&self, tokens: &mut Vec<u64>) {
        tokens.append(&mut lock(&self.echoes));
    }

    /// Whether the member's lease (its right to act as an owner) is valid.
    pub fn is_leased(&self) -> bool {
        self.now_ms() < self.lease_until_ms.load(Ordering::Relaxed)
    }

    fn push_event(&self, event: FlowEvent) {
        let mut events = lock(&self.events);
        if events.len() >= MAX_EVENTS {
            self.counters.events_lost.fetch_add(1, Ordering::Relaxed);
        } else {
            events.push_back(event);
            lock(&self.sleeper).handle_event(event.kind);
        }
    }

    /// See [`crate::Forwarder::poll_ready`].
    pub fn poll_ready(&self, on: WakeOn, waker: &Waker) -> Poll<()> {
        let events = lock(&self.events);
        let mut sleeper = lock(&self.sleeper);
        if !sleeper.is_waiting(on, waker) {
            if events.iter().any(|event| on.includes(event.kind)) {
                return Poll::Ready(());
            }
            sleeper.wait(on, waker);
        }
        Poll::Pending
    }

    /// Appends at most `limit` pending events, and returns whether more are waiting. See
    /// [`crate::Forwarder::poll_events`].
    pub fn poll_events(&self, events: &mut Vec<FlowEvent>, limit: usize) -> bool {
        self.find_expired();
        self.scan_sources();
        let dropped = lock(&self.held).expire(self.now_ms());
        self.counters.add_drops(Drop::Fragment, dropped);
        let mut queue = lock(&self.events);
        let taken = queue.len().min(limit);
        events.extend(queue.drain(..taken));
        let has_more = !queue.is_empty();
        drop(queue);
        self.count_choices(&events[events.len() - taken..]);
        has_more
    }

    /// Reads the counters, including the gauges.
    pub fn read_counters(&self) -> Counters {
        let mut counters = self.counters.read();
        for shard in self.table.shards() {
            let (flows, half_open, cached) = shard.len();
            let dormant = shard.dormant.min(flows);
            counters.flows += (flows - dormant) as u64;
            counters.dormant += dormant as u64;
            counters.occupied += flows as u64;
            counters.half_open += half_open as u64;
            counters.cached += cached as u64;
        }
        counters
    }
}

fn record(plan: &CompiledPlan, key: &FlowKey, entry: &FlowEntry, now_ms: u64) -> Option<Record> {
    Some(record_of(key, entry, plan.backend(entry.backend)?.id, now_ms))
}
