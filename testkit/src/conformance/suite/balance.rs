//! Picks, pins, and flows that a rebalance has evicted.

use std::sync::Arc;

use phalanx_flow::{BackendIndex, FlowFlags, FlowState, Record};
use phalanx_forwarder::Plan;

use super::{ACK, FLOW, SYN, begin, begin_with, destination, record};
use crate::conformance::Start;
use crate::conformance::frames::frame;
use crate::conformance::world::{World, backends, ip, key};

fn with_picks(world: &World) -> Plan {
    let mut plan = world.plan();
    plan.services[0].has_picks = true;
    plan
}

fn syn(port: u16) -> String {
    format!("ip4 10.9.0.1>192.0.2.1 tcp {port}>80 S")
}

pub(super) fn picks(start: &mut Start<'_>) {
    let world = World { row: vec![1], backend: 1, ..World::default() };
    let mut harness = begin_with(start, &world, with_picks(&world));
    let picks = [2, 1, 2].map(|index| backends()[index]);
    harness.forwarder().set_picks(0, &picks);
    assert_eq!(harness.forwarder().read(&key(FLOW)).pick, BackendIndex(2));
    assert_eq!(harness.forwarder().picks_left(0), Some(3), "a prediction takes none");
    // The second SYN is a retransmission.
    for (port, expected, left) in [(1, 3, 2), (1, 3, 2), (2, 2, 1), (3, 3, 0), (4, 2, 0)] {
        assert_eq!(destination(&mut *harness, &syn(port)), ip(&format!("10.0.1.{expected}")), "port {port}");
        assert_eq!(harness.forwarder().picks_left(0), Some(left), "port {port}");
    }
    harness.forwarder().set_picks(0, &picks);
    // XDP alternates between two plans.
    for port in [5, 6] {
        harness.forwarder().install(with_picks(&world)).expect("a plan");
        assert_eq!(harness.forwarder().picks_left(0), None);
        assert_eq!(destination(&mut *harness, &syn(port)), ip("10.0.1.2"));
    }
}

pub(super) fn carried_syn(start: &mut Start<'_>) {
    let world = World { backend: 1, ..World::default() };
    let mut harness = begin_with(start, &world, with_picks(&world));
    harness.forwarder().set_picks(0, &[2, 1].map(|index| backends()[index]));
    assert_eq!(destination(&mut *harness, SYN), ip("10.0.0.2"));
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.1.3"));
    assert_eq!(destination(&mut *harness, &syn(1)), ip("10.0.1.2"), "the backup would guess this one");
}

pub(super) fn pins(start: &mut Start<'_>) {
    let world = World { backend: 1, ..World::default() };
    let mut plan = world.plan();
    let slot = plan.services[0].slot(plan.seed, &key(FLOW));
    let mut harness = begin(start, &world);
    plan.services[0].slots = Arc::new(plan.services[0].slots.pinned(&[(slot, BackendIndex(2))].into()));
    harness.forwarder().install(plan).expect("a plan");
    assert_eq!(destination(&mut *harness, SYN), ip("10.0.1.3"));
    assert_eq!(destination(&mut *harness, &syn(1)), ip("10.0.1.2"));
}

pub(super) fn evicted_flows(start: &mut Start<'_>) {
    const DATAGRAM: &str = "ip4 10.9.0.1>192.0.2.1 udp 40000>53 len=10";
    let mut harness = begin(start, &World { backend: 1, ..World::default() });
    let flows = [key(FLOW), key("udp 10.9.0.1 40000 192.0.2.1 53")]
        .map(|flow| record(flow, 2, FlowState::Established));
    harness.forwarder().upsert(&flows);
    // The repetition puts the flows into the microflow cache.
    for line in [ACK, DATAGRAM, ACK, DATAGRAM] {
        assert_eq!(destination(&mut *harness, line), ip("10.0.1.3"));
    }
    let evicted =
        |flow: Record| Record { flags: FlowFlags(FlowFlags::EVICTED), update: flow.update + 1, ..flow };
    harness.forwarder().upsert(&flows.map(evicted));
    for _ in 0..2 {
        assert_eq!(destination(&mut *harness, DATAGRAM), ip("10.0.1.2"));
    }
    let moved = harness.forwarder().get(&flows[1].key).expect("a record");
    assert!(!moved.flags.has(FlowFlags::EVICTED));
    assert_eq!(harness.exchange(&[frame(ACK)], 3).len(), 3, "a RST for the client, and two for the backend");
    assert_eq!(harness.forwarder().get(&flows[0].key).map(|record| record.state), Some(FlowState::Reset));
}
