//! The stage that writes a decision to the flow tables.
//!
//! It is a separate program because the verifier would otherwise follow every path of the decision through the lock
//! loop of the half-open table.

use phalanx_flow::decide::{Action, Decision, Outcome};
use phalanx_flow::microflow_cache::{MicroflowEntry, MicroflowKey, is_cacheable};
use phalanx_flow::{FlowEntry, FlowEventKind, FlowFlags, FlowKey, FlowState, Requester, Verdict};

use super::decide::execute;
use super::{NO_WAKEUP, counters, header, line, work};
use crate::abi::{CpuCounters, FRAGMENT_LIFE_MS, FragmentPorts, Header, RawEvent};
use crate::decision_tables::coarse_ms;
use crate::flow_tables::{self, ANY};
use crate::half_open_table::{self, Changed};
use crate::hook::Hook;
use crate::lookup_results::FoundIn;
use crate::maps::{CACHE, EVENTS, FRAGMENTS, WAKE_ON, WAKE_UPS, Work};

/// Writes the decision to the flow tables, and then carries out its verdict.
#[inline(always)]
pub(super) fn record_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let Some(header) = header(work.plan) else { return H::DROP };
    if work.decision.action == Action::Update && work.decision.entry.is_young() {
        update_young(counters, header, &mut work.decision);
    }
    // The barrier lets the verifier merge the paths through the lock loop.
    let work = core::hint::black_box(work);
    record(counters, header, work);
    update_microflow_cache(counters, header, work);
    execute(ctx, counters, work)
}

/// Writes a young flow's entry in place. If the daemon has just released the flow, or its set is locked, the flow is no
/// longer young, and [`record`] stores it in the main flow table.
#[inline(always)]
fn update_young(counters: &mut CpuCounters, header: &Header, decision: &mut Decision) {
    let updated = &decision.entry;
    let is_written = half_open_table::change(counters, header, &decision.key, |known| match known {
        Some(entry) => {
            // SAFETY: the pointer comes from a reference.
            unsafe { copy(entry, updated) };
            Changed::Yes
        }
        None => Changed::No,
    });
    if !is_written {
        decision.entry.flags = decision.entry.flags.with(FlowFlags::YOUNG, false);
        if decision.event != Some(FlowEventKind::Changed) {
            decision.event = Some(FlowEventKind::Released);
        }
    }
}

#[inline(always)]
fn record(counters: &mut CpuCounters, header: &Header, work: &Work) {
    let decision = &work.decision;
    if decision.store_fragment_ports
        && let Some(key) = work.packet.fragment_key()
    {
        store_fragment_ports(counters, &key, [decision.key.source_port, decision.key.destination_port]);
    }
    if decision.erase_cache && header.caching != 0 {
        let _ = CACHE.remove(&decision.key);
    }
    let (mut full, mut promoted) = (false, false);
    let mut is_for_half_open_table = false;
    match decision.action {
        Action::Keep => {}
        // The record comes from another member.
        Action::Insert if decision.entry.state != FlowState::HalfOpen as u8 => {
            promoted = flow_tables::insert(&decision.key, &decision.entry);
            full = !promoted;
        }
        Action::Insert => {
            // A new connection reuses the tuple, so remove the old record. A hit in the flow cache implies a lookup in
            // the flow table.
            if matches!(work.lookups.found_in.get(), FoundIn::Flows | FoundIn::Cache) {
                flow_tables::remove(&decision.key);
            }
            is_for_half_open_table = true;
        }
        Action::Update if decision.entry.is_young() => {}
        // The flow is no longer half-open. If the flow table is full, it stays in the half-open table. With source NAT its
        // record changes there, until the daemon can move it. Any other flow stays half-open, and no event is sent.
        Action::Update
            if matches!(work.lookups.found_in.get(), FoundIn::HalfOpen)
                && decision.entry.state != FlowState::HalfOpen as u8 =>
        {
            promoted = flow_tables::insert(&decision.key, &decision.entry);
            full = !promoted;
            if full {
                update(header, decision, FoundIn::HalfOpen);
                is_for_half_open_table =
                    decision.has_source && decision.event == Some(FlowEventKind::Changed);
            }
        }
        Action::Update => update(header, decision, work.lookups.found_in.get()),
        Action::UpdateCache => update(header, decision, FoundIn::Cache),
        Action::Await => await_record(decision, work.lookups.found_in.get()),
        Action::NoteReply => note_reply(header, decision),
    }
    if promoted {
        half_open_table::remove(counters, header, &decision.key);
    }
    let is_lost = if is_for_half_open_table {
        !half_open_table::put(counters, header, &decision.key, &decision.entry)
    } else {
        full
    };
    counters.table_full = counters.table_full.wrapping_add((full || is_lost).into());
    if is_lost {
        return;
    }
    if let Some(kind) = decision.event {
        send_event(counters, kind, decision.urgent, work.arrival.requester, &decision.key, &decision.entry);
    }
}

