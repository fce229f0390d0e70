//! `replicate_after`: which connections are replicated, and when.

use super::short_connections::connection;
use super::*;

const AFTER: Duration = TICK.saturating_mul(4);

fn cluster() -> Cluster {
    let mut cluster = Cluster::settled(LIMIT);
    cluster.configure(|settings| settings.replicate_after = AFTER);
    cluster.pass(TICK);
    cluster
}

#[test]
fn only_connections_that_last_are_replicated() {
    let mut cluster = cluster();
    let (short, long, half_closed) = (0, 1, 2);
    cluster.send_segments(short, &["S", "A", "FA", "A"]);
    cluster.send_segments(long, &["S", "A"]);
    cluster.send_segments(half_closed, &["S", "A", "FA"]);
    let copies = |cluster: &Cluster| [short, long, half_closed].map(|n| cluster.copies(n));
    cluster.pass(AFTER - TICK);
    assert_eq!(copies(&cluster), [1, 1, 1]);
    cluster.pass(2 * TICK);
    assert_eq!(copies(&cluster), [1, 2, 1]);
    cluster.send_segments(half_closed, &["A"]);
    cluster.pass(TICK);
    assert_eq!(copies(&cluster), [1, 2, 2]);
}

#[test]
fn short_connections_send_nothing_and_are_counted_and_expire() {
    let mut cluster = cluster();
    let before = cluster.items_sent();
    // Some are always open, so the comparisons in this time must leave them out.
    for n in 0..100 {
        cluster.send_segments(n, &["S", "A"]);
        cluster.pass(TICK);
        cluster.send_segments(n, &["FA", "A"]);
    }
    cluster.pass(2 * LINGER);
    assert!((0..100).all(|n| cluster.copies(n) == 0));
    assert_eq!(cluster.items_sent(), before);
    assert!(cluster.members.values().all(|(control, _)| control.counters().repair.records == 0));
    let counts = cluster.members.values().flat_map(|(control, _)| control.completed_handshakes().take());
    assert_eq!(counts.map(|(_, count)| count).sum::<u64>(), 100);
}

#[test]
fn young_connection_that_enters_at_its_backup_is_not_stored_there() {
    let mut cluster = cluster();
    cluster.configure(|settings| settings.replicate_after = 20 * TICK);
    cluster.pass(TICK);
    let backup = 3 - cluster.owner_of(0);
    for flags in std::iter::once("S").chain(["A"; 15]) {
        let packet = frame(&format!("ip4 198.51.100.0>192.0.2.1 tcp 1024>80 {flags}"));
        assert!(cluster.carry(backup, packet).1);
        cluster.pass(TICK);
    }
    assert_eq!(cluster.copies(0), 1);
}

#[test]
fn change_of_backends_replicates_open_and_half_closed_connections() {
    let mut cluster = cluster();
    cluster.send_segments(0, &["S", "A", "FA"]);
    cluster.pass(2 * AFTER);
    cluster.send_segments(1, &["S", "A"]);
    cluster.replace_backend();
    cluster.deliver();
    assert_eq!([0, 1].map(|n| cluster.copies(n)), [2, 2]);
}

#[test]
fn oldest_connections_are_replicated_early_if_too_many_wait() {
    let mut cluster = cluster();
    cluster.configure(|settings| settings.max_young = 10);
    (0..100).for_each(|n| cluster.send_segments(n, &["S", "A"]));
    cluster.pass(TICK);
    assert_eq!((0..100).filter(|n| cluster.copies(*n) == 1).count(), 20);
    assert_eq!([0, 99].map(|n| cluster.copies(n)), [2, 1]);
}

#[test]
fn guess_is_established_only_after_a_loss() {
    let mut cluster = cluster();
    let state = |cluster: &mut Cluster, n| {
        cluster.send_segments(n, &["A"]);
        cluster.pass(TICK);
        cluster.forwarder(1).get(&connection(n)).map(|record| record.state)
    };
    assert_eq!(state(&mut cluster, 0), Some(FlowState::HalfOpen));
    // The member is suspected, and returns.
    cluster.suspect(2, true);
    cluster.suspect(2, false);
    cluster.pass(LINGER);
    assert_eq!(state(&mut cluster, 1), Some(FlowState::Established));
    cluster.pass(LINGER);
    assert_eq!(state(&mut cluster, 2), Some(FlowState::HalfOpen));
}

#[test]
fn guess_lasts_if_only_a_peer_has_young_flows() {
    for (has_young_flows, expected) in [(true, FlowState::Established), (false, FlowState::HalfOpen)] {
        let mut cluster = Cluster::settled(LIMIT);
        let mut view = View::clone(cluster.members[&1].0.view());
        Arc::make_mut(&mut view.members[1].metadata).has_young_flows = has_young_flows;
        cluster.show(view);
        cluster.suspect(2, true);
        cluster.suspect(2, false);
        cluster.pass(LINGER);
        cluster.send_segments(1, &["A"]);
        cluster.pass(TICK);
        assert_eq!(cluster.forwarder(1).get(&connection(1)).map(|record| record.state), Some(expected));
    }
}

#[test]
fn frozen_slots_yield_to_those_of_a_newly_missing_member() {
    let mut cluster = cluster();
    let miss = |cluster: &mut Cluster| [true, false].map(|is_suspected| cluster.suspect(2, is_suspected));
    // The backup guesses, and only member 1 has missed a peer.
    let of_member_2: Vec<u32> = (0..100).filter(|n| cluster.owner_of(*n) == 2).collect();
    let guesses_first_backend = |cluster: &mut Cluster, nth: usize| {
        let n = of_member_2[nth];
        cluster.send_segments(n, &["A"]);
        cluster.pass(TICK);
        cluster.forwarder(1).get(&connection(n)).expect("a guess").backend == backend()
    };
    miss(&mut cluster);
    cluster.replace_backend();
    cluster.set_next_hops();
    cluster.pass(REMAPPED + 2 * TICK);
    assert!(guesses_first_backend(&mut cluster, 0));
    miss(&mut cluster);
    assert!(!guesses_first_backend(&mut cluster, 1));
    cluster.pass(REMAPPED + 2 * TICK);
    assert!(guesses_first_backend(&mut cluster, 2));
}
