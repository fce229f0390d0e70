//! The two directions of NAT. docs/contributing/design/nat.md explains the design. Source NAT translates the other side too.
//!
//! ```text
//!  request ─► check MTU and TTL ─► translate the destination ─► as for an l2 backend
//!  reply ─► reply table ─► translate the source ─┬─► next hop known, and it fits ─► as for an l2 backend
//!                                                └─► segment, finish checksums ─► the host's routes
//! ```
//!
//! An ICMP error must quote the packet as its sender knows it, so it is always built from the untranslated packet.

use std::io;
use std::sync::atomic::Ordering;

use phalanx_flow::decide::Outcome;
use phalanx_flow::encap::{BareSegment, IcmpError, Outer, decrement_ttl};
use phalanx_flow::key::octets;
use phalanx_flow::nat::{self, Checksum, Endpoint, Side};
use phalanx_flow::packet::{Fragment, FrameBuf, Link, Packet, PacketKind, parse, tcp_flags};
use phalanx_flow::{Arrival, FlowKey, Method, segmentation_offload};

use super::{
    Encapsulation, Offload, Processor, Punted, Scratch, Sink, bare_packet, finish, ip_packet, traffic_of,
};
use crate::engine::Batch;
use crate::{Drop, NextHop, ServiceKey};

/// Translates and sends a NAT reply that the BPF program has already counted, and passed to user space. For a later
/// fragment, `ports` has the source and destination port of the first one.
pub fn execute_nat_reply<S: Sink>(
    batch: &Batch<'_>,
    scratch: &mut Scratch,
    Punted { mut frame, link, offload, .. }: Punted<'_>,
    ports: Option<[[u8; 2]; 2]>,
    sink: &mut S,
) {
    let mut processor = Processor { batch, scratch, ingress: 0, sink };
    let Ok(packet) = parse(&frame, link) else { return processor.drop(Drop::Malformed) };
    match batch.plan().nat_service_of(&with_ports(&packet.key, ports)) {
        Some(service) => processor.send_nat_reply(&mut frame, &packet, service, offload),
        // The entry was removed while the packet was queued.
        None => processor.drop(Drop::NoService),
    }
}

/// The reason why a translated reply was not sent.
enum RouteError {
    /// It exceeds this MTU, and must not be fragmented.
    TooBig(u16),
    Dropped(Drop),
}

impl From<io::Error> for RouteError {
    fn from(error: io::Error) -> Self {
        Self::Dropped(Drop::of_routing_error(&error))
    }
}

impl<S: Sink> Processor<'_, '_, S> {
    /// Translates a client's packet, and sends it to the NAT backend in `outer`. `source` is its own without source NAT.
    #[inline]
    pub(super) fn send_nat_request(
        &mut self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        source: &Endpoint,
        outer: Outer,
        next_hop: &NextHop,
        mut offload: Offload,
    ) {
        if packet.ttl <= 1 {
            return self.refuse(frame, packet, IcmpError::TimeExceeded);
        }
        let is_too_big = match offload.merged {
            Some(merged) => merged.segment_length(packet) > next_hop.mtu,
            None => packet.l3_length > next_hop.mtu && packet.dont_fragment,
        };
        if is_too_big {
            return self.refuse(frame, packet, IcmpError::TooBig { mtu: next_hop.mtu });
        }
        if outer.method == Method::Snat && packet.tcp_flags() & tcp_flags::SYN != 0 {
            self.clamp_mss(frame, packet, &packet.key, next_hop.mtu, offload);
        }
        let to = FlowKey {
            source: source.address,
            source_port: source.port,
            destination: outer.destination,
            destination_port: outer.destination_port.to_be_bytes(),
            ..packet.key
        };
        if outer.family != packet.key.family || !translate(frame, packet, &to, &mut offload) {
            return self.drop(Drop::Malformed);
        }
        let outer = Outer { method: Method::L2, ..outer };
        self.send(frame, packet, Encapsulation::Backend { outer, fragment: false }, next_hop, offload);
    }

