//! Young flows, which a forwarder keeps to itself.

use std::time::Duration;

use phalanx_flow::{FlowEventKind, FlowFlags, FlowKey, FlowState};
use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder::{FlowVersion, Forwarder};

use super::{ACK, FIN, FLOW, HANDED, SYN, begin, destination, record, take_events};
use crate::conformance::frames::frame;
use crate::conformance::world::{World, ip, key};
use crate::conformance::{Harness, Start};

/// No flow reaches this age in a test.
const LONG: Duration = Duration::from_secs(3_600);

fn begin_young(start: &mut Start<'_>) -> Box<dyn Harness> {
    let harness = begin(start, &World { backend: 1, ..World::default() });
    harness.forwarder().set_replicate_after(LONG);
    harness
}

/// Sends segments that must all reach the hashed backend.
#[track_caller]
fn send(harness: &mut dyn Harness, lines: &[&str]) {
    for line in lines {
        assert_eq!(destination(harness, line), ip("10.0.1.2"), "{line}");
    }
}

/// Returns the kind of each event, the flow's state, and whether the flow is young.
fn events(harness: &dyn Harness) -> Vec<(FlowEventKind, FlowState, bool)> {
    let events = take_events(harness.forwarder()).into_iter();
    events.map(|event| (event.kind, event.record.state, event.record.flags.has(FlowFlags::YOUNG))).collect()
}

fn version(forwarder: &dyn Forwarder, flow: FlowKey) -> FlowVersion {
    let record = forwarder.get(&flow).expect("a record");
    (flow, record.created_at, record.update)
}

pub(super) fn only_the_handshake_is_reported(start: &mut Start<'_>) {
    let mut harness = begin_young(start);
    // The second connection reuses the tuple, and its SYN need not visit the backup.
    for _ in 0..2 {
        let handed_off = format!("{HANDED} {{{FIN}}}");
        send(&mut *harness, &[SYN, ACK, ACK, ACK, &handed_off, "ip4 10.9.0.1>192.0.2.1 tcp 40000>80 A"]);
        assert_eq!(events(&*harness), [(FlowEventKind::Changed, FlowState::Established, true)]);
        // A reuse within one tick would get a creation time in the future, and not be young.
        std::thread::sleep(Duration::from_millis(20));
    }
    let forwarder = harness.forwarder();
    let states: Vec<_> = forwarder.young().iter().map(|record| (record.key, record.state)).collect();
    assert_eq!(states, [(key(FLOW), FlowState::Closing)]);
    let counters = forwarder.counters();
    assert_eq!((counters.flows, counters.half_open, forwarder.half_open().len()), (1, 0, 0));
}

pub(super) fn release_covers_one_version(start: &mut Start<'_>) {
    let mut harness = begin_young(start);
    send(&mut *harness, &[SYN, ACK, FIN]);
    let ended = version(harness.forwarder(), key(FLOW));
    assert_eq!(harness.forwarder().release_young(&[(ended.0, ended.1, 1), (ended.0, 1, ended.2)]), 0);
    events(&*harness);
    assert_eq!(harness.forwarder().release_young(&[ended, ended]), 1);
    assert_eq!(events(&*harness), [(FlowEventKind::Released, FlowState::Closing, false)]);

    let [syn, ack, fin] = [SYN, ACK, FIN].map(|line| line.replace("40000", "40001"));
    send(&mut *harness, &[&syn, &ack]);
    events(&*harness);
    let open = version(harness.forwarder(), key("tcp 10.9.0.1 40001 192.0.2.1 80"));
    assert_eq!(harness.forwarder().release_young(&[open]), 1);
    send(&mut *harness, &[&ack, &fin]);
    assert_eq!(
        events(&*harness),
        [
            (FlowEventKind::Released, FlowState::Established, false),
            (FlowEventKind::Changed, FlowState::Closing, false)
        ]
    );
    assert_eq!((harness.forwarder().young().len(), harness.forwarder().counters().flows), (0, 2));
}

pub(super) fn late_packets_release_an_ended_flow(start: &mut Start<'_>) {
    // Data after the FIN, and the ACK of a slow reply once the flow is too old.
    for (age, line, state) in [
        (LONG, ACK, FlowState::Established),
        (Duration::ZERO, "ip4 10.9.0.1>192.0.2.1 tcp 40000>80 A", FlowState::Closing),
    ] {
        let mut harness = begin_young(start);
        send(&mut *harness, &[SYN, ACK, FIN]);
        events(&*harness);
        harness.forwarder().set_replicate_after(age);
        send(&mut *harness, &[line, line]);
        assert_eq!(events(&*harness), [(FlowEventKind::Released, state, false)]);
        assert!(harness.forwarder().young().is_empty());
    }
}

pub(super) fn unrecoverable_flows_are_not_young(start: &mut Start<'_>) {
    let world = World { backend: 1, ..World::default() };
    let mut harness = begin_young(start);
    let worlds = [
        ("negative control", world.clone()),
        ("remapped", World { remapped: true, ..world.clone() }),
        ("replicated at the SYN", World { replicate_syn: true, ..world.clone() }),
        ("earlier backends", World { earlier: Some(2), ..world.clone() }),
        ("other backends", World { backend: 2, ..world.clone() }),
        ("another owner", World { row: vec![2, 1], ..world.clone() }),
    ];
    for ((name, at_ack), port) in worlds.into_iter().zip(1_000..) {
        let [syn, ack] = [SYN, ACK].map(|line| line.replace("40000", &port.to_string()));
        harness.forwarder().install(world.plan()).expect("a plan");
        send(&mut *harness, &[&syn]);
        harness.forwarder().install(at_ack.plan()).expect("a plan");
        send(&mut *harness, &[&ack]);
        let is_young = name == "negative control";
        assert_eq!(events(&*harness), [(FlowEventKind::Changed, FlowState::Established, is_young)], "{name}");
    }
}

pub(super) fn flood_evicts_only_ended_flows(start: &mut Start<'_>) {
    let world = World { backend: 1, ..World::default() };
    let mut harness = start(world.plan(), TableLimits { flows: 64, half_open: 256, cached: 64 });
    harness.forwarder().set_next_hops(world.next_hops(harness.interface()));
    harness.forwarder().renew_lease(LONG);
    harness.forwarder().set_replicate_after(LONG);
    let [syn, ack, fin] = [SYN, ACK, FIN].map(|line| line.replace("40000", "40001"));
    send(&mut *harness, &[SYN, ACK, &syn, &ack, &fin]);

    for batch in 0..100_u16 {
        let syn = |n: u16| frame(&SYN.replace("40000", &(1_000 + 32 * batch + n).to_string()));
        assert_eq!(harness.exchange(&(0..32).map(syn).collect::<Vec<_>>(), 32).len(), 32);
    }
    let forwarder = harness.forwarder();
    assert_eq!(forwarder.young().iter().map(|record| record.key).collect::<Vec<_>>(), [key(FLOW)]);

    // A full flow table leaves the flow half-open, so that it cannot block the half-open table.
    let others = (0..2_000).map(|port| key(&format!("tcp 10.9.0.2 {port} 192.0.2.1 80")));
    forwarder.upsert(&others.map(|flow| record(flow, 1, FlowState::Established)).collect::<Vec<_>>());
    assert_eq!(forwarder.release_young(&[version(forwarder, key(FLOW))]), 0);
    let left = forwarder.get(&key(FLOW)).expect("a record");
    assert_eq!((left.state, left.flags), (FlowState::HalfOpen, FlowFlags(0)));
}
