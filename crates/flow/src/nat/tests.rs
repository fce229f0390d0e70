//! Tests of the translation. `etherparse` verifies the checksums.

use std::vec::Vec;

use proptest::prelude::*;

use super::*;
use crate::key::UDP;
use crate::packet::test_packets::{checksum_error, icmp, ping, reply, tcp, udp};
use crate::packet::{FrameBuf, Link, parse, tcp_flags};

fn endpoint(family: u8, address: [u8; 16], port: [u8; 2]) -> Endpoint {
    Endpoint { address: if family == 4 { mapped(unmapped(address)) } else { address }, port }
}

fn translated(mut bytes: Vec<u8>, side: Side, to: &Endpoint) -> Result<Vec<u8>, EncapError> {
    let packet = parse(&bytes[..], Link::Ip).unwrap();
    let length = bytes.len();
    let mut frame = FrameBuf::new(&mut bytes, 0, length).unwrap();
    match packet.kind {
        PacketKind::IcmpError => translate_error(&mut frame, &packet, side, to)?,
        _ => translate(&mut frame, &packet, side, to, Checksum::Complete)?,
    }
    Ok(bytes)
}

proptest! {
    #[test]
    fn any_endpoint_gives_valid_checksums(
        family in prop::sample::select(&[4_u8, 6][..]),
        side in prop::sample::select(&[Side::Source, Side::Destination][..]),
        address: [u8; 16],
        port: [u8; 2],
        payload: Vec<u8>,
    ) {
        let to = endpoint(family, address, port);
        let error = |protocol| icmp(family, 3, 1, [0; 4], &reply(family, protocol, &payload));
        for bytes in [tcp(family, tcp_flags::ACK, &payload), udp(family, &payload), error(TCP), error(UDP)] {
            let before = parse(&bytes[..], Link::Ip).unwrap();
            let bytes = translated(bytes, side, &to).unwrap();
            let after = parse(&bytes[..], Link::Ip).unwrap();
            prop_assert_eq!(side.of(&after.key), to);
            prop_assert_eq!(side.opposite().of(&after.key), side.opposite().of(&before.key));
            prop_assert_eq!(checksum_error(&bytes), None);
            if after.kind == PacketKind::IcmpError {
                prop_assert_eq!(checksum_error(&bytes[after.payload_offset().into()..]), None);
            }
        }
    }

    #[test]
    fn both_sides_at_once_equal_one_after_the_other(
        family in prop::sample::select(&[4_u8, 6][..]),
        ends: [([u8; 16], [u8; 2]); 2],
        payload: Vec<u8>,
    ) {
        const ETHERNET: usize = 14;
        let [source, destination] = ends.map(|(address, port)| endpoint(family, address, port));
        let link = LinkHeader { source: [1; 6], destination: [2; 6] };
        let original = tcp(family, tcp_flags::ACK, &payload);
        let packet = parse(&original[..], Link::Ip).unwrap();
        let mut bytes = [&[0; ETHERNET][..], &original].concat();
        let mut frame = FrameBuf::new(&mut bytes, ETHERNET, original.len()).unwrap();
        forward_both(&mut frame, &packet, [&source, &destination], Checksum::Complete, u16::MAX, &link).unwrap();

        let expected = translated(translated(original, Side::Source, &source).unwrap(), Side::Destination, &destination);
        let expected = parse(&expected.unwrap()[..], Link::Ip).unwrap();
        prop_assert_eq!(parse(&bytes[ETHERNET..], Link::Ip).unwrap(), Packet { ttl: packet.ttl - 1, ..expected });
        prop_assert_eq!(checksum_error(&bytes[ETHERNET..]), None);
    }
}

#[test]
fn udp_checksum_is_never_translated_to_zero() {
    let datagram = udp(4, b"data");
    let checksums = (0..=u16::MAX).map(|port| {
        let bytes =
            translated(datagram.clone(), Side::Destination, &endpoint(4, [7; 16], port.to_be_bytes()));
        bytes.unwrap()[26..28].try_into().map(u16::from_be_bytes).unwrap()
    });
    assert_eq!(checksums.fold((u16::MAX, 0), |(min, max), sum| (min.min(sum), max.max(sum))), (1, 0xffff));
}

#[test]
fn corrupt_packet_stays_corrupt() {
    let mut bytes = tcp(6, tcp_flags::ACK, b"data");
    *bytes.last_mut().unwrap() ^= 1;
    let bytes = translated(bytes, Side::Destination, &endpoint(6, [7; 16], [1, 2])).unwrap();
    assert!(checksum_error(&bytes).is_some());
}

#[test]
fn packet_without_a_flow_is_refused() {
    assert_eq!(
        translated(ping(4), Side::Destination, &endpoint(4, [7; 16], [1, 2])),
        Err(EncapError::NoRoom)
    );
}

#[test]
fn mss_of_a_syn_leaves_room_for_a_hand_off_and_stays_within_the_bound() {
    use etherparse::TcpOptionElement::{MaximumSegmentSize, Noop};

    let room = 1500 - 40 - hand_off_overhead(6);
    for (options, mtu, bound, expected) in [
        (&[MaximumSegmentSize(1460)][..], 1500, 0, [MaximumSegmentSize(room)].to_vec()),
        (&[MaximumSegmentSize(1460)], 1600, 0, [MaximumSegmentSize(1460)].to_vec()),
        (&[MaximumSegmentSize(536)], 1500, 0, [MaximumSegmentSize(536)].to_vec()),
        (&[MaximumSegmentSize(1460)], 1500, 1200, [MaximumSegmentSize(1200)].to_vec()),
        (&[MaximumSegmentSize(1460)], 1500, 1450, [MaximumSegmentSize(room)].to_vec()),
        (&[MaximumSegmentSize(536)], 1500, 1200, [MaximumSegmentSize(536)].to_vec()),
        (&[Noop, Noop, Noop, Noop], 1500, 0, [Noop, Noop, Noop, Noop].to_vec()),
    ] {
        let syn = |options: &[_]| {
            let builder =
                etherparse::PacketBuilder::ipv4([10, 0, 0, 1], [10, 0, 0, 2], 64).tcp(1234, 80, 7, 1000);
            let mut bytes = Vec::new();
            builder.syn().options(options).unwrap().write_to_vec(&mut bytes, &[]).unwrap();
            bytes
        };
        let mut bytes = syn(options);
        let (packet, length) = (parse(&bytes[..], Link::Ip).unwrap(), bytes.len());
        clamp_mss(
            &mut FrameBuf::new(&mut bytes, 0, length).unwrap(),
            &packet,
            mtu,
            bound,
            Checksum::Complete,
        );
        assert_eq!(bytes, syn(&expected), "{options:?} with MTU {mtu} and the bound {bound}");
    }
}
