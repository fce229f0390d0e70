//! The stages that reply to a packet or punt it to user space.

use core::arch::asm;

use phalanx_flow::encap::{HandOffFlags, HandOffHeader, LinkHeader, Outer, echo_reply, hand_off};
use phalanx_flow::packet::{Packet, PacketKind, Reader as _};
use phalanx_flow::{FlowKey, Method, Verdict};

use super::{counters, drop, header, work};
use crate::abi::{FibLookup, LARGE_PUNT_BYTES, PUNT_BYTES, Punt, PuntHeader, Sizes, drops, punt};
use crate::hook::Hook;
use crate::maps::{LARGE_PUNTS, PUNTS, Work};

/// Answers pings to a VIP and echoes from other members, through the ingress interface.
#[inline(always)]
pub(super) fn reply_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let mut frame = ctx.frame();
    if work.echo == 0 {
        return match echo_reply(&mut frame, &work.packet, None) {
            Ok(()) => ctx.transmit(ctx.ingress()),
            Err(_) => drop::<H>(counters, drops::MALFORMED),
        };
    }
    let Some(header) = header(work.plan) else { return H::DROP };
    let inner = work.echo as usize;
    let (Some([d0, d1, d2, d3, d4, d5, s0, s1, s2, s3, s4, s5]), Some(token)) =
        (frame.read::<12>(0), frame.read::<8>(inner))
    else {
        return drop::<H>(counters, drops::BAD_HANDOFF);
    };
    let link = LinkHeader { source: [d0, d1, d2, d3, d4, d5], destination: [s0, s1, s2, s3, s4, s5] };
    // The token stays in place, because the kernel does not allow a frame to shrink below an Ethernet header.
    let packet = Packet { l3_offset: inner as u16, ..TOKEN };
    let mut geneve = HandOffHeader::new(1, 0, header.cookies[0]);
    geneve.flags = HandOffFlags(HandOffFlags::ECHO_REPLY);
    let port = u16::from_be_bytes(header.handoff_port_be);
    let hash = u64::from_be_bytes(token) << 32;
    let (family, to) = (header.local_family, work.packet.key.source);
    let outer = Outer::new(Method::Gue, family, header.local_address, to, port, hash);
    match hand_off(&mut frame, &packet, &geneve, &outer, u16::MAX, &link) {
        Ok(()) => ctx.transmit(ctx.ingress()),
        Err(_) => drop::<H>(counters, drops::BAD_HANDOFF),
    }
}

/// A pseudo-packet for an echo's token. Family 0 marks the hand-off as having no inner packet.
const TOKEN: Packet = Packet { l3_length: 8, ..Packet::bare(FlowKey::NONE, PacketKind::Other) };

/// Punts the packet to user space, together with the decision.
#[inline(always)]
pub(super) fn punt_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let length = ctx.len().wrapping_sub(first_byte::<H>(work));
    let given =
        if length <= PUNT_BYTES { punt_small(ctx, work, length) } else { punt_large(ctx, work, length) };
    if given {
        counters.punted = counters.punted.wrapping_add(1);
    } else {
        counters.punts_lost = counters.punts_lost.wrapping_add(1);
    }
    H::DROP
}

/// The offset of the first byte that the daemon gets. Of an opened hand-off, it expects only the inner packet.
#[inline(always)]
fn first_byte<H: Hook>(work: &Work) -> usize {
    if work.bare == 0 { 0 } else { H::BEFORE_INNER }
}

/// Tells the daemon that the program sends to the next hop that `lookup` found.
#[inline(always)]
pub(super) fn report_neighbour(lookup: &FibLookup) {
    let Some(mut reserved) = PUNTS.reserve::<Punt<16>>(0) else { return };
    let ptr = reserved.as_mut_ptr();
    // SAFETY: the reservation has the size of the punt. The daemon reads only these fields.
    unsafe {
        (*ptr).head.why = punt::NEIGHBOUR_IN_USE;
        (*ptr).head.ingress = lookup.interface;
        // An IPv4 route may have an IPv6 next hop.
        (*ptr).head.sizes = Sizes::new(if lookup.family == FibLookup::IPV4 { 4 } else { 16 }, 0);
        (*ptr).frame = lookup.destination;
    }
    reserved.submit(0);
}