    /// Handles a packet from a NAT backend's address to a remote one. It is either a reply, or belongs to the kernel.
    pub(super) fn receive_from_nat_backend(
        &mut self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        link: Link,
        offload: Offload,
    ) {
        let mut ports = None;
        if packet.kind == PacketKind::LaterFragment {
            ports = packet.fragment_key().and_then(|key| self.batch.fragment_ports(&key));
            if ports.is_none() {
                self.batch.count(Outcome::Held);
                return self.hold(frame, packet, link, &Arrival::WIRE);
            }
        }
        if let Some(service) = self.batch.plan().nat_service_of(&with_ports(&packet.key, ports)) {
            self.batch.count(Outcome::NatReply);
            self.send_nat_reply(frame, packet, service, offload);
        } else {
            self.batch.count(Outcome::Passed);
            self.sink.pass();
        }
        // The ports of other packets are stored too, so that their later fragments are not held.
        if matches!(packet.fragment, Fragment::First { .. }) {
            self.batch.engine().store_fragment_ports(packet, &packet.key, self.batch.now_ms());
            self.release(packet);
        }
    }

    /// Whether a packet to a shared VIP belongs to the kernel. A later fragment does once its first fragment has.
    pub(super) fn is_for_host(&self, packet: &Packet) -> bool {
        let ports = match packet.kind {
            PacketKind::EchoRequest => return false,
            PacketKind::LaterFragment => {
                match packet.fragment_key().and_then(|key| self.batch.fragment_ports(&key)) {
                    None => return false,
                    ports => ports,
                }
            }
            _ => None,
        };
        let is_for_host = self.batch.plan().service_of(&with_ports(&packet.key, ports)).is_none();
        if is_for_host && matches!(packet.fragment, Fragment::First { .. }) {
            self.batch.engine().store_fragment_ports(packet, &packet.key, self.batch.now_ms());
        }
        is_for_host
    }

    fn send_nat_reply(
        &mut self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        service: ServiceKey,
        offload: Offload,
    ) {
        let to = FlowKey {
            source: octets(service.address).0,
            source_port: service.port.to_be_bytes(),
            ..packet.key
        };
        self.send_reply(frame, packet, &to, offload);
    }

    /// Like [`Self::send_reply`], but also lowers the MSS of a SYN-ACK. A client with jumbo frames would otherwise send
    /// segments that this member's NIC drops without an ICMP error.
    pub(super) fn send_source_nat_reply(
        &mut self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        to: &FlowKey,
        offload: Offload,
    ) {
        if packet.tcp_flags() & tcp_flags::SYN != 0
            && let Some(mtu) = self.mtu_towards_client(to)
        {
            self.clamp_mss(frame, packet, &to.reversed(), mtu, offload);
        }
        self.send_reply(frame, packet, to, offload);
    }

    /// Lowers the MSS of the SYN or SYN-ACK of `flow` to what `mtu` and the flow's service allow.
    fn clamp_mss(
        &self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        flow: &FlowKey,
        mtu: u16,
        offload: Offload,
    ) {
        let bound = self.batch.plan().service_of(flow).map_or(0, |service| service.source_pool().mss);
        nat::clamp_mss(frame, packet, mtu, bound, checksum_of(packet, offload));
    }

    /// The MTU of the route for packets with the tuple `to`, or `None` if there is no route.
    fn mtu_towards_client(&mut self, to: &FlowKey) -> Option<u16> {
        if let Some(next_hop) = self.sink.client_hop(to.source_address(), to.destination_address()) {
            return Some(next_hop.mtu);
        }
        let segment = BareSegment { key: *to, sequence: 0, acknowledgment: 0, flags: tcp_flags::ACK };
        self.sink.path_mtu(&bare_packet(&segment)).ok()
    }

