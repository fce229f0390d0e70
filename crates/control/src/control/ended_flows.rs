//! Removes ended flows: at the end of their linger time, or earlier if the flow table is nearly full.
//!
//! With short connections most records are of ended flows. They are queued by deadline, so finding them needs no scan.
//! The queue is only an index: the flow table decides whether an entry still applies, and the forwarder's own scan
//! expires any flow that the queue has missed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use phalanx_flow::{FlowKey, FlowState, Record};
use phalanx_forwarder::engine::entry::with_report_delay;

use super::Control;
use crate::planner::Planner;

/// The resolution of the deadlines.
const SLOT: Duration = Duration::from_millis(100);

/// Time allowed for the packets that normally follow a FIN, so that they do not make a removal fail.
const LAST_PACKETS: Duration = Duration::from_millis(500);

/// A flow is evicted only if it has been silent for this long after [`LAST_PACKETS`]. Until then the client may
/// retransmit its FIN, which must reach the same backend.
const MIN_SILENCE: Duration = Duration::from_millis(500);

/// The most flows that are removed in one turn, which takes about 10 ms.
const REMOVAL_BATCH: usize = 16_384;

/// The most entries, 56 bytes each. Only clients that keep reusing their tuples fill the queue before the flow table.
const MAX_QUEUED: usize = 1 << 21;

/// The longest idle time that a record can have.
const MAX_IDLE: Duration = Duration::from_millis(u32::MAX as u64);

/// The queue of ended flows.
#[derive(Debug, Default)]
pub(super) struct EndedFlows {
    /// The time of slot 0.
    epoch: Option<Instant>,
    /// The flows by the slot in which they expire.
    slots: BTreeMap<u64, Vec<Ended>>,
    len: usize,
    /// The last turn left flows that are due.
    pub(super) is_late: bool,
    evicted: u64,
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
    /// Packets have followed the last ones of a normal close, so the connection is only half closed. It is not evicted.
    is_half_closed: bool,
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
        let Record { key, created_at, update, state, idle_ms, .. } = *record;
        let flow = Ended { key, created_at, update, state, is_replicated, is_half_closed: false };
        self.queue(now, planner, flow, idle_ms);
    }

    fn queue(&mut self, now: Instant, planner: &Planner, flow: Ended, idle_ms: u32) {
        let Some(lifetime) = lifetime(planner, &flow.key, flow.state).filter(|_| self.len < MAX_QUEUED)
        else {
            return;
        };
        let left = (lifetime + LAST_PACKETS).saturating_sub(Duration::from_millis(idle_ms.into()));
        let slot = self.slot_of(now, left) + 1;
        self.insert(slot, flow);
    }

    fn insert(&mut self, slot: u64, flow: Ended) {
        self.slots.entry(slot).or_default().push(flow);
        self.len += 1;
    }

    fn slot_of(&mut self, now: Instant, after: Duration) -> u64 {
        let elapsed = now.saturating_duration_since(*self.epoch.get_or_insert(now)) + after;
        elapsed.as_millis() as u64 / SLOT.as_millis() as u64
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

impl Control {
    /// The number of ended flows that were removed early, to make room in the flow table.
    pub const fn evicted_flows(&self) -> u64 {
        self.ended.evicted
    }

    /// Removes the flows whose linger time is over.
    pub(super) fn expire_ended_flows(&mut self, now: Instant) {
        let current = self.ended.slot_of(now, Duration::ZERO);
        let due = self.ended.take(current, REMOVAL_BATCH);
        self.ended.is_late = due.len() == REMOVAL_BATCH;
        self.remove_ended(now, current, &due);
    }

    /// Removes the ended flows that would expire first, until the flow table has room again.
    pub(super) fn evict_ended_flows(&mut self, now: Instant) {
        let mut excess = if self.ended.len > 0 { self.forwarder.excess() } else { 0 };
        let current = self.ended.slot_of(now, Duration::ZERO);
        let (mut attempts, mut kept) = (self.ended.len.min(2 * REMOVAL_BATCH), Vec::new());
        while excess > 0 && attempts > 0 {
            let mut oldest = self.ended.take(u64::MAX, excess.min(attempts));
            attempts -= excess.min(attempts);
            kept.extend(oldest.extract_if(.., |queued| {
                queued.1.is_half_closed || self.silence(current, queued) < MIN_SILENCE
            }));
            let removed = self.remove_ended(now, current, &oldest);
            self.ended.evicted += removed as u64;
            excess -= removed;
        }
        for (slot, flow) in kept {
            self.ended.insert(slot, flow);
        }
    }

    /// The flow's idle time in the slot `current`, if it has had no packet since [`LAST_PACKETS`] after it was queued.
    fn silence(&self, current: u64, (slot, flow): &(u64, Ended)) -> Duration {
        let early_by = SLOT.saturating_mul(u32::try_from(slot.saturating_sub(current)).unwrap_or(u32::MAX));
        let lifetime = lifetime(&self.planner, &flow.key, flow.state).unwrap_or(Duration::MAX);
        lifetime.saturating_sub(early_by).min(MAX_IDLE)
    }

    /// Removes the flows that have had no packet since they were queued, and queues the others again. Returns the
    /// number removed.
    fn remove_ended(&mut self, now: Instant, current: u64, flows: &[(u64, Ended)]) -> usize {
        if flows.is_empty() {
            return 0;
        }
        let removal = |queued @ (_, flow): &(u64, Ended)| {
            ((flow.key, flow.created_at, flow.update), self.silence(current, queued))
        };
        let removals: Vec<_> = flows.iter().map(removal).collect();
        let results = self.forwarder.remove_versions(&removals);
        for (((_, flow), (_, idle)), is_removed) in flows.iter().zip(&removals).zip(&results) {
            if !is_removed {
                let is_same =
                    |record: &Record| (record.created_at, record.update) == (flow.created_at, flow.update);
                if let Some(record) = self.forwarder.get(&flow.key).filter(is_same) {
                    self.ended.queue(
                        now,
                        &self.planner,
                        Ended { is_half_closed: true, ..*flow },
                        record.idle_ms,
                    );
                }
            } else if flow.is_replicated {
                self.replicator.handle_removal(now, flow.key, flow.created_at, idle.as_millis() as u32);
            }
        }
        results.into_iter().filter(|is_removed| *is_removed).count()
    }
}
