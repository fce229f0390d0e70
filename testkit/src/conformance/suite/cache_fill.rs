//! Cache fill (rule 7): a member that hands off a flow's packets receives the flow's record.

use std::time::Duration;

use phalanx_flow::decide::Outcome;
use phalanx_flow::encap::parse_hand_off;
use phalanx_flow::{FlowEventKind, FlowState, MemberId, Requester};

use super::{
    ACK, FIN, FLOW, Harness, SYN, Start, World, begin, destination, frames, ip, key, one, record, take_events,
};

/// Sends a frame that is handed off, and returns the member and token that request the cache fill.
#[track_caller]
fn requester(harness: &mut dyn Harness, line: &str) -> Requester {
    let (bytes, outer) = one(harness, line);
    assert_eq!(outer.key.destination_address(), ip("10.0.0.2"));
    let parsed = parse_hand_off(&bytes[..], usize::from(outer.payload_offset()), [frames::COOKIE; 2]);
    parsed.expect("a hand-off").0.requester()
}

pub(super) fn accepts_matching_fill(start: &mut Start<'_>) {
    let mut harness = begin(start, &World { row: vec![2, 3, 4], uses_cache_fill: true, ..World::default() });
    let request = requester(&mut *harness, ACK);
    assert!(request.is_some() && request.member == MemberId(1), "{request:?}");
    assert_eq!(requester(&mut *harness, ACK), request, "the token stays the same until the fill arrives");
    let fill = record(key(FLOW), 1, FlowState::Established);
    harness.forwarder().fill_cache(&[(fill, request.token ^ 2)]);
    assert_eq!(requester(&mut *harness, ACK), request, "a fill with another token is ignored");
    harness.forwarder().fill_cache(&[(fill, request.token)]);
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.1.2"));
    assert_eq!(harness.forwarder().counters().outcome(Outcome::CacheHit), 1);
    // A cache fill that was in flight when the tuple was reused must not apply to the next connection.
    for end in [SYN, FIN] {
        harness.forwarder().flush_cache();
        let request = requester(&mut *harness, ACK);
        assert!(!requester(&mut *harness, end).is_some(), "{end}");
        harness.forwarder().fill_cache(&[(fill, request.token)]);
        assert_eq!(destination(&mut *harness, ACK), ip("10.0.0.2"), "{end}");
    }
}

pub(super) fn holder_sends_fill(start: &mut Start<'_>) {
    let mut harness = begin(start, &World::default());
    harness.forwarder().upsert(&[record(key(FLOW), 1, FlowState::Established)]);
    // The XDP program writes an entry at most once per tick of its clock.
    let tick = || std::thread::sleep(Duration::from_millis(30));
    tick();
    let from = |member| format!("ip4 10.0.0.{member}>10.0.0.1 handoff 6081 requester={member} {{{ACK}}}");
    assert_eq!(destination(&mut *harness, &from(2)), ip("10.0.1.2"));
    assert_eq!(take_events(harness.forwarder()), [], "a short flow is not worth a cache fill");
    std::thread::sleep(Duration::from_millis(700));
    assert_eq!(destination(&mut *harness, &from(2)), ip("10.0.1.2"));
    let events = take_events(harness.forwarder());
    let [event] = &events[..] else { panic!("{events:?}") };
    assert_eq!(
        (event.kind, event.urgent, event.requester.member),
        (FlowEventKind::CacheFill, false, MemberId(2))
    );
    assert_eq!((event.requester.token, event.record.key), (frames::TOKEN, key(FLOW)));
    // The flow now arrives by two paths, as when a router sprays its packets. The event reports that with `urgent`.
    tick();
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.1.2"));
    std::thread::sleep(Duration::from_millis(700));
    assert_eq!(destination(&mut *harness, &from(2)), ip("10.0.1.2"));
    let events = take_events(harness.forwarder());
    assert!(
        matches!(&events[..], [event] if event.urgent && event.kind == FlowEventKind::CacheFill),
        "{events:?}"
    );
}
