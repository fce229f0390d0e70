use etherparse::PacketBuilder;
use phalanx_flow::encap::{HandOffHeader, LinkHeader, Outer, encapsulate, hand_off, too_big};
use phalanx_flow::key::octets;
use phalanx_flow::packet::{FrameBuf, HEADROOM, Link, parse};

use super::*;

const HANDOFF_PORT: u16 = 6081;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// The addresses of this member, a backend and another member.
fn hosts(family: u8) -> [IpAddr; 3] {
    if family == 4 {
        ["10.0.0.1", "10.0.1.7", "10.0.0.2"].map(ip)
    } else {
        ["fd00::1", "fd00:1::7", "fd00::2"].map(ip)
    }
}

fn destinations(family: u8, method: Method) -> Destinations {
    let [local, backend, member] = hosts(family);
    let to = |address, backend| Destination { address, source: None, is_needed: true, backend };
    Destinations {
        members: vec![to(local, None), to(member, None)],
        backends: vec![to(backend, Some(BackendId::new(backend, method, 5555)))],
        ..Destinations::default()
    }
}

/// Builds a router's ICMP error about a full-size packet that was sent to the backend by `method`, or handed off if
/// that is `None`.
fn message(family: u8, method: Option<Method>, mtu: u16) -> Vec<u8> {
    let mut client = vec![0; HEADROOM];
    let upload = PacketBuilder::ipv4([10, 9, 0, 1], [192, 0, 2, 1], 64).tcp(40_000, 80, 1, 1000).ack(1);
    upload.write(&mut client, &[7; 1400]).unwrap();
    let length = client.len() - HEADROOM;
    let mut frame = FrameBuf::new(&mut client, HEADROOM, length).unwrap();
    let packet = parse(&frame, Link::Ip).unwrap();
    let link = LinkHeader { source: [2; 6], destination: [4; 6] };
    let [local, backend, member] = hosts(family).map(|address| octets(address).0);
    match method {
        Some(method) => {
            let outer = Outer::new(method, family, local, backend, 5555, 0x1234_5678_9abc);
            encapsulate(&mut frame, &packet, &outer, 9000, &link).unwrap();
        }
        None => {
            let outer = Outer::new(Method::Gue, family, local, member, HANDOFF_PORT, 0x1234_5678_9abc);
            hand_off(&mut frame, &packet, &HandOffHeader::new(1, 2, 3), &outer, 9000, &link).unwrap();
        }
    }
    let mut sent = vec![0; HEADROOM];
    sent.extend_from_slice(&frame.bytes()[14..]);
    let length = sent.len() - HEADROOM;
    let mut frame = FrameBuf::new(&mut sent, HEADROOM, length).unwrap();
    let packet = parse(&frame, Link::Ip).unwrap();
    let router = if family == 4 { "10.0.0.254" } else { "fd00::fe" };
    too_big(&mut frame, &packet, mtu, octets(ip(router)).0, None).unwrap();
    // An IPv6 raw socket strips the IP header.
    frame.bytes()[if family == 4 { 0 } else { 40 }..].to_vec()
}

fn read(family: u8, message: &[u8]) -> Option<TooBig> {
    if family == 4 { TooBig::read_v4(message) } else { TooBig::read_v6(message) }
}

#[test]
fn report_is_parsed_for_every_encapsulation() {
    for family in [4, 6] {
        let [local, backend, member] = hosts(family);
        for method in [Some(Method::IpIp), Some(Method::Gue), None] {
            let report = read(family, &message(family, method, 1400)).unwrap();
            let (destination, carried) = match method {
                Some(Method::IpIp) => (backend, QuotedPayload::Packet),
                Some(_) => (backend, QuotedPayload::Udp(5555)),
                None => (member, QuotedPayload::Udp(HANDOFF_PORT)),
            };
            assert_eq!(report, TooBig { source: local, destination, carried, mtu: 1400 });
            let known = destinations(family, method.unwrap_or(Method::L2));
            assert!(report.matches_sent_packet(local, HANDOFF_PORT, &known), "{report:?}");
        }
    }
}

#[test]
fn report_about_a_tunnel_of_the_other_family_must_quote_its_source() {
    for (family, other) in [(4, 6), (6, 4)] {
        let report = read(family, &message(family, Some(Method::IpIp), 1400)).unwrap();
        let (member_address, mut known) = (hosts(other)[0], destinations(family, Method::IpIp));
        assert!(!report.matches_sent_packet(member_address, HANDOFF_PORT, &known));
        known.backends[0].source = Some(hosts(family)[0]);
        assert!(report.matches_sent_packet(member_address, HANDOFF_PORT, &known));
    }
}

#[test]
fn minimal_quote_is_sufficient() {
    let mut message = message(4, Some(Method::Gue), 1400);
    message.truncate(20 + 8 + 20 + 8);
    message[2..4].copy_from_slice(&56_u16.to_be_bytes());
    message[22..24].fill(0);
    let sum = checksum::finish(checksum::of_slice(&message[20..]));
    message[22..24].copy_from_slice(&sum.to_be_bytes());
    assert_eq!(TooBig::read_v4(&message).map(|report| report.mtu), Some(1400));
}

#[test]
fn report_about_a_foreign_packet_is_ignored() {
    for family in [4, 6] {
        let [local, backend, member] = hosts(family);
        let report = read(family, &message(family, Some(Method::Gue), 1400)).unwrap();
        let known = destinations(family, Method::Gue);
        assert!(
            report.matches_sent_packet(local, HANDOFF_PORT, &known),
            "control: the unmodified report matches"
        );
        let others = [
            TooBig { source: member, ..report },
            TooBig { destination: member, ..report },
            TooBig { destination: ip("198.51.100.1"), ..report },
            TooBig { carried: QuotedPayload::Packet, ..report },
            TooBig { carried: QuotedPayload::Udp(53), ..report },
        ];
        for other in others {
            assert!(!other.matches_sent_packet(local, HANDOFF_PORT, &known), "{other:?}");
        }
        // With `l2` the member forwards the client's packets, and sends none of its own.
        assert!(!report.matches_sent_packet(local, HANDOFF_PORT, &destinations(family, Method::L2)));
        assert_eq!(report.destination, backend);
        // The quoted packet does not exceed the reported MTU.
        assert_eq!(read(family, &message(family, Some(Method::Gue), 1500)), None);
    }
}

#[test]
fn reported_mtu_has_a_lower_bound() {
    let mtu = |family, mtu| read(family, &message(family, Some(Method::IpIp), mtu)).map(|report| report.mtu);
    assert_eq!(mtu(4, 552), Some(552));
    assert_eq!(mtu(4, 68), Some(552));
    assert_eq!(mtu(6, 1280), Some(1280));
    assert_eq!(mtu(6, 1279), None, "RFC 8201 §4");
    // An old router reports 0, which selects the next plateau below the packet's length.
    assert_eq!(mtu(4, 0), Some(1006));
}

#[test]
fn damaged_and_other_messages_are_ignored() {
    let good = message(4, Some(Method::IpIp), 1400);
    assert!(TooBig::read_v4(&good).is_some(), "control: the intact message parses");
    let mut damaged = good.clone();
    damaged[27] ^= 1;
    assert_eq!(TooBig::read_v4(&damaged), None, "its checksum is wrong");
    for length in 0..56 {
        assert_eq!(TooBig::read_v4(&good[..length]), None, "{length} bytes");
        assert_eq!(TooBig::read_v6(&good[..length]), None, "{length} bytes");
    }
    let mut unreachable = good;
    unreachable[21] = 1;
    assert_eq!(TooBig::read_v4(&unreachable), None);
}
