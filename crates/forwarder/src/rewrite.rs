//! Turns a received frame into the frames to send. This is the whole user-space packet path between the sockets.
//!
//! ```text
//!  frame ─► parse ─► decapsulate a hand-off ─► Batch::rule ─► Batch::target ─┬─► backend: TTL, encapsulate
//!                      │                                                     ├─► member: hand-off header
//!                      └─► echo: reply, or notify the daemon                 ├─► ping: reply in place
//!                                                                            ├─► evicted backend: a RST to each end
//!                                                                            └─► early fragment: queue
//!  a NAT backend's reply ─► translate ─► by the host's routes to the client
//!  larger than the path MTU ─► fragment if allowed, or else send the client an ICMP error
//!  merged, or partial checksum ─► l2 and NAT forward it as it is; tunnels segment it and finish its checksums first
//! ```
//!
//! Frames are rewritten in place, and the caller's [`Sink`] sends them.

mod merged_datagrams;
mod nat;
mod offload;
mod oversize_frames;
mod partial_checksum;
mod probes;
mod resets;
mod source_nat;

use std::io;
use std::net::IpAddr;
use std::sync::atomic::Ordering;

use phalanx_flow::decide::Outcome;
use phalanx_flow::encap::{
    self, DecapError, EncapError, HandOffError, HandOffHeader, IcmpError, LinkHeader, Outer, icmp_error,
    parse_hand_off,
};
use phalanx_flow::nat::Side;
use phalanx_flow::packet::{
    Fragment, Frame, FrameBuf, HEADROOM, Link, Packet, PacketKind, ParseError, parse,
};
use phalanx_flow::{Arrival, Decision, Method, Requester, Verdict, segmentation_offload};

use crate::Drop;
use crate::engine::{Batch, HeldFrame, Target, lock};
use crate::plan::NextHop;
use crate::traffic::Traffic;
pub use nat::execute_nat_reply;
pub use offload::{Merged, Offload};
pub use partial_checksum::finish_partial_checksum;
pub use probes::{LocalFrame, echo_frame, probe_frame};
pub use resets::{bare_packet, reset_probe};
pub use source_nat::{repeat_syn, server_probe_frame, syn_in_copy};

/// The length of the Ethernet header of every outgoing frame.
const ETHERNET: usize = 14;

/// The minimum IPv6 MTU (RFC 8200 §5). Senders do not go below it, whatever an ICMP error reports.
const MIN_MTU_V6: u16 = 1280;

