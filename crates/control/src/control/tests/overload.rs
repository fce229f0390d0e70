//! Tests of the recovery from a burst beyond the replication's capacity.

use super::short_connections::connection;
use super::*;

const STEP: Duration = Duration::from_millis(20);

impl Cluster {
    fn is_behind(&self, id: u32) -> bool {
        self.members[&id].0.is_behind(self.now)
    }

    /// Opens `count` connections that member 1 owns, and returns their numbers. `between` runs after every thousand.
    fn burst(&mut self, count: usize, between: impl Fn(&mut Self)) -> Vec<u32> {
        let own: Vec<u32> = (0..).filter(|n| self.owner_of(*n) == 1).take(count).collect();
        for thousand in own.chunks(1_000) {
            thousand.iter().for_each(|n| self.send_segments(*n, &["S", "A"]));
            between(self);
        }
        own
    }

    /// Runs until no member is behind, and checks that this takes under ten seconds and protects all connections.
    fn assert_recovers(&mut self, connections: &[u32]) {
        let limit = self.now + Duration::from_secs(10);
        self.step(TICK);
        while self.is_behind(1) {
            assert!(self.now < limit, "still behind");
            self.step(STEP);
        }
        assert_eq!(connections.iter().filter(|n| self.copies(**n) < 2).count(), 0);
        assert_eq!(self.members[&1].0.replicator().unprotected(), 0);
    }
}

#[test]
fn overflowed_queue_is_made_up_for_once_the_peer_is_back() {
    let mut cluster = Cluster::settled(200_000);
    cluster.cut = vec![(1, 2)];
    let connections = cluster.burst(160_000, |cluster| cluster.step(STEP));
    let replicator = cluster.members[&1].0.replicator();
    assert!(cluster.is_behind(1) && replicator.counters().overflowed > 0);
    assert!(replicator.pending() < 150_000 && replicator.transfers().count() == 0, "the queue is bounded");

    cluster.cut.clear();
    let (now, before) = (cluster.now, cluster.items_sent());
    cluster.control(1).handle_connected(now, MemberId(2));
    cluster.control(2).handle_connected(now, MemberId(1));
    cluster.assert_recovers(&connections);
    assert!(cluster.items_sent() - before < 161_000, "each record is sent once");
    assert!(cluster.emitted.iter().any(|(_, event)| matches!(event, Event::Resynchronised(_, 1..))));
}

#[test]
fn lost_events_are_made_up_for_by_one_scan_after_the_backlog() {
    let mut cluster = Cluster::settled(300_000);
    let connections = cluster.burst(270_000, |_| {});
    assert!(cluster.forwarder(1).counters().events_lost > 0);
    let last = connections[connections.len() - 1];
    cluster.step(TICK);
    assert!(cluster.is_behind(1) && cluster.copies(last) == 1);
    cluster.assert_recovers(&connections);
    assert!(
        cluster
            .forwarder(1)
            .get(&connection(last))
            .is_some_and(|record| record.flags.has(FlowFlags::PROTECTED))
    );
    let scans = cluster.emitted.iter().filter(|(_, event)| matches!(event, Event::EventsLost(_)));
    assert_eq!(scans.count(), 1);
}

#[test]
fn own_long_turn_is_not_taken_for_a_pause() {
    for (longest_pause, is_stale) in [(STEP, false), (4 * TICK, true)] {
        let mut cluster = Cluster::settled(LIMIT);
        let connections = cluster.burst(1, |cluster| cluster.step(STEP));
        let later = cluster.now + 4 * TICK;
        cluster.control(1).limit_pause(later, longest_pause);
        cluster.control(1).handle_timeout(later);
        let record = cluster.forwarder(1).get(&connection(connections[0])).expect("the flow is open");
        assert_eq!(record.flags.has(FlowFlags::STALE), is_stale);
    }
}

#[test]
fn large_table_is_compared_in_slices_and_repaired() {
    let mut cluster = Cluster::settled(LIMIT);
    cluster.control(1).settings.scan_slice = 100;
    let connections = cluster.burst(2_000, |cluster| cluster.step(STEP));
    assert!(cluster.forwarder(2).remove(&connection(connections[0]), 0, Duration::ZERO));
    let (limit, mut scanning_turns) = (cluster.now + 2 * REPAIR_EVERY, 0);
    while cluster.copies(connections[0]) < 2 {
        assert!(cluster.now < limit, "the record was not repaired");
        cluster.step(TICK / 5);
        scanning_turns += u32::from(cluster.members[&1].0.scans.repair.is_scanning());
    }
    assert!(scanning_turns >= 10, "{scanning_turns}");
}
