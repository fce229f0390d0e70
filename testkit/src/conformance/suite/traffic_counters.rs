//! Traffic counters by service and backend.

use std::collections::HashMap;
use std::net::IpAddr;

use phalanx_flow::packet::{Link, parse};
use phalanx_forwarder::{Forwarder, Traffic, TrafficKey};

use super::{ACK, FIN, HANDED, Harness, SYN, Start, World, backends, begin, destination, frame, take_events};
use crate::conformance::frames::ip_packet;

/// Keyed by the VIP, the port and the backend's index.
type Counts = HashMap<(IpAddr, u16, usize), Traffic>;

fn counted(forwarder: &dyn Forwarder) -> Counts {
    let totals = forwarder.traffic();
    let counts = totals.iter().map(|(route, traffic)| {
        let backend = backends().iter().position(|id| *id == route.backend).expect("a backend");
        ((route.address, route.port, backend), *traffic)
    });
    counts.collect()
}

/// A forwarder, and the totals that it is expected to report.
struct Clients {
    harness: Box<dyn Harness>,
    sent: Counts,
}

impl Clients {
    /// Sends a packet that must reach `backend` and start `connections` new connections.
    fn send(&mut self, line: &str, backend: usize, connections: u64) {
        assert_eq!(destination(&mut *self.harness, line), backends()[backend].ip(), "{line}");
        self.add(line, backend, connections);
    }

    /// Like [`Self::send`], but the packet arrives in a hand-off from another member.
    fn hand_off(&mut self, line: &str, backend: usize, connections: u64) {
        let handed = format!("{HANDED} hops=4 {{{line}}}");
        assert_eq!(destination(&mut *self.harness, &handed), backends()[backend].ip(), "{line}");
        self.add(line, backend, connections);
    }

    fn add(&mut self, line: &str, backend: usize, connections: u64) {
        let packet = parse(&frame(line)[..], Link::Ethernet).expect("a packet");
        let port = u16::from_be_bytes(packet.key.destination_port);
        let to = (packet.key.destination_address(), port, backend);
        let bytes = ip_packet(line).len() as u64;
        *self.sent.entry(to).or_default() += Traffic { packets: 1, bytes, connections };
    }
}

/// Services that share backends are counted separately, on every path through the forwarder and across forwarding plan
/// changes.
pub(super) fn by_service_and_backend(start: &mut Start<'_>) {
    let world = World { backend: 1, ..World::default() };
    let mut clients = Clients { harness: begin(start, &world), sent: Counts::new() };
    let secure = |rest: &str| format!("ip4 10.9.0.1>192.0.2.1 tcp 40000>443 {rest}");
    clients.send(SYN, 1, 1);
    // A retransmitted SYN is not a new connection.
    clients.send(SYN, 1, 0);
    clients.send(&secure("S"), 1, 1);
    for length in [0, 1, 700, 3] {
        clients.send(ACK, 1, 0);
        clients.send(&secure(&format!("A len={length}")), 1, 0);
    }
    clients.send("ip6 2001:db8:9::1>2001:db8::1 tcp 40000>80 S", 1, 1);
    for connections in [1, 0, 0] {
        clients.send("ip4 10.9.0.1>192.0.2.1 udp 40000>53 len=30", 1, connections);
        clients.send("ip6 2001:db8:9::1>2001:db8::1 tcp 40000>80 A len=9", 1, 0);
    }
    clients.hand_off(&secure("A len=5"), 1, 0);
    // Both flows are unknown, but only the datagram counts as a new connection.
    clients.hand_off("ip4 10.9.0.4>192.0.2.1 udp 40000>53 len=4", 1, 1);
    clients.hand_off("ip4 10.9.0.4>192.0.2.1 tcp 40000>80 A len=4", 1, 0);
    assert_eq!(counted(clients.harness.forwarder()), clients.sent);
    // In this forwarding plan every service has another index, and new connections go to another backend.
    let mut other = World { backend: 2, ..world }.plan();
    other.services.reverse();
    clients.harness.forwarder().install(other.clone()).expect("a plan");
    clients.send(ACK, 1, 0);
    clients.send(&secure("A len=2"), 1, 0);
    clients.send("ip4 10.9.0.2>192.0.2.1 tcp 40000>443 S", 2, 1);
    clients.hand_off("ip4 10.9.0.3>192.0.2.1 tcp 40000>443 S", 2, 1);
    // A service keeps its totals while it is not in the forwarding plan.
    let mut without = other.clone();
    without.services.retain(|service| service.port != 443);
    clients.harness.forwarder().install(without).expect("a plan");
    clients.send(ACK, 1, 0);
    clients.harness.forwarder().install(other).expect("a plan");
    clients.send(&secure("A len=2"), 1, 0);
    clients.send(FIN, 1, 0);
    assert_eq!(counted(clients.harness.forwarder()), clients.sent);
}

/// The owner counts its choice of a backend, also when the SYN carries the record on to the backup (rule 6).
pub(super) fn choices(start: &mut Start<'_>) {
    let world = World { backend: 1, replicate_syn: true, ..World::default() };
    let mut harness = begin(start, &world);
    let counts = |harness: &dyn Harness| {
        take_events(harness.forwarder());
        let totals = harness.forwarder().traffic();
        let route =
            TrafficKey { address: [192, 0, 2, 1].into(), port: 80, protocol: 6, backend: backends()[1] };
        (totals.get(&route).connections, totals.choices(&route))
    };
    for line in [SYN, ACK, FIN] {
        harness.exchange(&[frame(line)], 1);
    }
    assert_eq!(counts(&*harness), (1, 1));
    // The tuple is reused.
    assert_ne!(destination(&mut *harness, SYN), backends()[1].ip());
    assert_eq!(counts(&*harness), (1, 2));
}
