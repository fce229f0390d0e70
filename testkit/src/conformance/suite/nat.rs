//! NAT. The expected packets are built from their descriptions, so their checksums are computed from scratch.

use std::time::Duration;

use phalanx_flow::decide::Outcome;
use phalanx_flow::packet::{Link, PacketKind, parse, tcp_flags};
use phalanx_flow::{FlowKey, FlowState, Record};
use phalanx_forwarder::{Drop, NextHops, Plan, SendError, ServiceKey};

use super::{HANDED, begin, begin_with, one, record};
use crate::conformance::frames::{frame, hex, ip_packet};
use crate::conformance::world::{FAMILIES, Family, World, ip, key};
use crate::conformance::{Emitted, Harness, Start};

/// A member that is alone, so that it decides on every request.
fn world() -> World {
    World { nat: true, row: vec![1], ..World::default() }
}

/// Sends packets and returns the IP packets that come out, whether the forwarder or the kernel has routed them.
fn exchange(harness: &mut dyn Harness, lines: &[String], expected: usize) -> Vec<Vec<u8>> {
    let frames: Vec<_> = lines.iter().map(|line| frame(line)).collect();
    let packets = harness.exchange(&frames, expected).into_iter().map(|emitted| match emitted {
        Emitted::Frame(bytes) => bytes[14..].to_vec(),
        Emitted::ToClient(packet) => packet,
    });
    packets.collect()
}

/// Asserts that the packets `sent` come out as `expected`, in any order.
#[track_caller]
fn assert_become(harness: &mut dyn Harness, family: Family, sent: &[&str], expected: &[&str]) {
    let sent: Vec<_> = sent.iter().map(|template| family.line(template)).collect();
    let mut packets = exchange(harness, &sent, expected.len());
    // With raw sockets the kernel has a copy of a reply's later fragments.
    packets.retain(|bytes| {
        let packet = parse(&bytes[..], Link::Ip).expect("a packet");
        packet.kind != PacketKind::LaterFragment || packet.key.source_address() != ip(family.backend)
    });
    let mut actual: Vec<_> = packets.iter().map(|packet| hex(packet)).collect();
    let mut expected: Vec<_> =
        expected.iter().map(|template| hex(&ip_packet(&family.line(template)))).collect();
    actual.sort();
    expected.sort();
    assert_eq!(actual, expected, "{sent:?}");
}

fn flow(family: Family, protocol: &str, port: u16) -> FlowKey {
    key(&format!("{protocol} {} 40000 {} {port}", family.client, family.vip))
}

pub(super) fn requests(start: &mut Start<'_>) {
    let mut harness = begin(start, &world());
    for family in FAMILIES {
        let options = if family.name == "ip4" { "opt=01010101" } else { "dst" };
        let segments = ["S", "A", "A len=11", "A len=100", "FA"].map(|rest| ("tcp", 80, rest));
        let packets = segments.into_iter().chain([("udp", 53, "len=11"); 3]);
        for ((protocol, port, rest), options) in packets.zip(["", "", "", options, "", "", "", options]) {
            let sent = format!("CLIENT>VIP {options} {protocol} 40000>{port} {rest}");
            let expected = format!("CLIENT>BACKEND ttl=63 {options} {protocol} 40000>8080 {rest}");
            assert_become(&mut *harness, family, &[&sent], &[&expected]);
        }
        let recorded = harness.forwarder().get(&flow(family, "tcp", 80));
        assert_eq!(recorded.map(|record| record.backend), Some(family.nat_backend_id()));
    }
    let (bytes, _) = one(&mut *harness, "ip4 10.9.0.1>192.0.2.1 udp 40000>53 len=11 poke=40:0000");
    assert_eq!(bytes[36..42], [0x1f, 0x90, 0, 19, 0, 0], "a datagram without a checksum gets none");
}

pub(super) fn replies(start: &mut Start<'_>) {
    // This member holds no flow and has no lease, and the backends have left its configuration.
    let plain = World { row: vec![2, 3], ..World::default() };
    let mut harness =
        begin_with(start, &plain, Plan { nat_replies: world().plan().nat_replies, ..plain.plan() });
    harness.forwarder().renew_lease(Duration::ZERO);
    for family in FAMILIES {
        for (protocol, port, rest) in
            [("tcp", 80, "SA"), ("tcp", 80, "A len=11"), ("tcp", 80, "R"), ("udp", 53, "len=11")]
        {
            let sent = format!("BACKEND>CLIENT DF {protocol} 8080>40000 {rest}");
            let expected = format!("VIP>CLIENT DF ttl=63 {protocol} {port}>40000 {rest}");
            let service =
                ServiceKey { address: ip(family.vip), port, protocol: flow(family, protocol, port).protocol };
            let before = harness.forwarder().traffic().service(&service).replies;
            assert_become(&mut *harness, family, &[&sent], &[&expected]);
            let counted = harness.forwarder().traffic().service(&service).replies - before;
            assert_eq!(
                (counted.packets, counted.bytes),
                (1, ip_packet(&family.line(&sent)).len() as u64),
                "{sent}"
            );
        }
    }
    let counters = harness.forwarder().counters();
    assert_eq!((counters.outcome(Outcome::NatReply), counters.outcomes.iter().sum::<u64>()), (8, 8));
    assert_eq!((counters.flows, counters.half_open, counters.cached), (0, 0, 0));
}

