//! Members learn what becomes of packets that they hand off.

use std::time::Duration;

use phalanx_flow::decide::Outcome;
use phalanx_flow::encap::parse_hand_off;
use phalanx_flow::{FlowEventKind, FlowState, Learner, MemberId};

use super::{
    ACK, FIN, FLOW, Harness, SYN, Start, World, begin, destination, frames, ip, key, one, record, take_events,
};

/// Sends a frame that is handed off; who then wants to learn.
#[track_caller]
fn learner(harness: &mut dyn Harness, line: &str) -> Learner {
    let (bytes, outer) = one(harness, line);
    assert_eq!(outer.key.destination_address(), ip("10.0.0.2"));
    let parsed = parse_hand_off(&bytes[..], usize::from(outer.payload_offset()), [frames::COOKIE; 2]);
    parsed.expect("a hand-off").0.learner()
}

pub(super) fn learns(start: &mut Start<'_>) {
    let mut harness = begin(start, &World { row: vec![2, 3, 4], learns: true, ..World::default() });
    let asked = learner(&mut *harness, ACK);
    assert!(asked.is_some() && asked.member == MemberId(1), "{asked:?}");
    assert_eq!(learner(&mut *harness, ACK), asked, "until it is answered");
    let lesson = record(key(FLOW), 1, FlowState::Established);
    harness.forwarder().learn(&[(lesson, asked.token ^ 2)]);
    assert_eq!(learner(&mut *harness, ACK), asked, "that was no answer to this");
    harness.forwarder().learn(&[(lesson, asked.token)]);
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.1.2"));
    assert_eq!(harness.forwarder().counters().outcome(Outcome::CacheHit), 1);
    // What was on its way when the tuple was used again says nothing of the next connection.
    for end in [SYN, FIN] {
        harness.forwarder().flush_cache();
        let asked = learner(&mut *harness, ACK);
        assert!(!learner(&mut *harness, end).is_some(), "{end}");
        harness.forwarder().learn(&[(lesson, asked.token)]);
        assert_eq!(destination(&mut *harness, ACK), ip("10.0.0.2"), "{end}");
    }
}

pub(super) fn teaches(start: &mut Start<'_>) {
    let mut harness = begin(start, &World::default());
    harness.forwarder().upsert(&[record(key(FLOW), 1, FlowState::Established)]);
    // The kernel's program writes an entry once in a tick of its clock.
    let tick = || std::thread::sleep(Duration::from_millis(30));
    tick();
    let from = |member| format!("ip4 10.0.0.{member}>10.0.0.1 handoff 6081 learner={member} {{{ACK}}}");
    assert_eq!(destination(&mut *harness, &from(2)), ip("10.0.1.2"));
    assert_eq!(take_events(harness.forwarder()), [], "it may be over soon");
    std::thread::sleep(Duration::from_millis(700));
    assert_eq!(destination(&mut *harness, &from(2)), ip("10.0.1.2"));
    let events = take_events(harness.forwarder());
    let [event] = &events[..] else { panic!("{events:?}") };
    assert_eq!(
        (event.kind, event.at_once, event.learner.member),
        (FlowEventKind::CacheFill, false, MemberId(2))
    );
    assert_eq!((event.learner.token, event.record.key), (frames::TOKEN, key(FLOW)));
    // A router spreads the flow's packets: the daemon hears that this is so.
    tick();
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.1.2"));
    std::thread::sleep(Duration::from_millis(700));
    assert_eq!(destination(&mut *harness, &from(2)), ip("10.0.1.2"));
    let events = take_events(harness.forwarder());
    assert!(
        matches!(&events[..], [event] if event.at_once && event.kind == FlowEventKind::CacheFill),
        "{events:?}"
    );
}
