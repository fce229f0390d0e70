//! The stages, each of which is a separate program, and their shared helpers.

mod decide;
mod entry_point;
pub(crate) mod firewall;
mod nat_reply;
mod programs;
mod receive_hand_off;
mod reply;
pub(crate) mod send;
mod shared_vip;
mod source_nat;
mod source_nat_fast_path;
mod syn_fast_path;
pub(crate) mod write_flow_record;

use core::arch::asm;
use core::ptr::NonNull;

use phalanx_flow::BackendIndex;
use phalanx_flow::decide::Outcome;
use phalanx_flow::microflow_cache::{LineWords, WORDS_PER_LINE, line_of};
use phalanx_flow::packet::Packet;

use crate::abi::backend_stats::{BackendStats, NO_ROW, Pair, bucket_of};
use crate::abi::{CpuCounters, DROP_REASONS, Header, OUTCOME_COUNTERS};
use crate::flow_tables::NO_EXIST;
use crate::hook::Hook;
use crate::maps::{COUNTERS, HEADERS, INDEX, PAIRS, STARTS, TALLIES, WORK, Work};
use crate::services::identifying_port;

/// `BPF_RB_NO_WAKEUP`: nobody waits on the descriptor of the event ring.
const NO_WAKEUP: u64 = 1;

/// Returns this CPU's counters.
///
/// # Safety
/// No earlier result may be in use. A program that calls this once meets that, because the map is per-CPU, a program runs
/// to completion on one CPU, and a successful tail call never returns.
#[inline(always)]
pub(crate) unsafe fn counters<'a>() -> Option<&'a mut CpuCounters> {
    // SAFETY: the pointer comes from a map lookup, and the caller guarantees that the reference is the only one.
    COUNTERS.get_ptr_mut(0).map(|counters| unsafe { &mut *counters })
}

/// Returns this CPU's per-packet state.
///
/// # Safety
/// No earlier result may be in use, as for [`counters`].
#[inline(always)]
unsafe fn work<'a>() -> Option<&'a mut Work> {
    // SAFETY: the pointer comes from a map lookup, and the caller guarantees that the reference is the only one.
    WORK.get_ptr_mut(0).map(|work| unsafe { &mut *work })
}

#[inline(always)]
pub(crate) fn header(plan: u32) -> Option<&'static Header> {
    HEADERS.get(plan)
}

/// A line of the microflow cache. Other CPUs read and write whole words, each of which is a self-contained entry.
pub(crate) struct SharedLine(NonNull<u64>);

impl LineWords for SharedLine {
    #[inline(always)]
    fn get(&self, index: usize) -> u64 {
        // SAFETY: the pointer is that of a line in a map, and the index stays within it.
        unsafe { self.0.add(index % WORDS_PER_LINE).read_volatile() }
    }

    #[inline(always)]
    fn set(&mut self, index: usize, word: u64) {
        // SAFETY: the pointer is that of a line in a map, and the index stays within it.
        unsafe { self.0.add(index % WORDS_PER_LINE).write_volatile(word) }
    }
}

/// Returns the microflow cache line for a flow hash.
#[inline(always)]
pub(crate) fn line(hash: u64, header: &Header) -> Option<SharedLine> {
    INDEX
        .get_ptr_mut(line_of(hash, header.microflow_bits))
        .and_then(NonNull::new)
        .map(|line| SharedLine(line.cast()))
}

/// Tail-calls another stage. Returns only if the call fails.
#[inline(always)]
fn tail_call<H: Hook>(ctx: &H, counters: &mut CpuCounters, stage: u32) -> u32 {
    // SAFETY: the context comes from the kernel.
    unsafe { H::stages().tail_call(ctx, stage) };
    counters.faults = counters.faults.wrapping_add(1);
    H::FAULT
}

/// Masks `index` to below `N`, a power of two, for the verifier. LLVM knows that an enum's discriminant is small, and would drop an
/// ordinary mask.
#[inline(always)]
pub(crate) fn below<const N: usize>(index: usize) -> usize {
    let mut index = index;
    // SAFETY: the assembly only does arithmetic.
    unsafe {
        asm!("{0} &= {1}", inout(reg) index, const N - 1, options(pure, nomem, nostack, preserves_flags));
    }
    index
}

const _: () = assert!(OUTCOME_COUNTERS.is_power_of_two() && DROP_REASONS.is_power_of_two());

#[inline(always)]
fn count(counters: &mut CpuCounters, outcome: Outcome) {
    if let Some(counter) = counters.outcomes.get_mut(below::<OUTCOME_COUNTERS>(outcome as usize)) {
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

/// This CPU's counters for one backend of one service.
struct Stats(NonNull<BackendStats>);

impl Stats {
    /// Counts a packet. A merged one counts as its segments.
    #[inline(always)]
    fn count_packet(&self, ctx: &impl Hook, packet: &Packet) {
        let mut packets = 1;
        let mut bytes = u64::from(packet.l3_length);
        if let size @ 1.. = u64::from(ctx.segment_size()) {
            let payload = u64::from(packet.payload_length);
            packets = payload.div_ceil(size);
            bytes = bytes.wrapping_sub(payload).wrapping_mul(packets).wrapping_add(payload);
        }
        // SAFETY: the pointer is that of a value in a per-CPU map, and no reference to it outlives a method.
        unsafe { (*self.0.as_ptr()).count(packets, bytes) }
    }

    #[inline(always)]
    fn count_connection(&self) {
        // SAFETY: the pointer is that of a value in a per-CPU map, and no reference to it outlives a method.
        unsafe { (*self.0.as_ptr()).connections = (*self.0.as_ptr()).connections.wrapping_add(1) }
    }
}

/// Returns the counters for a backend of the service in the flow key `words`.
#[inline(always)]
fn stats(header: &Header, plan: u32, words: [u64; 5], backend: BackendIndex) -> Option<Stats> {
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
    stats.and_then(NonNull::new).map(Stats)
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
fn drop<H: Hook>(counters: &mut CpuCounters, reason: usize) -> u32 {
    if let Some(counter) = counters.drops.get_mut(below::<DROP_REASONS>(reason)) {
        *counter = counter.wrapping_add(1);
    }
    H::DROP
}