pub(super) fn other_traffic(start: &mut Start<'_>) {
    for family in FAMILIES {
        let mut harness = begin(start, &world());
        let interface = harness.interface();
        let is_translated = |harness: &mut dyn Harness, template: &str| {
            let before = harness.forwarder().counters().outcome(Outcome::NatReply);
            let packets = exchange(harness, &[family.line(template)], 0);
            let is_counted = harness.forwarder().counters().outcome(Outcome::NatReply) > before;
            let mut sources = packets
                .iter()
                .map(|bytes| parse(&bytes[..], Link::Ip).expect("a packet").key.source_address());
            assert!(is_counted || sources.all(|source| source != ip(family.vip)), "{template}");
            is_counted
        };
        let to_other = "BACKEND>OTHER tcp 8080>40000 A";
        for template in [
            "BACKEND>OTHER tcp 8081>40000 A",
            "BACKEND>OTHER proto=47 len=20",
            "CLIENT>OTHER tcp 8080>40000 A",
        ] {
            assert!(!is_translated(&mut *harness, template), "{template}");
        }
        let local_addresses = vec![ip(family.other)];
        harness.forwarder().set_next_hops(NextHops { local_addresses, ..world().next_hops(interface) });
        assert!(!is_translated(&mut *harness, to_other), "to this host");
        harness.forwarder().set_next_hops(world().next_hops(interface));

        let mut plan = world().plan();
        plan.members[3].address = ip(family.other);
        harness.forwarder().install(plan).expect("a plan");
        assert!(!is_translated(&mut *harness, to_other), "to a member");

        let mut plan = world().plan();
        plan.nat_replies =
            plan.nat_replies.iter().copied().filter(|reply| reply.service.protocol != 6).collect();
        harness.forwarder().install(plan).expect("a plan");
        assert!(!is_translated(&mut *harness, to_other), "of another protocol");

        harness.forwarder().install(world().plan()).expect("a plan");
        let expected = "VIP>OTHER DF ttl=63 tcp 80>40000 A";
        assert_become(&mut *harness, family, &["BACKEND>OTHER DF tcp 8080>40000 A"], &[expected]);
        // A backend may be a client too.
        let expected = "BACKEND>BACKEND ttl=63 udp 8080>8080";
        assert_become(&mut *harness, family, &["BACKEND>VIP udp 8080>53"], &[expected]);
    }
}

pub(super) fn exemptions(start: &mut Start<'_>) {
    for (family, length) in FAMILIES.into_iter().zip([24, 64]) {
        let mut harness = begin(start, &world());
        let subnet = format!("{}/{length}", family.other).parse().expect("a prefix");
        let mut plan = world().plan();
        for service in &mut plan.services {
            if (service.address, service.port) == (ip(family.vip), 80) {
                service.direct_clients = [subnet].into();
            }
        }
        harness.forwarder().install(plan).expect("a plan");
        let translated = ["VIP>OTHER DF ttl=63 udp 53>40000", "VIP>CLIENT DF ttl=63 tcp 80>40000 A"];
        let sent = ["BACKEND>OTHER DF udp 8080>40000", "BACKEND>CLIENT DF tcp 8080>40000 A"];
        assert_become(&mut *harness, family, &sent, &translated);
        let direct = [
            "BACKEND>OTHER tcp 8080>40000 A",
            "BACKEND>OTHER icmp TOO_BIG {IP OTHER>BACKEND tcp 40000>8080 A}",
        ];
        exchange(&mut *harness, &direct.map(|template| family.line(template)), 0);
        assert_eq!(harness.forwarder().counters().outcome(Outcome::NatReply), 2);

        let mut plan = world().plan();
        plan.members[3].address = ip(family.other);
        harness.forwarder().install(plan).expect("a plan");
        let next_hops = NextHops { client_subnets: vec![subnet], ..world().next_hops(harness.interface()) };
        harness.forwarder().set_next_hops(next_hops);
        assert_become(
            &mut *harness,
            family,
            &["BACKEND>OTHER DF tcp 8080>40000 A"],
            &["VIP>OTHER DF ttl=63 tcp 80>40000 A"],
        );
    }
}

