//! The entry program and the fast path. Packets that the fast path cannot handle continue in other stages.

use phalanx_flow::decide::{Outcome, hit};
use phalanx_flow::encap::{EncapError, Outer};
use phalanx_flow::key::mapped;
use phalanx_flow::microflow_cache::{MicroflowEntry, MicroflowKey, is_eligible};
use phalanx_flow::packet::{Fragment, Link, Packet, PacketKind, Reader as _, parse, parse_plain};
use phalanx_flow::{Arrival, FlowSeed, Method, flow_hash};

use super::send::{backend, hop_of_flow, is_translatable, link_in_words, to_backend};
use super::{
    count, count_hit, counters, drop, firewall, header, line, nat_reply, shared_vip, stats, tail_call, work,
};
use crate::abi::{CpuCounters, Header, MAC_BITS, MAC_GROUP, MAX_MACS, drops, stage};
use crate::decision_tables::{View, coarse_ms};
use crate::flow_keys::{halves, in_words, of_words, opaque};
use crate::hook::Hook;
use crate::lookup_results::Lookups;
use crate::maps::{ACTIVE, HAS_PEER_MACS, PEER_MACS, REMOTE_VIPS, Work};
use crate::packet_access::{AfterEthernet, PacketFrame, read, with_ethernet};
use crate::services::{has_source_nat_in_front, is_service_address};

/// The bytes that the fast paths read: the Ethernet, IP and TCP headers without options.
const PLAIN_IPV4_HEADERS: usize = 54;
const PLAIN_IPV6_HEADERS: usize = 74;
/// The offset of the ethertype, which the IP version follows.
const ETHERTYPE: usize = 12;
const ETHERTYPE_IPV4: u16 = 0x0800;

/// The attached program, which includes the IPv4 fast path.
#[inline(always)]
pub(super) fn entry_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let Some(counters) = (unsafe { counters() }) else { return H::DROP };
    // Without a forwarding plan, all packets go to the network stack.
    let Some(&plans) = ACTIVE.get(0) else { return H::PASS };
    let Some(header) = header(plans & 1) else { return H::PASS };
    if ctx.is_for_vlan() {
        return H::PASS;
    }
    ctx.pull(PLAIN_IPV4_HEADERS);
    let frame = ctx.frame();
    if H::IS_SKB && is_balanced(&frame, header) {
        count(counters, Outcome::Passed);
        return H::PASS;
    }
    if !has_local_mac(&frame, header, counters) {
        return H::PASS;
    }
    if let Some(action) = nat_reply::fast_path::<H, 4>(ctx, counters, header, plans) {
        return action;
    }
    match parse_plain::<_, 4>(&frame) {
        Some(packet) => fast_path(ctx, counters, header, plans, packet),
        // SAFETY: the program has taken no other reference.
        None => match unsafe { start_work(plans) } {
            Some(_) => tail_call(ctx, counters, stage::V6),
            None => H::DROP,
        },
    }
}

