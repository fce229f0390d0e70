//! Tests of the cost of a flood, in which every packet belongs to a different unknown flow.

use phalanx_forwarder::{NextHop, NextHops};
use phalanx_testkit::in_memory::Output;

use super::*;

/// The packet type of a flood.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Datagram,
    Syn,
    Acknowledgement,
}

impl Kind {
    fn packet(self, n: u32) -> Vec<u8> {
        let (host, port) = (n >> 15, 1024 + (n & 0x7fff));
        let what = match self {
            Self::Datagram => format!("udp {port}>80 len=4"),
            Self::Syn => format!("tcp {port}>80 S"),
            Self::Acknowledgement => format!("tcp {port}>80 A"),
        };
        frame(&format!("ip4 198.51.100.{}>192.0.2.1 {what}", 9 + host))
    }
}

/// The last byte of the backends' MAC address. For a member, that byte is its id.
const BACKENDS: u8 = 255;

impl Cluster {
    /// Creates members that serve TCP and UDP and have a lease.
    fn serving(ids: &[u32]) -> Self {
        Self::new(ids).with_services()
    }

    pub(super) fn with_services(self) -> Self {
        let mut cluster = self;
        let udp = Service {
            settings: ServiceSettings { protocol: phalanx_flow::key::UDP, ..service().settings },
            ..service()
        };
        for (control, forwarder) in cluster.members.values_mut() {
            control.set_services(&[service(), udp.clone()]);
            control.set_usable(
                cluster.now,
                &[
                    vec![RankedBackend { id: backend(), weight: 1 }],
                    vec![RankedBackend { id: backend(), weight: 1 }],
                ],
            );
            forwarder.renew_lease(Duration::from_secs(3600));
        }
        cluster
    }

    pub(super) fn set_next_hops(&self) {
        let hop = |to: u8| {
            let destination_mac = [2, 0, 0, 0, 0, to];
            Some(NextHop { interface: 1, source_mac: [2; 6], destination_mac, mtu: 1600, group: 0 })
        };
        for (control, forwarder) in self.members.values() {
            let plan = control.planner().plan();
            let members = plan.members.iter().map(|member| hop(member.id.0 as u8)).collect();
            let backends = plan.backends.iter().map(|_| hop(BACKENDS)).collect();
            forwarder.set_next_hops(NextHops { members, backends, ..NextHops::default() });
        }
    }

    /// Injects a packet at `member` and follows it. Returns the number of hand-offs, and whether it reached a backend.
    pub(super) fn carry(&self, member: u32, packet: Vec<u8>) -> (usize, bool) {
        let (mut at, mut packet, mut hand_offs) = (member, packet, 0);
        loop {
            let outputs = self.forwarder(at).inject(&packet, Link::Ethernet, 1);
            let [Output::Frame { bytes, .. }] = &outputs[..] else { return (hand_offs, false) };
            if bytes[5] == BACKENDS {
                return (hand_offs, true);
            }
            at = u32::from(bytes[5]);
            packet.clone_from(bytes);
            hand_offs += 1;
        }
    }

    /// The number of replication items that all members have sent.
    pub(super) fn items_sent(&self) -> u64 {
        self.members.values().map(|(control, _)| control.replicator().counters().items_sent).sum()
    }
}

/// Sends 80,000 packets over `seconds`, during a handover if `in_handover`. Returns the number of hand-offs and of
/// replication items.
fn cost(kind: Kind, in_handover: bool, seconds: u32) -> (usize, u64) {
    const PACKETS: u32 = 80_000;
    let mut cluster = Cluster::serving(&[1, 2, 3]);
    cluster.see(&[1, 2], &[], 1, None);
    cluster.pass(LINGER + 4 * TICK);
    cluster.see(&[1, 2], &[3], 1, Some(2));
    cluster.see(&[1, 2, 3], &[], 2, None);
    if !in_handover {
        cluster.pass(LINGER + 20 * TICK);
    }
    cluster.set_next_hops();
    let before = cluster.items_sent();
    let (mut hand_offs, mut arrived) = (0, 0);
    for n in 0..PACKETS {
        let (handed, came) = cluster.carry(1 + n % 3, kind.packet(n));
        hand_offs += handed;
        arrived += u32::from(came);
        if n % (PACKETS / seconds) == 0 {
            cluster.pass(2 * TICK);
        }
    }
    cluster.pass(2 * TICK);
    // During a handover a segment may be dropped, because another member may know its connection. The client
    // retransmits it.
    let may_be_dropped = kind == Kind::Acknowledgement && in_handover;
    assert!(arrived == PACKETS || may_be_dropped, "{kind:?}: {arrived}");
    (hand_offs, cluster.items_sent() - before)
}

