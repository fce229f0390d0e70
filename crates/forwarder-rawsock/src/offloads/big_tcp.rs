//! BIG TCP: merged frames that exceed the maximum length of an IP packet.
//!
//! If an interface's `gro_max_size` allows it, the kernel merges more than 64 kB. The IPv4 total length or IPv6 payload
//! length of such a packet is 0, with or without a jumbo option (RFC 2675). This module splits it into merged frames
//! with valid length fields.

use phalanx_flow::checksum;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::{Frame as _, FrameBuf, HEADROOM, Reader as _, tcp_flags};
use phalanx_forwarder::rewrite::{Merged, Offload};

/// The largest value of an IP length field.
const MAX_IP_LENGTH: usize = u16::MAX as usize;

/// The length of an IPv4 or TCP header without options.
const MIN_HEADER: usize = 20;

/// The headroom of each part, for the encapsulation and the virtio header.
const PART_HEADROOM: usize = HEADROOM + 32;

/// The length of the hop-by-hop header with the jumbo option. Some kernels add it to a merged packet, but none sends
/// it.
const JUMBO_HEADER: usize = 8;
const HOP_BY_HOP: u8 = 0;

/// The header offsets of a BIG TCP frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BigTcp {
    is_v4: bool,
    l3: usize,
    /// The number of bytes between the IP header and the TCP header.
    options: usize,
    l4: usize,
    payload: usize,
    merged: Merged,
}

impl BigTcp {
    /// Parses a BIG TCP frame. Returns `None` for any other frame.
    #[inline]
    pub(crate) fn of(frame: &FrameBuf<'_>, offload: Offload) -> Option<Self> {
        if frame.len() > MAX_IP_LENGTH { Self::parse_headers(frame, offload.merged?) } else { None }
    }

    #[cold]
    fn parse_headers(frame: &FrameBuf<'_>, merged: Merged) -> Option<Self> {
        let mut l3 = 14;
        let ethertype = loop {
            match u16::from_be_bytes(frame.read(l3 - 2)?) {
                0x8100 | 0x88a8 if l3 < 22 => l3 += 4,
                ethertype => break ethertype,
            }
        };
        let (is_v4, options, l4) = match ethertype {
            0x0800 if frame.read(l3 + 2)? == [0, 0] && frame.read(l3 + 9)? == [TCP] => {
                let [first] = frame.read(l3)?;
                (true, 0, l3 + usize::from(first & 0x0f) * 4)
            }
            0x86dd if frame.read(l3 + 4)? == [0, 0] => match frame.read(l3 + 6)? {
                [TCP] => (false, 0, l3 + 40),
                [HOP_BY_HOP] if frame.read(l3 + 40)? == [TCP, 0] => {
                    (false, JUMBO_HEADER, l3 + 40 + JUMBO_HEADER)
                }
                _ => return None,
            },
            _ => return None,
        };
        let [offset] = frame.read(l4 + 12)?;
        let payload = l4 + usize::from(offset >> 4) * 4;
        if l4 - l3 < MIN_HEADER || payload - l4 < MIN_HEADER {
            return None;
        }
        // A part holds whole segments, so `split` would make no progress if not even one fits.
        let segment_fits = payload - options - l3 + usize::from(merged.size) <= MAX_IP_LENGTH;
        segment_fits.then_some(Self { is_v4, l3, options, l4, payload, merged })
    }

