//! Packets that the forwarder originates: hand-off echoes and the daemon's probes.

use std::net::IpAddr;

use phalanx_flow::encap::{self, EncapError, HandOffFlags, HandOffHeader, LinkHeader, Outer};
use phalanx_flow::key::octets;
use phalanx_flow::packet::{Frame, FrameBuf, HEADROOM, Link, Packet, PacketKind, Reader, parse};
use phalanx_flow::{BackendId, FlowKey, MemberSlot, Method, flow_hash};

use super::{Offload, Sink, link_header, with_headroom};
use crate::engine::Batch;
use crate::plan::{NextHops, PlanMember};
use crate::{Drop, SendError};

/// The length of the token that follows an echo's hand-off header.
const TOKEN: usize = 8;

/// A locally generated Ethernet frame, ready to be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalFrame {
    /// The interface to send it on.
    pub interface: u32,
    /// The whole frame.
    pub bytes: Vec<u8>,
}

impl LocalFrame {
    /// Returns true if a bond might give this echo request the source MAC address of a port.
    ///
    /// The BPF programs reply to that address, and a `balance-tlb` bond discards what arrives on its other ports.
    pub fn needs_own_source(&self, next_hops: &NextHops) -> bool {
        next_hops.balancing_bonds.contains(&self.interface)
    }
}

/// The outer headers of a hand-off to `member`.
#[inline]
pub(super) fn hand_off_outer(batch: &Batch<'_>, member: &PlanMember, hash: u64) -> Outer {
    let (destination, family) = octets(member.address);
    let (source, _) = batch.plan().local_address();
    // A hand-off is always Geneve, so the method is ignored.
    let method = Method::Gue;
    Outer::new(method, family, source, destination, batch.plan().plan.handoff.port, hash)
}

/// Builds an echo request with `token` for the member `to`.
pub fn echo_frame(batch: &Batch<'_>, to: MemberSlot, token: u64) -> Result<LocalFrame, SendError> {
    let member = batch.plan().member(to).ok_or(SendError::Unknown)?;
    let next_hop =
        batch.next_hops().members.get(usize::from(to.0)).copied().flatten().ok_or(SendError::NoNextHop)?;
    let next_hop = batch.next_hops().of_flow(next_hop, token << 32);
    let outer = hand_off_outer(batch, member, token << 32);
    let mut bytes = vec![0; HEADROOM];
    bytes.extend_from_slice(&token.to_be_bytes());
    let mut sent = Err(SendError::TooBig);
    with_headroom(&mut bytes, |frame| {
        let written = write_echo(
            batch,
            frame,
            HandOffFlags::ECHO_REQUEST,
            &outer,
            next_hop.mtu,
            &link_header(&next_hop),
        );
        if written.is_ok() {
            sent = Ok(LocalFrame { interface: next_hop.interface, bytes: frame.bytes().to_vec() });
        }
    });
    sent
}

/// Adds an echo's headers to `frame`, which contains only the token.
fn write_echo(
    batch: &Batch<'_>,
    frame: &mut FrameBuf<'_>,
    flag: u8,
    outer: &Outer,
    mtu: u16,
    link: &LinkHeader,
) -> Result<(), EncapError> {
    let plan = &batch.plan().plan;
    let mut header = HandOffHeader::new(1, 0, plan.handoff.cookie);
    header.flags = HandOffFlags(flag);
    encap::hand_off(frame, &TOKEN_PACKET, &header, outer, mtu, link)
}

/// Describes the token as the inner packet. Family 0 in the hand-off header means that there is no IP packet.
const TOKEN_PACKET: Packet =
    Packet { l3_length: TOKEN as u16, ..Packet::bare(FlowKey::NONE, PacketKind::Other) };

/// A substitute for the outer packet of a reassembled hand-off, with the fields that decapsulation needs.
pub(super) fn datagram(frame: &FrameBuf<'_>, from: IpAddr) -> Packet {
    let (source, family) = octets(from);
    // A UDP datagram's length always fits 16 bits.
    let length = u16::try_from(frame.len()).unwrap_or(u16::MAX);
    Packet {
        key: FlowKey { source, family, ..TOKEN_PACKET.key },
        l3_length: length,
        l4_length: length,
        payload_length: length,
        ..TOKEN_PACKET
    }
}