/// Receives the output of the packet path.
pub trait Sink {
    /// Sends an Ethernet frame without copying it. Its memory stays valid until the caller flushes its batch.
    fn frame(&mut self, interface: u32, frame: &mut FrameBuf<'_>, offload: Offload);

    /// Sends an Ethernet frame whose memory is valid only during the call.
    fn copy(&mut self, interface: u32, frame: &[u8]);

    /// Sends an IP packet by the host's routes, past netfilter: a NAT reply, or a locally generated error or reply. Fails with
    /// `EMSGSIZE` if the packet exceeds [`Self::path_mtu`].
    fn to_client(&mut self, ip_packet: &[u8]) -> io::Result<()>;

    /// The MTU of the route that [`Self::to_client`] takes for this packet.
    fn path_mtu(&mut self, ip_packet: &[u8]) -> io::Result<u16>;

    /// The next hop that [`Self::to_client`] would use, if [`Self::frame`] can send there. Such a frame is batched, and stays
    /// merged.
    fn client_hop(&mut self, _source: IpAddr, _client: IpAddr) -> Option<NextHop> {
        None
    }

    /// Whether [`Self::send_now`] accepts merged UDP datagrams.
    fn segments_udp(&self) -> bool {
        false
    }

    /// Like [`Self::frame`], but the frame's memory is valid only during the call.
    fn send_now(&mut self, interface: u32, frame: &mut FrameBuf<'_>, _offload: Offload) {
        self.copy(interface, frame.bytes());
    }

    /// Leaves the frame to the kernel.
    fn pass(&mut self);
}

/// Buffers that are reused from frame to frame.
#[derive(Debug, Default)]
pub struct Scratch {
    segments: Vec<u8>,
    fragments: Vec<u8>,
    datagrams: merged_datagrams::MergedDatagrams,
}

/// Processes one frame that arrived on the interface `ingress`.
///
/// `frame` must have [`HEADROOM`] bytes of headroom.
#[inline]
pub fn process<S: Sink>(
    batch: &Batch<'_>,
    scratch: &mut Scratch,
    frame: &mut FrameBuf<'_>,
    link: Link,
    ingress: u32,
    offload: Offload,
    sink: &mut S,
) {
    // Borrow the result instead of moving it: wide loads of bytes that were just stored one by one are slow.
    let parsed = parse(frame, link);
    let packet = match &parsed {
        Ok(packet) => packet,
        Err(error) => return malformed(batch, error, sink),
    };
    let mut processor = Processor { batch, scratch, ingress, sink };
    if processor.is_hand_off(packet) {
        processor.receive_hand_off(frame, packet, offload);
    } else {
        processor.decide_and_execute(frame, packet, link, &Arrival::WIRE, offload);
    }
}

/// Processes a hand-off that the kernel reassembled from fragments. `frame` is the UDP payload, and `from` its sender.
pub fn process_datagram<S: Sink>(
    batch: &Batch<'_>,
    scratch: &mut Scratch,
    frame: &mut FrameBuf<'_>,
    from: IpAddr,
    sink: &mut S,
) {
    let outer = probes::datagram(frame, from);
    Processor { batch, scratch, ingress: 0, sink }.receive_hand_off(frame, &outer, Offload::NONE);
}

/// A packet that the BPF program has passed to user space.
#[derive(Debug)]
pub struct Punted<'a> {
    /// The frame, with [`HEADROOM`] bytes of headroom.
    pub frame: FrameBuf<'a>,
    /// The frame's first header.
    pub link: Link,
    /// The interface by which replies to an Ethernet frame leave.
    pub ingress: u32,
    /// Whether the frame is merged. Its checksum must be complete otherwise.
    pub offload: Offload,
}

/// Executes a decision that the BPF program has already made, recorded and counted.
pub fn execute<S: Sink>(
    batch: &Batch<'_>,
    scratch: &mut Scratch,
    Punted { mut frame, link, ingress, offload }: Punted<'_>,
    decision: &Decision,
    sink: &mut S,
) {
    let Ok(packet) = parse(&frame, link) else {
        return batch.engine().counters.count_drop(Drop::Malformed);
    };
    let mut processor = Processor { batch, scratch, ingress, sink };
    processor.execute(&mut frame, &packet, link, &Arrival::WIRE, decision, offload);
}

/// Drops an unparsable packet if it is for a VIP, and otherwise leaves it to the kernel.
fn malformed<S: Sink>(batch: &Batch<'_>, error: &ParseError, sink: &mut S) {
    if error.family != 0 && batch.plan().is_service_address(&error.destination) {
        batch.count(Outcome::Dropped);
        batch.engine().counters.count_drop(Drop::Malformed);
    } else {
        batch.count(Outcome::Passed);
        sink.pass();
    }
}

/// The context in which one frame is processed.
struct Processor<'w, 'b, S> {
    batch: &'w Batch<'b>,
    scratch: &'w mut Scratch,
    ingress: u32,
    sink: &'w mut S,
}

/// The encapsulation of an outgoing packet.
enum Encapsulation<'a> {
    Backend { outer: Outer, fragment: bool },
    Member { outer: Outer, header: &'a HandOffHeader, fragment: bool },
}

impl Encapsulation<'_> {
    #[inline]
    fn apply(
        &self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        mtu: u16,
        link: &LinkHeader,
    ) -> Result<(), EncapError> {
        match self {
            Self::Backend { outer, .. } => encap::encapsulate(frame, packet, outer, mtu, link),
            Self::Member { outer, header, .. } => encap::hand_off(frame, packet, header, outer, mtu, link),
        }
    }

    fn outer_mut(&mut self) -> &mut Outer {
        match self {
            Self::Backend { outer, .. } | Self::Member { outer, .. } => outer,
        }
    }

    /// Whether only the MAC addresses change, so that the kernel can still segment the packet and finish its checksum.
    fn keeps_packet(&self) -> bool {
        matches!(self, Self::Backend { outer: Outer { method: Method::L2, .. }, .. })
    }
}

