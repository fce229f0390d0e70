//! Replayed, corrupt and foreign datagrams are counted and dropped, and have no other effect.
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_membership::{Config, Input, KeyRing, Membership, Timing, Transmit};
use phalanx_testkit::detection_trial;
use phalanx_testkit::harness::{Cluster, Datagram, Network, address, config};
use proptest::prelude::*;

fn epoch() -> Instant {
    #[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
    Instant::now()
}

fn started(members: u32) -> Cluster {
    detection_trial::started(epoch(), &Timing::lan(), Network::lan(0.0), members, 1).unwrap()
}

#[test]
fn replayed_datagrams_are_counted_and_change_nothing() {
    let mut cluster = started(3);
    cluster.tap = Some(Vec::new());
    cluster.run_for(Duration::from_secs(1));
    let recorded = cluster.tap.take().unwrap();
    let mine: Vec<_> = recorded.into_iter().filter(|datagram| datagram.transmit.to == address(1)).collect();
    let before = *cluster.membership(0).unwrap().counters();
    let count = mine.len() as u64;
    assert!(count > 10);
    for datagram in mine {
        cluster.inject(datagram);
    }
    cluster.run_for(Duration::ZERO);
    let after = cluster.membership(0).unwrap().counters();
    // The last few may still have been in flight when the recording ended.
    assert!(after.replayed - before.replayed >= count - 5);
    assert!(cluster.agrees());
}

#[test]
fn datagrams_of_earlier_session_are_stale() {
    let mut cluster = started(3);
    cluster.tap = Some(Vec::new());
    cluster.run_for(Duration::from_secs(1));
    let recorded = cluster.tap.take().unwrap();
    cluster.kill(1);
    cluster.start(1, Config { boot: 2, session: 2, ..config(2, &Timing::lan()) }).unwrap();
    cluster.run_until(Duration::from_secs(5), Cluster::agrees).unwrap();
    for node in &mut cluster.nodes {
        node.events.clear();
    }
    let before = *cluster.membership(0).unwrap().counters();
    for datagram in recorded.into_iter().filter(|datagram| datagram.from == address(2)) {
        cluster.inject(datagram);
    }
    cluster.run_for(Duration::from_secs(3));
    assert!(cluster.membership(0).unwrap().counters().stale - before.stale > 5);
    assert!(cluster.agrees());
    assert!(cluster.nodes.iter().all(|node| node.events.is_empty()), "{:?}", cluster.nodes[0].events);
}

#[test]
fn damaged_and_foreign_datagrams_are_counted_separately() {
    let mut cluster = started(2);
    cluster.tap = Some(Vec::new());
    cluster.run_for(Duration::from_secs(1));
    let good =
        cluster.tap.take().unwrap().into_iter().find(|datagram| datagram.transmit.to == address(1)).unwrap();
    let mut damaged = good.clone();
    *damaged.transmit.payload.last_mut().unwrap() ^= 1;
    // The replay check precedes decryption, so give the datagram a new counter.
    damaged.transmit.payload[28] ^= 0x40;
    let foreign =
        Datagram { transmit: Transmit { to: address(1), payload: b"GET / HTTP/1.1".to_vec() }, ..good };
    let before = *cluster.membership(0).unwrap().counters();
    cluster.inject(damaged);
    cluster.inject(foreign);
    cluster.run_for(Duration::ZERO);
    let after = cluster.membership(0).unwrap().counters();
    assert_eq!((after.damaged - before.damaged, after.foreign - before.foreign), (1, 1));
}

#[test]
fn a_member_with_another_key_or_another_cluster_name_stays_alone() {
    let mut cluster = started(2);
    let other_key = Config { keys: KeyRing::new(vec![[1; 32]]).unwrap(), ..config(3, &Timing::lan()) };
    let other_name = Config { cluster: "other".to_owned(), ..config(4, &Timing::lan()) };
    cluster.add(other_key).unwrap();
    cluster.add(other_name).unwrap();
    cluster.run_for(Duration::from_secs(10));
    for (node, members) in [(0, 2), (1, 2), (2, 1), (3, 1)] {
        assert_eq!(cluster.membership(node).unwrap().view().members.len(), members);
    }
    let counters = cluster.membership(0).unwrap().counters();
    assert!(counters.foreign > 0 && counters.damaged > 0);
}

#[test]
fn keys_rotate_in_a_running_cluster() {
    let mut cluster = started(5);
    for node in &mut cluster.nodes {
        node.events.clear();
    }
    let (old, new) = ([42; 32], [43; 32]);
    for keys in [vec![old, new], vec![new, old], vec![new]] {
        let ring = KeyRing::new(keys).unwrap();
        for node in 0..5 {
            cluster.with(node, |membership, _| membership.set_keys(&ring));
            cluster.run_for(Duration::from_secs(1));
        }
    }
    assert!(cluster.agrees());
    assert!(cluster.nodes.iter().all(|node| node.events.is_empty()));
    // Negative control: a member that still uses the old key is removed.
    cluster.with(4, |membership, _| membership.set_keys(&KeyRing::new(vec![old]).unwrap()));
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(cluster.membership(0).unwrap().view().members.len(), 4);
}

fn lone(now: Instant) -> Membership {
    Membership::new(config(1, &Timing::lan()), 1, now).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
        let now = epoch();
        let mut membership = lone(now);
        membership.handle_datagram(now, address(2), &bytes);
        let _ = membership.handle_push_pull(now, &bytes);
        let _ = membership.handle_push_pull_reply(now, &bytes);
        prop_assert_eq!(membership.view().members.len(), 1);
    }

    #[test]
    fn damaged_push_pull_does_not_panic(at in any::<prop::sample::Index>(), to in any::<u8>(), cut in any::<prop::sample::Index>()) {
        let now = epoch();
        let mut other = Membership::new(config(2, &Timing::lan()), 2, now).unwrap();
        let mut request = other.push_pull_request();
        let mut membership = lone(now);
        prop_assert!(membership.handle_push_pull(now, &request).is_ok());
        prop_assert!(membership.view().get(MemberId(2)).is_some_and(|member| member.known));
        let at = at.index(request.len());
        request[at] = to;
        let _ = lone(now).handle_push_pull(now, &request);
        request.truncate(cut.index(request.len()));
        let _ = lone(now).handle_push_pull(now, &request);
        other.handle(now, Input::Timeout);
    }
}
