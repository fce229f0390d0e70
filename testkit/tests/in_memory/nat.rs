//! Tests of NAT with offloads and with a small MTU towards the clients. The conformance suite has the other cases.

use std::time::Duration;

use phalanx_flow::checksum;
use phalanx_flow::packet::{Link, PacketKind, parse};
use phalanx_flow::segmentation_offload::{finish_checksum, segment};
use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder::rewrite::{Merged, Offload};
use phalanx_forwarder::{Drop, Forwarder as _};
use phalanx_testkit::conformance::frames::{frame, ip_packet};
use phalanx_testkit::conformance::world::{FAMILIES, World};
use phalanx_testkit::in_memory::{MemoryForwarder, Output};

fn forwarder() -> MemoryForwarder {
    let world = World { nat: true, row: vec![1], ..World::default() };
    let limits = TableLimits { flows: 64, half_open: 64, cached: 64 };
    let forwarder = MemoryForwarder::new(world.plan(), limits).unwrap();
    forwarder.set_next_hops(world.next_hops(1));
    forwarder.renew_lease(Duration::from_secs(60));
    forwarder
}

/// Injects a frame as the kernel delivers it with offloads: with a partial checksum, and merged if `size` is set.
fn inject(forwarder: &MemoryForwarder, line: &str, size: Option<u16>) -> Vec<Output> {
    let mut bytes = frame(line);
    let packet = parse(&bytes[..], Link::Ethernet).unwrap();
    let key = packet.key;
    let sum = checksum::pseudo_header(
        key.family,
        &key.source,
        &key.destination,
        key.protocol,
        packet.l4_length.into(),
    );
    let offset = if packet.kind == PacketKind::Datagram { 6 } else { 16 };
    bytes[usize::from(packet.l4_offset + offset)..][..2].copy_from_slice(&checksum::fold(sum).to_be_bytes());
    let merged = size.map(|size| Merged { kind: 1, size, header_length: packet.payload_offset() });
    forwarder.inject_with_offload(
        &bytes,
        Link::Ethernet,
        1,
        Offload { checksum: Some((packet.l4_offset, offset)), merged },
    )
}

#[test]
fn request_keeps_its_offloads_and_gets_the_new_partial_checksum() {
    for family in FAMILIES {
        for (protocol, port, rest) in [("tcp", 80, "A len=1001"), ("udp", 53, "len=1001")] {
            for size in [None, Some(100)] {
                let sent = family.line(&format!("CLIENT>VIP DF {protocol} 40000>{port} {rest}"));
                let mut outputs = inject(&forwarder(), &sent, size);
                let [Output::Frame { bytes, offload, .. }] = &mut outputs[..] else { panic!("{sent}") };
                assert_eq!(offload.merged.map(|merged| merged.size), size);
                let (start, offset) = offload.checksum.unwrap();
                finish_checksum(bytes, start.into(), offset.into()).unwrap();
                let expected = family.line(&format!("CLIENT>BACKEND DF ttl=63 {protocol} 40000>8080 {rest}"));
                assert_eq!(bytes[14..], ip_packet(&expected));
            }
        }
    }
}

#[test]
fn reply_is_segmented_and_gets_complete_checksums() {
    for family in FAMILIES {
        for (protocol, port, rest) in [("tcp", 80, "A len=1001"), ("udp", 53, "len=1001")] {
            for size in [None, Some(300)] {
                let sent = family.line(&format!("BACKEND>CLIENT DF {protocol} 8080>40000 {rest}"));
                let whole =
                    ip_packet(&family.line(&format!("VIP>CLIENT DF ttl=63 {protocol} {port}>40000 {rest}")));
                let mut expected = Vec::new();
                let keep = |bytes: &mut [u8]| expected.push(Output::ToClient(bytes.to_vec()));
                segment(&whole, size.unwrap_or(u16::MAX), 0, &mut Vec::new(), keep).unwrap();
                assert_eq!(inject(&forwarder(), &sent, size), expected);
            }
        }
    }
}

#[test]
fn oversized_segments_are_reported_to_their_sender_with_its_own_flow() {
    for family in FAMILIES {
        for (template, mtu) in [
            ("BACKEND>CLIENT DF tcp 8080>40000 A len=4000", 1300_u16),
            ("CLIENT>VIP DF tcp 40000>80 A len=4000", 1500),
        ] {
            for size in [None, Some(1470)] {
                let forwarder = forwarder();
                forwarder.set_client_mtu(1300);
                let outputs = inject(&forwarder, &family.line(template), size);
                let [Output::ToClient(error)] = &outputs[..] else { panic!("{template}: {outputs:?}") };
                let icmp = usize::from(parse(&error[..], Link::Ip).unwrap().l4_offset);
                assert_eq!(error[icmp + 6..icmp + 8], mtu.to_be_bytes());
                // An error's key is the reverse of the quoted flow.
                let quoted = parse(&error[..], Link::Ip).unwrap().key;
                let sent = parse(&frame(&family.line(template))[..], Link::Ethernet).unwrap().key;
                assert_eq!((quoted.destination, quoted.destination_port), (sent.source, sent.source_port));
                assert_eq!((quoted.source, quoted.source_port), (sent.destination, sent.destination_port));
                assert_eq!(forwarder.counters().dropped(Drop::TooBig), 1);
            }
        }
    }
}

#[test]
fn oversized_reply_without_df_is_fragmented() {
    let forwarder = forwarder();
    forwarder.set_client_mtu(1300);
    let mut payload = Vec::new();
    for output in inject(&forwarder, "ip4 10.9.2.21>10.9.0.1 id=4 udp 8080>40000 len=3000", None) {
        let Output::ToClient(fragment) = output else { panic!("{output:?}") };
        payload.extend_from_slice(&fragment[20..]);
    }
    assert_eq!(payload, ip_packet("ip4 192.0.2.1>10.9.0.1 udp 53>40000 len=3000")[20..]);
    assert_eq!(forwarder.counters().fragmented, 1);
}
