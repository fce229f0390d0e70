//! Members that do not understand each other, and machines that were put back to an earlier time.
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_membership::{
    Config, Digest, Event, KeyRing, MemberState, Membership, Obstacle, Refusal, SharedField, Timing,
    harness::{Cluster, Network, address, config},
    trial,
};

const SECOND: Duration = Duration::from_secs(1);

fn epoch() -> Instant {
    #[expect(
        clippy::disallowed_methods,
        reason = "virtual time has to start somewhere; nothing depends on where"
    )]
    Instant::now()
}

fn lan(id: u32) -> Config {
    config(id, &Timing::lan())
}

fn empty(seed: u64) -> Cluster {
    Cluster::new(epoch(), seed, Network::lan(0.01))
}

/// Whom node `node` does not understand, by member id.
fn strangers(cluster: &Cluster, node: usize) -> Vec<(u32, Obstacle)> {
    let list = cluster.membership(node).unwrap().strangers(cluster.now());
    let mut list: Vec<_> = list
        .into_iter()
        .map(|stranger| {
            let id = (1..100).find(|id| address(*id) == stranger.address).unwrap();
            (id, stranger.why)
        })
        .collect();
    list.sort_unstable_by_key(|(id, _)| *id);
    list
}

/// A member with `odd`'s configuration beside a cluster of 1 and 2, which do not have it as a seed.
fn beside_a_cluster(odd: Config) -> (Cluster, usize) {
    let mut cluster = empty(1);
    for id in 1..=2 {
        cluster.add(Config { seeds: vec![address(1), address(2)], ..lan(id) }).unwrap();
    }
    cluster.run_until(10 * SECOND, Cluster::agrees).unwrap();
    let node = cluster.add(Config { seeds: vec![address(1)], ..odd }).unwrap();
    cluster.run_for(12 * SECOND);
    (cluster, node)
}

#[test]
fn both_sides_know_who_has_another_key_another_cluster_name_or_other_settings() {
    let other_key = Config { keys: KeyRing::new(vec![[1; 32]]).unwrap(), ..lan(9) };
    let other_name = Config { cluster: "other".to_owned(), ..lan(9) };
    let mut other_services = lan(9);
    other_services.shared.services = Digest(7);
    for (odd, why) in [
        (other_key, Obstacle::OtherKey),
        (other_name, Obstacle::OtherCluster),
        (other_services, Obstacle::Differs(SharedField::Services)),
    ] {
        let (mut cluster, node) = beside_a_cluster(odd.clone());
        for _ in 0..8 {
            assert_eq!(strangers(&cluster, 0), [(9, why)]);
            assert_eq!(strangers(&cluster, node), [(1, why)]);
            assert_eq!(strangers(&cluster, 1), [], "it was not asked");
            cluster.run_for(10 * SECOND);
        }
        // Mended, it is forgotten on both sides.
        cluster.start(node, Config { session: 2, boot: 2, ..lan(9) }).unwrap();
        cluster.run_until(20 * SECOND, Cluster::agrees).unwrap();
        cluster.run_for(SECOND);
        assert_eq!((strangers(&cluster, 0), strangers(&cluster, node)), (vec![], vec![]));
    }
}

#[test]
fn greetings_of_strangers_come_to_an_end() {
    let other_key = Config { keys: KeyRing::new(vec![[1; 32]]).unwrap(), ..lan(9) };
    let (mut cluster, node) = beside_a_cluster(other_key.clone());
    // From now on neither has the other as a seed.
    cluster.start(node, Config { seeds: Vec::new(), boot: 2, session: 1000, ..other_key }).unwrap();
    cluster.run_for(10 * SECOND);
    cluster.tap = Some(Vec::new());
    cluster.run_for(30 * SECOND);
    let sent = cluster.tap.take().unwrap();
    assert!(sent.iter().all(|datagram| datagram.transmit.to != address(9)));
    cluster.run_for(40 * SECOND);
    assert_eq!(strangers(&cluster, 0), [], "and it is forgotten");
}