/// The IPv6 fast path. It is a separate program because both families together exceed the stack limit.
#[inline(always)]
pub(super) fn v6_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    // The reference to the per-packet state ends here, because the fast paths take their own.
    let plans = work.plans;
    let Some(header) = header(plans & 1) else { return H::DROP };
    ctx.pull(PLAIN_IPV6_HEADERS);
    if let Some(action) = nat_reply::fast_path::<H, 6>(ctx, counters, header, plans) {
        return action;
    }
    match parse_plain::<_, 6>(&ctx.frame()) {
        Some(packet) => fast_path(ctx, counters, header, plans, packet),
        None => tail_call(ctx, counters, stage::PARSE),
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
fn fast_path<H: Hook>(
    ctx: &H,
    counters: &mut CpuCounters,
    header: &'static Header,
    plans: u32,
    packet: Packet,
) -> u32 {
    let is_syn = matches!(packet.kind, PacketKind::TcpSyn);
    if is_syn && !firewall::is_asked() {
        return if packet.key.family == 4 {
            tail_call(ctx, counters, stage::SYN4)
        } else {
            tail_call(ctx, counters, stage::SYN6)
        };
    }
    let words = in_words(&packet.key);
    let packet = &Packet { key: of_words(words, packet.key.family), ..packet };
    let plan = plans & 1;
    // The microflow cache has no connections with source NAT.
    if matches!(packet.kind, PacketKind::Tcp { .. }) && has_source_nat_in_front(header, plan, words) {
        return to_source_nat(ctx, counters, packet);
    }
    let lookups = Lookups::new();
    let view = View::<true>::new(header, plan, coarse_ms(counters), words, &lookups);
    let hash = flow_hash(FlowSeed(header.seed), &view.key(packet.key.family));
    if is_syn
        || matches!(packet.kind, PacketKind::Datagram)
            && firewall::is_asked()
            && !firewall::has_permit(hash, view.now_ms)
            && !is_handed_off(packet, words, header)
    {
        // SAFETY: a fast path holds no reference to the per-packet state.
        let Some(work) = (unsafe { start_work(plans) }) else { return H::DROP };
        work.keep(packet, words);
        return tail_call(ctx, counters, stage::ASK);
    }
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
        if hit.has_source {
            return to_source_nat(ctx, counters, packet);
        }
        (found.backend, reported) = (hit.backend, hit.is_owner_report_due);
    }
    if let Some(backend) = backend(plan, found.backend)
        && H::can_send(&backend.hop)
        && let Some(method) = Method::from_u8(backend.method)
        && (!method.translates() || method == Method::Nat && is_translatable(&ctx.frame(), packet, words))
    {
        let port = u16::from_be_bytes(backend.port_be);
        let (source, destination) = (read(&backend.source), read(&backend.address));
        let outer = Outer::new(method, backend.family, source, destination, port, hash);
        let hop = hop_of_flow::<H>(plan, &backend.hop, hash);
        let stats = stats(header, plan, words, found.backend);
        match to_backend(ctx, packet, &outer, backend.hop.mtu, &link_in_words(hop)) {
            Ok(()) => {
                if !microflow_hit {
                    view.touch(reported);
                    if let Some(line) = &mut line {
                        microflow_key.insert(line, found);
                    }
                }
                count_hit(counters, found.is_from_cache);
                if let Some(stats) = stats {
                    stats.count_packet(ctx, packet);
                }
                return ctx.transmit(hop.interface);
            }
            Err(EncapError::NoRoom) if !H::IS_SKB => {
                count_hit(counters, false);
                return drop::<H>(counters, drops::TRANSMIT);
            }
            // The frame is unchanged. The full decision reaches the same result, and handles these errors.
            Err(_) => {}
        }
    }
    // SAFETY: a fast path holds no reference to the per-packet state.
    let Some(work) = (unsafe { start_work(plans) }) else { return H::DROP };
    work.keep(packet, words);
    // Two separate calls, because the kernel turns a tail call with a constant index into a direct jump.
    if handed_off { tail_call(ctx, counters, stage::OPEN) } else { tail_call(ctx, counters, stage::GATHER) }
}

#[inline(always)]
fn to_source_nat<H: Hook>(ctx: &H, counters: &mut CpuCounters, packet: &Packet) -> u32 {
    if packet.key.family == 4 {
        tail_call(ctx, counters, stage::SNAT4)
    } else {
        tail_call(ctx, counters, stage::SNAT6)
    }
}

