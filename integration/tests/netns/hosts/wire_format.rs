//! Verifies a forwarder's captured output with third-party parsers that share no code with ours.
//!
//! ```text
//!  forwarder on `host` ═════ veth ═════ `far`: sends client packets and captures the output (pnet_datalink, pnet_packet)
//! ```

use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder::{Forwarder, Plan};
use phalanx_forwarder_rawsock::RawsockForwarder;
use phalanx_forwarder_xdp::{Hook, XdpForwarder, attach_pass};
use phalanx_integration::veth_fixture::{INTERFACE, Wire, ip};
use phalanx_testkit::conformance::frames::{OUR_MAC, ROUTER_MAC, frame};
use phalanx_testkit::conformance::world::{HANDOFF_PORT, World};
use pnet_datalink::{Channel, DataLinkReceiver, DataLinkSender};
use pnet_packet::ethernet::{EtherTypes, EthernetPacket};
use pnet_packet::ip::{IpNextHeaderProtocol, IpNextHeaderProtocols as Protocols};
use pnet_packet::ipv4::{Ipv4Flags, Ipv4Packet};
use pnet_packet::ipv6::Ipv6Packet;
use pnet_packet::tcp::TcpPacket;
use pnet_packet::udp::UdpPacket;
use pnet_packet::{Packet as _, ipv4, tcp, udp};

/// The timeout for a frame on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Small enough for a veth with an XDP program, and large enough for every tunnel.
const MTU: u32 = 2_000;
/// Time to live of outer packets (RFC 1700).
const OUTER_TTL: u8 = 64;
/// The start of the dynamic port range (RFC 6335 §6).
const FIRST_SOURCE_PORT: u16 = 49_152;
const ETHERNET: usize = 14;
const UDP: usize = 8;
/// The size of Geneve's own header, before its options (RFC 8926 §3.1).
const GENEVE: usize = 8;

/// The expected encapsulation of the client's packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Encapsulation {
    /// No encapsulation.
    Plain,
    /// IP-in-IP.
    InIp,
    /// The client's packet is encapsulated in UDP to this port.
    InUdp(u16),
    /// A hand-off to another member, in Geneve over UDP to this port.
    HandedOff(u16),
}

/// The expected encapsulation and destination of a packet.
#[derive(Clone, Copy, Debug)]
struct Expected {
    encapsulation: Encapsulation,
    to: &'static str,
}

/// One entry per backend in the test plan, followed by one for the second member.
const EXPECTED: [Expected; 6] = [
    Expected { encapsulation: Encapsulation::Plain, to: "10.0.1.1" },
    Expected { encapsulation: Encapsulation::InIp, to: "10.0.1.2" },
    Expected { encapsulation: Encapsulation::InUdp(5555), to: "10.0.1.3" },
    Expected { encapsulation: Encapsulation::InIp, to: "fd00:1::4" },
    Expected { encapsulation: Encapsulation::InUdp(5555), to: "fd00:1::5" },
    Expected { encapsulation: Encapsulation::HandedOff(HANDOFF_PORT), to: "10.0.0.2" },
];

/// Client packets: a SYN and a data segment in each address family, and an IPv4 datagram.
const CLIENTS: [&str; 5] = [
    "ip4 10.9.0.1>192.0.2.1 tcp 40000>80 S",
    "ip4 10.9.0.1>192.0.2.1 df tcp 40000>80 A len=1000",
    "ip4 10.9.0.1>192.0.2.1 udp 40000>53 len=5",
    "ip6 2001:db8:9::1>2001:db8::1 tcp 40000>80 S",
    "ip6 2001:db8:9::1>2001:db8::1 tcp 40000>80 A len=1001",
];

fn ensure(holds: bool, what: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(what.to_owned()) }
}

/// The fields that IPv4 and IPv6 headers have in common, and the header's length.
struct Ip {
    source: IpAddr,
    destination: IpAddr,
    protocol: IpNextHeaderProtocol,
    ttl: u8,
    fragments: bool,
    header: usize,
}

