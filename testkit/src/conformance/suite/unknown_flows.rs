//! Packets of flows that have no record.

use phalanx_flow::member::Liveness;
use phalanx_flow::{Row, TIMESTAMP_MS_BITS};

use super::{FLOW, SYN, begin, destination, one};
use crate::conformance::Start;
use crate::conformance::world::{World, ip, key};

pub(super) fn datagrams(start: &mut Start<'_>) {
    let liveness = vec![(2, Liveness::Suspect), (3, Liveness::Down)];
    let world = World { previous: Some(vec![3, 2, 1]), liveness, backend: 1, ..World::default() };
    let mut harness = begin(start, &World { has_new_suspect: true, ..world.clone() });
    let datagram = "ip4 10.9.0.1>192.0.2.1 udp 40000>53 len=4";
    assert_eq!(destination(&mut *harness, datagram), ip("10.0.0.2"));
    harness.forwarder().install(world.plan()).expect("a valid plan");
    assert_eq!(destination(&mut *harness, datagram), ip("10.0.1.2"));
}

pub(super) fn second_backup(start: &mut Start<'_>) {
    let world = World { liveness: vec![(2, Liveness::Suspect)], backend: 1, ..World::default() };
    let mut harness = begin(start, &World { row_flags: Row::HAS_SECOND_BACKUP, ..world.clone() });
    let segment = "ip4 10.9.0.1>192.0.2.1 tcp 40000>80 A";
    assert_eq!(destination(&mut *harness, segment), ip("10.0.0.3"));
    harness.forwarder().install(world.plan()).expect("a valid plan");
    assert_eq!(destination(&mut *harness, segment), ip("10.0.1.2"));
}

pub(super) fn creation_times(start: &mut Start<'_>) {
    let mut harness = begin(start, &World::default());
    let second = 1_000 << TIMESTAMP_MS_BITS;
    let peer_time = harness.forwarder().timestamp() + 50 * second;
    harness.forwarder().follow_timestamp(peer_time);
    assert!(harness.forwarder().timestamp() >= peer_time);
    one(&mut *harness, SYN);
    let created = harness.forwarder().get(&key(FLOW)).expect("recorded").created_at;
    // The kernel's clock is coarse.
    assert!(created + second > peer_time, "{created} after {peer_time}");
}
