//! Tests of the records of connections that outlast their idle timeout.

use super::*;

const SHORT_IDLE: Duration = Duration::from_secs(8);
const DORMANT: Duration = Duration::from_secs(120);
/// The time by which an idle flow has expired.
const EXPIRED: Duration = Duration::from_secs(14);

fn with_dormancy(dormant: Duration) -> Service {
    Service { settings: ServiceSettings { idle: SHORT_IDLE, dormant, ..service().settings }, ..service() }
}

/// Returns a cluster whose only connection has outlasted its idle timeout.
fn after_idle_timeout(dormant: Duration) -> Cluster {
    let mut cluster = Cluster::of_three(&[with_dormancy(dormant)]);
    assert!(cluster.send(1, 0, "S") && cluster.send(1, 0, "A"));
    cluster.pass(EXPIRED);
    cluster
}

/// Whether the connection is dormant at its owner and its backup.
fn dormancy(cluster: &Cluster) -> [Option<bool>; 2] {
    cluster.holders(0).map(|holder| cluster.forwarder(holder).get(&key(0)).map(|record| record.is_dormant()))
}

#[test]
fn idle_connection_becomes_dormant_on_both_holders_and_leaves_the_gauge() {
    let cluster = after_idle_timeout(DORMANT);
    assert_eq!(dormancy(&cluster), [Some(true); 2]);
    for holder in cluster.holders(0) {
        let counters = cluster.forwarder(holder).counters();
        assert_eq!((counters.flows, counters.dormant), (0, 1));
    }
    assert_eq!(dormancy(&after_idle_timeout(Duration::ZERO)), [None; 2], "negative control");
}

#[test]
fn packet_wakes_the_record_on_both_holders() {
    let mut cluster = after_idle_timeout(DORMANT);
    assert!(cluster.send(1, 0, "A"));
    cluster.pass(TICK);
    assert_eq!(dormancy(&cluster), [Some(false); 2]);
}

#[test]
fn dormant_record_expires_in_the_end() {
    let mut cluster = after_idle_timeout(DORMANT);
    cluster.pass(DORMANT - EXPIRED);
    assert_eq!(dormancy(&cluster), [Some(true); 2]);
    cluster.pass(2 * EXPIRED);
    assert_eq!(dormancy(&cluster), [None; 2]);
}

#[test]
fn dormant_record_survives_the_loss_of_its_owner_and_stays_dormant() {
    let mut cluster = after_idle_timeout(DORMANT);
    let [owner, _] = cluster.holders(0);
    cluster.members.remove(&owner);
    let others: Vec<u32> = cluster.members.keys().copied().collect();
    cluster.cut.extend(others.iter().map(|other| (*other, owner)));
    cluster.see(&others, &[], 2, None);
    cluster.pass(4 * TICK);
    for member in others {
        let record = cluster.forwarder(member).get(&key(0)).expect("a record");
        assert!(record.is_dormant() && record.idle_ms >= EXPIRED.as_millis() as u32, "{record:?}");
    }
}

#[test]
fn dormant_records_yield_to_new_connections() {
    const CAPACITY: u16 = 2_000;
    let mut cluster = Cluster::with_capacity(&[1, 2], 1, CAPACITY.into());
    for id in [1, 2] {
        cluster.reload(id, &[with_dormancy(DORMANT)]);
        cluster.forwarder(id).renew_lease(Duration::from_secs(3_600));
    }
    cluster.see(&[1, 2], &[], 1, None);
    cluster.pass(LINGER + 20 * TICK);
    cluster.set_next_hops();
    let rounds = [0..CAPACITY / 2, CAPACITY / 2..CAPACITY, CAPACITY..CAPACITY * 3 / 2];
    for round in rounds {
        for n in round.clone() {
            assert!(cluster.send(1, n, "S") && cluster.send(1, n, "A"));
            cluster.step(Duration::from_millis(1));
        }
        assert!(round.clone().all(|n| cluster.has(1, n) && cluster.has(2, n)), "{round:?}");
        cluster.pass(EXPIRED);
    }
    let (control, forwarder) = &cluster.members[&1];
    assert_eq!(forwarder.counters().table_full, 0);
    assert!(
        control.counters().evicted_dormant_flows + cluster.members[&2].0.counters().evicted_dormant_flows > 0
    );
    assert!(forwarder.counters().dormant > u64::from(CAPACITY) / 2, "only as many as necessary are evicted");
    // A repair must not bring the evicted ones back.
    assert!((0..CAPACITY).all(|n| cluster.has(1, n) == cluster.has(2, n)));
}