/// Parses an IP packet that must fill `bytes` exactly, and validates its header.
fn read_ip(bytes: &[u8]) -> Result<Ip, String> {
    if bytes.first().is_some_and(|first| first >> 4 == 4) {
        let packet = Ipv4Packet::new(bytes).ok_or("too short for IPv4")?;
        ensure(usize::from(packet.get_total_length()) == bytes.len(), "IPv4 length")?;
        ensure(packet.get_header_length() == 5, "IPv4 header length")?;
        ensure(packet.get_checksum() == ipv4::checksum(&packet), "IPv4 checksum")?;
        let flags = packet.get_flags();
        ensure(flags & !Ipv4Flags::DontFragment == 0 && packet.get_fragment_offset() == 0, "a fragment")?;
        return Ok(Ip {
            source: packet.get_source().into(),
            destination: packet.get_destination().into(),
            protocol: packet.get_next_level_protocol(),
            ttl: packet.get_ttl(),
            fragments: flags & Ipv4Flags::DontFragment == 0,
            header: 20,
        });
    }
    let packet = Ipv6Packet::new(bytes).ok_or("too short for IPv6")?;
    ensure(packet.get_version() == 6, "IP version")?;
    ensure(usize::from(packet.get_payload_length()) + 40 == bytes.len(), "IPv6 length")?;
    Ok(Ip {
        source: packet.get_source().into(),
        destination: packet.get_destination().into(),
        protocol: packet.get_next_header(),
        ttl: packet.get_hop_limit(),
        fragments: false,
        header: 40,
    })
}

/// Validates the TCP or UDP checksum of the client's packet.
fn validate_transport(ip: &Ip, bytes: &[u8]) -> Result<(), String> {
    let right = match (ip.protocol, ip.source, ip.destination) {
        (Protocols::Tcp, IpAddr::V4(from), IpAddr::V4(to)) => TcpPacket::new(bytes)
            .map(|packet| tcp::ipv4_checksum(&packet, &from, &to) == packet.get_checksum()),
        (Protocols::Tcp, IpAddr::V6(from), IpAddr::V6(to)) => TcpPacket::new(bytes)
            .map(|packet| tcp::ipv6_checksum(&packet, &from, &to) == packet.get_checksum()),
        (Protocols::Udp, IpAddr::V4(from), IpAddr::V4(to)) => UdpPacket::new(bytes)
            .map(|packet| udp::ipv4_checksum(&packet, &from, &to) == packet.get_checksum()),
        _ => None,
    };
    ensure(right == Some(true), "transport checksum")
}

/// Validates the output frame for the client packet `sent`. The error names the wrong field.
fn validate(captured: &[u8], sent: &[u8], expected: Expected) -> Result<(), String> {
    let ethernet = EthernetPacket::new(captured).ok_or("too short for Ethernet")?;
    ensure(ethernet.get_source().octets() == OUR_MAC, "source MAC")?;
    ensure(ethernet.get_destination().octets() == ROUTER_MAC, "destination MAC")?;
    let outer = read_ip(ethernet.payload())?;
    let ether_type = if outer.source.is_ipv4() { EtherTypes::Ipv4 } else { EtherTypes::Ipv6 };
    ensure(ethernet.get_ethertype() == ether_type, "EtherType")?;

    let payload = &ethernet.payload()[outer.header..];
    let is_v4 = sent[0] >> 4 == 4;
    let inner = match expected.encapsulation {
        Encapsulation::Plain => ethernet.payload(),
        Encapsulation::InIp => {
            let protocol = if is_v4 { Protocols::Ipv4 } else { Protocols::Ipv6 };
            ensure(outer.protocol == protocol, "outer protocol")?;
            payload
        }
        Encapsulation::InUdp(port) | Encapsulation::HandedOff(port) => {
            ensure(outer.protocol == Protocols::Udp, "outer protocol")?;
            let datagram = UdpPacket::new(payload).ok_or("too short for UDP")?;
            ensure(usize::from(datagram.get_length()) == payload.len(), "UDP length")?;
            ensure(datagram.get_destination() == port, "UDP port")?;
            ensure(datagram.get_source() >= FIRST_SOURCE_PORT, "UDP source port")?;
            // The checksum is zero, because the inner packet has its own (RFC 768, RFC 6935 §5).
            ensure(datagram.get_checksum() == 0, "outer UDP checksum")?;
            let data = &payload[UDP..];
            if matches!(expected.encapsulation, Encapsulation::HandedOff(_)) {
                let [first, _, t0, t1, ..] = *data else { return Err("too short for Geneve".to_owned()) };
                let kind = if is_v4 { EtherTypes::Ipv4 } else { EtherTypes::Ipv6 };
                ensure(first >> 6 == 0 && u16::from_be_bytes([t0, t1]) == kind.0, "Geneve header")?;
                data.get(GENEVE + usize::from(first & 0x3f) * 4..).ok_or("Geneve options")?
            } else {
                data
            }
        }
    };
    if expected.encapsulation != Encapsulation::Plain {
        let own = if outer.source.is_ipv4() { "10.0.0.1" } else { "fd00::1" };
        ensure(outer.source == ip(own), "outer source")?;
        ensure(outer.destination == ip(expected.to), "outer destination")?;
        ensure(outer.ttl == OUTER_TTL, "outer TTL")?;
        ensure(!outer.fragments, "outer DF")?;
    }

    // The inner packet must be the client's. Forwarding to a backend changes only the TTL and the header checksum.
    let packet = read_ip(inner)?;
    let before = read_ip(sent)?;
    let hops = u8::from(!matches!(expected.encapsulation, Encapsulation::HandedOff(_)));
    ensure(packet.ttl + hops == before.ttl, "the client's TTL")?;
    validate_transport(&packet, &inner[packet.header..])?;
    let mut restored = inner.to_vec();
    let changing: Range<usize> = if is_v4 { 8..12 } else { 7..8 };
    // The IPv4 protocol field lies between the TTL and the checksum, so compare it separately.
    let protocol = restored.get(9).copied();
    restored[changing.clone()].copy_from_slice(&sent[changing]);
    ensure(restored == sent && (!is_v4 || protocol == Some(sent[9])), "the client's packet")
}

