//! The stages that send a packet to a backend or hand it off to another member.

use aya_ebpf::helpers::generated::bpf_fib_lookup;
use phalanx_flow::checksum::fold;
use phalanx_flow::encap::{
    EncapError, HandOffHeader, LinkHeader, Outer, check_mtu_and_ttl, ecmp_bucket, encapsulate, hand_off,
    hand_off_overhead,
};
use phalanx_flow::key::TCP;
use phalanx_flow::nat::{self, Checksum, Endpoint};
use phalanx_flow::packet::{Packet, PacketKind, Reader as _};
use phalanx_flow::{BackendIndex, MemberId, MemberSlot, Method, Requester, Verdict};

use super::{counters, drop, header, source_nat, stats, tail_call, work};
use crate::abi::{
    BY_DAEMON, Backend, CpuCounters, FibLookup, LOOPBACK, MAX_BACKENDS, MAX_MEMBERS, MemberEntry,
    ResolvedHop, backend_key, drops, ecmp_key, punt, stage,
};
use crate::flow_keys::in_map;
use crate::hook::{Hook, Tunnel};
use crate::maps::{BACKENDS, ECMP_GROUPS, MEMBERS, Work};
use crate::packet_access::{PacketFrame, load, read};

/// Sends the packet to its backend.
#[inline(always)]
pub(super) fn forward_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let Verdict::Forward(index) = work.decision.verdict else { return H::DROP };
    let Some(backend) = backend(work.plan, index) else { return drop::<H>(counters, drops::NO_NEXT_HOP) };
    let Some(header) = header(work.plan) else { return H::DROP };
    let stats = stats(header, work.plan, in_map(&work.decision.key), index);
    if let Some(stats) = &stats
        && work.decision.begins_connection(&work.packet)
    {
        stats.count_connection();
    }
    let mut hop = ResolvedHop {
        mtu: backend.hop.mtu,
        ..*hop_of_flow::<H>(work.plan, &backend.hop, work.decision.hash)
    };
    let Some(method) = Method::from_u8(backend.method) else {
        return drop::<H>(counters, drops::NO_NEXT_HOP);
    };
    // A FIB lookup may return a router, which would send an `l2` packet back. Only the daemon knows which backends are
    // on-link.
    let is_unknown = method == Method::L2 && hop.interface == 0;
    if is_unknown || !resolve_hop(ctx, counters, backend.family, &backend.source, &backend.address, &mut hop)
    {
        work.why = punt::NO_NEXT_HOP;
        return tail_call(ctx, counters, stage::PUNT);
    }
    if method.translates() && !is_translatable(&ctx.frame(), &work.packet, in_map(&work.packet.key)) {
        work.why = punt::NAT_REQUEST;
        return tail_call(ctx, counters, stage::PUNT);
    }
    let packet = &work.packet;
    let wrapped = if method == Method::Snat {
        // The service may have lost the prefix that the connection uses.
        let Some(source) =
            source_nat::source_of(header, work).filter(|_| backend.family == packet.key.family)
        else {
            return drop::<H>(counters, drops::NO_SERVICE);
        };
        let mtu = ctx.mtu_for(packet, hop.mtu);
        if let Err(error) = check_mtu_and_ttl(packet, mtu) {
            return sent(ctx, counters, work, &hop, Err(error));
        }
        source_nat::clamp_mss(ctx, header, work, hop.mtu);
        let destination = Endpoint { address: read(&backend.address), port: backend.port_be };
        nat::forward_both(
            &mut ctx.frame(),
            packet,
            [&source, &destination],
            Checksum::Complete,
            mtu,
            &link(&hop),
        )
    } else {
        let port = u16::from_be_bytes(backend.port_be);
        let outer =
            Outer::new(method, backend.family, backend.source, backend.address, port, work.decision.hash);
        to_backend(ctx, packet, &outer, hop.mtu, &link(&hop))
    };
    // A punted packet is counted by the daemon.
    if let Some(stats) = stats
        && wrapped.is_ok()
    {
        stats.count_packet(ctx, &work.packet);
    }
    sent(ctx, counters, work, &hop, wrapped)
}