impl<S: Sink> Processor<'_, '_, S> {
    fn drop(&self, reason: Drop) {
        self.batch.engine().counters.count_drop(reason);
    }

    /// Whether the packet is for this member's end of the hand-off tunnel.
    #[inline]
    fn is_hand_off(&self, packet: &Packet) -> bool {
        let plan = self.batch.plan();
        let (address, family) = plan.local_address();
        packet.kind == PacketKind::Datagram
            && packet.fragment == Fragment::Whole
            && packet.key.destination_port == plan.plan.handoff.port.to_be_bytes()
            && packet.key.destination == address
            && packet.key.family == family
    }

    fn receive_hand_off(&mut self, frame: &mut FrameBuf<'_>, outer: &Packet, offload: Offload) {
        if let Some(merged) = offload.merged.filter(|merged| !merged.is_tcp()) {
            // UDP GRO has merged several datagrams, each of which is a separate hand-off.
            let ip = ip_packet(frame, outer);
            let mut segments = std::mem::take(&mut self.scratch.segments);
            let (batch, scratch, ingress) = (self.batch, &mut *self.scratch, self.ingress);
            let mut copies = CopySink(&mut *self.sink);
            let result = segmentation_offload::segment(ip, merged.size, HEADROOM, &mut segments, |bytes| {
                with_headroom(bytes, |segment| {
                    process(batch, scratch, segment, Link::Ip, ingress, Offload::NONE, &mut copies);
                });
            });
            self.scratch.segments = segments;
            match result {
                Ok(_) => {
                    self.batch.engine().counters.segmented.fetch_add(1, Ordering::Relaxed);
                }
                Err(_) => self.bad_hand_off(Drop::BadHandoff),
            }
            return;
        }
        let handoff = &self.batch.plan().plan.handoff;
        let cookies = [handoff.cookie, handoff.old_cookie.unwrap_or(handoff.cookie)];
        let (header, inner) = match parse_hand_off(frame, usize::from(outer.payload_offset()), cookies) {
            Ok(found) => found,
            Err(HandOffError::Cookie) => return self.bad_hand_off(Drop::BadCookie),
            Err(_) => return self.bad_hand_off(Drop::BadHandoff),
        };
        if header.flags.is_echo() {
            return probes::receive_echo(self.batch, frame, outer, &header, inner, self.ingress, self.sink);
        }
        let packet = match encap::open(frame, outer, inner) {
            Ok(packet) => packet,
            Err(DecapError::Parse(_)) => return self.bad_hand_off(Drop::Malformed),
            Err(DecapError::NoRoom | DecapError::Congestion) => return self.bad_hand_off(Drop::BadHandoff),
        };
        self.batch.engine().counters.handoffs_in.fetch_add(1, Ordering::Relaxed);
        let arrival = Arrival {
            hops: header.hops,
            bypassed: header.bypassed(),
            known: header.known(),
            wire_version: header.wire_version(),
            meta: header.meta,
            rows: header.rows,
            ports: header.ports().map(|(source, destination)| [source, destination]),
            requester: header.requester(),
        };
        self.decide_and_execute(frame, &packet, Link::Ip, &arrival, offload.of_inner_packet(inner));
    }

    fn bad_hand_off(&self, reason: Drop) {
        self.batch.count(Outcome::Dropped);
        self.drop(reason);
    }

    #[inline]
    fn decide_and_execute(
        &mut self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        link: Link,
        arrival: &Arrival,
        offload: Offload,
    ) {
        if arrival.hops == 0 && self.batch.is_from_nat_backend(&packet.key) {
            return self.receive_from_nat_backend(frame, packet, link, offload);
        }
        if arrival.hops == 0 && self.batch.is_shared_vip(&packet.key.destination) && self.is_for_host(packet)
        {
            self.batch.count(Outcome::Passed);
            return self.sink.pass();
        }
        let mut decision = Decision::PASS;
        self.batch.decide_into(&mut decision, packet, arrival);
        if decision.needs_syn_copy(packet) {
            self.batch.engine().keep_syn(decision.key, ip_packet(frame, packet));
        }
        self.execute(frame, packet, link, arrival, &decision, offload);
        if decision.store_fragment_ports {
            self.release(packet);
        }
    }