pub(super) fn shared_vips(start: &mut Start<'_>) {
    for (family, echo_request) in FAMILIES.into_iter().zip([8, 128]) {
        let mut harness = begin(start, &world());
        // With a TTL of 1, a host that forwards IP does not send them on.
        let others = [
            "CLIENT>VIP ttl=1 tcp 40000>22 S",
            "CLIENT>VIP ttl=1 udp 40000>80",
            "CLIENT>VIP ttl=1 proto=47 len=20",
            "CLIENT>VIP ttl=1 icmp TOO_BIG {IP VIP>CLIENT tcp 22>40000 A}",
            "CLIENT>VIP ttl=1 id=5 more udp 53>40000 len=16",
            "CLIENT>VIP ttl=1 id=5 at=24 payload len=9",
        ]
        .map(|template| family.line(template));
        let dropped = |harness: &mut dyn Harness, lines: &[String]| {
            let before = harness.forwarder().counters();
            exchange(harness, lines, 0);
            let after = harness.forwarder().counters();
            [Outcome::Dropped, Outcome::Held].map(|outcome| after.outcome(outcome) - before.outcome(outcome))
        };
        assert_eq!(dropped(&mut *harness, &others[..4]), [4, 0], "the VIP is not shared yet");
        let next_hops =
            NextHops { shared_vips: [ip(family.vip)].into(), ..world().next_hops(harness.interface()) };
        harness.forwarder().set_next_hops(next_hops);
        assert_eq!(dropped(&mut *harness, &others), [0, 0]);

        let sent = ["CLIENT>VIP tcp 40000>80 S", "CLIENT>VIP id=6 more udp 40000>53 len=16"];
        let expected = [
            "CLIENT>BACKEND ttl=63 tcp 40000>8080 S",
            "CLIENT>BACKEND ttl=63 id=6 more udp 40000>8080 len=16",
        ];
        assert_become(&mut *harness, family, &sent, &expected);
        let (_, reply) = one(&mut *harness, &family.line(&format!("CLIENT>VIP icmp {echo_request} 0 len=8")));
        assert_eq!(reply.key.source_address(), ip(family.vip));
    }
}

pub(super) fn fragments(start: &mut Start<'_>) {
    let mut harness = begin(start, &world());
    let directions = [
        (("CLIENT>VIP", "40000>53"), ("CLIENT>BACKEND ttl=63", "40000>8080")),
        (("BACKEND>CLIENT", "8080>40000"), ("VIP>CLIENT ttl=63", "53>40000")),
    ];
    for family in FAMILIES {
        for (before, after) in directions {
            for (id, is_reversed) in [(7, false), (8, true)] {
                let datagram = |(addresses, ports)| {
                    [
                        format!("{addresses} id={id} more udp {ports} len=16"),
                        format!("{addresses} id={id} at=24 payload len=9"),
                    ]
                };
                let ([first, last], expected) = (datagram(before), datagram(after));
                let sent = if is_reversed { [&*last, &*first] } else { [&*first, &*last] };
                assert_become(&mut *harness, family, &sent, &[&expected[0], &expected[1]]);
            }
        }
        let own =
            ["BACKEND>CLIENT id=9 more udp 8081>40000 len=16", "BACKEND>CLIENT id=9 at=24 payload len=9"];
        for bytes in exchange(&mut *harness, &own.map(|template| family.line(template)), 0) {
            assert_eq!(
                parse(&bytes[..], Link::Ip).expect("a packet").key.source_address(),
                ip(family.backend)
            );
        }
    }
}

pub(super) fn icmp_errors(start: &mut Start<'_>) {
    let mut harness = begin(start, &world());
    for family in FAMILIES {
        // The shortest quote ends before a TCP checksum.
        let shortest = if family.name == "ip4" { "quote=28" } else { "quote=48" };
        // The payloads have lengths that a first fragment can have.
        for (protocol, port, rest) in [("tcp", 80, "A len=12"), ("udp", 53, "len=16")] {
            for (quote, fragment) in [("", ""), (shortest, ""), ("", "id=3 more")] {
                let error = |outer: &str, addresses: &str, ports: &str| {
                    format!(
                        "{outer} icmp TOO_BIG rest=1300 {quote} {{IP {addresses} {fragment} {protocol} {ports} {rest}}}"
                    )
                };
                let sent = error("OTHER>VIP DF ", "VIP>CLIENT", &format!("{port}>40000"));
                let expected = error("OTHER>BACKEND DF ttl=63", "BACKEND>CLIENT", "8080>40000");
                assert_become(&mut *harness, family, &[&sent], &[&expected]);
                // From the backend, and from a router on the way to it.
                for sender in ["BACKEND>CLIENT DF ", "OTHER>CLIENT DF "] {
                    let sent = error(sender, "CLIENT>BACKEND", "40000>8080");
                    let expected = error("VIP>CLIENT DF ttl=63", "CLIENT>VIP", &format!("40000>{port}"));
                    assert_become(&mut *harness, family, &[&sent], &[&expected]);
                }
            }
        }
    }
}