/// Each of three members replicates at most 4,096 first packets per second, to two peers.
const MAX_ITEMS_SENT: u64 = 3 * 2 * 4_096;

#[test]
fn flood_replication_is_rate_limited_even_during_a_handover() {
    for (kind, in_handover) in
        [(Kind::Datagram, true), (Kind::Acknowledgement, true), (Kind::Acknowledgement, false)]
    {
        let (_, items_sent) = cost(kind, in_handover, 1);
        assert!(items_sent <= 2 * MAX_ITEMS_SENT, "{kind:?}, in handover: {in_handover}: {items_sent}");
    }
    // Negative control: the same flows are replicated if they arrive more slowly.
    let (_, items_sent) = cost(Kind::Acknowledgement, false, 10);
    assert!(items_sent >= 80_000, "{items_sent}");
}

#[test]
fn first_packets_are_not_replicated_in_steady_state() {
    for kind in [Kind::Datagram, Kind::Syn] {
        let (hand_offs, items_sent) = cost(kind, false, 1);
        assert_eq!(items_sent, 0, "{kind:?}");
        assert!(hand_offs < 80_000, "only to their owners: {hand_offs}");
    }
}

#[test]
fn connections_opened_during_a_syn_flood_become_protected() {
    const CONNECTIONS: u16 = 50;
    // A simultaneous flood of ACKs uses up the limits on asking the backup and on replicating first packets.
    for stray_acks in [0, 150_000] {
        let mut cluster = Cluster::serving(&[1, 2, 3]);
        cluster.see(&[1, 2, 3], &[], 1, None);
        cluster.pass(LINGER + 20 * TICK);
        cluster.set_next_hops();
        cluster.members.values().for_each(|(_, forwarder)| forwarder.set_syn_flood_rate(100));
        for (kind, numbers) in [(Kind::Syn, 0..3_000), (Kind::Acknowledgement, 3_000..3_000 + stray_acks)] {
            numbers.for_each(|n| assert!(cluster.carry(1 + n % 3, kind.packet(n)).1));
        }
        let asked = |cluster: &Cluster| -> u64 {
            (1..=3).map(|id| cluster.forwarder(id).counters().outcome(Outcome::Asked)).sum()
        };
        let asked_before = asked(&cluster);
        for n in 0..CONNECTIONS {
            let arrives = |flags: &str| {
                let packet = frame(&format!("ip4 198.51.100.7>192.0.2.1 tcp {}>80 {flags}", 1024 + n));
                cluster.carry(1 + u32::from(n) % 3, packet).1
            };
            assert!(arrives("S"));
            assert!((1..=3).all(|id| cluster.forwarder(id).get(&key(n)).is_none()), "the SYN has a record");
            assert!(arrives("A") && arrives("A len=10"));
        }
        assert_eq!(asked(&cluster) == asked_before, stray_acks != 0, "whether the limit was reached");
        cluster.pass(60 * TICK);
        for n in 0..CONNECTIONS {
            for holder in cluster.holders(n) {
                let state = cluster.forwarder(holder).get(&key(n)).map(|record| record.state);
                assert_eq!(
                    state,
                    Some(FlowState::Established),
                    "{stray_acks} ACKs, flow {n}, member {holder}"
                );
            }
        }
    }
}