    #[inline]
    fn execute(
        &mut self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        link: Link,
        arrival: &Arrival,
        decision: &Decision,
        offload: Offload,
    ) {
        let target = self.batch.target(decision);
        if let Verdict::Forward(backend) = decision.verdict {
            let is_sent = matches!(target, Target::Backend { .. });
            let traffic = if is_sent { traffic_of(packet, offload) } else { Traffic::default() };
            let traffic = Traffic { connections: u64::from(decision.begins_connection(packet)), ..traffic };
            self.batch.count_traffic(decision.service, backend, traffic);
        }
        match target {
            Target::Drop => {}
            Target::Backend { backend, next_hop, fragment } => {
                let Some(method) = Method::from_u8(backend.id.method) else {
                    return self.drop(Drop::NoNextHop);
                };
                let (source, family) = phalanx_flow::key::octets(backend.source);
                let port = u16::from_be_bytes(backend.id.port);
                let outer = Outer::new(method, family, source, backend.id.address, port, decision.hash);
                if method.translates() {
                    let source = match method {
                        Method::Snat => self.batch.plan().source_of(decision),
                        _ => Some(Side::Source.of(&packet.key)),
                    };
                    // The service has lost the prefix that the connection uses.
                    let Some(source) = source else { return self.drop(Drop::NoService) };
                    return self.send_nat_request(frame, packet, &source, outer, &next_hop, offload);
                }
                let encapsulation = Encapsulation::Backend { outer, fragment };
                self.send(frame, packet, encapsulation, &next_hop, offload);
            }
            Target::Member { member, next_hop, hand_off, bypassed } => {
                if member.is_remote {
                    let packets = traffic_of(packet, offload).packets;
                    self.batch.engine().counters.handoffs_cross_site.fetch_add(packets, Ordering::Relaxed);
                }
                let plan = &self.batch.plan().plan;
                let mut header = HandOffHeader::new(hand_off.hops, hand_off.meta, plan.handoff.cookie)
                    .with_wire_version(hand_off.wire_version)
                    .with_rows(hand_off.rows);
                if let Some(local) = self.batch.plan().member(plan.local) {
                    header = header.with_sender(Requester { member: local.id, token: hand_off.token });
                }
                if let Some(bypassed) = bypassed {
                    header = header.bypassing(bypassed).with_known(hand_off.known);
                }
                if let Some([source, destination]) = hand_off.ports {
                    header = header.with_ports(source, destination);
                }
                let outer = probes::hand_off_outer(self.batch, &member, decision.hash);
                let encapsulation =
                    Encapsulation::Member { outer, header: &header, fragment: plan.handoff.fragment };
                self.send(frame, packet, encapsulation, &next_hop, offload);
            }
            Target::Client => self.send_source_nat_reply(frame, packet, &decision.key.reversed(), offload),
            Target::EchoReply => {
                self.reply(frame, packet, link, offload, |frame| encap::echo_reply(frame, packet, None));
            }
            // A RST depends only on the segment's headers, so a partial checksum does not matter.
            Target::Reset => {
                self.reply(frame, packet, link, Offload::NONE, |frame| encap::tcp_reset(frame, packet, None));
                self.reset_server(packet, decision);
            }
            Target::Refuse => match packet.kind {
                PacketKind::TcpSyn => {
                    self.reply(frame, packet, link, Offload::NONE, |frame| {
                        encap::tcp_reset(frame, packet, None)
                    });
                }
                PacketKind::Datagram => self.send_error(frame, packet, IcmpError::PortUnreachable),
                // Any other segment may belong to a connection whose record is on its way to this member.
                _ => {}
            },
            Target::Hold => self.hold(frame, packet, link, arrival),
            Target::Pass if arrival.hops == 0 => self.sink.pass(),
            // The member that handed the packet off has a service that this member's configuration lacks.
            Target::Pass => self.drop(Drop::NoService),
        }
    }

