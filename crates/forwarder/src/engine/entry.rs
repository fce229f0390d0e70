//! From records to entries of a table and back, the same in every forwarder.

use std::cmp::Ordering;
use std::time::Duration;

use phalanx_flow::entry::{long_ago, low};
use phalanx_flow::{BackendId, BackendIndex, FlowEntry, FlowFlags, FlowKey, FlowState, Record, Version};

use super::CompiledPlan;
use crate::plan::PlanService;

/// How long a flow is kept after its last packet when its service has gone from the configuration.
const ORPHAN_LIFE: Duration = Duration::from_secs(60);

/// How long a report that a flow lives is on its way at the most.
const LATE_REPORT: Duration = Duration::from_secs(1);

/// The entry of a record whose backend has the position `backend`.
pub fn entry_of(record: &Record, backend: BackendIndex, now_ms: u64) -> FlowEntry {
    let seen_ms = now_ms.saturating_sub(u64::from(record.idle_ms));
    FlowEntry {
        created_at: record.created_at,
        last_seen_ms: seen_ms,
        last_reported_ms: low(seen_ms),
        last_passed_ms: long_ago(now_ms),
        update: record.update,
        backend,
        state: record.state as u8,
        flags: record.flags.with(FlowFlags::LOCAL, false),
        token: 0,
        learner: phalanx_flow::MemberId(0),
    }
}

/// The record of an entry whose backend is `backend`.
pub fn record_of(key: &FlowKey, entry: &FlowEntry, backend: BackendId, now_ms: u64) -> Record {
    Record {
        key: *key,
        backend,
        created_at: entry.created_at,
        update: entry.update,
        state: entry.flow_state(),
        flags: entry.flags,
        idle_ms: u32::try_from(now_ms.saturating_sub(entry.last_seen_ms)).unwrap_or(u32::MAX),
    }
}

/// Whether the daemon is told of an entry when it asks: not of a guess that version 0.1 has left in pinned tables.
pub fn is_told(entry: &FlowEntry) -> bool {
    !entry.flags.has(FlowFlags::PRESUMED)
}

/// Whether a record takes the place of an entry, whose backend is `backend` (`None`: nobody knows any more).
pub fn is_replaced(entry: &FlowEntry, backend: Option<BackendId>, record: &Record) -> bool {
    if entry.flags.has(FlowFlags::PRESUMED) {
        // Its birth is that of the connection before the presumed one.
        return record.created_at > entry.created_at;
    }
    let version = Version::of(&record.key, entry);
    let backends = backend.map_or(Ordering::Greater, |backend| backend.cmp(&record.backend));
    version.is_replaced_by(record.version(), backends)
}

/// Whether an index must forget a flow whose entry the daemon changes: it may have a word for what is established no more, or elsewhere.
pub fn outdates_index(before: &FlowEntry, after: &FlowEntry) -> bool {
    let is_established = |entry: &FlowEntry| entry.flow_state() == FlowState::Established;
    before.is_other_than(after.backend) || is_established(before) && !is_established(after)
}

/// How many states a flow may be in.
pub(super) const FLOW_STATES: usize = 4;

/// How long an entry of the flow table is kept at the least, by state, whatever its service.
pub(super) fn shortest_lives(services: &[PlanService]) -> [u64; FLOW_STATES] {
    let mut lives = [ORPHAN_LIFE.as_millis() as u64; FLOW_STATES];
    for (number, shortest) in (0..).zip(&mut lives) {
        let Some(state) = FlowState::from_u8(number) else { continue };
        for service in services {
            *shortest = (*shortest).min(life_in(service, state).as_millis() as u64);
        }
    }
    lives
}

fn life_in(service: &PlanService, state: FlowState) -> Duration {
    // Rule 12: who forwards a flow says so once in a quarter of its timeout, so its last packet may be as much later than a holder knows.
    let reported = |timeout: Duration| timeout + timeout / 4 + LATE_REPORT;
    match state {
        FlowState::HalfOpen => service.half_open,
        FlowState::Established => reported(service.idle),
        FlowState::Closing => reported(service.linger),
        FlowState::Reset => service.reset_linger,
    }
}

/// How long an entry of the flow table is kept after its last packet.
pub fn life(plan: &CompiledPlan, key: &FlowKey, entry: &FlowEntry) -> Duration {
    plan.service_of(key).map_or(ORPHAN_LIFE, |service| life_in(service, entry.flow_state()))
}
