//! The segments that end a connection at its server, and the probe that makes a silent client send one.
//!
//! No record is sure to have the current sequence numbers. Any segment of the client has those for both RSTs.

use phalanx_flow::encap::{BareSegment, bare_segment_length, write_bare_segment};
use phalanx_flow::packet::{HEADROOM, Link, Packet, parse, tcp_flags};
use phalanx_flow::{Arrival, BackendIndex, Decision, FlowKey, Verdict};

use super::{CopySink, Offload, Processor, Sink, with_headroom};

/// The segment that draws an ACK from the client of an open connection (RFC 5961 §4.2).
///
/// It is a SYN-ACK, because Linux's connection tracking passes one whatever its sequence numbers are. It takes a bare ACK
/// outside the window for invalid, and a SYN for a new connection, which a NAT router or a firewall then drops.
/// A client without a socket answers with a RST whose sequence number is `acknowledgment`.
pub fn reset_probe(flow: &FlowKey, acknowledgment: u32) -> BareSegment {
    let flags = tcp_flags::SYN | tcp_flags::ACK;
    BareSegment { key: flow.reversed(), sequence: 0, acknowledgment, flags }
}

/// Builds the IP packet of a segment.
pub fn bare_packet(segment: &BareSegment) -> Vec<u8> {
    packet_with_headroom(segment).split_off(HEADROOM)
}

pub(super) fn packet_with_headroom(segment: &BareSegment) -> Vec<u8> {
    let mut bytes = vec![0; HEADROOM + bare_segment_length(segment.key.family)];
    with_headroom(&mut bytes, |frame| {
        // The frame has exactly the room that the segment needs.
        let _ = write_bare_segment(frame, 0, segment);
    });
    bytes
}

impl<S: Sink> Processor<'_, '_, S> {
    /// Sends the backend RSTs in the name of the client, whose segment `packet` is.
    ///
    /// A server accepts only the sequence number that it expects next (RFC 5961 §3.2). That is the segment's own, unless the
    /// segment is a retransmission or a keep-alive, so a second RST has the number that follows it.
    #[cold]
    pub(super) fn reset_server(&mut self, packet: &Packet, decision: &Decision) {
        let Verdict::Reset(backend) = decision.verdict else { return };
        // A server's segment to an unused source is reset too, but names no flow.
        if backend == BackendIndex::NONE && self.batch.plan().service_of(&packet.key).is_some() {
            return self.batch.engine().note_lost_flow(packet.key, self.batch.now_ms());
        }
        // A dead backend has no next hop, which is no fault of this packet.
        if !matches!(self.batch.next_hops().backends.get(backend.0 as usize), Some(Some(_))) {
            return;
        }
        let forward = Decision { verdict: Verdict::Forward(backend), ..*decision };
        let mut copies = CopySink(&mut *self.sink);
        let mut processor = Processor {
            batch: self.batch,
            scratch: &mut *self.scratch,
            ingress: self.ingress,
            sink: &mut copies,
        };
        let fin = u32::from(packet.tcp_flags() & tcp_flags::FIN != 0);
        let length = (u32::from(packet.payload_length) + fin).max(1);
        for sequence in [packet.tcp_sequence, packet.tcp_sequence.wrapping_add(length)] {
            let reset = BareSegment { key: packet.key, sequence, acknowledgment: 0, flags: tcp_flags::RST };
            with_headroom(&mut packet_with_headroom(&reset), |frame| {
                if let Ok(reset) = parse(frame, Link::Ip) {
                    processor.execute(frame, &reset, Link::Ip, &Arrival::WIRE, &forward, Offload::NONE);
                }
            });
        }
    }
}