#[test]
fn a_seed_where_nobody_is_is_named_until_somebody_comes() {
    let mut cluster = empty(1);
    cluster.add(Config { seeds: vec![address(1), address(2), address(3)], ..lan(1) }).unwrap();
    cluster.add(Config { seeds: vec![address(1)], ..lan(2) }).unwrap();
    cluster.run_for(5 * SECOND);
    assert_eq!(strangers(&cluster, 0), [], "who is started a little later is no stranger");
    cluster.run_for(40 * SECOND);
    assert_eq!(strangers(&cluster, 0), [(3, Obstacle::Silent)]);
    cluster.add(lan(3)).unwrap();
    cluster.run_until(20 * SECOND, Cluster::agrees).unwrap();
    assert_eq!(strangers(&cluster, 0), []);
}

/// The new key seals here before the others have it.
#[test]
fn a_key_that_was_moved_to_the_front_too_early_is_named() {
    let keys = KeyRing::new(vec![[1; 32], [42; 32]]).unwrap();
    let (cluster, node) = beside_a_cluster(Config { keys, ..lan(9) });
    assert_eq!(strangers(&cluster, 0), [(9, Obstacle::OtherKey)]);
    let mut cluster = cluster;
    cluster.run_for(5 * SECOND);
    assert_eq!(strangers(&cluster, node), [(1, Obstacle::Deaf)]);
}

#[test]
fn a_copied_id_is_refused_also_by_the_member_that_has_it() {
    for together in [false, true] {
        let mut cluster = empty(3);
        let original = Config { seeds: vec![address(7)], ..lan(1) };
        let copy = Config { address: address(7), seeds: vec![address(1)], session: 5, boot: 5, ..lan(1) };
        cluster.add(original).unwrap();
        if !together {
            cluster.run_for(5 * SECOND);
        }
        cluster.add(copy).unwrap();
        cluster.run_for(8 * SECOND);
        let refused = |node: usize| {
            cluster.nodes[node].events.iter().any(|(_, event)| {
                matches!(event, Event::Refused { reason: Refusal::IdInUse(at), .. } if *at == address(1))
            })
        };
        assert_eq!((refused(0), refused(1)), (false, true), "together: {together}");
        assert_eq!(cluster.membership(0).unwrap().state(), MemberState::Active);
        assert_eq!(cluster.membership(1).unwrap().state(), MemberState::Joining);
        assert_eq!(strangers(&cluster, 0), [(7, Obstacle::IdInUse(MemberId(1)))]);
    }
}

#[test]
fn who_differs_waits_outside_until_the_others_follow() {
    let mut cluster = empty(1);
    for id in 1..=3 {
        cluster.add(lan(id)).unwrap();
    }
    cluster.run_until(10 * SECOND, Cluster::agrees).unwrap();
    let mut shared = lan(1).shared;
    shared.services = Digest(7);
    // Restarted with the new settings, it is not let in, and goes on asking.
    cluster.kill(2);
    cluster.run_for(5 * SECOND);
    cluster.start(2, Config { shared: shared.clone(), boot: 2, session: 1000, ..lan(3) }).unwrap();
    cluster.run_for(60 * SECOND);
    assert_eq!(cluster.membership(2).unwrap().state(), MemberState::Joining);
    assert_eq!(cluster.membership(0).unwrap().view().members.len(), 2);
    for node in 0..2 {
        cluster.with(node, |membership, _| membership.set_shared(shared.clone()));
    }
    cluster.run_until(10 * SECOND, Cluster::agrees).expect("let in");
}

#[test]
fn when_the_last_old_member_has_gone_those_that_wait_become_the_cluster() {
    let mut cluster = empty(1);
    for id in 1..=3 {
        cluster.add(lan(id)).unwrap();
    }
    cluster.run_until(10 * SECOND, Cluster::agrees).unwrap();
    let new = |id: u32| {
        let mut config = Config { boot: 2, session: 1000, ..lan(id) };
        config.shared.hash_seed = Digest(7);
        config
    };
    for node in 0..2 {
        cluster.kill(node);
        cluster.run_for(5 * SECOND);
        cluster.start(node, new(node as u32 + 1)).unwrap();
        cluster.run_for(30 * SECOND);
        let states: Vec<_> = (0..3).map(|node| cluster.membership(node).unwrap().state()).collect();
        assert!(states[..=node].iter().all(|state| *state == MemberState::Joining), "{states:?}");
        assert_eq!(states[2], MemberState::Active);
    }
    cluster.kill(2);
    let took = cluster.run_until(20 * SECOND, Cluster::agrees).expect("the new cluster");
    println!("nobody served for {took:?}");
    assert!(took < 12 * SECOND, "{took:?}");
    cluster.start(2, new(3)).unwrap();
    cluster.run_until(10 * SECOND, Cluster::agrees).expect("all");
}

