//! Merges consecutive TCP segments of one connection, by the rules of GRO (`tcp_gro_receive` in net/ipv4/tcp_offload.c).

use phalanx_flow::checksum;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::{Fragment, Link, Packet, parse, tcp_flags};
use phalanx_forwarder::rewrite::{Merged, Offload};

/// Offsets in the TCP header.
const FLAGS: usize = 13;
const CHECKSUM: usize = 16;

/// A merged packet has only its first segment's IPv4 flags, so GRO merges none with this one (`inet_gro_receive`).
const IP_RESERVED_FLAG: u8 = 0x80;

/// Collects segments. What it emits begins with a virtio header.
#[derive(Debug, Default)]
pub(super) struct Coalescer {
    /// Room for the virtio header, the first segment, and the payloads of the others.
    bytes: Vec<u8>,
    /// The first segment, while there is one.
    first: Option<Packet>,
}

impl Coalescer {
    /// Appends a segment, or emits what has been collected and begins again. Packets keep their order.
    pub(super) fn push(&mut self, bytes: &[u8], mut emit: impl FnMut(&[u8])) {
        let segment = data_segment(bytes);
        match (self.first, segment) {
            (Some(first), Some(segment)) if self.is_continued_by(&first, &segment, bytes) => {
                self.bytes.extend_from_slice(&bytes[segment.payload_offset().into()..]);
                let flags = usize::from(segment.l4_offset) + FLAGS;
                self.bytes[Offload::VNET_HEADER + flags] = bytes[flags];
            }
            _ => {
                self.flush(&mut emit);
                self.bytes.extend_from_slice(&[0; Offload::VNET_HEADER]);
                self.bytes.extend_from_slice(bytes);
                self.first = segment;
            }
        }
    }

    /// Emits what has been collected.
    pub(super) fn flush(&mut self, mut emit: impl FnMut(&[u8])) {
        let first = self.first.take();
        let Some((header, packet)) = self.bytes.split_first_chunk_mut() else { return };
        if let Some(first) = first.filter(|first| packet.len() > first.l3_length.into()) {
            *header = finish_headers(packet, &first).vnet_header();
        }
        emit(&self.bytes);
        self.bytes.clear();
    }

    fn is_continued_by(&self, first: &Packet, segment: &Packet, bytes: &[u8]) -> bool {
        let collected = &self.bytes[Offload::VNET_HEADER..];
        let tcp = usize::from(first.l4_offset);
        let headers = usize::from(first.payload_offset());
        let payload = collected.len() - headers;
        // The version, the traffic class and the flow label, or for IPv4 the header length and the type of service.
        let start = if first.key.family == 4 { 0..2 } else { 0..4 };
        // The acknowledgment number with the data offset, the window, and the urgent pointer with the options.
        let equal =
            [start, tcp + 8..tcp + FLAGS, tcp + FLAGS + 1..tcp + CHECKSUM, tcp + CHECKSUM + 2..headers];
        (segment.key, segment.ttl) == (first.key, first.ttl)
            && equal.into_iter().all(|range| bytes.get(range.clone()) == collected.get(range))
            && segment.tcp_sequence == first.tcp_sequence.wrapping_add(payload as u32)
            // A segment that is short or has PSH is the last.
            && payload.is_multiple_of(first.payload_length.into())
            && collected[tcp + FLAGS] == tcp_flags::ACK
            && segment.payload_length <= first.payload_length
            && collected.len() + usize::from(segment.payload_length) <= u16::MAX.into()
    }
}

/// Parses an ordinary TCP segment with data. The kernel verifies no checksum of a merged packet, so this does.
fn data_segment(bytes: &[u8]) -> Option<Packet> {
    let packet = parse(bytes, Link::Ip).ok()?;
    let key = &packet.key;
    let (ip, tcp) = bytes.split_at_checked(packet.l4_offset.into())?;
    let is_plain_ip = match key.family {
        4 => {
            ip.len() == 20
                && ip[6] & IP_RESERVED_FLAG == 0
                && ip[9] == TCP
                && checksum::finish(checksum::of_slice(ip)) == 0
        }
        _ => ip.len() == 40 && ip[6] == TCP,
    };
    let is_ordinary = is_plain_ip
        && packet.fragment == Fragment::Whole
        && packet.dont_fragment
        && bytes.len() == usize::from(packet.l3_length)
        && packet.payload_length > 0
        && tcp.get(FLAGS)? & !tcp_flags::PSH == tcp_flags::ACK;
    (is_ordinary && checksum::finish(pseudo_header(&packet, tcp.len()) + checksum::of_slice(tcp)) == 0)
        .then_some(packet)
}

