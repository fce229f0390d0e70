//! The stages of source NAT: the claim of a record's source, and the decision on a reply.

use core::hint::black_box;

use phalanx_flow::decide::{DropReason, SourceTables, Tables as _};
use phalanx_flow::encap::{EncapError, check_mtu_and_ttl};
use phalanx_flow::nat::{self, Checksum, Endpoint, Side};
use phalanx_flow::packet::{Packet, PacketKind, tcp_flags};
use phalanx_flow::rules::{claim_source, drop_syn, gather_reply, resolve_reply};
use phalanx_flow::source_nat::{Claim, SYN_COPY_BYTES, SourcePool};
use phalanx_flow::{BackendIndex, FlowKey, Method};

use super::decide::finish;
use super::nat_reply::{egress, find_route, punt, transmit};
use super::reply::copy;
use super::send::{backend, is_translatable};
use super::{counters, drop, header, tail_call, work};
use crate::abi::{CpuCounters, Header, LOOPBACK, drops, picks_key, punt, stage};
use crate::decision_tables::View;
use crate::flow_keys::{halves, in_map};
use crate::hook::Hook;
use crate::maps::{SOURCE_INDEX, SOURCE_POOLS, SYNS, Work};
use crate::packet_access::read;
use crate::route_cache::Route;
use crate::{entry_lookup, flow_tables, services};

/// Keeps these routes apart from those of NAT replies, whose presence in the cache says that the destination is a client.
pub(super) const CACHE_SCOPE: u32 = u32::MAX;

/// Completes a decision that needs a claim.
#[inline(always)]
pub(super) fn claim_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let Some(header) = header(work.plan) else { return H::DROP };
    let view = View::<false>::new(header, work.plan, work.now_ms, [0; 5], &work.lookups);
    if claim_source(&work.context, &mut work.claim, &mut work.decision, &work.packet, &work.arrival, &view)
        && SOURCE_INDEX.insert(&work.claim.source, &work.decision.key, flow_tables::ANY).is_err()
    {
        counters.table_full = counters.table_full.wrapping_add(1);
        // This member could translate no reply, so the connection would depend on the other holder.
        if matches!(work.packet.kind, PacketKind::TcpSyn) {
            drop_syn(&mut work.decision, DropReason::NoRoom);
        }
    }
    // The barrier lets the verifier merge the paths through the claim.
    let work = black_box(work);
    if work.decision.needs_syn_copy(&work.packet) {
        keep_syn(ctx, work);
    }
    finish(ctx, counters, work)
}

/// Copies the SYN to `SYNS`. Without the copy, a retry waits for the client's retransmission.
#[inline(always)]
fn keep_syn<H: Hook>(ctx: &H, work: &mut Work) {
    let Packet { l3_offset, l3_length, .. } = work.packet;
    let to = (&raw mut work.syn).cast();
    // SAFETY: the buffer has `SYN_COPY_BYTES` bytes.
    if unsafe { copy::<H, { SYN_COPY_BYTES as i32 - 1 }>(ctx, l3_offset.into(), l3_length.into(), to) } {
        let _ = SYNS.insert(&work.decision.key, &work.syn, flow_tables::ANY);
    }
}

/// Runs the first half of the decision on a packet that may be a reply.
#[inline(always)]
pub(super) fn reply_gather_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let Some(header) = header(work.plan) else { return H::DROP };
    let view = View::<false>::new(header, work.plan, work.now_ms, [0; 5], &work.lookups);
    // The stage that records then leaves the microflow cache alone.
    work.decision.has_source = true;
    if gather_reply(
        &mut work.context,
        &mut work.claim,
        &mut work.decision,
        &work.packet,
        &work.arrival,
        &view,
    ) {
        return tail_call(ctx, counters, stage::RESOLVE_REPLY);
    }
    finish(ctx, counters, work)
}

/// Runs the second half.
#[inline(always)]
pub(super) fn reply_resolve_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let Some(header) = header(work.plan) else { return H::DROP };
    let view = View::<false>::new(header, work.plan, work.now_ms, [0; 5], &work.lookups);
    resolve_reply(&mut work.context, &mut work.decision, &work.packet, &work.arrival, &view);
    // The barrier lets the verifier merge the paths through the decision.
    finish(ctx, counters, black_box(work))
}