/// Parses the packets that the fast path cannot parse.
#[inline(always)]
pub(super) fn parse_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let Some(header) = header(work.plan) else { return H::DROP };
    let frame = ctx.frame();
    if !H::IS_SKB {
        return match parse(&frame, Link::Ethernet) {
            Ok(packet) => continue_with(ctx, counters, header, work, &packet),
            Err(error) => reject::<H>(counters, work, (error.family != 0).then_some(&error.destination)),
        };
    }
    // The helpers that resize a socket buffer cannot remove a VLAN tag that is still in the frame.
    let family =
        match frame.read(ETHERTYPE).map(|[high, low, first]| (u16::from_be_bytes([high, low]), first >> 4)) {
            Some((0x0800, 4)) => 4,
            Some((0x86dd, 6)) => 6,
            _ => return reject::<H>(counters, work, None),
        };
    ctx.pull_all_headers();
    match parse(&AfterEthernet(frame), Link::Ip) {
        Ok(packet) => continue_with(ctx, counters, header, work, &with_ethernet(packet)),
        // If the error's destination were used, LLVM would also compute it after a success, from undefined values.
        // Linux 6.1 refuses that.
        Err(_) => reject::<H>(counters, work, destination(&ctx.frame(), family).as_ref()),
    }
}

/// Passes a parsed packet to its next stage.
#[inline(always)]
fn continue_with<H: Hook>(
    ctx: &H,
    counters: &mut CpuCounters,
    header: &Header,
    work: &mut Work,
    packet: &Packet,
) -> u32 {
    let words = in_words(&packet.key);
    let handed_off = is_handed_off(packet, words, header);
    work.keep(packet, words);
    // The barrier lets the verifier merge the paths through the parser.
    if shared_vip::keeps_fragment(counters, header, core::hint::black_box(work)) {
        count(counters, Outcome::Passed);
        return H::PASS;
    }
    if !handed_off && firewall::is_asked() {
        return tail_call(ctx, counters, stage::ASK);
    }
    // Two separate calls, because the kernel turns a tail call with a constant index into a direct jump.
    if handed_off { tail_call(ctx, counters, stage::OPEN) } else { tail_call(ctx, counters, stage::GATHER) }
}

/// Drops a frame that cannot be parsed if it is for a VIP, and otherwise leaves it to the network stack.
#[inline(always)]
fn reject<H: Hook>(counters: &mut CpuCounters, work: &Work, destination: Option<&[u8; 16]>) -> u32 {
    if destination.is_some_and(|address| is_service_address(address, work.plan)) {
        count(counters, Outcome::Dropped);
        return drop::<H>(counters, drops::MALFORMED);
    }
    count(counters, Outcome::Passed);
    H::PASS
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

/// Returns true if a member has already balanced the frame to a backend on this host. Such a member also sends hand-offs,
/// which are for this member's own address, and its own programs' packets to the VIPs that have no backend here.
#[inline(always)]
fn is_balanced<H: Hook>(frame: &PacketFrame<'_, H>, header: &Header) -> bool {
    if HAS_PEER_MACS.get(0).is_none_or(|has_any| *has_any == 0) {
        return false;
    }
    let Some(source) = frame.read::<8>(6) else { return false };
    if PEER_MACS.get_ptr(&(u64::from_le_bytes(source) & MAC_BITS)).is_none() {
        return false;
    }
    let [.., high, low] = source;
    let family = if u16::from_be_bytes([high, low]) == ETHERTYPE_IPV4 { 4 } else { 6 };
    let Some(address) = destination(frame, family).map(|address| halves(&address)) else { return true };
    address != halves(&read(&header.local_address)) && REMOTE_VIPS.get_ptr(&address.into()).is_none()
}

/// Reads the destination address of an untagged frame, as if it had this IP version.
#[inline(always)]
fn destination<H: Hook>(frame: &PacketFrame<'_, H>, family: u8) -> Option<[u8; 16]> {
    if family == 4 { frame.read(30).map(mapped) } else { frame.read(38) }
}

/// Returns true if the frame's destination is a local MAC address. A switch floods frames for unknown addresses, and a
/// port may be promiscuous. If members forwarded such frames, each would forward the others' copies again.
#[inline(always)]
fn has_local_mac<H: Hook>(frame: &PacketFrame<'_, H>, header: &Header, counters: &mut CpuCounters) -> bool {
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
