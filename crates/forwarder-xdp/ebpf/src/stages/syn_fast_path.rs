//! The fast path for new connections, which records and forwards a SYN in one program.

use phalanx_flow::decide::{Outcome, new_flow};
use phalanx_flow::encap::{Outer, is_forwardable};
use phalanx_flow::packet::{Packet, parse_plain};
use phalanx_flow::syn_flood::is_recoverable;
use phalanx_flow::{FlowEventKind, FlowKey, Method, Requester};

use super::entry_point::start_work;
use super::send::{backend, hop_of_flow, is_translatable, link_in_words, to_backend};
use super::write_flow_record::send_event;
use super::{count, counters, drop, header, stats, tail_call};
use crate::abi::{CpuCounters, Header, drops, stage};
use crate::decision_tables::{View, coarse_ms};
use crate::flow_keys::{Aligned, in_words, of_words};
use crate::half_open_table::{self, Put};
use crate::hook::Hook;
use crate::lookup_results::Lookups;
use crate::maps::ACTIVE;
use crate::packet_access::read;
use crate::syn_flood_guard::Guard;

/// Handles an IPv4 SYN whose destination MAC address the entry program has checked.
#[inline(always)]
pub(super) fn syn4_stage<H: Hook>(ctx: &H) -> u32 {
    syn::<H, 4>(ctx)
}

/// Handles an IPv6 SYN whose destination MAC address the entry program has checked.
#[inline(always)]
pub(super) fn syn6_stage<H: Hook>(ctx: &H) -> u32 {
    syn::<H, 6>(ctx)
}

#[inline(always)]
fn syn<H: Hook, const FAMILY: u8>(ctx: &H) -> u32 {
    // Nothing has been decided yet, so it does not matter if the forwarding plan has changed since the previous stage.
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(&plans)) = (unsafe { (counters(), ACTIVE.get(0)) }) else { return H::DROP };
    let Some(header) = header(plans & 1) else { return H::DROP };
    // Only a SYN from the firewall's stage can have other headers, and the per-packet state has it already.
    let Some(packet) = parse_plain::<_, FAMILY>(&ctx.frame()) else {
        return tail_call(ctx, counters, stage::GATHER);
    };
    let words = in_words(&packet.key);
    let packet = Packet { key: of_words(words, FAMILY), ..packet };
    if let Some(returned) = record_and_send(ctx, counters, header, plans & 1, &packet, words) {
        return returned;
    }
    // SAFETY: a fast path holds no reference to the per-packet state.
    let Some(work) = (unsafe { start_work(plans) }) else { return H::DROP };
    work.keep(&packet, words);
    tail_call(ctx, counters, stage::GATHER)
}

/// Forwards a new flow, and records it unless the SYN flood guard declines. Returns `None`, having changed nothing, if
/// the full decision is needed.
#[inline(always)]
fn record_and_send<H: Hook>(
    ctx: &H,
    counters: &mut CpuCounters,
    header: &'static Header,
    plan: u32,
    packet: &Packet,
    words: [u64; 5],
) -> Option<u32> {
    let lookups = Lookups::new();
    let view = View::<true>::new(header, plan, coarse_ms(counters), words, &lookups).filtered();
    let new = new_flow(packet, &view)?;
    let backend = backend(plan, new.entry.backend)?;
    let method = Method::from_u8(backend.method)?;
    if !H::can_send(&backend.hop) || !is_forwardable(packet, method, backend.family, backend.hop.mtu) {
        return None;
    }
    if method.translates() && !is_translatable(&ctx.frame(), packet, words) {
        return None;
    }
    // The fast view reads only the main flow table, so both branches must detect a half-open flow.
    let mut guard = Guard::of_this_cpu()?;
    if guard.is_active(view.now_ms)
        && !new.urgent
        && is_recoverable(new.service, new.slot, new.entry.backend, &view)
    {
        if half_open_table::may_contain(header, new.hash) {
            return None;
        }
        guard.count_unrecorded();
    } else {
        if half_open_table::put_new(counters, header, new.hash, words, &new.entry) != Put::Done {
            return None;
        }
        let key = Aligned(words);
        // SAFETY: the words have the size and alignment of a `FlowKey`, which is valid for any bit pattern.
        let key = unsafe { &*(&raw const key).cast::<FlowKey>() };
        send_event(counters, FlowEventKind::New, new.urgent, Requester::NONE, key, &new.entry);
    }
    guard.count(view.now_ms);
    count(counters, Outcome::New);
    let port = u16::from_be_bytes(backend.port_be);
    let (source, destination) = (read(&backend.source), read(&backend.address));
    let outer = Outer::new(method, backend.family, source, destination, port, new.hash);
    let hop = hop_of_flow::<H>(plan, &backend.hop, new.hash);
    let wrapped = to_backend(ctx, packet, &outer, backend.hop.mtu, &link_in_words(hop));
    // `is_forwardable` has ruled out every error except a lack of headroom.
    if wrapped.is_err() {
        return Some(drop::<H>(counters, drops::TRANSMIT));
    }
    if let Some(stats) = stats(header, plan, words, new.entry.backend) {
        stats.count_packet(ctx, packet);
        stats.count_connection();
    }
    Some(ctx.transmit(hop.interface))
}