/// Handles a received echo: replies to a request, and passes the token of a reply to the daemon.
#[cold]
pub(super) fn receive_echo<S: Sink>(
    batch: &Batch<'_>,
    frame: &mut FrameBuf<'_>,
    packet: &Packet,
    header: &HandOffHeader,
    inner: usize,
    ingress: u32,
    sink: &mut S,
) {
    let bad = || {
        batch.count(phalanx_flow::decide::Outcome::Dropped);
        batch.engine().counters.count_drop(Drop::BadHandoff);
    };
    let Some(token) = frame.read::<TOKEN>(inner) else { return bad() };
    batch.count(phalanx_flow::decide::Outcome::Echo);
    if header.flags.has(HandOffFlags::ECHO_REPLY) {
        return batch.engine().push_echo(u64::from_be_bytes(token));
    }
    let plan = batch.plan();
    let (source, family) = plan.local_address();
    let port = plan.plan.handoff.port;
    // The hash selects the source port. Replies need not spread over receive queues, so any value will do.
    let outer =
        Outer::new(Method::Gue, family, source, packet.key.source, port, u64::from_be_bytes(token) << 32);
    let member = plan.plan.members.iter().position(|member| octets(member.address).0 == packet.key.source);
    let next_hop = member.and_then(|slot| batch.next_hops().members.get(slot).copied().flatten());
    let (interface, link, mtu) = match (next_hop, frame.read::<12>(0)) {
        (Some(next_hop), _) => (next_hop.interface, link_header(&next_hop), next_hop.mtu),
        // The sender is not in the forwarding plan yet, or has no next hop. Reply to the frame's source MAC address.
        (None, Some([d0, d1, d2, d3, d4, d5, s0, s1, s2, s3, s4, s5])) if packet.l3_offset > 0 => (
            ingress,
            LinkHeader { source: [d0, d1, d2, d3, d4, d5], destination: [s0, s1, s2, s3, s4, s5] },
            u16::MAX,
        ),
        (None, _) => return batch.engine().counters.count_drop(Drop::NoNextHop),
    };
    let trimmed = frame.truncate(inner + TOKEN) && frame.move_head(inner.cast_signed());
    if trimmed && write_echo(batch, frame, HandOffFlags::ECHO_REPLY, &outer, mtu, &link).is_ok() {
        sink.frame(interface, frame, Offload::NONE);
    }
}

/// Builds the frame that carries one of the daemon's IP packets to a backend, encapsulated like client traffic.
pub fn probe_frame(
    batch: &Batch<'_>,
    backend: &BackendId,
    ip_packet: &[u8],
) -> Result<LocalFrame, SendError> {
    let index = batch.plan().backend_index(backend).ok_or(SendError::Unknown)?;
    let backend = batch.plan().backend(index).ok_or(SendError::Unknown)?;
    let next_hop =
        batch.next_hops().backends.get(index.0 as usize).copied().flatten().ok_or(SendError::NoNextHop)?;
    let method = Method::from_u8(backend.id.method).ok_or(SendError::Unknown)?;
    if method.translates() {
        return Err(SendError::Nat);
    }
    let packet = parse(ip_packet, Link::Ip).map_err(|_| SendError::Unknown)?;
    let (source, family) = octets(batch.next_hops().with_source(index.0 as usize, backend).source);
    let hash = flow_hash(batch.plan().plan.seed, &packet.key);
    let next_hop = batch.next_hops().of_flow(next_hop, hash);
    let port = u16::from_be_bytes(backend.id.port);
    let outer = Outer::new(method, family, source, backend.id.address, port, hash);
    let mut bytes = vec![0; HEADROOM];
    bytes.extend_from_slice(ip_packet);
    let mut sent = Err(SendError::TooBig);
    with_headroom(&mut bytes, |frame| {
        if encap::encapsulate(frame, &packet, &outer, next_hop.mtu, &link_header(&next_hop)).is_ok() {
            sent = Ok(LocalFrame { interface: next_hop.interface, bytes: frame.bytes().to_vec() });
        }
    });
    sent
}