/// Hands the packet off to another member.
#[inline(always)]
pub(super) fn hand_off_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let Some(header) = header(work.plan) else { return H::DROP };
    let Verdict::HandOff(to) = work.decision.verdict else { return H::DROP };
    let Some(member) = member(work.plan, to.to) else { return drop::<H>(counters, drops::NO_NEXT_HOP) };
    let mut hop =
        ResolvedHop { mtu: member.hop.mtu, ..*hop_of_flow::<H>(work.plan, &member.hop, work.decision.hash) };
    if !resolve_hop(ctx, counters, member.family, &header.local_address, &member.address, &mut hop) {
        work.why = punt::NO_NEXT_HOP;
        return tail_call(ctx, counters, stage::PUNT);
    }
    let mut geneve = HandOffHeader::new(to.hops, to.meta, header.cookies[0])
        .with_wire_version(to.wire_version)
        .with_rows(to.rows);
    if let Some(local) = self::member(work.plan, MemberSlot(header.local_slot)) {
        geneve = geneve.with_sender(Requester { member: MemberId(local.id), token: to.token });
    }
    if let Some(bypassed) = self::member(work.plan, to.bypassed) {
        geneve = geneve.bypassing(MemberId(bypassed.id)).with_known(to.known);
    }
    if let Some([source, destination]) = to.ports {
        geneve = geneve.with_ports(source, destination);
    }
    let port = u16::from_be_bytes(header.handoff_port_be);
    let hash = work.decision.hash;
    let outer = Outer::new(Method::Gue, member.family, header.local_address, member.address, port, hash);
    let mut mtu = ctx.mtu_for(&work.packet, hop.mtu);
    // TCP allows smaller segments, which spares the daemons from fragmenting and reassembling full ones.
    let overhead = hand_off_overhead(member.family);
    let length = work.packet.l3_length;
    let shrinks_segments = ctx.segment_size() != 0 && length <= mtu && length > mtu.saturating_sub(overhead);
    if shrinks_segments {
        mtu = mtu.saturating_add(overhead);
    }
    let mut frame = ctx.frame_for(Tunnel { shrinks_segments, ..tunnel(&work.packet, &outer) });
    let wrapped = hand_off(&mut frame, &work.packet, &geneve, &outer, mtu, &link(&hop));
    // A punted packet is counted by the daemon.
    if wrapped.is_ok() {
        let remote = &mut counters.outcomes[crate::abi::HANDOFFS_REMOTE];
        *remote = remote.wrapping_add(member.remote.into());
    }
    sent(ctx, counters, work, &hop, wrapped)
}

/// Prepares the packet for its backend.
#[inline(always)]
pub(super) fn to_backend<H: Hook>(
    ctx: &H,
    packet: &Packet,
    outer: &Outer,
    mtu: u16,
    link: &LinkHeader,
) -> Result<(), EncapError> {
    encapsulate(&mut ctx.frame_for(tunnel(packet, outer)), packet, outer, ctx.mtu_for(packet, mtu), link)
}

#[inline(always)]
fn tunnel(packet: &Packet, outer: &Outer) -> Tunnel {
    Tunnel {
        family: outer.family,
        is_udp: outer.method == Method::Gue,
        inner_protocol: packet.key.protocol,
        shrinks_segments: false,
    }
}

