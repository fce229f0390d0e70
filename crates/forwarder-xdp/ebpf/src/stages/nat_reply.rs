//! Translates the replies of NAT backends, and routes them to their clients.
//!
//! ```text
//!  source in FRONT_REPLIES ─► route cached ─► translate, send                        the fast path
//!                               └─ no ─┐
//!  the decision passes the packet ─────┴─► phalanx_nat ─► FIB lookup ─► translate, send, or punt
//! ```
//! Only `phalanx_nat` checks that the destination is a client. It caches a route for no other destination, and a new
//! forwarding plan empties the cache, so the fast path need not check again.

use phalanx_flow::BackendIndex;
use phalanx_flow::decide::Outcome;
use phalanx_flow::encap::EncapError;
use phalanx_flow::key::mapped;
use phalanx_flow::nat::{self, Checksum, Endpoint, Side};
use phalanx_flow::packet::{Fragment, Packet, PacketKind, Reader as _, parse_plain};

use super::entry_point::start_work;
use super::reply::report_neighbour;
use super::send::{FORWARDING_OFF, NOT_FORWARDED, fib_lookup, is_translatable};
use super::write_flow_record::store_fragment_ports;
use super::{count, counters, drop, header, stats, tail_call, work};
use crate::abi::backend_stats::REPLIES;
use crate::abi::{
    BY_DAEMON, BY_KERNEL, CpuCounters, FRONT_REPLY_ENTRIES, HAS_NAT_REPLIES, Header, LOOPBACK, ON_LINK,
    ReplySource, ResolvedHop, TO_HOST, drops, exempt, front_reply_index, punt, stage,
};
use crate::decision_tables::{coarse_ms, fragment_ports};
use crate::flow_keys::{halves, in_map, in_words, of_words, opaque};
use crate::hook::Hook;
use crate::maps::{
    CLIENT_ROUTES, EXTENSIONS, FRONT_REPLIES, INTERFACE_MACS, NAT_REPLIES, OWN_ADDRESSES, Work,
};
use crate::packet_access::{PacketFrame, read};
use crate::prefix_tries::Query;
use crate::route_cache::{Place, Route};
use crate::services::{self, is_service_address};

/// The source of a frame that XDP passes to the host. It is locally administered, and never on the wire.
const FROM_FORWARDER: [u8; 6] = [2, 0, 0, 0, 0, 0];

/// Handles the frame if it is a plain packet from a NAT backend. Otherwise returns `None`, having changed nothing.
#[inline(always)]
pub(super) fn fast_path<H: Hook, const FAMILY: u8>(
    ctx: &H,
    counters: &mut CpuCounters,
    header: &Header,
    plans: u32,
) -> Option<u32> {
    if header.flags & HAS_NAT_REPLIES == 0 {
        return None;
    }
    let frame = ctx.frame();
    let (address, rest) = peek_source::<H, FAMILY>(&frame)?;
    let source = find_in_front(plans & 1, address, rest)?;
    let packet = parse_plain::<_, FAMILY>(&frame)?;
    let words = in_words(&packet.key);
    let packet = &Packet { key: of_words(words, FAMILY), ..packet };
    let vip = endpoint(source);
    let addresses = [halves(&vip.address).into(), [words[2], words[3]]];
    let scope = cache_scope(source, packet.key.protocol);
    if let Some(route) = Place::of(header, plans, coarse_ms(counters), FAMILY, addresses, scope)?.get()
        && is_translatable(&frame, packet, words)
        && let Some(action) = send(ctx, counters, header, plans & 1, packet, &vip, route)
    {
        count(counters, Outcome::NatReply);
        return Some(action);
    }
    // SAFETY: a fast path holds no reference to the per-packet state.
    let Some(work) = (unsafe { start_work(plans) }) else { return Some(H::DROP) };
    work.keep(packet, words);
    work.is_foreign = 0;
    Some(tail_call(ctx, counters, stage::NAT_REPLY))
}