    /// Gives a reply the tuple `to`, and routes it to the client.
    fn send_reply(&mut self, frame: &mut FrameBuf<'_>, packet: &Packet, to: &FlowKey, mut offload: Offload) {
        if packet.ttl <= 1 {
            return self.refuse(frame, packet, IcmpError::TimeExceeded);
        }
        if !translate(frame, packet, to, &mut offload) {
            return self.drop(Drop::Malformed);
        }
        let traffic = traffic_of(packet, offload);
        let length = offload.merged.map_or(packet.l3_length, |merged| merged.segment_length(packet));
        if let Some(next_hop) = self.sink.client_hop(to.source_address(), to.destination_address())
            && length <= next_hop.mtu
        {
            let outer = Outer::new(Method::L2, packet.key.family, to.source, to.destination, 0, 0);
            let encapsulation = Encapsulation::Backend { outer, fragment: false };
            self.batch.count_reply(&to.reversed(), traffic);
            return self.send(frame, packet, encapsulation, &next_hop, offload);
        }
        let is_ready = decrement_ttl(frame, packet.key.family, packet.l3_offset.into()).is_ok()
            && (offload.merged.is_some() || finish(frame, packet, &mut offload));
        if !is_ready {
            return self.drop(Drop::Malformed);
        }
        let translated = ip_packet(frame, packet);
        let routed = match offload.merged {
            None => self.route(translated, packet),
            Some(merged) => self.route_segments(translated, packet, merged.size),
        };
        match routed {
            Ok(()) => self.batch.count_reply(&to.reversed(), traffic),
            Err(RouteError::Dropped(reason)) => {
                if reason == Drop::NoRoute {
                    self.batch.engine().note_unrouted_reply(*to);
                }
                self.drop(reason);
            }
            Err(RouteError::TooBig(mtu)) => {
                translate(frame, &Packet { key: *to, ..*packet }, &packet.key, &mut offload);
                self.refuse(frame, packet, IcmpError::TooBig { mtu });
            }
        }
    }

    /// Routes the segments of a merged reply, up to the first one that fails.
    fn route_segments(&mut self, merged: &[u8], packet: &Packet, size: u16) -> Result<(), RouteError> {
        let mut segments = std::mem::take(&mut self.scratch.segments);
        let mut routed = Ok(());
        let segmented = segmentation_offload::segment(merged, size, 0, &mut segments, |segment| {
            if routed.is_ok() {
                routed = self.route(segment, packet);
            }
        });
        self.scratch.segments = segments;
        segmented.map_err(|_| RouteError::Dropped(Drop::Malformed))?;
        self.batch.engine().counters.segmented.fetch_add(1, Ordering::Relaxed);
        routed
    }

    /// Routes a translated reply or one of its segments. Fragments it if that is necessary and allowed.
    fn route(&mut self, translated: &[u8], packet: &Packet) -> Result<(), RouteError> {
        match self.sink.to_client(translated) {
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {}
            sent => return Ok(sent?),
        }
        let mtu = self.sink.path_mtu(translated)?;
        if packet.dont_fragment {
            return Err(RouteError::TooBig(mtu));
        }
        let mut sent = Ok(());
        segmentation_offload::fragment(translated, mtu, 0, 0, &mut self.scratch.fragments, |fragment| {
            if sent.is_ok() {
                sent = self.sink.to_client(fragment);
            }
        })
        .map_err(|_| RouteError::Dropped(Drop::TooBig))?;
        self.batch.engine().counters.fragmented.fetch_add(1, Ordering::Relaxed);
        Ok(sent?)
    }
}

fn with_ports(key: &FlowKey, ports: Option<[[u8; 2]; 2]>) -> FlowKey {
    ports.map_or(*key, |[source_port, destination_port]| FlowKey { source_port, destination_port, ..*key })
}

/// Gives any packet of a flow the tuple `to`. Returns false if the frame is malformed.
#[inline]
fn translate(frame: &mut FrameBuf<'_>, packet: &Packet, to: &FlowKey, offload: &mut Offload) -> bool {
    let mut changed =
        [Side::Source, Side::Destination].into_iter().filter(|side| side.of(to) != side.of(&packet.key));
    if packet.kind == PacketKind::IcmpError {
        return finish(frame, packet, offload)
            && changed.all(|side| nat::translate_error(frame, packet, side, &side.of(to)).is_ok());
    }
    changed
        .all(|side| nat::translate(frame, packet, side, &side.of(to), checksum_of(packet, *offload)).is_ok())
}

fn checksum_of(packet: &Packet, offload: Offload) -> Checksum {
    // A partial checksum that starts further in belongs to a packet that this one tunnels.
    let is_partial = offload.checksum.is_some_and(|(start, _)| start == packet.l4_offset);
    if is_partial { Checksum::Partial } else { Checksum::Complete }
}