/// Translates a reply, and sends it to the client of the decision's key.
#[inline(always)]
pub(super) fn to_client_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let Some(header) = header(work.plan) else { return H::DROP };
    let packet = &work.packet;
    let flow = &work.decision.key;
    if ctx.ingress() != LOOPBACK
        && is_translatable(&ctx.frame(), packet, in_map(&packet.key))
        && let ends = [&flow.destination, &flow.source]
        && let Some(route) = find_route(ctx, counters, header, work, ends, CACHE_SCOPE, true)
        && egress(ctx, route).is_some()
        && check_mtu_and_ttl(packet, ctx.mtu_for(packet, route.mtu())).is_ok()
    {
        clamp_mss(ctx, header, work, route.mtu());
        let ends = [&Side::Destination.of(flow), &Side::Source.of(flow)];
        if let Some(action) = send_to_client(ctx, counters, header, work.plan, packet, ends, route) {
            return action;
        }
    }
    punt(ctx, counters, work, punt::TO_CLIENT)
}

/// Translates, counts and sends a reply. Returns `None`, with the frame unchanged, if the daemon must do that.
#[inline(always)]
pub(super) fn send_to_client<H: Hook>(
    ctx: &H,
    counters: &mut CpuCounters,
    header: &Header,
    plan: u32,
    packet: &Packet,
    [vip, client]: [&Endpoint; 2],
    route: Route,
) -> Option<u32> {
    let interface = egress(ctx, route)?;
    let mtu = ctx.mtu_for(packet, route.mtu());
    match nat::forward_both(&mut ctx.frame(), packet, [vip, client], Checksum::Complete, mtu, &route.link()) {
        Ok(()) => Some(transmit(ctx, header, plan, packet, vip, interface, route.next_hop())),
        Err(EncapError::NoRoom) => Some(drop::<H>(counters, drops::TRANSMIT)),
        Err(EncapError::TooBig { .. } | EncapError::TtlExpired) => None,
    }
}

/// Lowers the MSS if the packet is a SYN or a SYN-ACK.
#[inline(always)]
pub(super) fn clamp_mss<H: Hook>(ctx: &H, header: &Header, work: &Work, mtu: u16) {
    if work.packet.tcp_flags() & tcp_flags::SYN != 0 {
        // A reply's decision has the flow's key, but names no service.
        let service = services::find(header, work.plan, in_map(&work.decision.key));
        let bound = service.map_or(0, |service| pool(work.plan, service.index).mss);
        ctx.pull_all_headers();
        nat::clamp_mss(&mut ctx.frame(), &work.packet, mtu, bound, Checksum::Complete);
    }
}

/// Returns the source that the packet gets on its way to the backend.
#[inline(always)]
pub(super) fn source_of(header: &'static Header, work: &Work) -> Option<Endpoint> {
    let (view, decision) = (View::<false>::new(header, work.plan, 0, [0; 5], &work.lookups), &work.decision);
    let row = view.row_of(&decision.key, decision.hash, 0);
    view.source_pool(decision.service).source(row as u16, decision.source)
}

#[inline(always)]
fn pool(plan: u32, service: u32) -> SourcePool {
    SOURCE_POOLS.get(picks_key(plan, service)).copied().unwrap_or(SourcePool::NONE)
}

impl<const FAST: bool> SourceTables for View<'_, FAST> {
    #[inline(always)]
    fn source_pool(&self, service: u32) -> SourcePool {
        pool(self.plan, service)
    }

    #[inline(always)]
    fn pool_size(&self, address: &[u8; 16]) -> u8 {
        if let Some(size) =
            services::pool_size_in_front(self.header, self.plan, halves(&read(address)).into())
        {
            return size;
        }
        services::find_address(address, self.plan).map_or(0, |value| value.index as u8)
    }

    #[inline(always)]
    fn snat_backend(&self, index: BackendIndex) -> Option<Endpoint> {
        let backend = backend(self.plan, index).filter(|backend| backend.method == Method::Snat as u8)?;
        Some(Endpoint { address: read(&backend.address), port: backend.port_be })
    }

    #[inline(always)]
    fn take_room(&self, key: &FlowKey) -> bool {
        flow_tables::take_room(key)
    }

    /// Unlike [`flow`](phalanx_flow::decide::Tables::flow), this leaves the lookup results of the packet's own flow alone.
    #[inline(always)]
    fn read_claim(&self, claim: &mut Claim) -> bool {
        // SAFETY: the kernel keeps the element's memory valid. If it is reused during the read, the key names no flow
        // that has this source.
        let Some(key) = (unsafe { SOURCE_INDEX.get(&claim.source) }) else { return false };
        claim.key = *key;
        let Some((entry, _)) = entry_lookup::find(self.header, &claim.key, || false) else { return false };
        claim.entry = entry;
        // The barrier lets the verifier merge the paths through the tables.
        black_box(claim);
        true
    }
}
