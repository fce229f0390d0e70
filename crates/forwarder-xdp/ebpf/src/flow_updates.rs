//! Applies the daemon's changes to flows. They are made in place, field by field, so that no concurrent update by a
//! packet is lost.

use aya_ebpf::macros::xdp;
use aya_ebpf::programs::XdpContext;
use phalanx_flow::microflow_cache::MicroflowKey;
use phalanx_flow::packet::{Frame, Reader};
use phalanx_flow::position::{Position, UNKNOWN_BLOCK};
use phalanx_flow::{
    BackendIndex, FlowEntry, FlowEventKind, FlowFlags, FlowKey, FlowSeed, FlowState, MemberId, Requester,
    flow_hash,
};

use crate::abi::{CpuCounters, FlowChange, Header, MAX_CHANGES, change};
use crate::decision_tables::coarse_ms;
use crate::half_open_table::{self, Changed};
use crate::hook::Hook as _;
use crate::maps::{ACTIVE, CACHE};
use crate::stages::write_flow_record::send_event;
use crate::stages::{counters, header, line};
use crate::{flow_tables, source_index};

/// Applies up to [`MAX_CHANGES`] [`FlowChange`]s, which the daemon passes through `BPF_PROG_TEST_RUN`. Sets each one's
/// `what` to 1 if it took effect, or else to 0.
#[xdp]
#[inline(always)]
pub fn phalanx_apply(ctx: XdpContext) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(&plans)) = (unsafe { (counters(), ACTIVE.get(0)) }) else { return 0 };
    let Some(header) = header(plans & 1) else { return 0 };
    let mut frame = ctx.frame();
    let mut at = 0usize;
    for _ in 0..MAX_CHANGES {
        let Some(bytes) = frame.read::<{ size_of::<FlowChange>() }>(at) else { break };
        // SAFETY: `FlowChange` consists of integers and is valid for any bit pattern.
        let change: FlowChange = unsafe { core::mem::transmute(bytes) };
        let made = u32::from(apply(counters, header, plans, &change));
        if !frame.write(at.wrapping_add(40), made.to_ne_bytes()) {
            break;
        }
        at = at.wrapping_add(size_of::<FlowChange>());
    }
    0
}

const _: () = assert!(core::mem::offset_of!(FlowChange, what) == 40);

#[inline(always)]
fn apply(counters: &mut CpuCounters, header: &Header, plans: u32, change: &FlowChange) -> bool {
    if change.what == change::INVALIDATE_MICROFLOW {
        invalidate_microflow(counters, header, plans, &change.key);
        return true;
    }
    if change.what == change::MERGE {
        return merge(counters, header, plans, change);
    }
    if change.what == change::IS_INDEXED {
        return source_index::is_indexed(change);
    }
    if change.what == change::PRUNE_SOURCE {
        return source_index::prune(header, plans & 1, change);
    }
    if change.what == change::PROMOTE {
        return promote(counters, header, &change.key);
    }
    if change.what == change::RELEASE {
        return release(counters, header, change);
    }
    if !matches!(change.what, change::PUT | change::REMOVE_HALF_OPEN | change::REMOVE_YOUNG)
        && let Some(entry) = flow_tables::find_in_map(&change.key)
    {
        // SAFETY: the pointer comes from a map lookup, which the verifier checks. Other CPUs write only individual
        // fields.
        return match apply_to(unsafe { &mut *entry }, change) {
            Changed::Remove => {
                invalidate_microflow(counters, header, plans, &change.key);
                flow_tables::remove(&change.key)
            }
            changed => changed == Changed::Yes,
        };
    }
    let made = half_open_table::change(counters, header, &change.key, |known| match (change.what, known) {
        (change::PUT, known) => {
            let mut entry = entry_of(change);
            // The daemon has chosen the block.
            if let Some(known) = known {
                entry.position = known.position;
                entry.position.block = change.block;
            }
            Changed::Insert(entry)
        }
        (_, Some(entry)) => apply_to(entry, change),
        (_, None) => Changed::No,
    });
    // Only a young flow can be in both this table and the microflow cache.
    if made && change.what == change::REMOVE {
        invalidate_microflow(counters, header, plans, &change.key);
    }
    made
}

/// Carries out [`change::PROMOTE`].
#[inline(always)]
fn promote(counters: &mut CpuCounters, header: &Header, key: &FlowKey) -> bool {
    let Some(merged) = flow_tables::find_in_map(key) else { return false };
    // SAFETY: the pointer comes from a map lookup, which the verifier checks. Other CPUs write only individual fields.
    let merged = unsafe { &mut *merged };
    half_open_table::change(counters, header, key, |known| match known {
        Some(entry) if entry.created_at == merged.created_at => {
            merged.keep_server_fin(entry);
            merged.keep_position(entry);
            Changed::Remove
        }
        _ => Changed::No,
    })
}