/// Handles a packet that may be a reply.
#[inline(always)]
pub(super) fn nat_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let Some(header) = header(work.plan) else { return H::DROP };
    let source = match classify(counters, header, work) {
        Class::Reply(source) => source,
        Class::Other if work.is_foreign == 0 => return tail_call(ctx, counters, stage::PARSE),
        Class::Other => {
            count(counters, Outcome::Passed);
            return H::PASS;
        }
        Class::EarlyFragment => {
            count(counters, Outcome::Held);
            return punt(ctx, counters, work, punt::HOLD);
        }
    };
    count(counters, Outcome::NatReply);
    // The barrier lets the verifier merge the paths through the lookups.
    let work = core::hint::black_box(work);
    let words = in_map(&work.packet.key);
    if ctx.ingress() != LOOPBACK
        && is_translatable(&ctx.frame(), &work.packet, words)
        && let ends = [&source.address, &work.packet.key.destination]
        && let scope = cache_scope(source, work.packet.key.protocol)
        // The fast path has just looked in the cache.
        && let Some(route) = find_route(ctx, counters, header, work, ends, scope, work.is_foreign != 0)
        && let Some(action) = send(ctx, counters, header, work.plan, &work.packet, &endpoint(source), route)
    {
        return action;
    }
    punt(ctx, counters, work, punt::NAT_REPLY)
}

/// What a packet from the wire is, as far as NAT is concerned.
enum Class {
    /// A reply, which gets this source.
    Reply(&'static ReplySource),
    /// A later fragment from a NAT backend's address, which has overtaken the first one.
    EarlyFragment,
    Other,
}

/// Classifies the packet. For a fragment it also stores or recalls the ports, and leaves them in `work.arrival`.
#[inline(always)]
fn classify(counters: &mut CpuCounters, header: &Header, work: &mut Work) -> Class {
    let (plan, packet) = (work.plan, &work.packet);
    let [a, b, c, d, tail] = in_map(&packet.key);
    if matches!(packet.kind, PacketKind::EchoRequest | PacketKind::NeighbourDiscovery)
        || Query::new(plan, [c, d]).find(&OWN_ADDRESSES).is_some()
    {
        return Class::Other;
    }
    let (mut port, protocol, family) = (tail as u16, packet.key.protocol, packet.key.family);
    if let Some(key) = packet.fragment_key() {
        if Query::new(plan, [a, b]).find(&NAT_REPLIES).is_none() {
            return Class::Other;
        }
        // The ports of other packets are stored too, or their later fragments would be held.
        let ports = if matches!(packet.fragment, Fragment::First { .. }) {
            let ports = [packet.key.source_port, packet.key.destination_port];
            store_fragment_ports(counters, &key, ports);
            ports
        } else {
            let Some(ports) = fragment_ports(&key, coarse_ms(counters)) else { return Class::EarlyFragment };
            ports
        };
        port = u16::from_ne_bytes(ports[0]);
        work.arrival.ports = Some(ports);
    }
    let source = match find_in_front(plan, [a, b], rest_of(port, protocol, family)) {
        Some(source) => Some(source),
        None => Query { protocol, port, ..Query::new(plan, [a, b]) }.find(&NAT_REPLIES),
    };
    match source {
        // Port zero would match the entry of the address. Only the decision has ruled out a VIP as the destination.
        Some(source)
            if source.family == family
                && port != 0
                && (work.is_foreign != 0 || !is_service_address(&work.packet.key.destination, plan))
                && !is_direct_client(header, plan, source, protocol, [c, d]) =>
        {
            Class::Reply(source)
        }
        _ => Class::Other,
    }
}

/// Returns true if the service of `source` lists `client` among its direct clients.
#[inline(always)]
fn is_direct_client(
    header: &Header,
    plan: u32,
    source: &ReplySource,
    protocol: u8,
    client: [u64; 2],
) -> bool {
    if source.has_direct_clients == 0 {
        return false;
    }
    let (c, d) = halves(&read(&source.address));
    let tail = u64::from(u16::from_ne_bytes(source.port_be)) << 16 | u64::from(protocol) << 32;
    let Some(service) = services::find(header, plan, [0, 0, c, d, tail]) else { return false };
    Query { protocol: exempt::DIRECT_CLIENT, service: service.index as u16, ..Query::new(plan, client) }
        .find(&OWN_ADDRESSES)
        .is_some()
}

/// The part of a cached route's key that tells the services of one VIP apart, whose direct clients may differ.
#[inline(always)]
fn cache_scope(source: &ReplySource, protocol: u8) -> u32 {
    if source.has_direct_clients == 0 { 0 } else { rest_of(u16::from_ne_bytes(source.port_be), protocol, 0) }
}

/// Reads the key of `FRONT_REPLIES` from where a plain packet has it, so that other packets are not parsed twice.
#[inline(always)]
fn peek_source<H: Hook, const FAMILY: u8>(frame: &PacketFrame<'_, H>) -> Option<([u64; 2], u32)> {
    // The offsets include the Ethernet header. The port comes first, because its bounds check covers the others.
    let (port, [protocol], address) = if FAMILY == 4 {
        (frame.read(34)?, frame.read(23)?, mapped(frame.read(26)?))
    } else {
        (frame.read(54)?, frame.read(20)?, frame.read(22)?)
    };
    let (first, second) = halves(&address);
    Some(([first, opaque(second)], rest_of(u16::from_ne_bytes(port), protocol, FAMILY)))
}

/// Builds a [`crate::abi::FrontReply::rest`].
#[inline(always)]
const fn rest_of(port: u16, protocol: u8, family: u8) -> u32 {
    port as u32 | (protocol as u32) << 16 | (family as u32) << 24
}

#[inline(always)]
fn find_in_front(plan: u32, address: [u64; 2], rest: u32) -> Option<&'static ReplySource> {
    let index = plan.wrapping_mul(FRONT_REPLY_ENTRIES).wrapping_add(front_reply_index(address, rest));
    let front = FRONT_REPLIES.get(index)?;
    (front.rest == rest && front.address[1] == address[1] && front.address[0] == address[0])
        .then_some(&front.source)
}

