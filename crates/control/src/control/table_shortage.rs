//! Makes room in a flow table that is nearly full, so that one service's load does not break another's connections.
//!
//! A member evicts in this order:
//! 1. [Ended flows](super::ended_flows).
//! 2. Idle flows that the hash would find again: finished UDP exchanges and dormant connections, on their hashed backend.
//! 3. Other dormant connections, which then break. It evicts those only if the first two kinds are rare.
//!
//! It never evicts an active connection. A table that is full of those refuses new records.
//!
//! The member finds idle flows by reading one slice of the table at a time. The table is in the order of a hash, so a slice is
//! a fair sample of it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use phalanx_flow::key::UDP;
use phalanx_flow::{FlowFlags, FlowState, Method, Record};
use phalanx_forwarder::{Forwarder, ScanCursor, ServiceKey};

use super::Control;
use super::scans::read_until;
use super::source_nat::server_probes::age;
use crate::planner::Planner;

/// A UDP flow is an exchange, such as a DNS lookup, if it has lasted less than this. It is finished once it has been silent for as
/// long. Silence alone is no sign of an end, because a session is silent between its keep-alives.
const EXCHANGE: Duration = Duration::from_secs(1);

/// No connection loses a record that it depends on while one record in this many is replaceable.
const ENOUGH_ONE_IN: usize = 16;

/// A slice's candidates are discarded after this time. Better ones may have appeared, and the hashed backends may have changed.
const CANDIDATES_LAST: Duration = Duration::from_secs(1);

/// The pause after a slice with few candidates, which limits a search in vain to about 3 % of a CPU.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);

/// The most slices that one turn reads.
const SLICES_PER_TURN: usize = 8;

/// The search for idle flows to evict.
#[derive(Debug, Default)]
pub(super) struct TableShortage {
    cursor: ScanCursor,
    /// The last slice's flows that may be evicted. The last one goes first.
    candidates: Vec<(Loss, Record)>,
    read_at: Option<Instant>,
    /// The last slice had few candidates.
    is_sparse: bool,
    pub(super) evicted_exchanges: u64,
    pub(super) evicted_dormant: u64,
    /// The evicted dormant connections that depended on their record.
    pub(super) broken: u64,
}

/// What the loss of its record does to a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    /// The connection breaks.
    Breaks,
    /// The flow has ended, or its next packet goes to the same backend by the hash.
    Harmless,
}

impl Control {
    /// Evicts flows until the flow table is no longer nearly full, or until it has none to evict.
    pub(super) fn make_room(&mut self, now: Instant) {
        if self.shortage.read_at.is_some_and(|at| now >= at + CANDIDATES_LAST) {
            self.shortage.candidates = Vec::new();
        }
        // This runs for each batch of events or records, and the table nearly always has room.
        if !self.is_nearly_full() {
            return;
        }
        self.evict_ended_flows(now);
        let mut excess = self.forwarder.excess();
        let mut slices = 0;
        while excess > 0 {
            if let Some((loss, record)) = self.shortage.candidates.pop() {
                if self.evict_idle(now, &record) {
                    excess -= 1;
                    self.shortage.broken += u64::from(loss == Loss::Breaks);
                }
            } else if slices < SLICES_PER_TURN && !self.shortage.is_pausing(now) {
                slices += 1;
                self.find_candidates(now);
            } else {
                return;
            }
        }
    }

    /// Removes an idle flow from all its holders, unless it has seen a packet since `record` was read. Returns whether it did.
    fn evict_idle(&mut self, now: Instant, record: &Record) -> bool {
        let (replicator, mut flows) = self.with_flows(now);
        if !replicator.evict_idle(now, &mut flows, record) {
            return false;
        }
        if record.is_dormant() {
            self.shortage.evicted_dormant += 1;
        } else {
            self.shortage.evicted_exchanges += 1;
        }
        true
    }

    /// Whether the flow table has too little room left for new connections.
    pub fn is_nearly_full(&self) -> bool {
        self.forwarder.excess() > 0
    }