/// Makes the first segment's headers cover all of `packet`.
fn finish_headers(packet: &mut [u8], first: &Packet) -> Offload {
    let total = packet.len() as u16;
    let (ip, tcp) = packet.split_at_mut(first.l4_offset.into());
    if first.key.family == 4 {
        let sum = checksum::update(u16::from_be_bytes([ip[10], ip[11]]), first.l3_length, total);
        ip[2..4].copy_from_slice(&total.to_be_bytes());
        ip[10..12].copy_from_slice(&sum.to_be_bytes());
    } else {
        ip[4..6].copy_from_slice(&(tcp.len() as u16).to_be_bytes());
    }
    let partial = checksum::fold(pseudo_header(first, tcp.len()));
    tcp[CHECKSUM..CHECKSUM + 2].copy_from_slice(&partial.to_be_bytes());
    Offload {
        checksum: Some((first.l4_offset, CHECKSUM as u16)),
        merged: Some(Merged::of(first, first.payload_length)),
    }
}

fn pseudo_header(Packet { key, .. }: &Packet, tcp_length: usize) -> u64 {
    checksum::pseudo_header(key.family, &key.source, &key.destination, TCP, tcp_length as u32)
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;
    use phalanx_flow::segmentation_offload::{fill_checksum, segment};

    use super::*;

    /// The segments of `length` bytes of a connection, 100 bytes each.
    fn segments(is_ipv6: bool, length: usize) -> Vec<Vec<u8>> {
        let ip = match is_ipv6 {
            false => PacketBuilder::ipv4([10, 0, 0, 1], [192, 0, 2, 1], 60),
            true => PacketBuilder::ipv6([1; 16], [2; 16], 60),
        };
        let payload: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
        let mut whole = Vec::new();
        ip.tcp(40_000, 80, u32::MAX - 150, 1000).ack(7).psh().write(&mut whole, &payload).unwrap();
        split(&whole, 100)
    }

    fn split(packet: &[u8], size: u16) -> Vec<Vec<u8>> {
        let mut segments = Vec::new();
        segment(packet, size, 0, &mut Vec::new(), |bytes| segments.push(bytes.to_vec())).unwrap();
        segments
    }

    /// Returns the number of segments in each emitted packet, and checks that segmentation restores the input.
    fn merge(input: &[Vec<u8>]) -> Vec<usize> {
        let mut emitted = Vec::new();
        let mut coalescer = Coalescer::default();
        input.iter().for_each(|packet| coalescer.push(packet, |bytes| emitted.push(bytes.to_vec())));
        coalescer.flush(|bytes| emitted.push(bytes.to_vec()));
        let restore = |bytes: &Vec<u8>| {
            let (header, packet) = bytes.split_first_chunk().unwrap();
            match Offload::from_vnet_header(header).merged {
                Some(merged) => split(packet, merged.size),
                None => vec![packet.to_vec()],
            }
        };
        let restored: Vec<_> = emitted.iter().map(restore).collect();
        assert_eq!(restored.concat(), input);
        restored.iter().map(Vec::len).collect()
    }

    #[test]
    fn consecutive_segments_become_one_packet() {
        for is_ipv6 in [false, true] {
            assert_eq!(merge(&segments(is_ipv6, 450)), [5]);
            assert_eq!(merge(&segments(is_ipv6, 50)), [1]);
            assert_eq!(merge(&[]), [0; 0]);
        }
    }

    #[test]
    fn any_difference_ends_the_packet() {
        const TCP: usize = 40;
        for (what, at, bits, expected) in [
            ("congestion mark", 1, 0x30, &[2, 1, 2][..]),
            ("hop limit", 7, 1, &[2, 1, 2]),
            ("port", TCP, 1, &[2, 1, 2]),
            ("sequence number", TCP + 4, 1, &[2, 1, 2]),
            ("acknowledgment", TCP + 8, 1, &[2, 1, 2]),
            ("window", TCP + 14, 1, &[2, 1, 2]),
            ("FIN", TCP + FLAGS, tcp_flags::FIN, &[2, 1, 2]),
            ("PSH", TCP + FLAGS, tcp_flags::PSH, &[3, 2]),
        ] {
            let mut input = segments(true, 450);
            input[2][at] ^= bits;
            fill_checksum(&mut input[2]).unwrap();
            assert_eq!(merge(&input), expected, "{what}");
        }
    }

    #[test]
    fn segment_with_the_reserved_ip_flag_stays_apart() {
        let mut input = segments(false, 450);
        input[2][6] |= IP_RESERVED_FLAG;
        // Segmentation recomputes the header's checksum.
        input[2] = split(&input[2], 100).remove(0);
        assert_eq!(merge(&input), [2, 1, 2]);
    }

    #[test]
    fn corrupt_segment_is_left_for_the_kernel_to_drop() {
        for at in [5, 60] {
            let mut input = segments(false, 450);
            input[2][at] ^= 1;
            assert_eq!(merge(&input), [2, 1, 2]);
        }
    }
}
