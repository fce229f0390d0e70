//! Tests of what members send when a daemon returns to its flow table.

use super::*;
use crate::control::transfer_offers::REPLY_WITHIN;

/// With this slice, the test's flows count as many.
const SMALL_SLICE: usize = 8;

/// Returns two members whose flows are protected.
fn settled_pair() -> Cluster {
    let mut cluster = Cluster::new(&[1, 2]);
    cluster.see(&[1, 2], &[], 1, None);
    cluster.open();
    cluster.pass(LINGER + 20 * TICK);
    cluster
}

/// Has member 1 lose member 2, and then meet it again. Member 2 lacks flow 0.
fn meet_again(cluster: &mut Cluster) {
    assert!(cluster.forwarder(2).remove(&key(0), 0, Duration::ZERO));
    mark_all_stale(cluster.forwarder(2));
    let now = cluster.now;
    let survivor = cluster.control(1);
    survivor.settings.scan_slice = SMALL_SLICE;
    let mut merging = View { digest: Digest(2), ..View::clone(survivor.view()) };
    let alone = View { members: merging.members[..1].to_vec(), ..merging.clone() };
    survivor.handle_view(now, Arc::new(alone));
    merging.pending = Some(Digest(3));
    merging.members[1].admitted = false;
    survivor.handle_view(now, Arc::new(merging));
    cluster.deliver();
}

fn transferred(cluster: &Cluster) -> usize {
    cluster.members[&1].0.replicator().counters().transferred as usize
}

#[test]
fn returning_member_gets_only_the_rows_that_differ() {
    let mut cluster = settled_pair();
    let before = transferred(&cluster);
    meet_again(&mut cluster);
    cluster.pass(4 * TICK);
    let table = cluster.members[&1].0.planner().rows.current();
    let in_row = (0..FLOWS).filter(|n| table.row_of(&key(*n), 0) == table.row_of(&key(0), 0)).count();
    assert_eq!(transferred(&cluster) - before, in_row);
    assert!(cluster.ready_for(1, 3));
    let is_trusted =
        |n| cluster.forwarder(2).get(&key(n)).is_some_and(|record| !record.flags.has(FlowFlags::STALE));
    assert!((0..FLOWS).all(is_trusted));
}

#[test]
fn all_records_follow_an_offer_without_a_reply() {
    let mut cluster = settled_pair();
    let before = transferred(&cluster);
    cluster.cut = vec![(1, 2)];
    meet_again(&mut cluster);
    cluster.pass(REPLY_WITHIN - TICK);
    assert_eq!(transferred(&cluster), before);
    assert!(!cluster.ready_for(1, 3));
    cluster.pass(2 * TICK);
    assert_eq!(transferred(&cluster) - before, usize::from(FLOWS));
}

#[test]
fn member_that_resumes_leaves_many_established_flows_to_its_peers_comparison() {
    for (slice, is_replayed) in [(SMALL_SLICE, false), (SCAN_SLICE, true)] {
        let mut cluster = settled_pair();
        let missed =
            (0..FLOWS).find(|n| cluster.holders(*n) == [1, 2]).expect("a flow that member 2 backs up");
        assert!(cluster.forwarder(1).remove(&key(missed), 0, Duration::ZERO));
        let before = cluster.items_sent();
        let resumed = cluster.control(2);
        resumed.resumed = Some(1);
        resumed.settings.scan_slice = slice;
        let view = View::clone(resumed.view());
        cluster.show(view);
        assert_eq!(cluster.items_sent() > before, is_replayed, "{slice}");
        // Small slices make each scan take several turns.
        cluster.pass(2 * REPAIR_EVERY);
        assert!(cluster.has(1, missed), "{slice}");
    }
}