#[inline(always)]
fn endpoint(source: &ReplySource) -> Endpoint {
    Endpoint { address: read(&source.address), port: source.port_be }
}

/// Returns the next hop from the VIP to the client, from the cache or else from the kernel's FIB.
#[inline(always)]
pub(super) fn find_route<H: Hook>(
    ctx: &H,
    counters: &mut CpuCounters,
    header: &Header,
    work: &Work,
    [vip, client]: [&[u8; 16]; 2],
    scope: u32,
    may_be_cached: bool,
) -> Option<Route> {
    let (family, now_ms) = (work.packet.key.family, coarse_ms(counters));
    let addresses = [halves(&read(vip)).into(), halves(&read(client)).into()];
    let mut place = Place::of(header, work.plans, now_ms, family, addresses, scope)?;
    if may_be_cached && let Some(route) = place.get() {
        return Some(route);
    }
    let lookup = match fib_lookup(ctx, family, &read(vip), &read(client)) {
        Ok(lookup) => lookup,
        Err(FORWARDING_OFF | NOT_FORWARDED) if H::IS_SKB => {
            let route = route_by_kernel(family, client)?;
            place.put(route, now_ms);
            return Some(route);
        }
        Err(FORWARDING_OFF | NOT_FORWARDED) => return route_to_host(ctx, family, client),
        Err(_) => return None,
    };
    let is_egress = EXTENSIONS.get(work.plan)?.egresses.contains(&lookup.interface);
    let route = Route::new(&lookup.hop(is_egress));
    if place.put(route, now_ms) {
        // The kernel does not see these packets, so it would never notice that the neighbour has gone or changed.
        report_neighbour(&lookup);
    }
    Some(route)
}