/// Returns true for bytes that the validator does not check: entropy for ECMP and RSS, and hand-off metadata.
fn is_unchecked(at: usize, captured: &[u8], expected: Expected) -> bool {
    if expected.encapsulation == Encapsulation::Plain {
        return false;
    }
    let is_v6 = captured[ETHERNET] >> 4 == 6;
    let udp = ETHERNET + if is_v6 { 40 } else { 20 };
    let geneve = udp + UDP;
    match expected.encapsulation {
        // These bytes hold the IPv6 traffic class and flow label.
        _ if is_v6 && (ETHERNET..ETHERNET + 4).contains(&at) => true,
        Encapsulation::InUdp(_) | Encapsulation::HandedOff(_) if (udp..udp + 2).contains(&at) => true,
        Encapsulation::HandedOff(_) => {
            let options = usize::from(captured[geneve] & 0x3f) * 4;
            (geneve..geneve + GENEVE + options).contains(&at)
        }
        _ => false,
    }
}

/// The end of the veth pair on which the test captures the forwarder's output.
struct Capture {
    sender: Box<dyn DataLinkSender>,
    receiver: Box<dyn DataLinkReceiver>,
}

impl Capture {
    fn on(wire: &Wire) -> Self {
        let channel = wire.far().enter(|| {
            let interfaces = pnet_datalink::interfaces();
            let interface = interfaces.iter().find(|interface| interface.name == INTERFACE).expect("eth0");
            let config = pnet_datalink::Config {
                read_timeout: Some(Duration::from_millis(20)),
                ..pnet_datalink::Config::default()
            };
            pnet_datalink::channel(interface, config)
        });
        match channel.expect("enter").expect("a channel") {
            Channel::Ethernet(sender, receiver) => Self { sender, receiver },
            _ => panic!("no Ethernet"),
        }
    }

    /// Sends a frame and returns the forwarder's output.
    fn exchange(&mut self, frame: &[u8]) -> Vec<u8> {
        self.sender.send_to(frame, None).expect("room").expect("sent");
        let start = Instant::now();
        while start.elapsed() < TIMEOUT {
            // The capture also includes our own frames and the host kernel's traffic.
            if let Ok(captured) = self.receiver.next()
                && captured[..6] == ROUTER_MAC
                && captured[6..12] == OUR_MAC
            {
                return captured.to_vec();
            }
        }
        panic!("nothing came out");
    }
}

fn plan(at: usize) -> Plan {
    let backend = at.min(4) as u32;
    let row = if at == 5 { vec![2, 3, 1] } else { vec![1, 2, 3] };
    World { backend, row, mtu: MTU as u16, ..World::default() }.plan()
}

