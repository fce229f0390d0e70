//! Tests of a service that takes over from another load balancer.

use super::*;

fn previous() -> BackendId {
    BackendId::new([10, 0, 1, 9].into(), Method::L2, 0)
}

fn taking_over() -> Cluster {
    Cluster::of_three(&[Service { previous: Some(previous()), ..service() }])
}

#[test]
fn burst_of_old_connections_is_forwarded_and_replicated_beyond_the_rate_limits() {
    // More than the members replicate at their first packet, or have room for as half-open records.
    const OLD: u16 = 11_000;
    let mut cluster = taking_over();
    let share = |id| (0..OLD).filter(|n| cluster.holders(*n).contains(&id)).count();
    assert!((1..=3).all(|id| share(id) < LIMIT * 9 / 10), "every shard of the flow tables has room");
    for n in 0..OLD {
        assert!(cluster.send(1, n, "A len=10"), "flow {n}");
    }
    cluster.pass(TICK);
    assert!((1..=3).any(|id| cluster.control(id).replicator().counters().rate_limited > 0));
    for n in 0..OLD {
        assert!(cluster.send(1, n, "A len=10") && cluster.send(1, n, "A"), "flow {n}");
    }
    cluster.pass(4 * TICK);
    assert_eq!((0..OLD).find(|n| cluster.recorded(*n) != [Some(previous()); 2]), None);
}

#[test]
fn old_connections_outlive_the_setting() {
    let mut cluster = taking_over();
    assert!(cluster.send(1, 0, "A") && cluster.send(1, 0, "A"));
    (1..=3).for_each(|id| cluster.reload(id, &[service()]));
    // Unconfigured backends are freed within a minute unless a flow uses them.
    cluster.pass(Duration::from_secs(130));
    assert!(cluster.send(2, 0, "A len=10") && cluster.send(2, 1, "A"));
    cluster.pass(TICK);
    assert_eq!([0, 1].map(|n| cluster.recorded(n)), [[Some(previous()); 2], [Some(backend()); 2]]);
}

#[test]
fn new_connections_keep_their_backend_through_a_flood_a_late_ack_and_a_failover() {
    let mut cluster = taking_over();
    (1..=3).for_each(|id| cluster.forwarder(id).set_syn_flood_rate(1));
    assert!((0..FLOWS).all(|n| cluster.send(1, n, "S")));
    // Far longer than the service's half-open timeout.
    cluster.pass(Duration::from_secs(60));
    assert!((0..FLOWS).any(|n| cluster.holders(n)[0] == 3));
    cluster.members.remove(&3);
    cluster.cut = vec![(1, 3), (2, 3)];
    cluster.see(&[1, 2], &[], 2, None);
    assert!((0..=FLOWS).all(|n| cluster.send(1, n, "A")));
    cluster.pass(TICK);
    assert!((0..FLOWS).all(|n| cluster.recorded(n) == [Some(backend()); 2]));
    assert_eq!(cluster.recorded(FLOWS), [Some(previous()); 2], "negative control: this one had no SYN");
}
