//! What every forwarder on the host shares: tables, plan lookup, events, and the ruling on one packet.
//!
//! [`Batch::rule`] parses nothing and sends nothing: it asks [`decide_into`](phalanx_flow::decide_into) and carries the decision out on
//! the flow table; [`Batch::target`] says where the packet goes, and [`crate::rewrite`] makes it go there.

mod ahead;
mod backends;
mod clock;
mod compiled;
pub mod entry;
mod flows;
mod held;
mod pages;
mod per_second;
mod questions;
mod reading;
mod ruling;
mod table;
#[cfg(test)]
mod tests;
mod traffic;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use phalanx_flow::{FlowEntry, FlowEvent, FlowEventKind, FlowKey, Record, TIMESTAMP_MS_BITS};

use crate::counters::SharedCounters;
use crate::plan::{NextHops, Plan};
use crate::{Counters, Drop, InstallError};
pub use ahead::{Ahead, GROUP};
use clock::TimestampClock;
pub use clock::{Clock, wall_ms};
pub use compiled::CompiledPlan;
use entry::{life, record_of};
pub use held::{HeldFrame, WaitingFrames};
use per_second::PerSecond;
use questions::QUESTIONS_PER_SECOND;
pub use reading::Reading;
use ruling::Fragments;
pub use ruling::{Batch, Target};
use table::FlowTable;
pub use table::TableLimits;

/// Events that wait for the daemon at the most; what comes then is counted and found by the daemon's scan.
const MAX_EVENTS: usize = 1 << 18;

/// Tokens of hand-off echoes that wait for the daemon at the most.
const MAX_ECHOES: usize = 4096;

/// Where the clock starts: a record's idle time has 32 bits.
const CLOCK_START_MS: u64 = 1 << 32;

/// How often each share of the table is searched for expired entries, and how long the daemon has for its word on one.
const SCAN_EVERY_MS: u64 = 1_000;

/// Tables, plan and events of one member on the host.
#[derive(Debug)]
pub struct Engine {
    /// Plan and next hops change as one, because positions in the one are positions in the other.
    state: ArcSwap<State>,
    installing: Mutex<()>,
    table: FlowTable,
    fragments: Mutex<Fragments>,
    pub(crate) held: Mutex<WaitingFrames>,
    events: Mutex<VecDeque<FlowEvent>>,
    echoes: Mutex<Vec<u64>>,
    clock: Clock,
    births: TimestampClock,
    lease_until_ms: AtomicU64,
    stands_in_until_ms: AtomicU64,
    lease_term_ms: AtomicU64,
    errors_sent: PerSecond,
    questions: PerSecond,
    next_identification: AtomicU64,
    traffic: traffic::Counted,
    /// Counters; the caller adds what only it sees.
    pub counters: SharedCounters,
}

#[derive(Debug)]
struct State {
    plan: Arc<CompiledPlan>,
    next_hops: Arc<NextHops>,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// At most so many ICMP errors a second (RFC 1812 §4.3.2.8, RFC 4443 §2.4 f).
const ERRORS_PER_SECOND: u32 = 1_000;

impl Engine {
    /// An engine that carries out `plan`, with empty tables and no lease.
    pub fn new(plan: Plan, limits: TableLimits) -> Result<Self, InstallError> {
        Self::with_clock(plan, limits, Clock::started_now())
    }

    /// The same by another clock.
    pub fn with_clock(plan: Plan, limits: TableLimits, clock: Clock) -> Result<Self, InstallError> {
        Ok(Self {
            state: ArcSwap::from_pointee(State {
                plan: Arc::new(CompiledPlan::new(plan)?),
                next_hops: Arc::default(),
            }),
            installing: Mutex::default(),
            table: FlowTable::new(limits),
            fragments: Mutex::default(),
            held: Mutex::default(),
            events: Mutex::default(),
            echoes: Mutex::default(),
            clock,
            births: TimestampClock::started_now(),
            lease_until_ms: AtomicU64::new(0),
            stands_in_until_ms: AtomicU64::new(0),
            lease_term_ms: AtomicU64::new(0),
            errors_sent: PerSecond::new(ERRORS_PER_SECOND),
            questions: PerSecond::new(QUESTIONS_PER_SECOND),
            next_identification: AtomicU64::new(0),
            traffic: traffic::Counted::default(),
            counters: SharedCounters::default(),
        })
    }

