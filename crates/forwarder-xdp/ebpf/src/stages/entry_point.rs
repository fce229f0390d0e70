//! The entry program and the fast path. Packets that the fast path cannot handle continue in other stages.

use aya_ebpf::bindings::xdp_action::{XDP_DROP, XDP_PASS};
use aya_ebpf::macros::xdp;
use aya_ebpf::programs::XdpContext;
use phalanx_flow::decide::{Outcome, hit};
use phalanx_flow::encap::{EncapError, Outer, encapsulate};
use phalanx_flow::microflow_cache::{MicroflowEntry, MicroflowKey, is_eligible};
use phalanx_flow::packet::{Fragment, Link, Packet, PacketKind, Reader as _, parse, parse_plain};
use phalanx_flow::{Arrival, FlowSeed, Method, flow_hash};

use super::send::{backend, hop_of_flow, is_translatable, link_in_words, transmit};
use super::{count, count_hit, counters, drop, header, line, nat_reply, shared_vip, stats, tail_call, work};
use crate::abi::{CpuCounters, Header, MAC_BITS, MAC_GROUP, MAX_MACS, drops, stage};
use crate::decision_tables::{View, coarse_ms};
use crate::flow_keys::{halves, in_words, of_words, opaque};
use crate::lookup_results::Lookups;
use crate::maps::{ACTIVE, Work};
use crate::packet_access::{XdpFrame, read};
use crate::services::is_service_address;

/// The attached program, which includes the IPv4 fast path.
#[xdp]
pub fn phalanx(ctx: XdpContext) -> u32 {
    // SAFETY: the program has taken no other reference.
    let Some(counters) = (unsafe { counters() }) else { return XDP_DROP };
    // Without a forwarding plan, all packets go to the network stack.
    let Some(&plans) = ACTIVE.get(0) else { return XDP_PASS };
    let Some(header) = header(plans & 1) else { return XDP_PASS };
    let frame = XdpFrame { ctx: &ctx };
    if !has_local_mac(&frame, header, counters) {
        return XDP_PASS;
    }
    if let Some(action) = nat_reply::fast_path::<4>(&ctx, counters, header, plans) {
        return action;
    }
    match parse_plain::<_, 4>(&frame) {
        Some(packet) => fast_path(&ctx, counters, header, plans, packet),
        // SAFETY: the program has taken no other reference.
        None => match unsafe { start_work(plans) } {
            Some(_) => tail_call(&ctx, counters, stage::V6),
            None => XDP_DROP,
        },
    }
}

/// The IPv6 fast path. It is a separate program because both families together exceed the stack limit.
#[xdp]
pub fn phalanx_v6(ctx: XdpContext) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return XDP_DROP };
    // The reference to the per-packet state ends here, because the fast paths take their own.
    let plans = work.plans;
    let Some(header) = header(plans & 1) else { return XDP_DROP };
    if let Some(action) = nat_reply::fast_path::<6>(&ctx, counters, header, plans) {
        return action;
    }
    match parse_plain::<_, 6>(&XdpFrame { ctx: &ctx }) {
        Some(packet) => fast_path(&ctx, counters, header, plans, packet),
        None => tail_call(&ctx, counters, stage::PARSE),
    }
}

/// Initialises the per-packet state for a packet from the wire.
///
/// # Safety
/// As for [`work`].
#[inline(always)]
pub(super) unsafe fn start_work<'a>(plans: u32) -> Option<&'a mut Work> {
    // SAFETY: the caller guarantees it.
    let work = unsafe { work() }?;
    work.plan = plans & 1;
    work.plans = plans;
    work.bare = 0;
    work.echo = 0;
    // This equals `Arrival::WIRE`. The exhaustive pattern ensures that no field is forgotten.
    let Arrival { hops, bypassed, known, wire_version, meta, rows, ports, requester } = &mut work.arrival;
    *hops = 0;
    *bypassed = None;
    *known = false;
    wire_version.0 = 0;
    *meta = 0;
    *rows = 0;
    *ports = None;
    requester.token = 0;
    Some(work)
}