/// Stores the ports of a first fragment for the later ones, which share `key`.
#[inline(always)]
pub(super) fn store_fragment_ports(counters: &mut CpuCounters, key: &FlowKey, ports: [[u8; 2]; 2]) {
    let until_ms = coarse_ms(counters).wrapping_add(FRAGMENT_LIFE_MS);
    let _ = FRAGMENTS.insert(key, &FragmentPorts { until_ms, ports, reserved: [0; 4] }, ANY);
}

/// Updates the microflow cache.
#[inline(always)]
fn update_microflow_cache(counters: &mut CpuCounters, header: &Header, work: &Work) {
    let decision = &work.decision;
    // It never has a connection with source NAT, and its line is seldom in a CPU's cache.
    if decision.has_source {
        return;
    }
    let Some(line) = &mut line(decision.hash, header) else { return };
    let microflow_key = MicroflowKey::new(decision.hash, work.plans, coarse_ms(counters));
    match decision.verdict {
        Verdict::Forward(backend) if is_cacheable(&work.packet, &work.arrival, decision) => {
            microflow_key.insert(
                line,
                MicroflowEntry { backend, is_from_cache: matches!(decision.outcome, Outcome::CacheHit) },
            );
        }
        _ => microflow_key.remove(line),
    }
}

/// Stores the token of a requested cache fill. An entry that is already cached is changed in place, because replacing
/// an element of an LRU map costs several times as much.
#[inline(always)]
fn await_record(decision: &Decision, found_in: FoundIn) {
    let cached = if found_in == FoundIn::Cache { CACHE.get_ptr_mut(&decision.key) } else { None };
    match cached {
        // SAFETY: the pointer comes from a map lookup, which the verifier checks.
        Some(entry) => unsafe { (*entry).token = decision.entry.token },
        None => flow_tables::cache(&decision.key, &decision.entry),
    }
}

/// Writes what a reply has noted to the flow's entry, in whichever flow table has it.
#[inline(always)]
fn note_reply(header: &Header, decision: &Decision) {
    if let Some(entry) = flow_tables::find_in_map(&decision.key) {
        // SAFETY: the pointer comes from a map lookup, which the verifier checks.
        unsafe { (*entry).store_reply_notes(&decision.entry) };
    } else if let Some((_, entry)) = half_open_table::find(header, &decision.key) {
        // SAFETY: the pointer comes from a map lookup, which the verifier checks.
        unsafe { (*entry).store_reply_notes(&decision.entry) };
    }
}

