//! Merges the GUE datagrams that carry the segments of one frame, so that they pass the kernel as one (UDP GSO).

use phalanx_flow::checksum;
use phalanx_flow::encap::Outer;
use phalanx_flow::key::UDP;
use phalanx_flow::packet::HEADROOM;

use super::{ETHERNET, Merged, Offload, Sink, with_headroom};

const UDP_HEADER: usize = 8;
/// The offset of the checksum in the UDP header.
const UDP_CHECKSUM: usize = 6;
/// `UDP_MAX_SEGMENTS` in include/linux/udp.h, on the kernels where it is lowest.
const MAX_DATAGRAMS: usize = 64;

/// A frame under construction: headroom, the first datagram's headers, and the payloads.
#[derive(Debug, Default)]
pub(super) struct MergedDatagrams {
    bytes: Vec<u8>,
    count: usize,
    /// The length of the first payload. Only the last one may be shorter.
    size: usize,
}

impl MergedDatagrams {
    /// Appends a frame with the headers `outer`.
    pub(super) fn push(&mut self, frame: &[u8], outer: &Outer, interface: u32, sink: &mut impl Sink) {
        let payload = &frame[udp_offset(outer) + UDP_HEADER..];
        let ip_length = (self.bytes.len() + payload.len()).saturating_sub(HEADROOM + ETHERNET);
        if self.count == MAX_DATAGRAMS || ip_length > usize::from(u16::MAX) {
            self.flush(outer, interface, sink);
        }
        if self.count == 0 {
            self.bytes.resize(HEADROOM, 0);
            self.bytes.extend_from_slice(frame);
            self.size = payload.len();
        } else {
            self.bytes.extend_from_slice(payload);
        }
        self.count += 1;
    }

    /// Sends the datagrams that have been appended.
    pub(super) fn flush(&mut self, outer: &Outer, interface: u32, sink: &mut impl Sink) {
        match std::mem::take(&mut self.count) {
            0 => {}
            1 => sink.copy(interface, &self.bytes[HEADROOM..]),
            _ => {
                let offload = self.finish_headers(outer);
                with_headroom(&mut self.bytes, |frame| sink.send_now(interface, frame, offload));
            }
        }
    }

    /// Makes the headers cover all payloads. The kernel segments only a datagram with a partial checksum.
    fn finish_headers(&mut self, outer: &Outer) -> Offload {
        let udp_offset = udp_offset(outer);
        let (ip, udp) = self.bytes[HEADROOM + ETHERNET..].split_at_mut(udp_offset - ETHERNET);
        let length = udp.len() as u16;
        if outer.family == 4 {
            let total = length + ip.len() as u16;
            ip[2..4].copy_from_slice(&total.to_be_bytes());
            ip[10..12].fill(0);
            let sum = checksum::finish(checksum::of_slice(ip));
            ip[10..12].copy_from_slice(&sum.to_be_bytes());
        } else {
            ip[4..6].copy_from_slice(&length.to_be_bytes());
        }
        let pseudo_header =
            checksum::pseudo_header(outer.family, &outer.source, &outer.destination, UDP, length.into());
        udp[4..UDP_CHECKSUM].copy_from_slice(&length.to_be_bytes());
        udp[UDP_CHECKSUM..UDP_HEADER].copy_from_slice(&checksum::fold(pseudo_header).to_be_bytes());
        let header_length = (udp_offset + UDP_HEADER) as u16;
        Offload {
            checksum: Some((udp_offset as u16, UDP_CHECKSUM as u16)),
            merged: Some(Merged { kind: Merged::UDP, size: self.size as u16, header_length }),
        }
    }
}

fn udp_offset(outer: &Outer) -> usize {
    ETHERNET + if outer.family == 4 { 20 } else { 40 }
}
