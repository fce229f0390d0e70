//! Removes ended flows: at the end of their linger time, or earlier if the flow table is nearly full.
//!
//! With short connections most records are of ended flows. They are queued by deadline, so finding them needs no scan.
//! The queue is only an index: the flow table decides whether an entry still applies, and the forwarder's own scan
//! expires any flow that the queue has missed.
//!
//! With source NAT, the linger time removes no [half-closed](super::half_closed_flows) flow.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use phalanx_flow::{BackendId, FlowKey, FlowState, Method, Record};
use phalanx_forwarder::engine::entry::with_report_delay;

use super::Control;
use super::half_closed_flows::keeps_half_closed;
use crate::planner::Planner;

/// The resolution of the deadlines. In this module, a *slot* is a time interval of this length, and not a hash slot.
const SLOT: Duration = Duration::from_millis(100);

/// Time allowed for the packets that normally follow a FIN, so that they do not make a removal fail.
const LAST_PACKETS: Duration = Duration::from_millis(500);

/// A flow is evicted only if it has been silent for this long after [`LAST_PACKETS`]. Until then the client may
/// retransmit its FIN, which must reach the same backend.
const MIN_SILENCE: Duration = Duration::from_millis(500);

/// If a flow's source must stay reserved for a missing member, its removal is postponed by this many slots at a time.
const HELD_SLOTS: u64 = 10;

/// The most flows that are removed in one turn, which takes about 10 ms.
const REMOVAL_BATCH: usize = 16_384;

/// The most flows in the queue, at 80 bytes each. A tuple that is reused is queued once for each connection, so only
/// such clients can fill the queue before the flow table is full.
const MAX_QUEUED: usize = 1 << 21;

/// The longest idle time that a record can have.
const MAX_IDLE: Duration = Duration::from_millis(u32::MAX as u64);

/// The queue of ended flows.
#[derive(Debug, Default)]
pub(super) struct EndedFlows {
    /// The time of slot 0.
    epoch: Option<Instant>,
    /// The flows that may be removed early, if the flow table is nearly full.
    evictable: Deadlines,
    /// The flows that keep their records for the whole linger time. Eviction never has to step over them.
    needed: Deadlines,
    /// The last turn reached [`REMOVAL_BATCH`], so more flows may be due.
    pub(super) is_late: bool,
    /// The number of flows that were removed early to make room.
    pub(super) evicted: u64,
}

/// One version of an ended flow.
#[derive(Clone, Copy, Debug)]
struct Ended {
    key: FlowKey,
    created_at: u64,
    update: u32,
    state: FlowState,
    /// Other members have a record of the flow.
    is_replicated: bool,
    backend: BackendId,
}

impl Ended {
    /// Whether the connection may be only half closed, and would break without its record.
    fn depends_on_record(&self, planner: &Planner) -> bool {
        let has_source = self.backend.uses(Method::Snat);
        let is_off_hash =
            || planner.hashed_backend(&self.key).is_some_and(|(_, hashed)| hashed != Some(self.backend));
        self.state == FlowState::Closing && (has_source || is_off_hash())
    }
}

/// Flows by the slot in which they expire.
#[derive(Debug, Default)]
struct Deadlines {
    slots: BTreeMap<u64, Vec<Ended>>,
    len: usize,
}

impl Deadlines {
    fn insert(&mut self, slot: u64, flow: Ended) {
        self.slots.entry(slot).or_default().push(flow);
        self.len += 1;
    }

    /// Takes at most `limit` flows that expire in slots up to `last`, the earliest first, each with its slot.
    fn take(&mut self, last: u64, limit: usize) -> Vec<(u64, Ended)> {
        let mut taken = Vec::new();
        while taken.len() < limit
            && let Some(mut first) = self.slots.first_entry().filter(|first| *first.key() <= last)
        {
            let (slot, flows) = (*first.key(), first.get_mut());
            let count = flows.len().min(limit - taken.len());
            taken.extend(flows.drain(..count).map(|flow| (slot, flow)));
            if flows.is_empty() {
                first.remove();
            }
        }
        self.len -= taken.len();
        taken
    }
}

/// How long a flow in this state is kept after its last packet. `None` if it is live, or its service is gone.
fn lifetime(planner: &Planner, key: &FlowKey, state: FlowState) -> Option<Duration> {
    match state {
        FlowState::HalfOpen | FlowState::Established => None,
        FlowState::Closing => Some(with_report_delay(planner.service_of(key)?.linger)),
        FlowState::Reset => Some(planner.service_of(key)?.reset_linger),
    }
}

impl EndedFlows {
    /// Queues the record if its flow has ended.
    pub(super) fn schedule(&mut self, now: Instant, planner: &Planner, record: &Record, is_replicated: bool) {
        let Record { key, created_at, update, state, backend, .. } = *record;
        if let Some(slot) = self.deadline(now, planner, record) {
            self.evictable.insert(slot, Ended { key, created_at, update, state, is_replicated, backend });
        }
    }

    /// The slot in which the record expires. `None` if its flow has not ended, or the queue is full.
    fn deadline(&mut self, now: Instant, planner: &Planner, record: &Record) -> Option<u64> {
        let has_room = self.evictable.len + self.needed.len < MAX_QUEUED;
        let lifetime = lifetime(planner, &record.key, record.state).filter(|_| has_room)?;
        let left = (lifetime + LAST_PACKETS).saturating_sub(Duration::from_millis(record.idle_ms.into()));
        Some(self.slot_of(now, left) + 1)
    }

