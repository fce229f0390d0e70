//! The short ways, beside the whole decision.

use std::vec::Vec;

use super::*;
use crate::decide::{Hit, hit, new_flow};
use crate::packet::{Packet, samples};

/// Segments of all flags, with and without payload, and datagrams.
fn packets() -> Vec<Packet> {
    let mut bytes = Vec::new();
    for family in [4, 6] {
        for flags in 0..=u8::MAX {
            bytes.push(samples::tcp(family, flags, b"data"));
            bytes.push(samples::tcp(family, flags, b""));
        }
        bytes.push(samples::udp(family, b"data"));
        bytes.push(samples::ping(family));
    }
    bytes.iter().filter_map(|bytes| parse(bytes.as_slice(), Link::Ip).ok()).collect()
}

/// Members that hold a flow and that do not, with and without a lease, in a change and out of one.
fn worlds(flow: Option<FlowEntry>, failed: Option<BackendIndex>) -> Vec<World> {
    let mut worlds = Vec::new();
    for local in [OWNER, BACKUP, THIRD] {
        for leased in [true, false] {
            for before in [None, Some([THIRD, OWNER, BACKUP])] {
                worlds.push(World { leased, before, flow, failed, ..World::of(local) });
            }
        }
    }
    worlds
}

#[test]
fn what_is_a_hit_the_whole_decision_says_too_with_nothing_besides() {
    let packets = packets();
    let mut hits = 0;
    for state in [FlowState::HalfOpen, FlowState::Established, FlowState::Closing, FlowState::Reset] {
        // A quarter of the idle timeout is 15 s, of the linger 1.5 s.
        for reported_ms in [0, 1_501, 15_000, 15_001].map(|ago_ms| low(NOW_MS - ago_ms)) {
            for idle_time_ms in [0, FRESH_MS - 1, FRESH_MS] {
                for (failed, flags) in
                    [(None, 0), (Some(RECORDED), 0), (None, FlowFlags::STALE), (None, FlowFlags::PROTECTED)]
                {
                    let flow = silent(idle_time_ms).map(|entry| FlowEntry {
                        state: state as u8,
                        last_reported_ms: reported_ms,
                        flags: FlowFlags(flags),
                        ..entry
                    });
                    for world in worlds(flow, failed) {
                        // Who holds nothing has its entries marked.
                        if world.local == THIRD && flags != FlowFlags::STALE {
                            continue;
                        }
                        for packet in &packets {
                            let Some(found) = hit(packet, &world) else { continue };
                            hits += 1;
                            is_the_whole_decision(packet, &world, found);
                        }
                    }
                }
            }
        }
    }
    assert!(hits > 1_000, "{hits}");
}

fn is_the_whole_decision(packet: &Packet, world: &World, found: Hit) {
    let decision = decide(packet, &Arrival::WIRE, world);
    let before = world.flow.unwrap();
    let reported = if found.is_known_to_owner { low(NOW_MS) } else { before.last_reported_ms };
    let seen =
        FlowEntry { last_seen_ms: NOW_MS, last_passed_ms: low(NOW_MS), last_reported_ms: reported, ..before };
    let told = (decision.verdict, decision.outcome, decision.action, decision.entry);
    let expected = (Verdict::Forward(found.backend), Outcome::Hit, Action::Update, seen);
    assert_eq!(told, expected, "{world:?} {packet:?}");
    let besides = (decision.event, decision.erase_cache, decision.learn_fragment);
    assert_eq!(besides, (None, false, false), "{world:?} {packet:?}");
}

#[test]
fn data_of_an_established_connection_is_a_hit_and_whatever_changes_it_is_none() {
    let world = World { flow: silent(FRESH_MS), ..World::of(OWNER) };
    let backend_of = |flags, world: &World| {
        let packet = parse(samples::tcp(4, flags, b"data").as_slice(), Link::Ip).unwrap();
        hit(&packet, world).map(|found| found.backend)
    };
    assert_eq!(backend_of(ACK, &world), Some(RECORDED));
    for flags in [tcp_flags::SYN, FIN, tcp_flags::RST] {
        assert_eq!(backend_of(flags, &world), None, "{flags}");
    }
    let half_open = silent(0).map(|entry| FlowEntry { state: FlowState::HalfOpen as u8, ..entry });
    assert_eq!(backend_of(ACK, &World { flow: half_open, ..world.clone() }), None);
    assert_eq!(backend_of(ACK, &World { failed: Some(RECORDED), ..world.clone() }), None);
    // After a silence only who is told what becomes of it.
    assert_eq!(backend_of(ACK, &World { flow: former(silent(FRESH_MS)), ..world.clone() }), None);
    assert_eq!(backend_of(ACK, &World { leased: false, ..world.clone() }), None);
    assert_eq!(backend_of(ACK, &World { leased: false, flow: silent(0), ..world }), Some(RECORDED));
    assert_eq!(backend_of(ACK, &World::of(OWNER)), None);
}

#[test]
fn what_is_a_new_flow_the_whole_decision_says_too_with_nothing_besides() {
    let packets = packets();
    let (mut new, mut none) = (0, 0);
    for flow in [None, silent(0)] {
        for cached in [None, silent(0)] {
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
                            key: packet.key,
                            hash: found.hash,
                            service: decision.service,
                            action: Action::Insert,
                            entry: found.entry,
                            event: Some(FlowEventKind::New),
                            at_once: found.at_once,
                            erase_cache: true,
                            learn_fragment: false,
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
fn a_syn_of_the_owners_is_a_new_flow_and_one_that_is_known_or_anothers_is_none() {
    let new = |flags, world: &World| {
        new_flow(&parse(samples::tcp(4, flags, b"").as_slice(), Link::Ip).unwrap(), world).is_some()
    };
    assert!(new(tcp_flags::SYN, &World::of(OWNER)));
    assert!(!new(tcp_flags::SYN | tcp_flags::ACK, &World::of(OWNER)));
    assert!(!new(tcp_flags::ACK, &World::of(OWNER)));
    assert!(!new(tcp_flags::SYN, &World { flow: silent(0), ..World::of(OWNER) }));
    // Not even where the owner is suspected, which is for the whole decision.
    for suspect in [None, Some(OWNER)] {
        assert!(!new(tcp_flags::SYN, &World { suspect, ..World::of(BACKUP) }));
    }
}