/// Copies the frame to `PUNTS`. Returns false if that fails, for example because the ring buffer is full.
#[inline(always)]
fn punt_small<H: Hook>(ctx: &H, work: &Work, length: usize) -> bool {
    if length == 0 {
        return false;
    }
    let Some(mut reserved) = PUNTS.reserve::<Punt<PUNT_BYTES>>(0) else { return false };
    let ptr = reserved.as_mut_ptr();
    // SAFETY: the reservation has room for the header and for all the bytes that are copied.
    let copied = unsafe {
        write_head(ctx, work, length, &raw mut (*ptr).head);
        copy::<H, { PUNT_BYTES as i32 - 1 }>(
            ctx,
            first_byte::<H>(work),
            length,
            (&raw mut (*ptr).frame).cast(),
        )
    };
    if copied {
        reserved.submit(0);
    } else {
        // The kernel wakes the daemon only for the first unread record, even if that is a discarded one.
        reserved.discard(0);
    }
    copied
}

/// Copies a frame that exceeds [`PUNT_BYTES`] to `LARGE_PUNTS`. Returns false if that fails.
#[inline(always)]
fn punt_large<H: Hook>(ctx: &H, work: &Work, length: usize) -> bool {
    if length > LARGE_PUNT_BYTES {
        return false;
    }
    let Some(mut reserved) = LARGE_PUNTS.reserve::<Punt<LARGE_PUNT_BYTES>>(0) else { return false };
    let ptr = reserved.as_mut_ptr();
    // SAFETY: the reservation has room for the header and for all the bytes that are copied.
    let copied = unsafe {
        write_head(ctx, work, length, &raw mut (*ptr).head);
        let frame = (&raw mut (*ptr).frame).cast::<u8>();
        // Copy in two parts. Masks prove the bounds to the verifier, and a merged frame is slightly longer than a power
        // of two.
        copy::<H, { PUNT_BYTES as i32 - 1 }>(ctx, first_byte::<H>(work), PUNT_BYTES, frame)
            && copy::<H, 0xffff>(
                ctx,
                first_byte::<H>(work).wrapping_add(PUNT_BYTES),
                length.wrapping_sub(PUNT_BYTES),
                frame.add(PUNT_BYTES),
            )
    };
    if copied {
        reserved.submit(0);
    } else {
        reserved.discard(0);
    }
    copied
}

/// Copies `length` bytes of the frame. `length` must be between 1 and `MASK` + 1.
///
/// # Safety
/// `to` must have room for `MASK` + 1 bytes.
#[inline(always)]
pub(super) unsafe fn copy<H: Hook, const MASK: i32>(
    ctx: &H,
    from: usize,
    length: usize,
    to: *mut u8,
) -> bool {
    let mut bounded = length.wrapping_sub(1);
    // SAFETY: the assembly only does arithmetic. It keeps LLVM from dropping the mask, which only the verifier needs.
    unsafe {
        asm!("{0} &= {1}", inout(reg) bounded, const MASK, options(pure, nomem, nostack, preserves_flags));
    }
    // SAFETY: at most `MASK` + 1 bytes are copied, for which the caller guarantees room.
    unsafe { ctx.load_bytes(from as u32, to, bounded.wrapping_add(1) as u32) }
}

/// Writes the decision to a punt's header.
///
/// # Safety
/// `head` must be valid for writes.
#[inline(always)]
unsafe fn write_head<H: Hook>(ctx: &H, work: &Work, length: usize, head: *mut PuntHeader) {
    // SAFETY: the caller guarantees that `head` is writable.
    unsafe {
        (*head).hash = work.decision.hash;
        (*head).ingress = ctx.ingress();
        (*head).sizes = Sizes::new(length, ctx.segment_size());
        (*head).backend = u32::MAX;
        (*head).service = work.decision.service;
        (*head).member = u16::MAX;
        (*head).bypassed = u16::MAX;
        (*head).hops = work.arrival.hops;
        (*head).why = work.why;
        (*head).source = work.decision.source;
        (*head).bare = work.bare as u8;
        let mut known = work.arrival.known;
        let mut wire_version = work.arrival.wire_version;
        let mut meta = work.arrival.meta;
        (*head).rows_or_bypassed = match work.arrival.bypassed {
            Some(id) => id.0,
            None => 0,
        };
        let mut ports = work.arrival.ports;
        let mut token = 0;
        match work.decision.verdict {
            Verdict::Forward(index) | Verdict::Reset(index) => (*head).backend = index.0,
            Verdict::HandOff(to) => {
                (*head).member = to.to.0;
                (*head).bypassed = to.bypassed.0;
                (*head).hops = to.hops;
                ports = to.ports;
                known = to.known;
                wire_version = to.wire_version;
                meta = to.meta;
                (*head).rows_or_bypassed = to.rows;
                token = to.token;
            }
            _ => {}
        }
        (*head).has_ports = ports.is_some() as u8;
        (*head).known = known as u8;
        (*head).wire_version = wire_version.0;
        (*head).meta = meta;
        (*head).token = token;
        (*head).ports = ports.unwrap_or([[0; 2]; 2]);
    }
}
