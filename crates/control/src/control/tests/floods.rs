//! What a flood costs: packets of as many flows as there are packets, none of which anybody knows.

use phalanx_forwarder::memory::Output;
use phalanx_forwarder::{NextHop, NextHops};

use super::*;

/// What the packets of a flood are, without the client's port.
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

/// The last bytes of the MAC addresses of members are their ids; of backends, this.
const BACKENDS: u8 = 255;

impl Site {
    /// Members that serve TCP and UDP, and know the ways to each other.
    fn serving(ids: &[u32]) -> Self {
        let mut site = Self::new(ids);
        let udp = Service { protocol: phalanx_flow::key::UDP, ..service() };
        for (control, forwarder) in site.members.values_mut() {
            control.set_services(&[service(), udp.clone()]);
            control.set_usable(
                site.now,
                &[
                    vec![RankedBackend { id: backend(), weight: 1 }],
                    vec![RankedBackend { id: backend(), weight: 1 }],
                ],
            );
            forwarder.renew_lease(Duration::from_secs(3600));
        }
        site
    }

    fn show_ways(&self) {
        let hop = |to: u8| {
            let destination_mac = [2, 0, 0, 0, 0, to];
            Some(NextHop { interface: 1, source_mac: [2; 6], destination_mac, mtu: 1600 })
        };
        for (control, forwarder) in self.members.values() {
            let plan = control.planner().plan();
            let members = plan.members.iter().map(|member| hop(member.id.0 as u8)).collect();
            let backends = plan.backends.iter().map(|_| hop(BACKENDS)).collect();
            forwarder.set_next_hops(NextHops { members, backends, sources: Vec::new() });
        }
    }

    /// A packet comes to `member` and goes on from there: how often it was handed off, and whether it came to a backend.
    fn carry(&self, member: u32, packet: Vec<u8>) -> (usize, bool) {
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

    /// What members have told each other of flows.
    fn told(&self) -> u64 {
        self.members.values().map(|(control, _)| control.replicator().counters().items_sent).sum()
    }
}

/// What 80,000 packets in one second cost, or so many slower: hand-offs, and what members told each other of their flows.
fn cost(kind: Kind, is_young: bool, seconds: u32) -> (usize, u64) {
    const PACKETS: u32 = 80_000;
    let mut site = Site::serving(&[1, 2, 3]);
    site.see(&[1, 2], &[], 1, None);
    site.pass(LINGER + 4 * TICK);
    site.see(&[1, 2], &[3], 1, Some(2));
    site.see(&[1, 2, 3], &[], 2, None);
    if !is_young {
        site.pass(LINGER + 20 * TICK);
    }
    site.show_ways();
    let before = site.told();
    let (mut hand_offs, mut arrived) = (0, 0);
    for n in 0..PACKETS {
        let (handed, came) = site.carry(1 + n % 3, kind.packet(n));
        hand_offs += handed;
        arrived += u32::from(came);
        if n % (PACKETS / seconds) == 0 {
            site.pass(2 * TICK);
        }
    }
    site.pass(2 * TICK);
    // While rows change hands others may know more of a segment's connection, and its client sends it again.
    let may_be_dropped = kind == Kind::Acknowledgement && is_young;
    assert!(arrived == PACKETS || may_be_dropped, "{kind:?}: {arrived}");
    (hand_offs, site.told() - before)
}

/// Each member tells of 4,096 such flows a second at the most, to two others.
const MOST_TOLD: u64 = 3 * 2 * 4_096;

#[test]
fn a_flood_is_not_replicated_flow_by_flow_however_young_the_members_are() {
    for (kind, is_young) in
        [(Kind::Datagram, true), (Kind::Acknowledgement, true), (Kind::Acknowledgement, false)]
    {
        let (_, told) = cost(kind, is_young, 1);
        assert!(told <= 2 * MOST_TOLD, "{kind:?}, young: {is_young}: {told}");
    }
    // The twin: as many flows that come in the course of time are told of.
    let (_, told) = cost(Kind::Acknowledgement, false, 10);
    assert!(told >= 80_000, "{told}");
}

#[test]
fn packets_that_begin_flows_are_told_to_nobody_at_rest() {
    for kind in [Kind::Datagram, Kind::Syn] {
        let (hand_offs, told) = cost(kind, false, 1);
        assert_eq!(told, 0, "{kind:?}");
        assert!(hand_offs < 80_000, "only to their owners: {hand_offs}");
    }
}