/// Sends every client packet with every encapsulation, and validates the forwarder's output.
fn validate_all(wire: &Wire, start: &dyn Fn(Plan) -> Box<dyn Forwarder>) {
    let mut capture = Capture::on(wire);
    let forwarder = start(plan(0));
    forwarder.renew_lease(Duration::from_secs(600));
    let world = World { mtu: MTU as u16, ..World::default() };
    forwarder.set_next_hops(world.next_hops(wire.index()));
    let mut validated = 0;
    for (at, expected) in EXPECTED.into_iter().enumerate() {
        forwarder.install(plan(at)).expect("a plan");
        forwarder.set_next_hops(world.next_hops(wire.index()));
        for line in CLIENTS {
            // Use a separate flow for each encapsulation.
            let line = line.replace("40000>", &format!("{}>", 40_000 + at));
            let sent = frame(&line);
            let captured = capture.exchange(&sent);
            let sent = &sent[ETHERNET..];
            let verdict = validate(&captured, sent, expected);
            assert_eq!(verdict, Ok(()), "{line} by {expected:?}: {captured:02x?}");
            validated += 1;
            // Negative control: a flipped bit in any checked byte must make the validation fail.
            for place in 0..captured.len() {
                for bit in [0x01, 0x10, 0x80] {
                    let mut damaged = captured.clone();
                    damaged[place] ^= bit;
                    let refused = validate(&damaged, sent, expected).is_err();
                    assert!(
                        refused || is_unchecked(place, &captured, expected),
                        "{line} by {expected:?}: byte {place} is corrupted, but validation passes"
                    );
                }
            }
            assert!(validate(&captured[..captured.len() - 1], sent, expected).is_err(), "it is cut");
        }
    }
    assert_eq!(validated, EXPECTED.len() * CLIENTS.len());
}

/// Creates a `Wire`, and runs `body` on a thread in its host namespace.
fn on_host(body: impl FnOnce(&Wire) + Send + 'static) {
    let wire = Arc::new(Wire::new());
    let mut near = wire.host().netlink().expect("netlink");
    near.set_mtu(wire.index(), MTU).expect("MTU");
    let mut far = wire.far().netlink().expect("netlink");
    let index = far.link(INTERFACE).expect("eth0").index;
    far.set_mtu(index, MTU).expect("MTU");
    let _pass = wire.far().enter(|| attach_pass(index)).expect("enter").expect("a program at the far end");
    let thread = {
        let wire = Arc::clone(&wire);
        wire.clone().host().spawn_thread(move || body(&wire)).expect("a thread")
    };
    match thread.join() {
        Ok(entered) => entered.expect("the namespace is entered"),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

const LIMITS: TableLimits = TableLimits { flows: 4096, half_open: 4096, cached: 128 };

#[test]
fn rawsock_output_passes_independent_parsers() {
    on_host(|wire| {
        validate_all(wire, &|plan| {
            let config = phalanx_forwarder_rawsock::Config {
                limits: LIMITS,
                ring_bytes: 1 << 20,
                ..phalanx_forwarder_rawsock::Config::new(vec![INTERFACE.to_owned()], ip("10.0.0.1"))
            };
            Box::new(RawsockForwarder::start(&config, plan).expect("the forwarder starts"))
        });
    });
}

#[test]
fn xdp_output_passes_independent_parsers() {
    kernel_output_passes_independent_parsers(Hook::Xdp);
}

#[test]
fn tc_output_passes_independent_parsers() {
    kernel_output_passes_independent_parsers(Hook::Tc);
}

fn kernel_output_passes_independent_parsers(hook: Hook) {
    on_host(move |wire| {
        phalanx_linux::prepare_xdp_peer(INTERFACE).expect("offloads");
        validate_all(wire, &|plan| {
            let config = phalanx_forwarder_xdp::Config {
                hook,
                interfaces: vec![INTERFACE.to_owned()],
                limits: LIMITS,
                data_address: ip("10.0.0.1"),
                pins: None,
                object: None,
                asks_firewall: false,
            };
            Box::new(XdpForwarder::start(&config, plan).unwrap_or_else(|error| panic!("{error}")))
        });
    });
}