/// Sends a packet, and asserts that its sender gets an ICMP error that quotes it unchanged. Returns the error's header.
#[track_caller]
fn refusal(harness: &mut dyn Harness, line: String) -> [u8; 8] {
    let sent = ip_packet(&line);
    let packets = exchange(harness, &[line], 1);
    let [bytes] = &packets[..] else { panic!("{packets:?}") };
    let error = parse(&bytes[..], Link::Ip).expect("a packet");
    assert_eq!(error.kind, PacketKind::IcmpError);
    let (header, quote) = bytes[error.l4_offset.into()..].split_first_chunk().expect("an ICMP header");
    assert!(sent.starts_with(quote), "{}", hex(quote));
    *header
}

pub(super) fn mtu_and_ttl(start: &mut Start<'_>) {
    let mut harness = begin(start, &World { mtu: 1300, ..world() });
    for family in FAMILIES {
        let header = refusal(&mut *harness, family.line("CLIENT>VIP DF tcp 40000>80 A len=1300"));
        assert_eq!(header[6..], 1300_u16.to_be_bytes());
        refusal(&mut *harness, family.line("CLIENT>VIP ttl=1 tcp 40000>80 A"));
        refusal(&mut *harness, family.line("BACKEND>CLIENT ttl=1 tcp 8080>40000 A"));
    }
    let counters = harness.forwarder().counters();
    assert_eq!((counters.dropped(Drop::TooBig), counters.dropped(Drop::TtlExpired)), (2, 4));
    // Without DF the translated packet is fragmented.
    let fragments =
        exchange(&mut *harness, &["ip4 10.9.0.1>192.0.2.1 id=4 udp 40000>53 len=1400".to_owned()], 2);
    let expected = ip_packet("ip4 10.9.0.1>10.9.2.21 udp 40000>8080 len=1400");
    assert!(fragments.iter().all(|fragment| fragment.len() <= 1300 && fragment[12..20] == expected[12..20]));
    assert_eq!(
        fragments.iter().flat_map(|fragment| &fragment[20..]).copied().collect::<Vec<_>>(),
        expected[20..]
    );
}

pub(super) fn hand_offs_and_resets(start: &mut Start<'_>) {
    for (family, backend) in FAMILIES.into_iter().zip([6, 7]) {
        let mut harness = begin(start, &World { row: vec![2, 3], ..world() });
        let syn = family.line("CLIENT>VIP tcp 40000>80 S");
        let (bytes, outer) = one(&mut *harness, &syn);
        assert_eq!(outer.key.destination_address(), ip("10.0.0.2"));
        assert!(bytes.ends_with(&ip_packet(&syn)));

        harness.forwarder().install(world().plan()).expect("a plan");
        let expected = ip_packet(&family.line("CLIENT>BACKEND ttl=63 tcp 40001>8080 S"));
        let handed_off = format!("{HANDED} {{{}}}", family.line("CLIENT>VIP tcp 40001>80 S"));
        assert_eq!(exchange(&mut *harness, &[handed_off], 1), [expected]);

        harness.forwarder().install(World { failed: Some(backend), ..world() }.plan()).expect("a plan");
        let established = record(flow(family, "tcp", 80), 0, FlowState::Established);
        harness.forwarder().upsert(&[Record { backend: family.nat_backend_id(), ..established }]);
        let packets = exchange(&mut *harness, &[family.line("CLIENT>VIP tcp 40000>80 A")], 3);
        let resets: Vec<_> =
            packets.iter().map(|bytes| parse(&bytes[..], Link::Ip).expect("a packet")).collect();
        assert!(resets.iter().all(|reset| reset.tcp_flags() == tcp_flags::RST));
        let to_server = resets.iter().filter(|reset| reset.key.destination_address() == ip(family.backend));
        assert_eq!(to_server.count(), 2);
        let from_vip = (ip(family.vip), [0, 80]);
        assert!(resets.iter().any(|reset| (reset.key.source_address(), reset.key.source_port) == from_vip));
    }
}

pub(super) fn gateways_and_probes(start: &mut Start<'_>) {
    let mut harness = begin(start, &world());
    for (family, echo_request) in FAMILIES.into_iter().zip([8, 128]) {
        let (_, reply) =
            one(&mut *harness, &family.line(&format!("BACKEND>GATEWAY icmp {echo_request} 0 len=8")));
        assert_eq!(reply.key.source_address(), ip(family.gateway));
        let probe = ip_packet(&family.line("OTHER>VIP tcp 50000>80 S"));
        let refused = harness.forwarder().send_probe(&family.nat_backend_id(), &probe);
        assert!(matches!(refused, Err(SendError::Nat)), "{refused:?}");
    }
}
