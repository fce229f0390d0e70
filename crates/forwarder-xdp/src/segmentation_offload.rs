//! Handles punted frames that GRO has merged, or whose checksum was left to a NIC. Generic mode sees merged frames on
//! an interface that is stacked on others, and a sender on the same host leaves its checksums partial.
//!
//! `struct xdp_md` exposes neither the segment size nor the checksum state, so the program punts frames that exceed the
//! MTU.

use phalanx_flow::checksum;
use phalanx_flow::encap::{hand_off_overhead, overhead};
use phalanx_flow::key::{TCP, UDP, octets};
use phalanx_flow::packet::{Fragment, HEADROOM, Link, Packet, PacketKind, parse};
use phalanx_flow::segmentation_offload::{self, OffloadError};
use phalanx_flow::{Decision, Method, Verdict};
use phalanx_forwarder::engine::Batch;

/// The offset of the checksum in a TCP and in a UDP header.
const TCP_CHECKSUM: usize = 16;
const UDP_CHECKSUM: usize = 6;

/// Completes the frame's TCP or UDP checksum if it equals the pseudo-header's sum, as it does with checksum offload.
///
/// One in 65,536 complete checksums also equals that sum. Completing it again yields the same value.
pub(crate) fn finish_checksum(frame: &mut [u8], link: Link) {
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

/// Segments a packet that exceeds its ingress MTU and must therefore have been merged. Calls `visitor` with each segment,
/// preceded by [`HEADROOM`] bytes. Returns the number of segments, or 0 without calling `visitor` if the packet was not
/// merged.
///
/// The segments are as large as the path allows. Their original size is lost, so there is no way to tell whether the
/// sender has already learned of a smaller path MTU.
pub(crate) fn segment_merged(
    frame: &[u8],
    link: Link,
    mtu: usize,
    max_packet_size: Option<u16>,
    visitor: impl FnMut(&mut [u8]),
) -> Result<usize, OffloadError> {
    let packet = parse(frame, link).map_err(OffloadError::Parse)?;
    if link == Link::Ip || usize::from(packet.l3_length) <= mtu {
        return Ok(0);
    }
    let Some(max_packet_size) = max_packet_size else { return Ok(0) };
    // Merged UDP datagrams cannot be restored, because their boundaries are lost.
    let size = match packet.key.protocol {
        TCP => payload(&packet, mtu.min(usize::from(max_packet_size))),
        _ => return Err(OffloadError::Unsupported),
    };
    let ip = frame.get(usize::from(packet.l3_offset)..).ok_or(OffloadError::Range)?;
    segmentation_offload::segment(ip, size, HEADROOM, &mut Vec::new(), visitor)
}

/// Returns the payload size of a packet of `length` bytes that has the headers of `packet`.
fn payload(packet: &Packet, length: usize) -> u16 {
    let headers = packet.payload_offset().saturating_sub(packet.l3_offset);
    u16::try_from(length).unwrap_or(u16::MAX).saturating_sub(headers)
}

/// Returns the size of the largest packet that can be sent as decided, or `None` if there is no next hop.
pub(crate) fn max_packet_size(batch: &Batch<'_>, decision: &Decision) -> Option<u16> {
    let (plan, next_hops) = (batch.plan(), batch.next_hops());
    let (hop, added) = match decision.verdict {
        Verdict::Forward(index) => {
            let backend = plan.backend(index)?.id;
            let added = overhead(Method::from_u8(backend.method)?, backend.family);
            (next_hops.backends.get(index.0 as usize)?, added)
        }
        Verdict::HandOff(hand_off) => {
            let (_, family) = octets(plan.member(hand_off.to)?.address);
            (next_hops.members.get(usize::from(hand_off.to.0))?, hand_off_overhead(family))
        }
        _ => return None,
    };
    Some((*hop)?.mtu.saturating_sub(added))
}

#[cfg(test)]
mod tests {
    use phalanx_testkit::conformance::frames::frame;

    use super::*;

    #[test]
    fn only_partial_checksums_are_completed() {
        for (line, offset) in [
            ("ip4 198.51.100.7>192.0.2.1 tcp 40000>80 A len=500", 14 + 20 + TCP_CHECKSUM),
            ("ip6 2001:db8:9::7>2001:db8::1 udp 40000>80 len=501", 14 + 40 + UDP_CHECKSUM),
        ] {
            let right = frame(line);
            let packet = parse(&right[..], Link::Ethernet).expect("a packet");
            let key = &packet.key;
            let sum = checksum::pseudo_header(
                key.family,
                &key.source,
                &key.destination,
                key.protocol,
                u32::from(packet.l4_length),
            );
            let with = |checksum: [u8; 2]| {
                let mut frame = right.clone();
                frame[offset..offset + 2].copy_from_slice(&checksum);
                finish_checksum(&mut frame, Link::Ethernet);
                frame
            };
            assert_eq!(with(checksum::fold(sum).to_be_bytes()), right, "{line}");
            assert_eq!(with([right[offset], right[offset + 1]]), right, "{line}");
            // Negative control: a checksum that was corrupted in transit stays wrong.
            let damaged = [right[offset] ^ 1, right[offset + 1]];
            assert_eq!(with(damaged)[offset..offset + 2], damaged, "{line}");
        }
    }
}