/// Forwards a packet of a known flow without a tail call, and passes other packets to their stages. It is inlined once
/// for each address family, which makes the family a constant.
#[inline(always)]
fn fast_path(
    ctx: &XdpContext,
    counters: &mut CpuCounters,
    header: &'static Header,
    plans: u32,
    packet: Packet,
) -> u32 {
    if matches!(packet.kind, PacketKind::TcpSyn) {
        return if packet.key.family == 4 {
            tail_call(ctx, counters, stage::SYN4)
        } else {
            tail_call(ctx, counters, stage::SYN6)
        };
    }
    let words = in_words(&packet.key);
    let packet = &Packet { key: of_words(words, packet.key.family), ..packet };
    let plan = plans & 1;
    let lookups = Lookups::new();
    let view = View::<true>::new(header, plan, coarse_ms(counters), words, &lookups);
    let hash = flow_hash(FlowSeed(header.seed), &view.key(packet.key.family));
    let microflow_key = MicroflowKey::new(hash, plans, view.now_ms);
    // If the microflow cache is smaller than the header says, some flows have no line and use the flow tables.
    let mut line = line(hash, header);
    let mut found = match &line {
        Some(line) if is_eligible(packet) => microflow_key.find(line),
        _ => MicroflowEntry::MISS,
    };
    let microflow_hit = found.is_some();
    let handed_off = !microflow_hit && is_handed_off(packet, words, header);
    let mut reported = false;
    if !microflow_hit
        && !handed_off
        && let Some(hit) = hit(packet, &view)
    {
        (found.backend, reported) = (hit.backend, hit.is_owner_report_due);
    }
    if let Some(backend) = backend(plan, found.backend)
        && backend.hop.is_direct()
        && let Some(method) = Method::from_u8(backend.method)
        && (!method.translates()
            || method == Method::Nat && is_translatable(&XdpFrame { ctx }, packet, words))
    {
        let port = u16::from_be_bytes(backend.port_be);
        let (source, destination) = (read(&backend.source), read(&backend.address));
        let outer = Outer::new(method, backend.family, source, destination, port, hash);
        let hop = hop_of_flow(plan, &backend.hop, hash);
        let stats = stats(header, plan, words, found.backend);
        match encapsulate(&mut XdpFrame { ctx }, packet, &outer, backend.hop.mtu, &link_in_words(hop)) {
            Ok(()) => {
                if !microflow_hit {
                    view.touch(reported);
                    if let Some(line) = &mut line {
                        microflow_key.insert(line, found);
                    }
                }
                count_hit(counters, found.is_from_cache);
                if let Some(stats) = stats {
                    stats.count_packet(packet.l3_length);
                }
                return transmit(ctx, hop);
            }
            Err(EncapError::NoRoom) => {
                count_hit(counters, false);
                return drop(counters, drops::TRANSMIT);
            }
            // The frame is unchanged. The full decision reaches the same result, and handles these errors.
            Err(EncapError::TooBig { .. } | EncapError::TtlExpired) => {}
        }
    }
    // SAFETY: a fast path holds no reference to the per-packet state.
    let Some(work) = (unsafe { start_work(plans) }) else { return XDP_DROP };
    work.keep(packet, words);
    // Two separate calls, because the kernel turns a tail call with a constant index into a direct jump.
    if handed_off { tail_call(ctx, counters, stage::OPEN) } else { tail_call(ctx, counters, stage::GATHER) }
}

/// Parses the packets that the fast path cannot parse.
#[xdp]
#[inline(always)]
pub fn phalanx_parse(ctx: XdpContext) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return XDP_DROP };
    let plan = work.plan;
    let Some(header) = header(plan) else { return XDP_DROP };
    let frame = XdpFrame { ctx: &ctx };
    match parse(&frame, Link::Ethernet) {
        Ok(packet) => {
            let words = in_words(&packet.key);
            let handed_off = is_handed_off(&packet, words, header);
            work.keep(&packet, words);
            // The barrier lets the verifier merge the paths through the parser.
            if shared_vip::keeps_fragment(counters, header, core::hint::black_box(work)) {
                count(counters, Outcome::Passed);
                return XDP_PASS;
            }
            // Two separate calls, because the kernel turns a tail call with a constant index into a direct jump.
            if handed_off {
                tail_call(&ctx, counters, stage::OPEN)
            } else {
                tail_call(&ctx, counters, stage::GATHER)
            }
        }
        Err(error) => {
            if error.family != 0 && is_service_address(&error.destination, plan) {
                count(counters, Outcome::Dropped);
                drop(counters, drops::MALFORMED)
            } else {
                count(counters, Outcome::Passed);
                XDP_PASS
            }
        }
    }
}

/// Returns true if the packet is addressed to this member's hand-off address and port.
#[inline(always)]
fn is_handed_off(packet: &Packet, words: [u64; 5], header: &Header) -> bool {
    let [_, _, a, b, tail] = words;
    // Without `opaque`, LLVM would specialise the following code on the packet's kind, with a copy for each exit.
    opaque(u64::from(matches!(packet.kind, PacketKind::Datagram))) != 0
        && matches!(packet.fragment, Fragment::Whole)
        && (tail >> 16) as u16 == u16::from_ne_bytes(header.handoff_port_be)
        && packet.key.family == header.local_family
        && (a, b) == halves(&read(&header.local_address))
}

/// Returns true if the frame's destination is a local MAC address. A switch floods frames for unknown addresses, and a
/// port may be promiscuous. If members forwarded such frames, each would forward the others' copies again.
#[inline(always)]
fn has_local_mac(frame: &XdpFrame<'_>, header: &Header, counters: &mut CpuCounters) -> bool {
    let Some(start) = frame.read::<8>(0) else { return false };
    let address = u64::from_le_bytes(start) & MAC_BITS;
    let mut index = 0;
    while index < MAX_MACS {
        if header.macs.get(index) == Some(&address) {
            return true;
        }
        index += 1;
    }
    if address & MAC_GROUP == 0 {
        counters.other_host = counters.other_host.wrapping_add(1);
    } else {
        count(counters, Outcome::Passed);
    }
    false
}
