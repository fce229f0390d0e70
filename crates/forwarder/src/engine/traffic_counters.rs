//! Counts traffic by service and backend, from many threads at once.
//!
//! Each thread counts in its own shard, which it locks for a batch of packets. A shard is keyed by indexes, which are
//! valid for one forwarding plan only. It is therefore merged into the totals, by service address and backend ID, when
//! the plan changes or the totals are read.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};

use hashbrown::HashMap;
use phalanx_flow::{BackendIndex, FlowEvent, FlowEventKind, FlowKey};

use super::{Batch, CompiledPlan, Engine, lock};
use crate::ServiceKey;
use crate::traffic::{Totals, Traffic, TrafficKey};

/// Usually more than the number of forwarding threads.
const SHARDS: usize = 16;

/// The backend index under which a service's replies are counted.
const REPLIES: BackendIndex = BackendIndex::NONE;

/// The traffic counters of all threads.
#[derive(Debug, Default)]
pub(super) struct TrafficCounters {
    shards: [Mutex<Shard>; SHARDS],
    totals: Mutex<Totals>,
}

/// The counts of one thread under one forwarding plan.
#[derive(Debug, Default)]
pub(super) struct Shard {
    plan: Option<Arc<CompiledPlan>>,
    /// Keyed by service index and backend index.
    traffic: HashMap<(u32, BackendIndex), Traffic>,
}

impl Shard {
    fn add_to(&mut self, totals: &mut Totals) {
        let Some(plan) = self.plan.take() else { return };
        for ((service, backend), traffic) in self.traffic.drain() {
            add(totals, &plan, service, backend, traffic);
        }
    }
}

/// Adds traffic to the totals, whose keys are independent of the forwarding plan.
fn add(totals: &mut Totals, plan: &CompiledPlan, service: u32, backend: BackendIndex, traffic: Traffic) {
    let Some(service) = plan.service(service) else { return };
    if backend == REPLIES {
        totals.add_replies(service.key(), traffic);
    } else if let Some(backend) = plan.backend(backend) {
        let route = TrafficKey {
            address: service.address,
            port: service.port,
            protocol: service.protocol,
            backend: backend.id,
        };
        totals.add(route, traffic);
    }
}

/// The shard that a batch locks when it counts its first packet.
pub(super) type Held<'a> = RefCell<Option<MutexGuard<'a, Shard>>>;

impl TrafficCounters {
    /// Locks this thread's shard, or else any free one, since a thread may have two batches.
    fn shard(&self) -> Option<MutexGuard<'_, Shard>> {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static THREAD_INDEX: Cell<usize> = Cell::new(THREADS.fetch_add(1, Ordering::Relaxed)));
        let first = THREAD_INDEX.get();
        (0..SHARDS).find_map(|next| match self.shards[(first + next) % SHARDS].try_lock() {
            Ok(shard) => Some(shard),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        })
    }
}

impl<'a> Batch<'a> {
    /// Counts traffic to a backend. `service` and `backend` are indexes into the batch's forwarding plan.
    #[inline]
    pub(crate) fn count_traffic(&self, service: u32, backend: BackendIndex, traffic: Traffic) {
        let mut held = self.traffic.borrow_mut();
        if held.is_none() {
            *held = self.lock_shard();
        }
        match &mut *held {
            Some(shard) => *shard.traffic.entry((service, backend)).or_default() += traffic,
            None => add(&mut lock(&self.engine.traffic.totals), self.plan(), service, backend, traffic),
        }
    }

    /// Counts traffic to the client of `flow`.
    #[inline]
    pub(crate) fn count_reply(&self, flow: &FlowKey, traffic: Traffic) {
        if let Some(service) = self.plan().service_index(flow) {
            self.count_traffic(service, REPLIES, traffic);
        }
    }

    fn lock_shard(&self) -> Option<MutexGuard<'a, Shard>> {
        let counted = &self.engine.traffic;
        let mut shard = counted.shard()?;
        let plan = &self.state.plan;
        if !shard.plan.as_ref().is_some_and(|known| Arc::ptr_eq(known, plan)) {
            shard.add_to(&mut lock(&counted.totals));
            shard.plan = Some(Arc::clone(plan));
        }
        Some(shard)
    }
}

impl Engine {
    /// Counts the [choices](Totals::choices) that `events` report.
    pub fn count_choices(&self, events: &[FlowEvent]) {
        let is_choice = |event: &&FlowEvent| matches!(event.kind, FlowEventKind::New | FlowEventKind::Moved);
        let mut choices = events.iter().filter(is_choice).peekable();
        if choices.peek().is_none() {
            return;
        }
        let plan = self.plan();
        let mut totals = lock(&self.traffic.totals);
        for FlowEvent { record, .. } in choices {
            if let Some(service) = plan.service_of(&record.key) {
                let ServiceKey { address, port, protocol } = service.key();
                totals.add_choices(TrafficKey { address, port, protocol, backend: record.backend }, 1);
            }
        }
    }

    /// The traffic of each service and backend since the start. See [`crate::Forwarder::traffic`].
    pub fn traffic(&self) -> Totals {
        for shard in &self.traffic.shards {
            // Lock order: a shard first, then the totals.
            let mut shard = lock(shard);
            shard.add_to(&mut lock(&self.traffic.totals));
        }
        let mut totals = lock(&self.traffic.totals);
        totals.forget_removed(&self.plan());
        totals.clone()
    }
}
