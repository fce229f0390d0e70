//! Conversions between records and flow table entries, and the entry lifetimes. All forwarders share them.

use std::cmp::Ordering;
use std::time::Duration;

use phalanx_flow::entry::{long_ago, low};
use phalanx_flow::position::Position;
use phalanx_flow::source_nat::number_of;
use phalanx_flow::{
    BackendId, BackendIndex, FlowEntry, FlowFlags, FlowKey, FlowState, Method, Record, Version,
};

use super::CompiledPlan;
use crate::plan::PlanService;

/// How long a flow is kept after its last packet if its service is no longer configured.
const ORPHAN_LIFE: Duration = Duration::from_secs(60);

/// The longest delay allowed for a report that a flow is still active.
const LATE_REPORT: Duration = Duration::from_secs(1);

/// A handshake counts as pending for this long after its SYN, which allows for one retransmission. If abandoned ones counted
/// until they expire, a slow SYN flood would close a table whose other records could be evicted.
pub const PENDING_FOR_MS: u64 = 3_000;

/// Whether an entry of the half-open table has source NAT, and is about to need room in the main flow table.
pub fn awaits_room(entry: &FlowEntry, now_ms: u64) -> bool {
    number_of(entry.created_at) != 0
        && match entry.flow_state() {
            FlowState::HalfOpen => now_ms.saturating_sub(entry.last_seen_ms) < PENDING_FOR_MS,
            FlowState::Established | FlowState::Closing => true,
            FlowState::Reset => false,
        }
}

/// Converts a record to a flow table entry. `backend` is the index of the record's backend.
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
        requester: phalanx_flow::MemberId(0),
        position: Position::in_block(record.block),
    }
}

/// Converts a flow table entry to a record. `backend` is the backend that the entry's index refers to.
pub fn record_of(key: &FlowKey, entry: &FlowEntry, backend: BackendId, now_ms: u64) -> Record {
    Record {
        key: *key,
        backend,
        created_at: entry.created_at,
        update: entry.update,
        state: entry.flow_state(),
        flags: entry.flags,
        idle_ms: u32::try_from(now_ms.saturating_sub(entry.last_seen_ms)).unwrap_or(u32::MAX),
        block: entry.position.block,
    }
}

/// Whether `record` replaces `entry`. `backend` is the entry's backend, or `None` if it is no longer known.
pub fn is_replaced(entry: &FlowEntry, backend: Option<BackendId>, record: &Record) -> bool {
    let version = Version::of(&record.key, entry);
    let backends = backend.map_or(Ordering::Greater, |backend| backend.cmp(&record.backend));
    version.is_replaced_by(record.version(), backends)
}

/// Whether a peer's `record`, which does not replace `entry`, shows that the entry is up to date, so that it is no longer stale.
///
/// Only the same version shows that. An older one may have been on its way while this member handed a FIN off (rule 9).
pub const fn is_confirmed(entry: &FlowEntry, record: &Record) -> bool {
    entry.created_at == record.created_at && entry.update == record.update
}

/// Whether a change by the daemon invalidates the flow in the microflow cache: its backend has changed, or it is no
/// longer established.
pub fn invalidates_microflow(before: &FlowEntry, after: &FlowEntry) -> bool {
    let is_established = |entry: &FlowEntry| entry.flow_state() == FlowState::Established;
    before.is_other_than(after.backend)
        || after.flags.has(FlowFlags::EVICTED)
        || is_established(before) && !is_established(after)
}

/// The number of flow states.
pub(super) const FLOW_STATES: usize = 4;

/// The shortest lifetime of a flow table entry in any service, for each state.
pub(super) fn shortest_lifetimes(services: &[PlanService]) -> [u64; FLOW_STATES] {
    let mut lives = [ORPHAN_LIFE.as_millis() as u64; FLOW_STATES];
    for (number, shortest) in (0..).zip(&mut lives) {
        let Some(state) = FlowState::from_u8(number) else { continue };
        for service in services {
            *shortest = (*shortest).min(lifetime_in(service, state).as_millis() as u64);
        }
    }
    lives
}

/// The lifetime of a record with this idle timeout or linger time. A member reports a flow once per quarter of its
/// timeout (rule 12), so the last packet may be that much later than an owner or backup knows.
pub fn with_report_delay(timeout: Duration) -> Duration {
    timeout + timeout / 4 + LATE_REPORT
}

fn lifetime_in(service: &PlanService, state: FlowState) -> Duration {
    match state {
        FlowState::HalfOpen => service.half_open,
        FlowState::Established => with_report_delay(service.idle),
        FlowState::Closing => with_report_delay(service.linger),
        FlowState::Reset => service.reset_linger,
    }
}

/// How long an entry of the flow table is kept after its last packet.
pub fn lifetime(plan: &CompiledPlan, key: &FlowKey, entry: &FlowEntry) -> Duration {
    let Some(service) = plan.service_of(key) else { return ORPHAN_LIFE };
    let dormancy = if entry.is_dormant() { service.dormant } else { Duration::ZERO };
    let lifetime = lifetime_in(service, entry.flow_state());
    let has_source = || plan.backend(entry.backend).is_some_and(|backend| backend.id.uses(Method::Snat));
    // With source NAT, a half-closed connection is open until its server says otherwise.
    if entry.flow_state() == FlowState::Closing && has_source() {
        return lifetime.max(lifetime_in(service, FlowState::Established)) + dormancy;
    }
    lifetime + dormancy
}
