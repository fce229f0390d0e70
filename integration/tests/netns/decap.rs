//! Tests the decapsulator with hand-built packets in private namespaces.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use etherparse::PacketBuilder;
use phalanx_integration::builder::{MTU, add_address, cable};
use phalanx_integration::{KillOnDrop, start_decapsulator};
use phalanx_lab::netns::Netns;
use phalanx_linux::{Address, Route};
use socket2::{Domain, Protocol, Socket, Type};

const GUE_PORT: u16 = 6080;
const CONGESTION_EXPERIENCED: u32 = 3;
const NOBODY: &str = "192.0.2.9:9000";

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

/// Creates a sender (10.0.0.1) and a backend (10.0.0.2). The backend has the VIPs on loopback and runs a decapsulator.
fn pair(kind: &str) -> (Netns, Netns, KillOnDrop) {
    let sender = Netns::new("sender").expect("these tests need root");
    let backend = Netns::new("backend").expect("backend");
    for netns in [&sender, &backend] {
        netns
            .sysctl(&[
                ("net/ipv4/conf/all/rp_filter", "1"),
                ("net/ipv4/conf/default/rp_filter", "1"),
                ("net/ipv6/conf/default/accept_dad", "0"),
            ])
            .expect("sysctl");
    }
    cable((&sender, "eth0"), (&backend, "eth0"), MTU);
    for (netns, v4, v6) in [(&sender, "10.0.0.1", "fd00::1"), (&backend, "10.0.0.2", "fd00::2")] {
        add_address((netns, "eth0"), ip(v4));
        add_address((netns, "eth0"), ip(v6));
    }
    let mut netlink = backend.netlink().expect("netlink");
    let loopback = netlink.link("lo").expect("lo").index;
    netlink.add_address(&Address { index: loopback, address: ip("192.0.2.1"), prefix: 32 }).expect("v4");
    netlink.add_address(&Address { index: loopback, address: ip("2001:db8::1"), prefix: 128 }).expect("v6");
    let decapsulator = start_decapsulator(&backend, kind, GUE_PORT);
    // The decapsulator has made its reverse path filter loose, which needs a route to the client.
    let uplink = netlink.link("eth0").expect("eth0").index;
    netlink.add_route(&Route::default_via(uplink, ip("10.0.0.1"))).expect("a default route");
    (sender, backend, decapsulator)
}

/// A datagram from a client to `destination`.
fn inner(destination: SocketAddr, payload: &[u8]) -> Vec<u8> {
    let mut packet = Vec::new();
    match destination.ip() {
        IpAddr::V4(v4) => PacketBuilder::ipv4([198, 18, 0, 2], v4.octets(), 60)
            .udp(1234, destination.port())
            .write(&mut packet, payload)
            .expect("packet"),
        IpAddr::V6(v6) => PacketBuilder::ipv6(ip6("fd00:9::2"), v6.octets(), 60)
            .udp(1234, destination.port())
            .write(&mut packet, payload)
            .expect("packet"),
    }
    packet
}

fn ip6(text: &str) -> [u8; 16] {
    match ip(text) {
        IpAddr::V6(v6) => v6.octets(),
        IpAddr::V4(_) => panic!("an IPv6 address"),
    }
}

#[test]
fn every_tunnel_delivers_to_the_vip() {
    for kind in ["tun", "veth"] {
        let (sender, backend, _decapsulator) = pair(kind);
        for (service, number) in [("192.0.2.1:80", 4), ("[2001:db8::1]:80", 41)] {
            let service: SocketAddr = service.parse().expect("an address");
            let server: UdpSocket = backend.enter(|| UdpSocket::bind(service)).expect("enter").expect("bind");
            server.set_read_timeout(Some(Duration::from_secs(2))).expect("timeout");
            for outer in ["10.0.0.2", "fd00::2"] {
                let outer = ip(outer);
                let domain = if outer.is_ipv4() { Domain::IPV4 } else { Domain::IPV6 };
                let raw = Some(Protocol::from(number));
                let sockets = [
                    ("ip in ip", sender.enter(|| Socket::new(domain, Type::RAW, raw)), 0),
                    ("gue", sender.enter(|| Socket::new(domain, Type::DGRAM, None)), GUE_PORT),
                ];
                for (method, socket, port) in sockets {
                    let socket = socket.expect("enter").expect("socket");
                    let label = format!("{kind:?} {method} {service} in {outer}");
                    let target = SocketAddr::new(outer, port).into();
                    // Negative controls: garbage and packets for another address must not be delivered.
                    socket.send_to(&[0xff; 100], &target).expect(&label);
                    socket.send_to(&inner(NOBODY.parse().expect("nobody"), b"no"), &target).expect(&label);
                    // A congestion mark must not be erased, so a packet that cannot carry it is dropped (RFC 6040 §4.2).
                    let mark = |ecn| {
                        if outer.is_ipv4() { socket.set_tos_v4(ecn) } else { socket.set_tclass_v6(ecn) }
                    };
                    mark(CONGESTION_EXPERIENCED).expect(&label);
                    socket.send_to(&inner(service, b"not ECN-capable"), &target).expect(&label);
                    mark(0).expect(&label);
                    socket.send_to(&inner(service, label.as_bytes()), &target).expect(&label);
                    let mut buffer = [0; 200];
                    let (length, from) = server.recv_from(&mut buffer).expect(&label);
                    assert_eq!(&buffer[..length], label.as_bytes());
                    assert_eq!(from.port(), 1234, "{label}");
                }
            }
            server.set_nonblocking(true).expect("nonblocking");
            let more = server.recv_from(&mut [0; 10]).expect_err("nothing else arrived");
            assert_eq!(more.kind(), ErrorKind::WouldBlock);
        }
    }
}
