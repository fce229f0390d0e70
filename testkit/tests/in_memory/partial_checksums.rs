//! Checksums that a sender has left to its NIC.

use phalanx_flow::checksum;
use phalanx_flow::packet::{Link, parse};
use phalanx_forwarder::rewrite::finish_partial_checksum;
use phalanx_testkit::conformance::frames::frame;

#[test]
fn only_partial_checksums_are_completed() {
    for (line, offset) in [
        ("ip4 198.51.100.7>192.0.2.1 tcp 40000>80 A len=500", 14 + 20 + 16),
        ("ip6 2001:db8:9::7>2001:db8::1 udp 40000>80 len=501", 14 + 40 + 6),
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
            finish_partial_checksum(&mut frame, Link::Ethernet);
            frame
        };
        assert_eq!(with(checksum::fold(sum).to_be_bytes()), right, "{line}");
        assert_eq!(with([right[offset], right[offset + 1]]), right, "{line}");
        // Negative control: a checksum that was corrupted in transit stays wrong.
        let damaged = [right[offset] ^ 1, right[offset + 1]];
        assert_eq!(with(damaged)[offset..offset + 2], damaged, "{line}");
    }
}
