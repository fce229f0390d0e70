//! Segmentation and fragmentation of frames that exceed the path MTU.

use std::sync::atomic::Ordering;

use phalanx_flow::encap::{EncapError, IcmpError, Outer};
use phalanx_flow::key::UDP;
use phalanx_flow::packet::{Frame as _, FrameBuf, HEADROOM, Packet, PacketKind, Reader as _};
use phalanx_flow::{Method, segmentation_offload};

use super::{
    ETHERNET, Encapsulation, MIN_MTU_V6, Merged, Offload, Processor, Sink, finish, ip_packet, link_header,
    with_headroom, without_link,
};
use crate::Drop;
use crate::plan::NextHop;

impl<S: Sink> Processor<'_, '_, S> {
    /// Sends a merged frame whose MAC addresses are all that changes. The kernel segments it.
    #[cold]
    pub(super) fn send_merged(
        &mut self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        encapsulation: &Encapsulation<'_>,
        next_hop: &NextHop,
        offload: Offload,
        merged: Merged,
    ) {
        if merged.segment_length(packet) > next_hop.mtu {
            return self.refuse(frame, packet, IcmpError::TooBig { mtu: next_hop.mtu });
        }
        let start = frame.start();
        match encapsulation.apply(frame, packet, u16::MAX, &link_header(next_hop)) {
            Ok(()) => {
                let offload = offload.moved(frame.start().cast_signed() - start.cast_signed());
                self.sink.frame(next_hop.interface, frame, offload);
            }
            Err(EncapError::TtlExpired) => {
                self.refuse(frame, packet, IcmpError::TimeExceeded);
            }
            Err(EncapError::TooBig { .. } | EncapError::NoRoom) => self.drop(Drop::Malformed),
        }
    }

    /// Sends a merged frame into a tunnel: segments it, and encapsulates each segment.
    #[cold]
    pub(super) fn send_segments(
        &mut self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        mut encapsulation: Encapsulation<'_>,
        next_hop: &NextHop,
        merged: Merged,
    ) {
        let link = link_header(next_hop);
        let mut segments = std::mem::take(&mut self.scratch.segments);
        let mut failed = None;
        let gue = match encapsulation {
            Encapsulation::Backend { outer: outer @ Outer { method: Method::Gue, .. }, .. }
                if self.sink.segments_udp() =>
            {
                Some(outer)
            }
            _ => None,
        };
        let result = segmentation_offload::segment(
            ip_packet(frame, packet),
            merged.size,
            HEADROOM,
            &mut segments,
            |bytes| {
                with_headroom(bytes, |segment| {
                    let length = segment.len() as u16;
                    let segment_packet = Packet { l3_offset: 0, l3_length: length, ..*packet };
                    match encapsulation.apply(segment, &segment_packet, next_hop.mtu, &link) {
                        Ok(()) => match &gue {
                            Some(outer) => {
                                self.scratch.datagrams.push(
                                    segment.bytes(),
                                    outer,
                                    next_hop.interface,
                                    self.sink,
                                );
                            }
                            None => self.sink.copy(next_hop.interface, segment.bytes()),
                        },
                        Err(EncapError::TooBig { mtu }) => {
                            if !self.send_fragments(
                                segment,
                                &segment_packet,
                                &mut encapsulation,
                                next_hop,
                                mtu,
                            ) {
                                failed = Some(EncapError::TooBig { mtu });
                            }
                        }
                        Err(error) => failed = Some(error),
                    }
                });
            },
        );
        self.scratch.segments = segments;
        if let Some(outer) = &gue {
            self.scratch.datagrams.flush(outer, next_hop.interface, self.sink);
        }
        if result.is_err() {
            return self.drop(Drop::Malformed);
        }
        self.batch.engine().counters.segmented.fetch_add(1, Ordering::Relaxed);
        match failed {
            None => {}
            Some(EncapError::TooBig { mtu }) => {
                self.refuse(frame, packet, IcmpError::TooBig { mtu });
            }
            Some(EncapError::TtlExpired) => {
                self.refuse(frame, packet, IcmpError::TimeExceeded);
            }
            Some(EncapError::NoRoom) => self.drop(Drop::Malformed),
        }
    }

    /// Fragments a packet that exceeds the path MTU once encapsulated, or else drops it with an ICMP error.
    #[cold]
    pub(super) fn send_oversize(
        &mut self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        mut encapsulation: Encapsulation<'_>,
        next_hop: &NextHop,
        mtu: u16,
        mut offload: Offload,
    ) {
        let bare = without_link(packet);
        let ready = finish(frame, packet, &mut offload)
            && frame.truncate(usize::from(packet.l3_offset) + usize::from(packet.l3_length))
            && frame.move_head(isize::try_from(packet.l3_offset).unwrap_or(0));
        if !ready {
            return self.drop(Drop::Malformed);
        }
        if !self.send_fragments(frame, &bare, &mut encapsulation, next_hop, mtu) {
            self.refuse(frame, &bare, IcmpError::TooBig { mtu });
        }
    }