    /// Splits the frame in place, and calls `visit` for each part. The next part's headers overwrite the end of the
    /// previous part, so `visit` must send it before returning.
    pub(crate) fn split(self, frame: &mut FrameBuf<'_>, mut visit: impl FnMut(&mut FrameBuf<'_>, Offload)) {
        let room = frame.start().min(PART_HEADROOM);
        let Some(headers) = self.headers(frame) else { return };
        let size = usize::from(self.merged.size);
        let longest = (MAX_IP_LENGTH - (headers.len() - self.l3)) / size * size;
        let whole = frame.len() - self.payload;
        if !frame.move_head(-room.cast_signed()) {
            return;
        }
        let bytes = frame.bytes_mut();
        let mut sent = 0;
        while sent < whole {
            let length = longest.min(whole - sent);
            // The payload stays where it is, and the headers go in front of it.
            let start = self.payload + sent - headers.len();
            let Some(part) = bytes.get_mut(start..start + room + headers.len() + length) else { return };
            part[room..room + headers.len()].copy_from_slice(&headers);
            let Some(mut part) = FrameBuf::new(part, room, headers.len() + length) else { return };
            let offload = self.finish(&mut part, sent, sent + length == whole);
            visit(&mut part, offload);
            sent += length;
        }
    }

    /// The headers that every part begins with, without the jumbo option.
    fn headers(&self, frame: &FrameBuf<'_>) -> Option<Vec<u8>> {
        let mut headers = frame.bytes().get(..self.payload)?.to_vec();
        if self.options > 0 {
            headers.drain(self.l4 - self.options..self.l4);
            headers[self.l3 + 6] = TCP;
        }
        Some(headers)
    }

    /// Updates the headers for the part whose payload starts `before` bytes into the original payload.
    fn finish(&self, part: &mut FrameBuf<'_>, before: usize, is_last: bool) -> Offload {
        let (l3, l4) = (self.l3, self.l4 - self.options);
        let headers = self.payload - self.options;
        let payload = part.len() - headers;
        let length = (part.len() - l3) as u16;
        let addresses = if self.is_v4 {
            part.write(l3 + 2, length.to_be_bytes());
            let segments = (before / usize::from(self.merged.size)) as u16;
            let identification = part.read(l3 + 4).map_or(0, u16::from_be_bytes).wrapping_add(segments);
            part.write(l3 + 4, identification.to_be_bytes());
            part.write(l3 + 10, [0, 0]);
            let sum = checksum::finish(checksum::of_slice(&part.bytes()[l3..l4]));
            part.write(l3 + 10, sum.to_be_bytes());
            l3 + 12..l3 + 20
        } else {
            part.write(l3 + 4, (length - 40).to_be_bytes());
            l3 + 8..l3 + 40
        };
        let sequence = part.read(l4 + 4).map_or(0, u32::from_be_bytes).wrapping_add(before as u32);
        part.write(l4 + 4, sequence.to_be_bytes());
        // As in TSO, only the last part keeps PSH and FIN, and only the first keeps CWR (RFC 3168 §6.1.2).
        let [mut flags] = part.read(l4 + 13).unwrap_or_default();
        if !is_last {
            flags &= !(tcp_flags::PSH | tcp_flags::FIN);
        }
        if before > 0 {
            flags &= !tcp_flags::CWR;
        }
        part.write(l4 + 13, [flags]);
        let pseudo_header =
            checksum::of_slice(&part.bytes()[addresses]) + u64::from(TCP) + (part.len() - l4) as u64;
        part.write(l4 + 16, checksum::fold(pseudo_header).to_be_bytes());
        let merged = Merged { header_length: headers as u16, ..self.merged };
        Offload {
            checksum: Some((l4 as u16, 16)),
            merged: (payload > usize::from(merged.size)).then_some(merged),
        }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_flow::packet::{Link, PacketKind, parse};
    use phalanx_flow::segmentation_offload::segment;

    use super::*;

    const SIZE: u16 = 1448;
    const PAYLOAD: usize = 190_001;
    const SEQUENCE: u32 = u32::MAX - 70_000;

    fn merged() -> Offload {
        let merged = Merged { kind: 1, size: SIZE, header_length: 66 };
        Offload { checksum: Some((34, 16)), merged: Some(merged) }
    }

    /// A BIG TCP frame as the kernel delivers it: Ethernet, an optional tag, IP with length 0, and TCP with 12 bytes of
    /// options.
    fn frame(is_v4: bool, has_option: bool, is_tagged: bool) -> Vec<u8> {
        let mut frame = vec![2; 12];
        if is_tagged {
            frame.extend([0x81, 0, 0, 5]);
        }
        if is_v4 {
            frame.extend([
                0x08, 0, 0x45, 0, 0, 0, 0xff, 0xff, 0x40, 0, 64, TCP, 0, 0, 10, 0, 0, 7, 192, 0, 2, 1,
            ]);
        } else {
            frame.extend([0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, if has_option { 0 } else { TCP }, 64]);
            frame.extend([0x20; 32]);
            if has_option {
                frame.extend([TCP, 0, 0xc2, 4, 0, 2, 0xe6, 0x51]);
            }
        }
        frame.extend([0x12, 0x34, 0, 80]);
        frame.extend(SEQUENCE.to_be_bytes());
        frame.extend([0, 0, 0, 1, 0x80, 0x99, 1, 0, 0, 0, 0, 0]);
        frame.extend([1; 12]);
        frame.extend((0..PAYLOAD).map(|at| (at % 251) as u8));
        frame
    }

    #[test]
    fn parts_are_valid_packets_with_the_payload_in_order() {
        for (is_v4, has_option, is_tagged) in
            [(true, false, false), (true, false, true), (false, false, false), (false, true, false)]
        {
            let mut storage = vec![0; PART_HEADROOM];
            storage.extend(frame(is_v4, has_option, is_tagged));
            let length = storage.len() - PART_HEADROOM;
            let mut whole = FrameBuf::new(&mut storage, PART_HEADROOM, length).unwrap();
            let big = BigTcp::of(&whole, merged()).expect("a BIG TCP frame");
            let (mut payload, mut have_cwr) = (Vec::new(), Vec::new());
            big.split(&mut whole, |part, offload| {
                let packet = parse(part, Link::Ethernet).expect("a packet");
                assert!(matches!(packet.kind, PacketKind::Tcp { .. }));
                assert_eq!(packet.tcp_sequence, SEQUENCE.wrapping_add(payload.len() as u32));
                assert_eq!(usize::from(packet.l3_offset) + usize::from(packet.l3_length), part.len());
                let (start, field) = offload.checksum.expect("a partial checksum");
                assert_eq!((start, field), (packet.l4_offset, 16));
                // `segment` computes the checksum from scratch. Finishing the partial checksum must give the same
                // packet.
                let ip = part.bytes()[usize::from(packet.l3_offset)..].to_vec();
                let mut finished = ip.clone();
                let l4 = usize::from(packet.l4_offset - packet.l3_offset);
                phalanx_flow::segmentation_offload::finish_checksum(&mut finished, l4, 16).unwrap();
                let mut buffer = Vec::new();
                segment(&ip, u16::MAX, 0, &mut buffer, |one| assert_eq!(one, finished)).unwrap();
                have_cwr.push(packet.tcp_flags() & tcp_flags::CWR != 0);
                let is_last = payload.len() + usize::from(packet.payload_length) == PAYLOAD;
                assert_eq!(packet.tcp_flags() & tcp_flags::FIN != 0, is_last);
                assert!(is_last || packet.payload_length % SIZE == 0);
                payload.extend_from_slice(&part.bytes()[usize::from(packet.payload_offset())..]);
                // Overwrite the part after use, as the next part's headers may.
                part.bytes_mut().fill(0xee);
            });
            assert_eq!(have_cwr, [true, false, false]);
            assert!(payload.iter().enumerate().all(|(at, byte)| *byte == (at % 251) as u8));
            assert_eq!(payload.len(), PAYLOAD);
        }
    }

    #[test]
    fn frame_whose_segment_exceeds_an_ip_packet_is_not_big_tcp() {
        for (is_v4, has_option, headers) in [(true, false, 20 + 32), (false, true, 40 + 32)] {
            let is_big_tcp = |size| {
                let mut storage = frame(is_v4, has_option, false);
                let length = storage.len();
                let whole = FrameBuf::new(&mut storage, 0, length).unwrap();
                let merged = Some(Merged { kind: 1, size, header_length: 66 });
                BigTcp::of(&whole, Offload { checksum: None, merged }).is_some()
            };
            assert!(is_big_tcp(u16::MAX - headers));
            assert!(!is_big_tcp(u16::MAX - headers + 1));
        }
    }

    #[test]
    fn frame_with_a_header_shorter_than_its_fixed_fields_is_not_big_tcp() {
        // The IPv4 header length, and the TCP data offset.
        for (at, value) in [(14, 0x44), (14 + 20 + 12, 0x40)] {
            let mut storage = frame(true, false, false);
            // A valid data offset where the shorter IPv4 header would have it.
            storage[14 + 16 + 12] = 0x50;
            storage[at] = value;
            let length = storage.len();
            assert_eq!(BigTcp::of(&FrameBuf::new(&mut storage, 0, length).unwrap(), merged()), None);
        }
    }

    #[test]
    fn frame_with_a_length_is_not_big_tcp() {
        let mut storage = frame(true, false, false);
        storage[16..18].copy_from_slice(&1500_u16.to_be_bytes());
        let length = storage.len();
        let whole = FrameBuf::new(&mut storage, 0, length).unwrap();
        assert_eq!(BigTcp::of(&whole, merged()), None);
        assert_eq!(
            BigTcp::of(&FrameBuf::new(&mut frame(true, false, false), 0, 1500).unwrap(), merged()),
            None
        );
    }
}