/// Carries out [`change::RELEASE`]. The set stays locked until the main flow table has the entry, so that no concurrent
/// FIN is lost.
#[inline(always)]
fn release(counters: &mut CpuCounters, header: &Header, change: &FlowChange) -> bool {
    let mut is_full = false;
    let is_moved = half_open_table::change(counters, header, &change.key, |known| {
        let Some(entry) = known.filter(|entry| entry.is_young_version(change.created_at, change.update))
        else {
            return Changed::No;
        };
        entry.flags = entry.flags.with(FlowFlags::YOUNG, false);
        if flow_tables::insert_new(&change.key, entry) {
            return Changed::Remove;
        }
        is_full = true;
        if entry.flow_state().is_live() {
            *entry = entry.half_open_again();
        } else {
            entry.flags = entry.flags.with(FlowFlags::YOUNG, true);
        }
        Changed::No
    });
    counters.table_full = counters.table_full.wrapping_add(is_full.into());
    if is_moved && let Some(entry) = flow_tables::find_in_map(&change.key) {
        // SAFETY: the pointer comes from a map lookup, which the verifier checks.
        let entry = unsafe { &*entry };
        send_event(counters, FlowEventKind::Released, false, Requester::NONE, &change.key, entry);
    }
    is_moved
}

#[inline(always)]
fn entry_of(change: &FlowChange) -> FlowEntry {
    FlowEntry {
        created_at: change.created_at,
        last_seen_ms: change.seen_ms,
        last_reported_ms: change.reported_ms,
        last_passed_ms: change.passed_ms,
        update: change.update,
        backend: BackendIndex(change.backend),
        state: change.state,
        flags: FlowFlags(change.flags),
        token: 0,
        requester: MemberId(0),
        position: Position::in_block(change.block),
    }
}

/// Carries out [`change::MERGE`], and removes the flow from the flow cache.
#[inline(always)]
fn merge(counters: &mut CpuCounters, header: &Header, plans: u32, change: &FlowChange) -> bool {
    let mut has_ended = false;
    if let Some(entry) = flow_tables::find_in_map(&change.key) {
        // SAFETY: the pointer comes from a map lookup, which the verifier checks. Other CPUs write only individual
        // fields.
        let entry = unsafe { &mut *entry };
        if entry.created_at == change.created_at {
            entry.position.advance_to(change.block);
        }
        let flags = entry.flags.with(FlowFlags::PROTECTED | FlowFlags::STALE, false);
        if entry.created_at != change.created_at
            || entry.backend.0 != change.backend
            || flags.0 != change.flags
            || entry.update >= change.update
        {
            return false;
        }
        (entry.update, entry.state, entry.flags) = (change.update, change.state, flags);
        entry.last_reported_ms = change.reported_ms;
        if !entry.has_server_fin() {
            (entry.token, entry.requester) = (0, MemberId(0));
        }
        entry.last_seen_ms = entry.last_seen_ms.max(change.seen_ms);
        has_ended = change.state != FlowState::Established as u8;
    } else if !flow_tables::insert_new(&change.key, &entry_of(change)) {
        return false;
    }
    if CACHE.remove(&change.key).is_ok() || has_ended {
        invalidate_microflow(counters, header, plans, &change.key);
    }
    true
}

/// Removes a flow from the microflow cache. This happens whenever its record is removed, so a new connection, which has
/// no record, need not check the microflow cache.
#[inline(always)]
fn invalidate_microflow(counters: &mut CpuCounters, header: &Header, plans: u32, key: &FlowKey) {
    let hash = flow_hash(FlowSeed(header.seed), key);
    if let Some(line) = &mut line(hash, header) {
        MicroflowKey::new(hash, plans, coarse_ms(counters)).remove(line);
    }
}

#[inline(always)]
fn apply_to(entry: &mut FlowEntry, change: &FlowChange) -> Changed {
    let changed = match change.what {
        change::STAMP => {
            let unstamped = entry.created_at == 0;
            if unstamped {
                entry.created_at = change.created_at;
            }
            unstamped
        }
        change::PROTECT => {
            let same = entry.created_at == change.created_at && entry.update == change.update;
            if same {
                entry.flags = entry.flags.with(FlowFlags::PROTECTED, true);
            }
            same
        }
        change::TOUCH => {
            if entry.last_seen_ms < change.seen_ms {
                entry.last_seen_ms = change.seen_ms;
            }
            true
        }
        change::REMOVE => {
            if (change.created_at == 0 || entry.created_at == change.created_at)
                && entry.last_seen_ms <= change.seen_ms
            {
                return Changed::Remove;
            }
            false
        }
        change::REMOVE_VERSION | change::REMOVE_YOUNG => {
            if entry.created_at == change.created_at
                && entry.update == change.update
                && entry.last_seen_ms <= change.seen_ms
            {
                return Changed::Remove;
            }
            false
        }
        change::FORGET_BLOCK => {
            entry.position.block = UNKNOWN_BLOCK;
            true
        }
        change::REMOVE_HALF_OPEN => return Changed::Remove,
        change::STALE => {
            entry.flags = entry.flags.with(FlowFlags::STALE, change.update != 0);
            true
        }
        _ => false,
    };
    if changed { Changed::Yes } else { Changed::No }
}
