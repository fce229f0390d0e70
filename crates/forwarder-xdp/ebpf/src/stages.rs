//! The stages, each of which is a separate program, and their shared helpers.

mod decide;
mod entry_point;
mod nat_reply;
mod receive_hand_off;
mod reply;
mod send;
mod syn_fast_path;
mod write_flow_record;

use core::arch::asm;

use aya_ebpf::bindings::xdp_action::XDP_DROP;
use aya_ebpf::programs::XdpContext;
use phalanx_flow::BackendIndex;
use phalanx_flow::decide::Outcome;
use phalanx_flow::microflow_cache::{Line, line_of};

use crate::abi::{CpuCounters, DROP_REASONS, Header, OUTCOME_COUNTERS};
use crate::backend_stats::{BackendStats, NO_ROW, Pair, bucket_of};
use crate::flow_tables::NO_EXIST;
use crate::maps::{COUNTERS, HEADERS, INDEX, PAIRS, STAGES, STARTS, TALLIES, WORK, Work};
use crate::services::identifying_port;

/// `BPF_RB_NO_WAKEUP`: the daemon polls for events and need not be woken.
const NO_WAKEUP: u64 = 1;

#[inline(always)]
pub(crate) fn counters() -> Option<&'static mut CpuCounters> {
    // SAFETY: the map is per-CPU, and an XDP program runs to completion on one CPU.
    COUNTERS.get_ptr_mut(0).map(|counters| unsafe { &mut *counters })
}

#[inline(always)]
fn work() -> Option<&'static mut Work> {
    // SAFETY: the map is per-CPU, and an XDP program runs to completion on one CPU.
    WORK.get_ptr_mut(0).map(|work| unsafe { &mut *work })
}

#[inline(always)]
pub(crate) fn header(plan: u32) -> Option<&'static Header> {
    HEADERS.get(plan)
}

/// Returns the microflow cache line for a flow hash.
#[inline(always)]
pub(crate) fn line(hash: u64, header: &Header) -> Option<&'static mut Line> {
    // SAFETY: other CPUs read and write whole words, each of which is a self-contained entry.
    INDEX.get_ptr_mut(line_of(hash, header.microflow_bits)).map(|line| unsafe { &mut *line })
}

/// Tail-calls another stage. Returns only if the call fails.
#[inline(always)]
fn tail_call(ctx: &XdpContext, stage: u32) -> u32 {
    // SAFETY: the context comes from the kernel.
    unsafe { STAGES.tail_call(ctx, stage) };
    if let Some(counters) = counters() {
        counters.faults = counters.faults.wrapping_add(1);
    }
    XDP_DROP
}

/// Masks `index` to below 16 for the verifier. LLVM knows that an enum's discriminant is small, and would drop an
/// ordinary mask.
#[inline(always)]
fn below_16(index: usize) -> usize {
    let mut index = index;
    // SAFETY: the assembly only does arithmetic.
    unsafe {
        asm!("{0} &= 15", inout(reg) index, options(pure, nomem, nostack, preserves_flags));
    }
    index
}

const _: () = assert!(OUTCOME_COUNTERS == 16 && DROP_REASONS == 16);

#[inline(always)]
fn count(counters: &mut CpuCounters, outcome: Outcome) {
    if let Some(counter) = counters.outcomes.get_mut(below_16(outcome as usize)) {
        *counter = counter.wrapping_add(1);
    }
}

/// Counts a hit or a cache hit. Unlike [`count`] it needs no mask, because both indexes are constants.
#[inline(always)]
fn count_hit(counters: &mut CpuCounters, is_from_cache: bool) {
    let outcome = if is_from_cache { Outcome::CacheHit } else { Outcome::Hit };
    let counter = &mut counters.outcomes[outcome as usize];
    *counter = counter.wrapping_add(1);
}

/// Returns the counters for a backend of the service in the flow key `words`.
#[inline(always)]
fn stats(
    header: &Header,
    plan: u32,
    words: [u64; 5],
    backend: BackendIndex,
) -> Option<&'static mut BackendStats> {
    let [_, _, first, second, tail] = words;
    let rest = (tail >> 16) as u32 & !0xffff | u32::from(identifying_port(header, plan, words));
    let starts = STARTS.get(plan)?;
    let start = starts.starts.get(bucket_of(starts.multiplier, first, second, rest.into()))?;
    let stats = if *start == NO_ROW {
        core::hint::cold_path();
        pair_stats(&Pair { address: [first, second], rest, backend: backend.0 })
    } else {
        TALLIES.get_ptr_mut(start.wrapping_add(backend.0))
    };
    // SAFETY: both maps are per-CPU, and an XDP program runs to completion on one CPU.
    stats.map(|stats| unsafe { &mut *stats })
}

/// Returns the counters in `PAIRS`, which a pair's first packet creates.
#[inline(always)]
fn pair_stats(pair: &Pair) -> Option<*mut BackendStats> {
    if let Some(stats) = PAIRS.get_ptr_mut(pair) {
        return Some(stats);
    }
    // If another CPU was faster, the second lookup finds its entry.
    let _ = PAIRS.insert(pair, BackendStats::default(), NO_EXIST);
    PAIRS.get_ptr_mut(pair)
}

#[inline(always)]
fn drop(counters: &mut CpuCounters, reason: usize) -> u32 {
    if let Some(counter) = counters.drops.get_mut(below_16(reason)) {
        *counter = counter.wrapping_add(1);
    }
    XDP_DROP
}