    /// Encapsulates a packet and sends it.
    #[inline]
    fn send(
        &mut self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        encapsulation: Encapsulation<'_>,
        next_hop: &NextHop,
        mut offload: Offload,
    ) {
        if offload.merged.is_some() || offload.checksum.is_some() {
            if let Some(merged) = offload.merged {
                if !encapsulation.keeps_packet() {
                    return self.send_segments(frame, packet, encapsulation, next_hop, merged);
                }
                return self.send_merged(frame, packet, &encapsulation, next_hop, offload, merged);
            }
            if !encapsulation.keeps_packet() && !finish(frame, packet, &mut offload) {
                return self.drop(Drop::Malformed);
            }
        }
        let link = link_header(next_hop);
        let start = frame.start();
        match encapsulation.apply(frame, packet, next_hop.mtu, &link) {
            Ok(()) => {
                let offload = if offload == Offload::NONE {
                    offload
                } else {
                    offload.moved(frame.start().cast_signed() - start.cast_signed())
                };
                self.sink.frame(next_hop.interface, frame, offload);
            }
            Err(EncapError::TooBig { mtu }) => {
                self.send_oversize(frame, packet, encapsulation, next_hop, mtu, offload);
            }
            Err(EncapError::TtlExpired) => {
                self.refuse(frame, packet, IcmpError::TimeExceeded);
            }
            Err(EncapError::NoRoom) => self.drop(Drop::Malformed),
        }
    }

    /// Counts the packet as dropped, and sends an ICMP error.
    #[cold]
    fn refuse(&mut self, frame: &mut FrameBuf<'_>, packet: &Packet, error: IcmpError) {
        self.drop(match error {
            IcmpError::TooBig { .. } => Drop::TooBig,
            IcmpError::TimeExceeded => Drop::TtlExpired,
            IcmpError::PortUnreachable => Drop::NoBackend,
        });
        self.send_error(frame, packet, error);
    }

    /// Sends an ICMP error from the packet's destination, if the packet permits one and the rate limit allows it.
    /// Overwrites the frame.
    #[cold]
    fn send_error(&mut self, frame: &mut FrameBuf<'_>, packet: &Packet, error: IcmpError) {
        if !self.batch.engine().may_send_error() {
            return;
        }
        let error = match error {
            IcmpError::TooBig { mtu } if packet.key.family == 6 => {
                IcmpError::TooBig { mtu: mtu.max(MIN_MTU_V6) }
            }
            error => error,
        };
        let source = packet.key.destination;
        let bare = without_link(packet);
        if frame.move_head(isize::try_from(packet.l3_offset).unwrap_or(0))
            && icmp_error(frame, &bare, error, source, None).is_ok()
        {
            // If this fails, the sender's next packet causes another attempt.
            let _ = self.sink.to_client(frame.bytes());
        }
    }

    /// Builds a reply in place, and sends it back to the packet's source.
    #[cold]
    fn reply(
        &mut self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        link: Link,
        mut offload: Offload,
        make: impl FnOnce(&mut FrameBuf<'_>) -> Result<(), encap::ReplyError>,
    ) {
        if !finish(frame, packet, &mut offload) || make(frame).is_err() {
            return self.drop(Drop::Malformed);
        }
        match link {
            Link::Ethernet => self.sink.frame(self.ingress, frame, Offload::NONE),
            Link::Ip => {
                if let Err(error) = self.sink.to_client(frame.bytes()) {
                    self.drop(Drop::of_routing_error(&error));
                }
            }
        }
    }

    #[cold]
    fn hold(&mut self, frame: &FrameBuf<'_>, packet: &Packet, link: Link, arrival: &Arrival) {
        let Some(fragment) = packet.fragment_key() else { return self.drop(Drop::Fragment) };
        let engine = self.batch.engine();
        let held = HeldFrame {
            fragment,
            until_ms: 0,
            bytes: frame.bytes().to_vec(),
            link,
            ingress: self.ingress,
            arrival: *arrival,
        };
        let dropped = lock(&engine.held).push(held, self.batch.now_ms());
        engine.counters.add_drops(Drop::Fragment, dropped);
    }

    /// Processes the queued fragments that were waiting for this first fragment.
    #[cold]
    fn release(&mut self, packet: &Packet) {
        let Some(fragment) = packet.fragment_key() else { return };
        let released = lock(&self.batch.engine().held).release(&fragment);
        for held in released {
            let mut bytes = vec![0; HEADROOM];
            bytes.extend_from_slice(&held.bytes);
            let mut copies = CopySink(&mut *self.sink);
            with_headroom(&mut bytes, |frame| {
                if let Ok(packet) = parse(frame, held.link) {
                    Processor {
                        batch: self.batch,
                        scratch: &mut *self.scratch,
                        ingress: held.ingress,
                        sink: &mut copies,
                    }
                    .decide_and_execute(
                        frame,
                        &packet,
                        held.link,
                        &held.arrival,
                        Offload::NONE,
                    );
                }
            });
        }
    }
}

/// A sink for frames in temporary buffers. It copies every frame.
struct CopySink<'a>(&'a mut dyn Sink);