    /// The service with the most records in the flow table, judged by one slice. That takes milliseconds.
    pub fn largest_service(&self) -> Option<ServiceKey> {
        let mut cursor = self.shortage.cursor;
        let sample = read_sample(&*self.forwarder, &mut cursor, self.settings.scan_slice);
        most_frequent_service(&self.planner, &sample)
    }

    /// The service with the most half-open records. This reads all of them.
    pub fn largest_half_open_service(&self) -> Option<ServiceKey> {
        most_frequent_service(&self.planner, &[self.forwarder.half_open(), self.forwarder.young()].concat())
    }

    fn find_candidates(&mut self, now: Instant) {
        let shortage = &mut self.shortage;
        let sample = read_sample(&*self.forwarder, &mut shortage.cursor, self.settings.scan_slice);
        shortage.candidates = candidates(&self.planner, self.forwarder.timestamp(), &sample);
        shortage.is_sparse = shortage.candidates.len() * ENOUGH_ONE_IN <= sample.len();
        shortage.read_at = Some(now);
    }
}

impl TableShortage {
    fn is_pausing(&self, now: Instant) -> bool {
        self.is_sparse && self.read_at.is_some_and(|at| now < at + SEARCH_PAUSE)
    }
}

/// Reads about `size` records from `cursor` on, without those of the half-open table, which has its own limit.
///
/// At the end of the table it continues once at the beginning, because a few records would be no fair sample.
fn read_sample(forwarder: &dyn Forwarder, cursor: &mut ScanCursor, size: usize) -> Vec<Record> {
    let visit = |cursor: ScanCursor, records: &mut Vec<Record>| {
        forwarder.visit_fullest(cursor, &mut |record| {
            if record.state != FlowState::HalfOpen && !record.flags.has(FlowFlags::YOUNG) {
                records.push(*record);
            }
        })
    };
    let mut records = Vec::new();
    let mut next = read_until(size, &mut records, *cursor, visit);
    if next.is_none() && *cursor != ScanCursor::default() {
        next = read_until(size, &mut records, ScanCursor::default(), visit);
    }
    *cursor = next.unwrap_or_default();
    records
}

/// Returns the sample's flows that may be evicted now. The best one is last.
fn candidates(planner: &Planner, timestamp: u64, sample: &[Record]) -> Vec<(Loss, Record)> {
    let mut candidates = Vec::new();
    // These include the flows that have not been silent for long enough yet, since waiting for them breaks no connection.
    let mut replaceable = 0;
    for record in sample {
        if is_replaceable(planner, timestamp, record) {
            replaceable += 1;
            // Ended flows have their own queue.
            if record.is_dormant() || record.key.protocol == UDP && silence(record) >= EXCHANGE {
                candidates.push((Loss::Harmless, *record));
            }
        } else if planner.may_yield(record) {
            candidates.push((Loss::Breaks, *record));
        }
    }
    if replaceable * ENOUGH_ONE_IN >= sample.len() {
        candidates.retain(|(loss, _)| *loss == Loss::Harmless);
    }
    candidates.sort_unstable_by_key(|(loss, record)| (*loss, record.idle_ms, record.key));
    candidates
}

/// Whether the flow is not in use, and does not depend on its record.
fn is_replaceable(planner: &Planner, timestamp: u64, record: &Record) -> bool {
    if record.state == FlowState::Reset {
        return true;
    }
    let is_in_use = if record.key.protocol == UDP {
        age(record, timestamp) >= silence(record) + EXCHANGE
    } else {
        record.is_active()
    };
    // With source NAT, the hash finds the backend but not the source.
    !is_in_use
        && !record.backend.uses(Method::Snat)
        && planner.hashed_backend(&record.key).is_some_and(|(_, hashed)| hashed == Some(record.backend))
}

fn silence(record: &Record) -> Duration {
    Duration::from_millis(record.idle_ms.into())
}

fn most_frequent_service(planner: &Planner, records: &[Record]) -> Option<ServiceKey> {
    let mut counts = BTreeMap::<ServiceKey, usize>::new();
    for service in records.iter().filter_map(|record| planner.service_of(&record.key)) {
        *counts.entry(service.key()).or_default() += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(service, _)| service)
}
