//! Tests of the SYNs and the open connections of backends that have failed or were removed.

use phalanx_flow::decide::Admission;
use phalanx_flow::packet::{Link, parse, tcp_flags};
use phalanx_testkit::in_memory::Output;

use super::*;
use crate::control::removed_backends::AFTER_CHANGE;
use crate::control::reset_probes::{BURST, PROBE_EVERY, PROBES};

fn other() -> BackendId {
    BackendId::new([10, 0, 1, 2].into(), Method::IpIp, 0)
}

/// Returns a cluster with connections to `backend()`, after which only `other()` takes new ones.
fn with_connections(count: u16, listed: Vec<BackendId>) -> Cluster {
    let mut cluster = Cluster::of_three(&[service()]);
    for n in 0..count {
        assert!(cluster.send(1, n, "S") && cluster.send(1, n, "A"));
    }
    cluster.pass(TICK);
    let services = [Service {
        settings: ServiceSettings { dormant: IDLE, ..service().settings },
        backends: listed,
        ..service()
    }];
    for id in 1..=3 {
        let now = cluster.now;
        let usable = [vec![RankedBackend { id: other(), weight: 1 }]];
        cluster.control(id).reconfigure(now, &services, &usable).expect("a valid plan");
    }
    cluster.set_next_hops();
    cluster
}

fn fail(cluster: &mut Cluster, evicted: Vec<BackendId>) {
    let failed = [FailedBackends { unhealthy: vec![backend()], evicted, ..FailedBackends::default() }];
    let now = cluster.now;
    (1..=3).for_each(|id| cluster.control(id).set_failed(now, &failed));
}

/// Takes the probes that all members have sent, as the keys of their flows.
fn probes(cluster: &Cluster) -> Vec<FlowKey> {
    let sent = (1..=3).flat_map(|id| cluster.forwarder(id).take_sent());
    let probed = |output| {
        let Output::ToClient(bytes) = output else { return None };
        let probe = parse(&bytes[..], Link::Ip).expect("a packet");
        assert_eq!(probe.tcp_flags(), tcp_flags::SYN | tcp_flags::ACK);
        Some(probe.key.reversed())
    };
    sent.filter_map(probed).collect()
}

#[test]
fn syn_leaves_a_failed_or_removed_backend_but_not_a_draining_one() {
    for (listed, is_unhealthy, expected) in [
        (vec![backend(), other()], false, backend()),
        (vec![backend(), other()], true, other()),
        (vec![other()], false, other()),
    ] {
        let mut cluster = with_connections(1, listed);
        if is_unhealthy {
            fail(&mut cluster, Vec::new());
        }
        cluster.pass(AFTER_CHANGE + TICK);
        assert!(cluster.send(1, 0, "A"));
        assert_eq!(cluster.recorded(0), [Some(backend()); 2], "the open connection stays");
        assert!(cluster.send(1, 0, "S"));
        assert_eq!(cluster.recorded(0), [Some(expected); 2]);
        assert_eq!(probes(&cluster), []);
    }
}

#[test]
fn server_of_a_suspected_member_has_not_failed() {
    let server = BackendId::new([10, 0, 0, 3].into(), Method::IpIp, 0);
    let mut cluster = with_connections(0, vec![server, other()]);
    let now = cluster.now;
    cluster
        .control(1)
        .set_failed(now, &[FailedBackends { unhealthy: vec![server], ..FailedBackends::default() }]);
    for (is_suspected, expected) in [(true, Admission::Draining), (false, Admission::Failed)] {
        cluster.suspect(3, is_suspected);
        assert_eq!(cluster.control(1).planner().plan().services[0].closed[0].1, expected);
    }
}

#[test]
fn owner_probes_a_silent_client_until_it_answers() {
    let mut cluster = with_connections(1, vec![backend(), other()]);
    fail(&mut cluster, vec![backend()]);
    for _ in 0..2 {
        cluster.step(PROBE_EVERY);
        assert_eq!(probes(&cluster), [key(0)]);
    }
    cluster.send(cluster.holders(0)[0], 0, "A");
    cluster.pass(4 * TICK);
    assert_eq!(probes(&cluster), []);
}

#[test]
fn connection_whose_client_answers_no_probe_becomes_dormant() {
    let mut cluster = with_connections(1, vec![backend(), other()]);
    fail(&mut cluster, vec![backend()]);
    cluster.pass(20 * TICK);
    assert_eq!(probes(&cluster).len(), usize::from(PROBES));
    let holders = cluster.holders(0);
    assert!(
        holders
            .iter()
            .all(|holder| cluster.forwarder(*holder).get(&key(0)).is_some_and(|it| it.is_dormant()))
    );
    let counters = cluster.control(holders[0]).counters().probes;
    assert_eq!(counters, ProbeCounters { sent: PROBES.into(), failed: 0, unanswered: 1 });
}

#[test]
fn probes_stop_when_the_backend_returns() {
    let mut cluster = with_connections(1, vec![backend(), other()]);
    fail(&mut cluster, vec![backend()]);
    cluster.step(TICK);
    fail(&mut cluster, Vec::new());
    cluster.pass(20 * TICK);
    assert_eq!(probes(&cluster).len(), 1);
    assert!(cluster.forwarder(cluster.holders(0)[0]).get(&key(0)).is_some_and(|record| record.is_active()));
}

#[test]
fn client_of_an_unprobed_backend_is_left_alone() {
    let mut cluster = with_connections(1, vec![backend(), other()]);
    let failed =
        [FailedBackends { evicted: vec![backend()], unprobed: vec![backend()], ..FailedBackends::default() }];
    let now = cluster.now;
    (1..=3).for_each(|id| cluster.control(id).set_failed(now, &failed));
    cluster.pass(20 * TICK);
    assert_eq!(probes(&cluster), []);
    // A drain's deadline, for example, still ends the connection.
    fail(&mut cluster, vec![backend()]);
    cluster.step(PROBE_EVERY);
    assert_eq!(probes(&cluster), [key(0)]);
}

#[test]
fn probes_are_paced() {
    let mut cluster = with_connections(3_000, vec![backend(), other()]);
    fail(&mut cluster, vec![backend()]);
    cluster.step(TICK);
    assert_eq!(probes(&cluster).len(), 3 * BURST as usize);
    cluster.step(Duration::from_millis(2));
    assert_eq!(probes(&cluster).len(), 3 * 20);
}