/// Session, salt and counter of each datagram that node 2 sent: with the cluster key they make key and nonce.
fn nonces(cluster: &mut Cluster) -> Vec<Vec<u8>> {
    let sent = cluster.tap.replace(Vec::new()).unwrap_or_default();
    let of_second = sent.into_iter().filter(|datagram| datagram.from == address(2));
    of_second.map(|datagram| datagram.transmit.payload[12..36].to_vec()).collect()
}

#[test]
fn a_machine_put_back_to_a_snapshot_is_back_at_once_and_under_another_key_each_time() {
    let mut cluster = empty(1);
    (cluster.record, cluster.push_pull, cluster.tap) = (true, false, Some(Vec::new()));
    for id in 1..=3 {
        cluster.add(lan(id)).unwrap();
    }
    cluster.run_until(10 * SECOND, Cluster::agrees).unwrap();
    cluster.run_for(5 * SECOND);
    nonces(&mut cluster);
    let snapshot = cluster.now();
    cluster.run_for(120 * SECOND);
    let mut used: BTreeSet<_> = nonces(&mut cluster).into_iter().collect();
    assert!(used.len() > 2 * 1024, "more than a window");
    for _ in 0..2 {
        // Long enough to be confirmed down.
        cluster.kill(1);
        cluster.run_for(10 * SECOND);
        cluster.put_back(1, snapshot).unwrap();
        cluster.run_until(10 * SECOND, Cluster::agrees).expect("back in the cluster");
        cluster.run_for(5 * SECOND);
        let sent = nonces(&mut cluster);
        let again = sent.iter().filter(|nonce| used.contains(*nonce)).count();
        println!("{again} of {} with a nonce that was used", sent.len());
        // Until the first answer.
        assert!(again < 30, "{again}");
        used.extend(sent);
    }
}

/// Two machines made from one snapshot have the same generator, and may come to the same session.
#[test]
fn two_that_go_on_from_one_snapshot_seal_under_different_salts() {
    let start = epoch();
    let salt_after = |stirred: u64, passed: Duration| {
        let mut membership = Membership::new(lan(1), 7, start).unwrap();
        while membership.poll_transmit().is_some() {}
        membership.stir(stirred);
        membership.renew(start + passed);
        membership.handle_timeout(start + passed + SECOND / 100);
        let sealed = std::iter::from_fn(|| membership.poll_transmit()).last().expect("a hello");
        (sealed.payload[12..20].to_vec(), sealed.payload[20..28].to_vec())
    };
    let (session, salt) = salt_after(1, SECOND / 100);
    assert_eq!(salt_after(1, SECOND / 100), (session.clone(), salt.clone()), "the twin: nothing differs");
    for (stirred, passed) in [(2, SECOND / 100), (1, SECOND / 100 + Duration::from_nanos(1))] {
        let (same, other) = salt_after(stirred, passed);
        assert_eq!(same, session);
        assert_ne!(other, salt);
    }
}

#[test]
fn who_notices_that_its_clock_was_set_uses_no_nonce_again() {
    let mut cluster = empty(1);
    cluster.tap = Some(Vec::new());
    for id in 1..=3 {
        cluster.add(lan(id)).unwrap();
    }
    cluster.run_until(10 * SECOND, Cluster::agrees).unwrap();
    let before = nonces(&mut cluster).pop().unwrap();
    cluster.with(1, |membership, now| {
        membership.stir(1);
        membership.renew(now);
    });
    cluster.run_for(5 * SECOND);
    assert!(cluster.agrees(), "nobody minds");
    assert!(nonces(&mut cluster).iter().all(|nonce| nonce[..16] != before[..16]));
}

#[test]
fn a_partition_leaves_no_strangers_behind() {
    let mut cluster = trial::started(epoch(), &Timing::lan(), Network::lan(0.01), 4, 1).unwrap();
    cluster.set_group(3, 1);
    cluster.run_for(30 * SECOND);
    cluster.heal();
    cluster.run_until(10 * SECOND, Cluster::agrees).unwrap();
    assert!((0..4).all(|node| strangers(&cluster, node).is_empty()));
}
