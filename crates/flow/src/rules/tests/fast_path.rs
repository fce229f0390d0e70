//! Checks that the fast paths agree with the full decision.

use std::vec::Vec;

use super::*;
use crate::decide::{Hit, hit, new_flow};
use crate::packet::{Packet, test_packets};

/// Segments with every combination of flags, with and without payload, as well as datagrams and pings.
pub(super) fn packets() -> Vec<Packet> {
    let mut bytes = Vec::new();
    for family in [4, 6] {
        for flags in 0..=u8::MAX {
            bytes.push(test_packets::tcp(family, flags, b"data"));
            bytes.push(test_packets::tcp(family, flags, b""));
        }
        bytes.push(test_packets::udp(family, b"data"));
        bytes.push(test_packets::ping(family));
    }
    bytes.iter().filter_map(|bytes| parse(bytes.as_slice(), Link::Ip).ok()).collect()
}

/// Holders and other members, with and without a lease, during and outside a handover.
pub(super) fn worlds(flow: Option<FlowEntry>, failed: Option<BackendIndex>) -> Vec<World> {
    let mut worlds = Vec::new();
    for local in [OWNER, BACKUP, THIRD] {
        for leased in [true, false] {
            for previous in [None, Some([THIRD, OWNER, BACKUP])] {
                worlds.push(World { leased, previous, flow, failed, ..World::of(local) });
            }
        }
    }
    worlds
}

#[test]
fn hit_equals_the_full_decision() {
    let packets = packets();
    let mut hits = 0;
    for state in [FlowState::HalfOpen, FlowState::Established, FlowState::Closing, FlowState::Reset] {
        // A quarter of the idle timeout is 15 s, and a quarter of the linger time 1.5 s.
        for reported_ms in [0, 1_501, 15_000, 15_001].map(|ago_ms| low(NOW_MS - ago_ms)) {
            for idle_time_ms in [0, FRESH_MS - 1, FRESH_MS] {
                for (failed, flags) in
                    [(None, 0), (Some(RECORDED), 0), (None, FlowFlags::STALE), (None, FlowFlags::PROTECTED)]
                {
                    let flow = idle_for(idle_time_ms).map(|entry| FlowEntry {
                        state: state as u8,
                        last_reported_ms: reported_ms,
                        flags: FlowFlags(flags),
                        ..entry
                    });
                    for world in worlds(flow, failed) {
                        // The records of a member that is not an owner or backup are always stale.
                        if world.local == THIRD && flags != FlowFlags::STALE {
                            continue;
                        }
                        for packet in &packets {
                            let Some(found) = hit(packet, &world) else { continue };
                            hits += 1;
                            assert_equals_full_decision(packet, &world, found);
                        }
                    }
                }
            }
        }
    }
    assert!(hits > 1_000, "{hits}");
}

pub(super) fn assert_equals_full_decision(packet: &Packet, world: &World, found: Hit) {
    let decision = decide(packet, &Arrival::WIRE, world);
    let previous = world.flow.unwrap();
    let reported = if found.is_owner_report_due { low(NOW_MS) } else { previous.last_reported_ms };
    let mut seen = FlowEntry {
        last_seen_ms: NOW_MS,
        last_passed_ms: low(NOW_MS),
        last_reported_ms: reported,
        ..previous
    };
    if found.has_source {
        seen.position.note_client(packet);
    }
    assert_eq!((decision.has_source, decision.source), (found.has_source, found.source));
    let actual = (decision.verdict, decision.outcome, decision.action, decision.entry);
    let expected = (Verdict::Forward(found.backend), Outcome::Hit, Action::Update, seen);
    assert_eq!(actual, expected, "{world:?} {packet:?}");
    let side_effects = (decision.event, decision.erase_cache, decision.store_fragment_ports);
    assert_eq!(side_effects, (None, false, false), "{world:?} {packet:?}");
}

#[test]
fn established_data_is_a_hit_and_state_changes_are_not() {
    let world = World { flow: idle_for(FRESH_MS), ..World::of(OWNER) };
    let backend_of = |flags, world: &World| {
        let packet = parse(test_packets::tcp(4, flags, b"data").as_slice(), Link::Ip).unwrap();
        hit(&packet, world).map(|found| found.backend)
    };
    assert_eq!(backend_of(ACK, &world), Some(RECORDED));
    for flags in [tcp_flags::SYN, FIN, tcp_flags::RST] {
        assert_eq!(backend_of(flags, &world), None, "{flags}");
    }
    let half_open = idle_for(0).map(|entry| FlowEntry { state: FlowState::HalfOpen as u8, ..entry });
    assert_eq!(backend_of(ACK, &World { flow: half_open, ..world.clone() }), None);
    assert_eq!(backend_of(ACK, &World { failed: Some(RECORDED), ..world.clone() }), None);
    // An idle record is a hit only where replication keeps it up to date.
    assert_eq!(backend_of(ACK, &World { flow: stale(idle_for(FRESH_MS)), ..world.clone() }), None);
    assert_eq!(backend_of(ACK, &World { leased: false, ..world.clone() }), None);
    assert_eq!(backend_of(ACK, &World { leased: false, flow: idle_for(0), ..world }), Some(RECORDED));
    assert_eq!(backend_of(ACK, &World::of(OWNER)), None);
}

#[test]
fn new_flow_equals_the_full_decision() {
    let packets = packets();
    let (mut new, mut none) = (0, 0);
    for flow in [None, idle_for(0)] {
        for cached in [None, idle_for(0)] {
            for world in worlds(flow, None) {
                for suspect in [None, Some(OWNER), Some(BACKUP)] {
                    let world = World { suspect, cached, ..world.clone() };
                    for packet in &packets {
                        let Some(found) = new_flow(packet, &world) else {
                            none += 1;
                            continue;
                        };
                        new += 1;
                        let decision = decide(packet, &Arrival::WIRE, &world);
                        let expected = Decision {
                            verdict: Verdict::Forward(found.entry.backend),
                            outcome: Outcome::New,
                            has_source: false,
                            source: 0,
                            key: packet.key,
                            hash: found.hash,
                            slot: found.slot,
                            service: decision.service,
                            action: Action::Insert,
                            entry: found.entry,
                            event: Some(FlowEventKind::New),
                            urgent: found.urgent,
                            erase_cache: true,
                            store_fragment_ports: false,
                        };
                        assert_eq!(decision, expected, "{packet:?}");
                    }
                }
            }
        }
    }
    assert!(new > 100 && none > new, "{new} and {none}");
}

#[test]
fn only_an_unknown_syn_at_the_owner_is_a_new_flow() {
    let new = |flags, world: &World| {
        new_flow(&parse(test_packets::tcp(4, flags, b"").as_slice(), Link::Ip).unwrap(), world).is_some()
    };
    assert!(new(tcp_flags::SYN, &World::of(OWNER)));
    assert!(!new(tcp_flags::SYN | tcp_flags::ACK, &World::of(OWNER)));
    assert!(!new(tcp_flags::ACK, &World::of(OWNER)));
    assert!(!new(tcp_flags::SYN, &World { flow: idle_for(0), ..World::of(OWNER) }));
    // The backup leaves a SYN to the full decision, even while the owner is suspected.
    for suspect in [None, Some(OWNER)] {
        assert!(!new(tcp_flags::SYN, &World { suspect, ..World::of(BACKUP) }));
    }
}
