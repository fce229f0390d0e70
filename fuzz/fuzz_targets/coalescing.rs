//! Whatever packets `phalanx decap` merges, segmenting the result restores them in order.
#![no_main]

use libfuzzer_sys::fuzz_target;
use phalanx_flow::checksum;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::{Link, parse};
use phalanx_flow::segmentation_offload::{fill_checksum, segment};
use phalanx_forwarder::rewrite::Offload;

#[path = "../../crates/host/src/decapsulation/coalescing.rs"]
mod coalescing;

/// Headers of a TCP segment with DF, ACK and four bytes of options. `connection` fills in the length and the sequence number.
const IPV4: [u8; 20] = [0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, TCP, 0, 0, 10, 0, 0, 1, 192, 0, 2, 1];
const IPV6: [u8; 8] = [0x60, 0, 0, 0, 0, 0, TCP, 64];
const TCP_HEADER: [u8; 24] =
    [0x9c, 0x40, 0, 80, 0, 0, 0, 0, 0, 0, 0, 7, 0x60, 0x10, 1, 0, 0, 0, 0, 0, 1, 1, 1, 1];

/// More segments of a larger size would reach no other code.
const MAX_SEGMENTS: u8 = 8;
const MAX_SIZE: u16 = 20_000;

/// The index of a packet, an offset in it, the bits to flip there, and whether to repair the checksums.
type Edit = (u8, u8, u8, bool);

// Random packets would never continue each other, so the fuzzer edits the segments of a connection.
fuzz_target!(|input: (bool, u8, u16, Vec<Edit>, &[u8])| {
    let (is_ipv6, count, size, edits, stray) = input;
    let mut packets = connection(is_ipv6, count % MAX_SEGMENTS + 1, size % MAX_SIZE + 1);
    packets.insert(usize::from(count / MAX_SEGMENTS).min(packets.len()), stray.to_vec());
    for (index, offset, bits, repairs) in edits {
        let index = usize::from(index) % packets.len();
        let packet = &mut packets[index];
        if let Some(byte) = packet.get_mut(usize::from(offset)) {
            *byte ^= bits;
        }
        if repairs {
            repair_checksums(packet);
        }
    }

    let mut restored = Vec::new();
    let mut restore = |bytes: &[u8]| {
        let (header, packet) = bytes.split_first_chunk().expect("a virtio header");
        match Offload::from_vnet_header(header).merged {
            Some(merged) => restored.extend(split(packet, merged.size)),
            None => restored.push(packet.to_vec()),
        }
    };
    let mut coalescer = coalescing::Coalescer::default();
    for packet in &packets {
        coalescer.push(packet, &mut restore);
    }
    coalescer.flush(restore);
    for packet in packets.iter_mut().chain(&mut restored) {
        clear_regenerated_fields(packet);
    }
    assert!(restored == packets, "segmentation does not restore the packets");
});

/// Returns consecutive segments with `size` bytes of payload each. Together they may exceed an IP packet.
fn connection(is_ipv6: bool, count: u8, size: u16) -> Vec<Vec<u8>> {
    let packet = |index: u8| {
        let mut tcp = TCP_HEADER.to_vec();
        let sequence = 0xffff_ff00_u32.wrapping_add(u32::from(index) * u32::from(size));
        tcp[4..8].copy_from_slice(&sequence.to_be_bytes());
        tcp.resize(TCP_HEADER.len() + usize::from(size), index);
        let mut packet;
        if is_ipv6 {
            packet = [&IPV6[..], &[1; 16], &[2; 16], &tcp].concat();
            packet[4..6].copy_from_slice(&(tcp.len() as u16).to_be_bytes());
        } else {
            packet = [&IPV4[..], &tcp].concat();
            packet[2..4].copy_from_slice(&((IPV4.len() + tcp.len()) as u16).to_be_bytes());
        }
        repair_checksums(&mut packet);
        packet
    };
    (0..count).map(packet).collect()
}

fn repair_checksums(packet: &mut [u8]) {
    if let Some(header) = packet.get_mut(..IPV4.len()).filter(|header| header[0] == IPV4[0]) {
        header[10..12].fill(0);
        let sum = checksum::finish(checksum::of_slice(header));
        header[10..12].copy_from_slice(&sum.to_be_bytes());
    }
    let _ = fill_checksum(packet);
}

fn split(packet: &[u8], size: u16) -> Vec<Vec<u8>> {
    let mut segments = Vec::new();
    segment(packet, size, 0, &mut Vec::new(), |bytes| segments.push(bytes.to_vec()))
        .expect("a merged packet");
    segments
}

/// Clears the IPv4 identification, which has no meaning with DF (RFC 6864 §4.1), and the checksums.
fn clear_regenerated_fields(bytes: &mut [u8]) {
    let Ok(packet) = parse(&*bytes, Link::Ip) else { return };
    if packet.key.family == 4 {
        bytes[4..6].fill(0);
        bytes[10..12].fill(0);
    }
    let tcp = usize::from(packet.l4_offset);
    if let Some(sum) = bytes.get_mut(tcp + 16..tcp + 18) {
        sum.fill(0);
    }
}