/// Updates the entry that the decision read. It is looked up again, because with a saved pointer the verifier would
/// follow the whole decision once for each table. The creation time and backend are left alone, since the daemon may
/// have changed them.
#[inline(always)]
fn update(header: &Header, decision: &Decision, found_in: FoundIn) {
    let FlowEntry { last_seen_ms, last_reported_ms, last_passed_ms, flags, .. } = decision.entry;
    let is_stale = flags.has(FlowFlags::STALE);
    let found = match found_in {
        FoundIn::Nowhere => None,
        FoundIn::Flows => flow_tables::find_in_map(&decision.key),
        FoundIn::Cache => CACHE.get_ptr_mut(&decision.key),
        FoundIn::HalfOpen => {
            // The entry may have been evicted since. For a flow that stays half-open, only these fields change.
            if let Some((_, entry)) = half_open_table::find(header, &decision.key) {
                // SAFETY: the pointer comes from a map lookup, which the verifier checks.
                unsafe {
                    (*entry).last_seen_ms = last_seen_ms;
                    (*entry).last_reported_ms = last_reported_ms;
                    (*entry).last_passed_ms = last_passed_ms;
                    (*entry).flags = (*entry).flags.with(FlowFlags::STALE, is_stale);
                    (*entry).store_client_notes(&decision.entry);
                }
            }
            None
        }
    };
    if let Some(entry) = found {
        // SAFETY: the pointer comes from a map lookup, which the verifier checks.
        unsafe {
            (*entry).last_seen_ms = last_seen_ms;
            (*entry).last_reported_ms = last_reported_ms;
            (*entry).last_passed_ms = last_passed_ms;
            (*entry).store_client_notes(&decision.entry);
            (*entry).token = decision.entry.token;
            (*entry).requester = decision.entry.requester;
            if decision.event.is_some() {
                (*entry).update = decision.entry.update;
                (*entry).state = decision.entry.state;
                (*entry).flags = flags;
            } else {
                (*entry).flags = (*entry).flags.with(FlowFlags::STALE, is_stale);
            }
        }
    }
}

/// Reports a flow event to the daemon.
#[inline(always)]
pub(crate) fn send_event(
    counters: &mut CpuCounters,
    kind: FlowEventKind,
    urgent: bool,
    requester: Requester,
    key: &FlowKey,
    entry: &FlowEntry,
) {
    if !kind.is_queued(urgent, entry) {
        return;
    }
    let Some(mut event) = EVENTS.reserve::<RawEvent>(0) else {
        counters.events_lost = counters.events_lost.wrapping_add(1);
        return;
    };
    let ptr = event.as_mut_ptr();
    // SAFETY: the reservation has the size of a `RawEvent`, and every byte of it is written.
    unsafe {
        copy(&raw mut (*ptr).key, key);
        copy(&raw mut (*ptr).entry, entry);
        // The last eight bytes: `kind`, `urgent`, `token` and `requester`.
        let flags = kind as u64 | (urgent as u64) << 8;
        let rest = flags | (requester.token as u64) << 16 | (requester.member.0 as u64) << 32;
        (&raw mut (*ptr).kind).cast::<u64>().write(rest);
    }
    event.submit(NO_WAKEUP);
    wake_daemon(kind);
}

/// Wakes the daemon if it waits for this kind of event. It must then ask again.
#[inline(always)]
fn wake_daemon(kind: FlowEventKind) {
    let Some(wanted) = WAKE_ON.get_ptr_mut(0) else { return };
    // SAFETY: the pointer comes from a map lookup, which the verifier checks.
    if unsafe { wanted.read_volatile() } & 1 << kind as u8 == 0 {
        return;
    }
    // SAFETY: as above.
    unsafe { wanted.write_volatile(0) };
    let _ = WAKE_UPS.output::<u64>(0, 0);
}

const _: () = assert!(core::mem::offset_of!(RawEvent, kind) == 96);

/// Copies word by word, so that LLVM does not spill the words to the stack.
///
/// # Safety
/// `to` must be valid for writes.
#[inline(always)]
unsafe fn copy<T>(to: *mut T, from: &T) {
    const { assert!(align_of::<T>() == 8) };
    let (to, from) = (to.cast::<u64>(), core::ptr::from_ref(from).cast::<u64>());
    let mut word = 0;
    while word < size_of::<T>() / 8 {
        // SAFETY: both values have this word, and the caller guarantees that `to` is writable.
        unsafe { to.add(word).write_volatile(from.add(word).read()) };
        word += 1;
    }
}