impl Sink for CopySink<'_> {
    fn frame(&mut self, interface: u32, frame: &mut FrameBuf<'_>, _plain: Offload) {
        self.0.copy(interface, frame.bytes());
    }

    fn copy(&mut self, interface: u32, frame: &[u8]) {
        self.0.copy(interface, frame);
    }

    fn to_client(&mut self, ip_packet: &[u8]) -> io::Result<()> {
        self.0.to_client(ip_packet)
    }

    fn path_mtu(&mut self, ip_packet: &[u8]) -> io::Result<u16> {
        self.0.path_mtu(ip_packet)
    }

    fn pass(&mut self) {
        self.0.pass();
    }
}

/// The packets and bytes of a frame. A merged frame counts as its separate segments.
#[inline]
fn traffic_of(packet: &Packet, offload: Offload) -> Traffic {
    let length = u64::from(packet.l3_length);
    let Some(merged) = offload.merged else { return Traffic { packets: 1, bytes: length, connections: 0 } };
    let headers = u64::from(packet.payload_offset().saturating_sub(packet.l3_offset));
    let payload = length.saturating_sub(headers);
    let packets = payload.div_ceil(u64::from(merged.size).max(1)).max(1);
    Traffic { packets, bytes: payload + packets * headers, connections: 0 }
}

#[inline]
fn link_header(next_hop: &NextHop) -> LinkHeader {
    LinkHeader { source: next_hop.source_mac, destination: next_hop.destination_mac }
}

/// The packet's description after its link header has been removed.
fn without_link(packet: &Packet) -> Packet {
    Packet { l3_offset: 0, l4_offset: packet.l4_offset.saturating_sub(packet.l3_offset), ..*packet }
}

/// The IP packet in a frame, without padding.
fn ip_packet<'f>(frame: &'f FrameBuf<'_>, packet: &Packet) -> &'f [u8] {
    let start = usize::from(packet.l3_offset);
    frame.bytes().get(start..start + usize::from(packet.l3_length)).unwrap_or_default()
}

/// Calls `visit` with `bytes` as a frame whose first [`HEADROOM`] bytes are headroom.
fn with_headroom(bytes: &mut [u8], visit: impl FnOnce(&mut FrameBuf<'_>)) {
    let length = bytes.len().saturating_sub(HEADROOM);
    if let Some(mut frame) = FrameBuf::new(bytes, HEADROOM, length) {
        visit(&mut frame);
    }
}

/// Finishes a partial checksum, if there is one. Returns false if its offsets lie outside the packet.
fn finish(frame: &mut FrameBuf<'_>, packet: &Packet, offload: &mut Offload) -> bool {
    let Some((start, offset)) = offload.checksum.take() else { return true };
    let end = usize::from(packet.l3_offset) + usize::from(packet.l3_length);
    frame.bytes_mut().get_mut(..end).is_some_and(|bytes| {
        segmentation_offload::finish_checksum(bytes, usize::from(start), usize::from(offset)).is_ok()
    })
}