/// Returns a route without MAC addresses, on which the kernel finds the next hop as it does for its own packets.
#[inline(always)]
fn route_by_kernel(family: u8, client: &[u8; 16]) -> Option<Route> {
    let query = Query { protocol: family, ..Query::new(0, halves(&read(client)).into()) };
    let route = query.find(&CLIENT_ROUTES).filter(|route| route.interface != 0)?;
    let interface = route.interface | BY_KERNEL | BY_DAEMON;
    let [.., a, b, c, d] = read(client);
    let next_hop = if route.next_hop == ON_LINK { u32::from_ne_bytes([a, b, c, d]) } else { route.next_hop };
    Some(
        Route::new(&ResolvedHop { interface, mtu: route.mtu as u16, ..ResolvedHop::default() }).via(next_hop),
    )
}

/// Returns XDP's route to a client on this host. The kernel accepts the frame only with the receiving interface's MAC
/// address, so the route must not be cached.
#[inline(always)]
fn route_to_host<H: Hook>(ctx: &H, family: u8, client: &[u8; 16]) -> Option<Route> {
    let mtu = route_by_kernel(family, client).filter(|route| route.interface() & TO_HOST != 0)?.mtu();
    // SAFETY: the kernel keeps a map's value valid while the program runs.
    let [destination_mac @ .., _, _] = unsafe { *INTERFACE_MACS.get_ptr(&ctx.ingress())? }.to_le_bytes();
    Some(Route::new(&ResolvedHop {
        interface: TO_HOST,
        destination_mac,
        source_mac: FROM_FORWARDER,
        mtu,
        ..ResolvedHop::default()
    }))
}

/// Translates, counts and sends the reply. Returns `None`, with the frame unchanged, if the daemon must do that.
#[inline(always)]
fn send<H: Hook>(
    ctx: &H,
    counters: &mut CpuCounters,
    header: &Header,
    plan: u32,
    packet: &Packet,
    vip: &Endpoint,
    route: Route,
) -> Option<u32> {
    let interface = egress(ctx, route)?;
    let frame = &mut ctx.frame();
    let mtu = ctx.mtu_for(packet, route.mtu());
    match nat::forward(frame, packet, Side::Source, vip, Checksum::Complete, mtu, &route.link()) {
        Ok(()) => Some(transmit(ctx, header, plan, packet, vip, interface, route.next_hop())),
        Err(EncapError::NoRoom) => Some(drop::<H>(counters, drops::TRANSMIT)),
        Err(EncapError::TooBig { .. } | EncapError::TtlExpired) => None,
    }
}

/// Counts a translated reply, and returns the verdict that sends it on the [`egress`] interface.
#[inline(always)]
pub(super) fn transmit<H: Hook>(
    ctx: &H,
    header: &Header,
    plan: u32,
    packet: &Packet,
    vip: &Endpoint,
    interface: u32,
    next_hop: u32,
) -> u32 {
    let (first, second) = halves(&vip.address);
    let rest = rest_of(u16::from_ne_bytes(vip.port), packet.key.protocol, packet.key.family);
    let service = [0, 0, first, second, u64::from(rest) << 16];
    if let Some(stats) = stats(header, plan, service, BackendIndex(REPLIES)) {
        stats.count_packet(ctx, packet);
    }
    if interface & TO_HOST != 0 { H::PASS } else { ctx.transmit_reply(interface, next_hop) }
}

/// Returns the route's interface, if the program can transmit on it.
#[inline(always)]
pub(super) fn egress<H: Hook>(ctx: &H, route: Route) -> Option<u32> {
    let interface = route.interface() & !BY_DAEMON;
    (H::IS_SKB || interface == route.interface() || interface == ctx.ingress()).then_some(interface)
}

#[inline(always)]
pub(super) fn punt<H: Hook>(ctx: &H, counters: &mut CpuCounters, work: &mut Work, why: u8) -> u32 {
    // After the fast path, the verdict is still that of an earlier packet.
    work.decision.verdict = phalanx_flow::Verdict::Pass;
    work.why = why;
    tail_call(ctx, counters, stage::PUNT)
}