    /// The clock of the engine's entries, in milliseconds; monotonic, and so far from 0 that every idle time fits behind it.
    pub fn now_ms(&self) -> u64 {
        CLOCK_START_MS + self.clock.elapsed_ms()
    }

    /// Says what time of day it was when the engine's clock began, where that is not the host's: connections are born by it.
    pub fn set_wall_ms(&self, wall_ms: u64) {
        self.births.start_at(wall_ms);
    }

    /// See [`crate::FlowTable::timestamp`].
    pub fn timestamp(&self) -> u64 {
        self.births.now_ms(self.clock.elapsed_ms()) << TIMESTAMP_MS_BITS
    }

    /// See [`crate::FlowTable::follow_timestamp`]. So many milliseconds births are ahead of the time of day from now on, if they were less before.
    pub fn follow_timestamp(&self, created_at: u64) -> Option<u64> {
        self.births.follow(created_at, self.clock.elapsed_ms())
    }

    /// The plan in force.
    pub fn plan(&self) -> Arc<CompiledPlan> {
        Arc::clone(&self.state.load().plan)
    }

    /// The next hops in force.
    pub fn next_hops(&self) -> Arc<NextHops> {
        Arc::clone(&self.state.load().next_hops)
    }

    /// See [`crate::Forwarder::install`].
    ///
    /// A changed list of backends keeps positions, so entries stay right; a changed seed or row function would not, and is refused.
    pub fn install(&self, plan: Plan) -> Result<(), InstallError> {
        self.install_with(plan, |_, _| Ok(()))
    }

    /// Like [`Self::install`], but calls `commit` once the plan is known to be valid, and keeps the previous plan if that fails.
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
        let compiled = CompiledPlan::new(plan)?;
        if !self.keeps_backends(&old.plan.backends, &compiled.plan.backends) {
            return Err(InstallError::Inconsistent("a backend lost its position".to_owned()));
        }
        // Members may have moved to other slots: their next hops go with them, until the daemon says better.
        let known = &state.next_hops.members;
        let members = compiled.plan.members.iter().map(|member| {
            let slot = old.slot_of(member.id);
            let same = old.member(slot).is_some_and(|before| before.address == member.address);
            if same { *known.get(usize::from(slot.0))? } else { None }
        });
        let next_hops = NextHops { members: members.collect(), ..NextHops::clone(&state.next_hops) };
        commit(&compiled, &next_hops)?;
        self.state.store(Arc::new(State { plan: Arc::new(compiled), next_hops: Arc::new(next_hops) }));
        Ok(())
    }

    /// See [`crate::Forwarder::set_next_hops`].
    pub fn set_next_hops(&self, next_hops: NextHops) {
        let _one_at_a_time = lock(&self.installing);
        self.state.store(Arc::new(State { plan: self.plan(), next_hops: Arc::new(next_hops) }));
    }

    /// See [`crate::Forwarder::renew_lease`].
    pub fn renew_lease(&self, term: Duration) {
        let until_ms = if term.is_zero() { 0 } else { self.now_ms() + term.as_millis() as u64 };
        self.lease_term_ms.store(term.as_millis() as u64, Ordering::Relaxed);
        self.lease_until_ms.store(until_ms, Ordering::Relaxed);
    }

    /// See [`crate::Forwarder::stand_in`].
    pub fn stand_in(&self, term: Duration) {
        let until_ms = if term.is_zero() { 0 } else { self.now_ms() + term.as_millis() as u64 };
        self.stands_in_until_ms.store(until_ms, Ordering::Relaxed);
    }

