//! Completes the checksum of a packet whose offload state is unknown.
//!
//! A sender on the same host leaves its checksums to a NIC, which a veth does not have. Neither a BPF program nor a tunnel's
//! socket can see that, so the checksum's value must show it.

use phalanx_flow::key::{TCP, UDP};
use phalanx_flow::packet::{Fragment, Link, PacketKind, parse};
use phalanx_flow::{checksum, segmentation_offload};

/// The offset of the checksum in a TCP and in a UDP header.
const TCP_CHECKSUM: usize = 16;
const UDP_CHECKSUM: usize = 6;

/// Completes the frame's TCP or UDP checksum if it equals the pseudo-header's sum, as it does with checksum offload.
///
/// One in 65,536 complete checksums also equals that sum. Completing it again yields the same value.
pub fn finish_partial_checksum(frame: &mut [u8], link: Link) {
    let Ok(packet) = parse(&*frame, link) else { return };
    let offset = match packet.key.protocol {
        TCP => TCP_CHECKSUM,
        UDP => UDP_CHECKSUM,
        _ => return,
    };
    let key = &packet.key;
    let length = u32::from(packet.l4_length);
    let sum = checksum::pseudo_header(key.family, &key.source, &key.destination, key.protocol, length);
    let start = usize::from(packet.l4_offset);
    let end = usize::from(packet.l3_offset) + usize::from(packet.l3_length);
    // The key of an ICMP error has the protocol of the packet that it quotes.
    let is_whole = packet.fragment == Fragment::Whole && packet.kind != PacketKind::IcmpError;
    if let Some(bytes) = frame.get_mut(..end).filter(|_| is_whole)
        && bytes.get(start + offset..start + offset + 2) == Some(&checksum::fold(sum).to_be_bytes())
    {
        // This cannot fail, because the checksum field was just read.
        let _ = segmentation_offload::finish_checksum(bytes, start, offset);
    }
}