    fn slot_of(&mut self, now: Instant, after: Duration) -> u64 {
        let elapsed = now.saturating_duration_since(*self.epoch.get_or_insert(now)) + after;
        elapsed.as_millis() as u64 / SLOT.as_millis() as u64
    }
}

impl Control {
    /// Removes a batch of the flows whose linger time is over. A flow whose source must stay reserved for a missing
    /// member is queued again instead.
    pub(super) fn expire_ended_flows(&mut self, now: Instant) {
        let current = self.ended.slot_of(now, Duration::ZERO);
        let is_held = |(_, flow): &mut (u64, Ended)| {
            flow.backend.uses(Method::Snat) && self.source_nat.held.holds_version(&flow.key, flow.created_at)
        };
        let mut due = Vec::new();
        let mut half_closed = Vec::new();
        let keeps_half_closed = keeps_half_closed(&self.view);
        let is_kept = |(_, flow): &mut (u64, Ended)| {
            keeps_half_closed && flow.state == FlowState::Closing && flow.backend.uses(Method::Snat)
        };
        let mut budget = REMOVAL_BATCH;
        for queue in [&mut self.ended.needed, &mut self.ended.evictable] {
            let mut taken = queue.take(current, budget);
            budget -= taken.len();
            half_closed.extend(taken.extract_if(.., is_kept));
            for (_, flow) in taken.extract_if(.., is_held) {
                queue.insert(current + HELD_SLOTS, flow);
            }
            due.append(&mut taken);
        }
        self.ended.is_late = budget == 0;
        self.remove_ended(now, current, &due);
        for (_, flow) in half_closed {
            if let Some(after) = self.review_half_closed(now, (flow.key, flow.created_at, flow.update)) {
                let slot = self.ended.slot_of(now, after) + 1;
                self.ended.needed.insert(slot, flow);
            }
        }
    }

    /// Removes the ended flows that would expire first, until the flow table has room again or the turn's limit is
    /// reached. Skips the flows that have only just ended, and those that would break without their record.
    pub(super) fn evict_ended_flows(&mut self, now: Instant) {
        let mut excess = if self.ended.evictable.len > 0 { self.forwarder.excess() } else { 0 };
        let current = self.ended.slot_of(now, Duration::ZERO);
        let (mut attempts, mut kept) = (self.ended.evictable.len.min(2 * REMOVAL_BATCH), Vec::new());
        while excess > 0 && attempts > 0 {
            let mut oldest = self.ended.evictable.take(u64::MAX, excess.min(attempts));
            attempts -= excess.min(attempts);
            kept.extend(oldest.extract_if(.., |queued| self.silence(current, queued) < MIN_SILENCE));
            for (slot, flow) in oldest.extract_if(.., |(_, flow)| flow.depends_on_record(&self.planner)) {
                self.ended.needed.insert(slot, flow);
            }
            let removed = self.remove_ended(now, current, &oldest);
            self.ended.evicted += removed as u64;
            excess -= removed;
        }
        for (slot, flow) in kept {
            self.ended.evictable.insert(slot, flow);
        }
    }

    /// The idle time that the flow has in the slot `current`, assuming that no packet came later than [`LAST_PACKETS`]
    /// after it was queued. The forwarder removes the record only if it has really been idle for that long.
    fn silence(&self, current: u64, (slot, flow): &(u64, Ended)) -> Duration {
        let early_by = SLOT.saturating_mul(u32::try_from(slot.saturating_sub(current)).unwrap_or(u32::MAX));
        let lifetime = lifetime(&self.planner, &flow.key, flow.state).unwrap_or(Duration::MAX);
        lifetime.saturating_sub(early_by).min(MAX_IDLE)
    }

    /// Removes the flows that have had no packet since they were queued, and tells the replicator of the replicated
    /// ones. A closing flow that has had packets is queued again. Returns the number removed.
    fn remove_ended(&mut self, now: Instant, current: u64, flows: &[(u64, Ended)]) -> usize {
        if flows.is_empty() {
            return 0;
        }
        let removal = |queued @ (_, flow): &(u64, Ended)| {
            ((flow.key, flow.created_at, flow.update), self.silence(current, queued))
        };
        let removals: Vec<_> = flows.iter().map(removal).collect();
        let results = self.forwarder.remove_versions(&removals);
        self.changed.note(flows.iter().map(|(_, flow)| flow.key));
        for (((_, flow), (_, idle)), is_removed) in flows.iter().zip(&removals).zip(&results) {
            if !is_removed {
                let is_same =
                    |record: &Record| (record.created_at, record.update) == (flow.created_at, flow.update);
                // A closing flow with later packets is only half closed, so it needs its record. If a reset record was
                // not removed, the tuple's next connection has nearly always replaced it. Otherwise the forwarder's own
                // scan will expire it.
                if flow.state == FlowState::Closing
                    && let Some(record) = self.forwarder.get(&flow.key).filter(is_same)
                    && let Some(slot) = self.ended.deadline(now, &self.planner, &record)
                {
                    self.ended.needed.insert(slot, *flow);
                }
            } else if flow.is_replicated {
                self.replicator.handle_removal(now, flow.key, flow.created_at, idle.as_millis() as u32);
            }
        }
        results.into_iter().filter(|is_removed| *is_removed).count()
    }
}
