//! The fast path for open connections with source NAT, which forwards a segment of either direction in one program.

use phalanx_flow::decide::{Outcome, SourceTables as _, Tables as _, hit, reply_hit};
use phalanx_flow::encap::check_mtu_and_ttl;
use phalanx_flow::key::TCP;
use phalanx_flow::nat::{self, Checksum, Side};
use phalanx_flow::packet::{Packet, PacketKind, parse_plain};
use phalanx_flow::source_nat::SourceKey;
use phalanx_flow::{FlowKey, FlowSeed, flow_hash};

use super::entry_point::start_work;
use super::send::{backend, hop_of_flow, is_translatable, link_in_words};
use super::source_nat::{CACHE_SCOPE, send_to_client};
use super::{count, count_hit, counters, drop, header, stats, tail_call};
use crate::abi::{CpuCounters, Header, drops, stage};
use crate::decision_tables::{View, coarse_ms};
use crate::flow_keys::{for_one_use, in_map, in_words, store_words};
use crate::hook::Hook;
use crate::lookup_results::Lookups;
use crate::maps::{ACTIVE, SOURCE_INDEX, Work};
use crate::route_cache::Place;
use crate::services::pool_size_in_front;

/// Handles a plain IPv4 segment without SYN, or a SYN-ACK, that the entry program has found to have source NAT.
#[inline(always)]
pub(super) fn snat4_stage<H: Hook>(ctx: &H) -> u32 {
    segment::<H, 4>(ctx)
}

/// Handles such an IPv6 segment.
#[inline(always)]
pub(super) fn snat6_stage<H: Hook>(ctx: &H) -> u32 {
    segment::<H, 6>(ctx)
}

#[inline(always)]
fn segment<H: Hook, const FAMILY: u8>(ctx: &H) -> u32 {
    // Nothing has been decided yet, so it does not matter if the forwarding plan has changed since the previous stage.
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(&plans)) = (unsafe { (counters(), ACTIVE.get(0)) }) else { return H::DROP };
    let Some(header) = header(plans & 1) else { return H::DROP };
    let Some((packet, words)) = parse::<H, FAMILY>(ctx) else { return H::DROP };
    let packet = &packet;
    if is_translatable(&ctx.frame(), packet, words) {
        let returned = match pool_size_in_front(header, plans & 1, [words[2], words[3]]) {
            Some(pool_size) => reply::<H, FAMILY>(ctx, counters, header, plans, packet, words, pool_size),
            None => request(ctx, counters, header, plans & 1, packet, words),
        };
        if let Some(returned) = returned {
            return returned;
        }
    }
    if keep::<H, FAMILY>(ctx, plans).is_none() {
        return H::DROP;
    }
    tail_call(ctx, counters, stage::GATHER)
}

#[inline(always)]
fn parse<H: Hook, const FAMILY: u8>(ctx: &H) -> Option<(Packet, [u64; 5])> {
    let packet = parse_plain::<_, FAMILY>(&ctx.frame())?;
    matches!(packet.kind, PacketKind::Tcp { .. }).then_some((packet, in_words(&packet.key)))
}

/// Saves the packet for the next stage. It is parsed again, because the stack has no room for all of its fields.
#[inline(always)]
fn keep<'a, H: Hook, const FAMILY: u8>(ctx: &H, plans: u32) -> Option<&'a mut Work> {
    // SAFETY: a fast path holds no reference to the per-packet state.
    let work = unsafe { start_work(plans) }?;
    let (packet, words) = parse::<H, FAMILY>(ctx)?;
    work.keep(&packet, words);
    Some(work)
}

/// Returns the packet with a key [for one use](for_one_use).
#[inline(always)]
fn with_key(packet: &Packet, words: [u64; 5]) -> Packet {
    Packet { key: FlowKey { protocol: TCP, ..for_one_use(words, packet.key.family) }, ..*packet }
}