    /// Whether the member decides where nobody else can, though it has no lease.
    pub fn stands_in(&self) -> bool {
        self.now_ms() < self.stands_in_until_ms.load(Ordering::Relaxed)
    }

    /// The term of the last lease; zero if there was none.
    pub fn lease_term(&self) -> Duration {
        Duration::from_millis(self.lease_term_ms.load(Ordering::Relaxed))
    }

    /// Whether one more ICMP error may be sent now; counts it.
    pub fn may_send_error(&self) -> bool {
        self.errors_sent.admit(self.now_ms())
    }

    /// A new identification for an outer packet that is fragmented (RFC 6864).
    pub fn next_identification(&self) -> u32 {
        self.next_identification.fetch_add(1, Ordering::Relaxed) as u32
    }

    /// Takes the token of a hand-off echo that came back.
    pub fn push_echo(&self, token: u64) {
        let mut echoes = lock(&self.echoes);
        if echoes.len() < MAX_ECHOES {
            echoes.push(token);
        }
    }

    /// See [`crate::Forwarder::poll_echoes`].
    pub fn poll_echoes(&self, tokens: &mut Vec<u64>) {
        tokens.append(&mut lock(&self.echoes));
    }

    /// Whether the lease has not run out.
    pub fn is_leased(&self) -> bool {
        self.now_ms() < self.lease_until_ms.load(Ordering::Relaxed)
    }

    fn push_event(&self, event: FlowEvent) {
        let mut events = lock(&self.events);
        if events.len() >= MAX_EVENTS {
            self.counters.events_lost.fetch_add(1, Ordering::Relaxed);
        } else {
            events.push_back(event);
        }
    }

    /// See [`crate::Forwarder::poll_events`].
    pub fn poll_events(&self, events: &mut Vec<FlowEvent>, limit: usize) -> bool {
        self.find_expired();
        let forgotten = lock(&self.held).expire(self.now_ms());
        self.counters.add_drops(Drop::Fragment, forgotten);
        let mut queue = lock(&self.events);
        let taken = queue.len().min(limit);
        events.extend(queue.drain(..taken));
        !queue.is_empty()
    }

    /// Searches the shares whose turn it is for entries whose time is over.
    fn find_expired(&self) {
        let now_ms = self.now_ms();
        let plan = self.plan();
        let mut expired = Vec::new();
        for mut shard in self.table.shards() {
            if now_ms < shard.next_scan_ms {
                continue;
            }
            shard.next_scan_ms = now_ms + SCAN_EVERY_MS;
            for (key, _, entry) in shard.iter_mut() {
                let idle_ms = now_ms.saturating_sub(entry.last_seen_ms);
                // Nearly all: their service need not be looked for.
                if idle_ms <= plan.shortest_life_ms[entry.flow_state() as usize] {
                    continue;
                }
                let life = life(&plan, key, entry);
                if idle_ms > life.as_millis() as u64 {
                    expired.extend(record(&plan, key, entry, now_ms));
                }
            }
            let life_ms =
                |key: &FlowKey| plan.service_of(key).map_or(0, |service| service.idle.as_millis() as u64);
            while let Some((key, entry)) = shard.cache.peek_lru()
                && now_ms.saturating_sub(entry.last_seen_ms) > life_ms(key)
            {
                shard.cache.pop_lru();
            }
        }
        for record in expired {
            self.push_event(FlowEvent::new(FlowEventKind::Expired, record));
        }
    }

    /// A reading of the counters, gauges included.
    pub fn read_counters(&self) -> Counters {
        let mut counters = self.counters.read();
        for shard in self.table.shards() {
            let (flows, half_open, cached) = shard.len();
            counters.flows += flows as u64;
            counters.half_open += half_open as u64;
            counters.cached += cached as u64;
        }
        counters
    }
}

fn record(plan: &CompiledPlan, key: &FlowKey, entry: &FlowEntry, now_ms: u64) -> Option<Record> {
    Some(record_of(key, entry, plan.backend(entry.backend)?.id, now_ms))
}
