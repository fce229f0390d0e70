//! Receives hand-offs from other members.

use core::hint::black_box;

use phalanx_flow::decide::Outcome;
use phalanx_flow::encap::{DecapError, HandOffError, HandOffFlags, parse_hand_off};
use phalanx_flow::packet::Reader as _;
use phalanx_flow::{Arrival, FlowEntry};

use super::{count, counters, drop, header, tail_call, work};
use crate::abi::{CpuCounters, EVENT_ECHO, RawEvent, drops, stage};
use crate::hook::Hook;
use crate::maps::{EVENTS, Work};
use crate::packet_access::PacketFrame;

/// Validates and decapsulates a hand-off.
#[inline(always)]
pub(super) fn open_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let Some(header) = header(work.plan) else { return H::DROP };
    ctx.pull_all_headers();
    let frame = ctx.frame();
    let reason = match parse_hand_off(&frame, usize::from(work.packet.payload_offset()), header.cookies) {
        Ok((hand_off, inner)) => {
            if hand_off.flags.is_echo() {
                return echo_in(ctx, counters, work, &frame, hand_off.flags, inner);
            }
            work.echo = inner as u32;
            work.arrival = Arrival {
                hops: hand_off.hops,
                bypassed: hand_off.bypassed(),
                known: hand_off.known(),
                wire_version: hand_off.wire_version(),
                meta: hand_off.meta,
                rows: hand_off.rows,
                ports: hand_off.ports().map(|(source, destination)| [source, destination]),
                requester: hand_off.requester(),
            };
            // The barrier lets the verifier merge the paths through the header's options.
            return decapsulate(ctx, counters, black_box(work));
        }
        Err(HandOffError::Cookie) => drops::BAD_COOKIE,
        Err(_) => drops::BAD_HANDOFF,
    };
    count(counters, Outcome::Dropped);
    drop::<H>(counters, reason)
}

/// Removes the outer headers, and parses the inner packet.
#[inline(always)]
fn decapsulate<H: Hook>(ctx: &H, counters: &mut CpuCounters, work: &mut Work) -> u32 {
    let reason = match ctx.open(&work.packet, work.echo as usize) {
        Ok(packet) => {
            counters.handoffs_in = counters.handoffs_in.wrapping_add(1);
            work.packet = packet;
            work.bare = 1;
            return tail_call(ctx, counters, stage::GATHER);
        }
        Err(DecapError::Parse(_)) => drops::MALFORMED,
        Err(DecapError::NoRoom | DecapError::Congestion) => drops::BAD_HANDOFF,
    };
    count(counters, Outcome::Dropped);
    drop::<H>(counters, reason)
}

/// Handles an echo: answers a request, or reports a reply to the daemon.
#[inline(always)]
fn echo_in<H: Hook>(
    ctx: &H,
    counters: &mut CpuCounters,
    work: &mut Work,
    frame: &PacketFrame<'_, H>,
    flags: HandOffFlags,
    inner: usize,
) -> u32 {
    let Some(token) = frame.read::<8>(inner) else {
        count(counters, Outcome::Dropped);
        return drop::<H>(counters, drops::BAD_HANDOFF);
    };
    count(counters, Outcome::Echo);
    if !flags.has(HandOffFlags::ECHO_REPLY) {
        // The offset is never zero, because at least an Ethernet header precedes the token.
        work.echo = inner as u32;
        return tail_call(ctx, counters, stage::REPLY);
    }
    if let Some(mut event) = EVENTS.reserve::<RawEvent>(0) {
        let ptr = event.as_mut_ptr();
        // SAFETY: the reservation has the size of a `RawEvent`, and every byte of it is written.
        unsafe {
            (*ptr).key = work.packet.key;
            (*ptr).entry = FlowEntry { created_at: u64::from_be_bytes(token), ..EMPTY };
            (*ptr).kind = EVENT_ECHO;
            (*ptr).urgent = 0;
            (*ptr).token = 0;
            (*ptr).requester = 0;
        }
        event.submit(0);
    } else {
        counters.events_lost = counters.events_lost.wrapping_add(1);
    }
    H::DROP
}

const EMPTY: FlowEntry = FlowEntry {
    created_at: 0,
    last_seen_ms: 0,
    last_reported_ms: 0,
    last_passed_ms: 0,
    update: 0,
    backend: phalanx_flow::BackendIndex::NONE,
    state: 0,
    flags: phalanx_flow::FlowFlags(0),
    token: 0,
    requester: phalanx_flow::MemberId(0),
    position: phalanx_flow::position::Position::UNKNOWN,
};