/// Sends a client's segment to its backend. Returns `None`, having changed nothing, if the full decision is needed.
#[inline(always)]
fn request<H: Hook>(
    ctx: &H,
    counters: &mut CpuCounters,
    header: &'static Header,
    plan: u32,
    packet: &Packet,
    words: [u64; 5],
) -> Option<u32> {
    let lookups = Lookups::new();
    let view = View::<true>::new(header, plan, coarse_ms(counters), words, &lookups);
    let hit = hit(packet, &view)?;
    let backend = backend(plan, hit.backend)?;
    let destination = view.snat_backend(hit.backend)?;
    let hash = flow_hash(FlowSeed(header.seed), &for_one_use(words, packet.key.family));
    let row = view.row_of(&packet.key, hash, 0);
    let source = view.source_pool(hit.service).source(row as u16, hit.source)?;
    let mtu = ctx.mtu_for(packet, backend.hop.mtu);
    if !H::can_send(&backend.hop)
        || backend.family != packet.key.family
        || check_mtu_and_ttl(packet, mtu).is_err()
    {
        return None;
    }

    view.touch(hit.is_owner_report_due);
    view.change(|entry| entry.position.note_client(packet));
    count_hit(counters, false);
    let hop = hop_of_flow::<H>(plan, &backend.hop, hash);
    let ends = [&source, &destination];
    if nat::forward_both(
        &mut ctx.frame(),
        &with_key(packet, words),
        ends,
        Checksum::Complete,
        mtu,
        &link_in_words(hop),
    )
    .is_err()
    {
        return Some(drop::<H>(counters, drops::TRANSMIT));
    }
    if let Some(stats) = stats(header, plan, words, hit.backend) {
        stats.count_packet(ctx, packet);
    }
    Some(ctx.transmit(hop.interface))
}

/// Sends a backend's segment to its client. Returns `None`, having changed nothing, if the full decision is needed.
#[inline(always)]
fn reply<H: Hook, const FAMILY: u8>(
    ctx: &H,
    counters: &mut CpuCounters,
    header: &'static Header,
    plans: u32,
    packet: &Packet,
    words: [u64; 5],
    pool_size: u8,
) -> Option<u32> {
    let plan = plans & 1;
    let source = SourceKey::of_reply(&for_one_use(words, FAMILY), pool_size)?;
    // SAFETY: the kernel keeps the element's memory valid. If it is reused during the read, the key names no flow that has
    // this source.
    let [a, b, c, d, e] = in_map(unsafe { SOURCE_INDEX.get(&source) }?);
    // Of an IPv4-mapped address, the first word is zero.
    let [a, c] = if FAMILY == 4 { [0, 0] } else { [a, c] };
    let flow_words = [a, b, c, d, e];
    let lookups = Lookups::new();
    let view = View::<true>::new(header, plan, coarse_ms(counters), flow_words, &lookups);
    let noted = reply_hit(&with_key(packet, words), &source, &for_one_use(flow_words, FAMILY), &view)?;

    if view.checks_replies() {
        view.change(|entry| entry.store_reply_notes(&noted));
    }
    count(counters, Outcome::NatReply);
    if let Some(place) = Place::of(header, plans, view.now_ms, FAMILY, [[c, d], [a, b]], CACHE_SCOPE)
        && let Some(route) = place.get()
        && let flow = for_one_use(flow_words, FAMILY)
        && let ends = [&Side::Destination.of(&flow), &Side::Source.of(&flow)]
        && let Some(returned) =
            send_to_client(ctx, counters, header, plan, &with_key(packet, words), ends, route)
    {
        return Some(returned);
    }
    // The decision is complete. The next stage looks the route up, or leaves the reply to the daemon.
    let Some(work) = keep::<H, FAMILY>(ctx, plans) else { return Some(H::DROP) };
    store_words(&mut work.decision.key, flow_words);
    work.decision.hash = flow_hash(FlowSeed(header.seed), &work.decision.key);
    Some(tail_call(ctx, counters, stage::TO_CLIENT))
}