    /// Sends an IP packet in fragments. Returns false, and sends nothing, if that is not allowed.
    ///
    /// An IPv4 packet to a backend is fragmented itself if DF is clear. Otherwise a tunnel's outer packet is fragmented
    /// if the configuration allows it, if a handed-off IPv4 packet has DF clear, or if an IPv6 packet is already within
    /// the minimum MTU (RFC 2473 §7.1 b). So is a datagram that [may never be repeated](may_be_one_way), whose sender also
    /// gets the ICMP error.
    pub(super) fn send_fragments(
        &mut self,
        frame: &mut FrameBuf<'_>,
        packet: &Packet,
        encapsulation: &mut Encapsulation<'_>,
        next_hop: &NextHop,
        mtu: u16,
    ) -> bool {
        let link = link_header(next_hop);
        let may_fragment = !packet.dont_fragment && packet.key.family == 4;
        let is_within_min_mtu = packet.key.family == 6 && packet.l3_length <= MIN_MTU_V6;
        let mut fragments = std::mem::take(&mut self.scratch.fragments);
        let sink = &mut *self.sink;
        let mut quoted = None;
        let result = match encapsulation {
            Encapsulation::Backend { .. } if may_fragment => {
                // Fragment the client's packet as a router would. The backend reassembles it.
                segmentation_offload::fragment(frame.bytes(), mtu, 0, HEADROOM, &mut fragments, |bytes| {
                    with_headroom(bytes, |part| {
                        let part_packet = Packet { l3_length: part.len() as u16, ..*packet };
                        if encapsulation.apply(part, &part_packet, next_hop.mtu, &link).is_ok() {
                            sink.copy(next_hop.interface, part.bytes());
                        }
                    });
                })
                .ok()
            }
            Encapsulation::Backend { outer: Outer { method: Method::L2, .. }, .. } => None,
            _ if is_within_min_mtu => Some(0),
            Encapsulation::Backend { fragment: true, .. } => Some(0),
            Encapsulation::Member { fragment, .. } => (*fragment || may_fragment).then_some(0),
            Encapsulation::Backend { .. } if may_be_one_way(packet) => {
                quoted = Some([&[0; HEADROOM], frame.bytes()].concat());
                Some(0)
            }
            Encapsulation::Backend { .. } => None,
        };
        let sent = match result {
            None => false,
            Some(0) => {
                let identification = self.batch.engine().next_identification();
                let outer = encapsulation.outer_mut();
                outer.dont_fragment = false;
                outer.identification = identification as u16;
                let wrapped = encapsulation.apply(frame, packet, u16::MAX, &link);
                if wrapped.is_ok()
                    && let Some((ethernet, ip)) = frame.bytes().split_first_chunk::<ETHERNET>()
                {
                    let result = segmentation_offload::fragment(
                        ip,
                        next_hop.mtu,
                        identification,
                        ETHERNET,
                        &mut fragments,
                        |bytes| {
                            if let Some(start) = bytes.first_chunk_mut::<ETHERNET>() {
                                *start = *ethernet;
                            }
                            sink.copy(next_hop.interface, bytes);
                        },
                    );
                    if result.is_err() {
                        self.drop(Drop::TooBig);
                    }
                }
                wrapped.is_ok()
            }
            Some(_) => true,
        };
        self.scratch.fragments = fragments;
        if let Some(mut quoted) = quoted.filter(|_| sent) {
            with_headroom(&mut quoted, |quoted| self.send_error(quoted, packet, IcmpError::TooBig { mtu }));
        }
        if sent {
            let counters = &self.batch.engine().counters;
            counters.fragmented.fetch_add(1, Ordering::Relaxed);
            let handoffs = u64::from(matches!(encapsulation, Encapsulation::Member { .. }));
            counters.fragmented_handoffs.fetch_add(handoffs, Ordering::Relaxed);
        }
        sent
    }
}

/// Whether a packet may belong to a protocol that retransmits nothing, such as syslog. QUIC and DTLS on port 443 probe the
/// path themselves. They would take a delivered probe for proof, and have all their large packets fragmented.
fn may_be_one_way(packet: &Packet) -> bool {
    packet.key.protocol == UDP
        && packet.kind != PacketKind::IcmpError
        && u16::from_be_bytes(packet.key.destination_port) != 443
}