/// Returns the interface and MAC addresses for the flow with this hash. The MTU is that of `hop`.
#[inline(always)]
pub(super) fn hop_of_flow<H: Hook>(plan: u32, hop: &'static ResolvedHop, hash: u64) -> &'static ResolvedHop {
    if hop.group == 0 {
        return hop;
    }
    match ECMP_GROUPS.get(ecmp_key(plan, hop.group).wrapping_add(ecmp_bucket(hash))) {
        Some(bucket) if H::can_send(bucket) => bucket,
        _ => hop,
    }
}

/// Resolves the next hop if necessary, and returns true if the program can send to it. Otherwise the daemon sends the
/// packet.
#[inline(always)]
fn resolve_hop<H: Hook>(
    ctx: &H,
    counters: &mut CpuCounters,
    family: u8,
    source: &[u8; 16],
    destination: &[u8; 16],
    hop: &mut ResolvedHop,
) -> bool {
    let ingress = ctx.ingress();
    if ingress == LOOPBACK {
        return false;
    }
    if hop.interface == 0 {
        counters.fib_lookups = counters.fib_lookups.wrapping_add(1);
        let Ok(lookup) = fib_lookup(ctx, family, source, destination) else { return false };
        // Only the daemon knows whether another interface supports XDP transmission.
        *hop = lookup.hop(false);
    }
    // A packet that leaves through its ingress interface uses `XDP_TX`, which every NIC driver supports.
    if hop.interface & !BY_DAEMON == ingress {
        hop.interface = ingress;
    }
    H::can_send(hop)
}

/// `BPF_FIB_LKUP_RET_SUCCESS`.
const FIB_SUCCESS: i64 = 0;
/// `BPF_FIB_LKUP_RET_FWD_DISABLED`. The lookup always fails with this if the ingress interface has IP forwarding off,
/// whatever the flags (`bpf_ipv4_fib_lookup` in net/core/filter.c).
pub(super) const FORWARDING_OFF: i64 = 5;
/// `BPF_FIB_LKUP_RET_NOT_FWDED`, which is the result for an address of this host.
pub(super) const NOT_FORWARDED: i64 = 4;

/// Looks up a next hop in the kernel's FIB. This costs more than all other processing of a packet.
#[inline(always)]
pub(super) fn fib_lookup<H: Hook>(
    ctx: &H,
    family: u8,
    source: &[u8; 16],
    destination: &[u8; 16],
) -> Result<FibLookup, i64> {
    let mut lookup = FibLookup {
        family: if family == 4 { FibLookup::IPV4 } else { FibLookup::IPV6 },
        protocol: 0,
        ports: [0; 2],
        // Without a length, a lookup at tc would return the interface's MTU instead of the route's.
        length_mtu: 1,
        interface: ctx.ingress(),
        tos_metric: 0,
        source: [0; 16],
        destination: [0; 16],
        vlan: 0,
        source_mac: [0; 6],
        destination_mac: [0; 6],
    };
    if family == 4 {
        let [.., s0, s1, s2, s3] = *source;
        let [.., d0, d1, d2, d3] = *destination;
        lookup.source = [s0, s1, s2, s3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        lookup.destination = [d0, d1, d2, d3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    } else {
        lookup.source = *source;
        lookup.destination = *destination;
    }
    let size = size_of::<FibLookup>() as i32;
    // SAFETY: the context comes from the kernel, and the structure outlives the call.
    let result = unsafe { bpf_fib_lookup(ctx.as_ptr(), (&raw mut lookup).cast(), size, 0) };
    if result == FIB_SUCCESS { Ok(lookup) } else { Err(result) }
}

/// Returns true if the program can translate the packet, whose key is `words`. The daemon translates ICMP errors, and
/// for XDP the packets with a partial checksum.
#[inline(always)]
pub(super) fn is_translatable<H: Hook>(frame: &PacketFrame<'_, H>, packet: &Packet, words: [u64; 5]) -> bool {
    if !has_transport_header(packet) {
        return matches!(packet.kind, PacketKind::LaterFragment);
    }
    H::IS_SKB || has_complete_checksum(frame, packet, words)
}

#[inline(always)]
fn has_transport_header(packet: &Packet) -> bool {
    matches!(packet.kind, PacketKind::TcpSyn | PacketKind::Tcp { .. } | PacketKind::Datagram)
}

/// Returns false if the TCP or UDP checksum is the sum of the pseudo-header, as it is with checksum offload. One complete
/// checksum in 65,536 has that value too, but the daemon's treatment is right for both.
#[inline(always)]
fn has_complete_checksum<H: Hook>(frame: &PacketFrame<'_, H>, packet: &Packet, words: [u64; 5]) -> bool {
    // If this depended on the packet's kind, LLVM would compute it in the parser, for packets without NAT too.
    let offset = if packet.key.protocol == TCP { 16 } else { 6 };
    let Some(field) = frame.read(usize::from(packet.l4_offset).wrapping_add(offset)) else { return false };
    // The sum does not depend on byte order or word size (RFC 1071 §2).
    let [a, b, c, d, _] = words;
    let mut sum = (b >> 32).wrapping_add(d >> 32);
    if packet.key.family != 4 {
        for half in [a, a >> 32, b, c, c >> 32, d] {
            sum = sum.wrapping_add(half & 0xffff_ffff);
        }
    }
    let rest = u64::from(packet.l4_length).wrapping_add(packet.key.protocol.into());
    // Shifting by a byte equals swapping the bytes, modulo 65,535.
    fold(sum.wrapping_add(rest << 8)) != u16::from_ne_bytes(field)
}

#[inline(always)]
pub(crate) fn backend(plan: u32, index: BackendIndex) -> Option<&'static Backend> {
    if index.0 >= MAX_BACKENDS {
        return None;
    }
    BACKENDS.get(backend_key(plan, index.0))
}

#[inline(always)]
fn member(plan: u32, slot: MemberSlot) -> Option<&'static MemberEntry> {
    let slot = u32::from(slot.0);
    if slot >= MAX_MEMBERS {
        return None;
    }
    MEMBERS.get(plan.wrapping_mul(MAX_MEMBERS).wrapping_add(slot))
}

#[inline(always)]
fn link(hop: &ResolvedHop) -> LinkHeader {
    LinkHeader { source: hop.source_mac, destination: hop.destination_mac }
}

/// Builds the link header for a next hop in a map, reading the MAC addresses in words.
#[inline(always)]
pub(super) fn link_in_words(hop: &'static ResolvedHop) -> LinkHeader {
    let macs = (&raw const hop.destination_mac).cast::<[u8; 12]>();
    // SAFETY: `source_mac` directly follows `destination_mac`, so the twelve bytes are within the `ResolvedHop`.
    let [a, b, c, d, e, f, g, h, i, j, k, l] = unsafe { load(macs) };
    LinkHeader { destination: [a, b, c, d, e, f], source: [g, h, i, j, k, l] }
}

/// Transmits an encapsulated frame, or punts or drops it if encapsulation failed.
#[inline(always)]
fn sent<H: Hook>(
    ctx: &H,
    counters: &mut CpuCounters,
    work: &mut Work,
    hop: &ResolvedHop,
    wrapped: Result<(), EncapError>,
) -> u32 {
    match wrapped {
        Ok(()) => ctx.transmit(hop.interface),
        Err(EncapError::TooBig { .. }) => {
            work.why = punt::TOO_BIG;
            tail_call(ctx, counters, stage::PUNT)
        }
        Err(EncapError::TtlExpired) => {
            work.why = punt::TTL;
            tail_call(ctx, counters, stage::PUNT)
        }
        // The kernel has refused to resize the socket buffer, which is unchanged.
        Err(EncapError::NoRoom) if H::IS_SKB => {
            work.why = punt::OFFLOADED;
            tail_call(ctx, counters, stage::PUNT)
        }
        Err(EncapError::NoRoom) => drop::<H>(counters, drops::TRANSMIT),
    }
}
