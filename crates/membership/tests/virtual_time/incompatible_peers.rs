//! Incompatible peers, and members that are restored from a VM snapshot.
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_membership::{
    Config, Digest, Event, Incompatibility, JoinRefusal, KeyRing, MemberState, Membership, SharedField,
    Timing,
};
use phalanx_testkit::detection_trial;
use phalanx_testkit::harness::{Cluster, Network, address, config};

const SECOND: Duration = Duration::from_secs(1);

fn epoch() -> Instant {
    #[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
    Instant::now()
}

fn lan(id: u32) -> Config {
    config(id, &Timing::lan())
}

fn empty(seed: u64) -> Cluster {
    Cluster::new(epoch(), seed, Network::lan(0.01))
}

/// Returns the incompatible peers of `node`, by member ID.
fn incompatible_peers(cluster: &Cluster, node: usize) -> Vec<(u32, Incompatibility)> {
    let list = cluster.membership(node).unwrap().incompatible_peers(cluster.now());
    let mut list: Vec<_> = list
        .into_iter()
        .map(|peer| {
            let id = (1..100).find(|id| address(*id) == peer.address).unwrap();
            (id, peer.why)
        })
        .collect();
    list.sort_unstable_by_key(|(id, _)| *id);
    list
}

/// Starts a member with the configuration `odd` next to a cluster of members 1 and 2, which do not have it as a seed.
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
fn both_sides_report_wrong_key_name_or_settings() {
    let other_key = Config { keys: KeyRing::new(vec![[1; 32]]).unwrap(), ..lan(9) };
    let other_name = Config { cluster: "other".to_owned(), ..lan(9) };
    let mut other_port = lan(9);
    other_port.shared.handoff_port = Digest(7);
    for (odd, why) in [
        (other_key, Incompatibility::OtherKey),
        (other_name, Incompatibility::OtherCluster),
        (other_port, Incompatibility::Differs(SharedField::HandoffPort)),
    ] {
        let (mut cluster, node) = beside_a_cluster(odd.clone());
        for _ in 0..8 {
            assert_eq!(incompatible_peers(&cluster, 0), [(9, why)]);
            assert_eq!(incompatible_peers(&cluster, node), [(1, why)]);
            assert_eq!(incompatible_peers(&cluster, 1), [], "member 2 got no hello");
            cluster.run_for(10 * SECOND);
        }
        // Both sides clear the warning once the configuration is corrected.
        cluster.start(node, Config { session: 2, boot: 2, ..lan(9) }).unwrap();
        cluster.run_until(20 * SECOND, Cluster::agrees).unwrap();
        cluster.run_for(SECOND);
        assert_eq!((incompatible_peers(&cluster, 0), incompatible_peers(&cluster, node)), (vec![], vec![]));
    }
}

#[test]
fn hellos_between_incompatible_peers_stop() {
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
    assert_eq!(incompatible_peers(&cluster, 0), [], "the peer is forgotten");
}

#[test]
fn silent_seed_is_reported_until_it_replies() {
    let mut cluster = empty(1);
    cluster.add(Config { seeds: vec![address(1), address(2), address(3)], ..lan(1) }).unwrap();
    cluster.add(Config { seeds: vec![address(1)], ..lan(2) }).unwrap();
    cluster.run_for(5 * SECOND);
    assert_eq!(incompatible_peers(&cluster, 0), [], "a seed that starts late is not reported");
    cluster.run_for(40 * SECOND);
    assert_eq!(incompatible_peers(&cluster, 0), [(3, Incompatibility::Silent)]);
    cluster.add(lan(3)).unwrap();
    cluster.run_until(20 * SECOND, Cluster::agrees).unwrap();
    assert_eq!(incompatible_peers(&cluster, 0), []);
}

/// The member encrypts with a new key before its peers have that key.
#[test]
fn premature_key_rotation_is_reported() {
    let keys = KeyRing::new(vec![[1; 32], [42; 32]]).unwrap();
    let (cluster, node) = beside_a_cluster(Config { keys, ..lan(9) });
    assert_eq!(incompatible_peers(&cluster, 0), [(9, Incompatibility::OtherKey)]);
    let mut cluster = cluster;
    cluster.run_for(5 * SECOND);
    assert_eq!(incompatible_peers(&cluster, node), [(1, Incompatibility::OneWay)]);
}

#[test]
fn member_refuses_duplicate_of_its_own_id() {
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
                matches!(event, Event::Refused { reason: JoinRefusal::IdInUse(at), .. } if *at == address(1))
            })
        };
        assert_eq!((refused(0), refused(1)), (false, true), "together: {together}");
        assert_eq!(cluster.membership(0).unwrap().state(), MemberState::Active);
        assert_eq!(cluster.membership(1).unwrap().state(), MemberState::Joining);
        assert_eq!(incompatible_peers(&cluster, 0), [(7, Incompatibility::IdInUse(MemberId(1)))]);
    }
}

#[test]
fn joiner_with_new_settings_waits_for_rollout() {
    let mut cluster = empty(1);
    for id in 1..=3 {
        cluster.add(lan(id)).unwrap();
    }
    cluster.run_until(10 * SECOND, Cluster::agrees).unwrap();
    let mut shared = lan(1).shared;
    shared.handoff_port = Digest(7);
    // The member restarts with the new settings, is refused, and keeps retrying.
    cluster.kill(2);
    cluster.run_for(5 * SECOND);
    cluster.start(2, Config { shared: shared.clone(), boot: 2, session: 1000, ..lan(3) }).unwrap();
    cluster.run_for(60 * SECOND);
    assert_eq!(cluster.membership(2).unwrap().state(), MemberState::Joining);
    assert_eq!(cluster.membership(0).unwrap().view().members.len(), 2);
    for node in 0..2 {
        cluster.with(node, |membership, _| membership.set_shared(shared.clone()));
    }
    cluster.run_until(10 * SECOND, Cluster::agrees).expect("the member is admitted");
}

#[test]
fn refused_joiners_bootstrap_after_last_old_member_stops() {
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
    println!("no member was active for {took:?}");
    assert!(took < 12 * SECOND, "{took:?}");
    cluster.start(2, new(3)).unwrap();
    cluster.run_until(10 * SECOND, Cluster::agrees).expect("all");
}

/// Returns the session, salt and counter of each datagram from member 2. They determine the key and the nonce.
fn nonces(cluster: &mut Cluster) -> Vec<Vec<u8>> {
    let sent = cluster.tap.replace(Vec::new()).unwrap_or_default();
    let of_second = sent.into_iter().filter(|datagram| datagram.from == address(2));
    of_second.map(|datagram| datagram.transmit.payload[12..36].to_vec()).collect()
}

#[test]
fn restored_snapshot_rejoins_with_new_key() {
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
        cluster.restore_snapshot(1, snapshot).unwrap();
        cluster.run_until(10 * SECOND, Cluster::agrees).expect("back in the cluster");
        cluster.run_for(5 * SECOND);
        let sent = nonces(&mut cluster);
        let again = sent.iter().filter(|nonce| used.contains(*nonce)).count();
        println!("{again} of {} reused a nonce", sent.len());
        // Nonces repeat only until the first reply arrives.
        assert!(again < 30, "{again}");
        used.extend(sent);
    }
}

/// Two VMs restored from one snapshot have the same generator state, and may choose the same session.
#[test]
fn two_restores_of_one_snapshot_use_different_salts() {
    let start = epoch();
    let salt_after = |entropy: fn() -> u64, passed: Duration| {
        let mut membership = Membership::new(lan(1), 7, start).unwrap();
        while membership.poll_transmit().is_some() {}
        membership.set_entropy_source(entropy);
        membership.renew(start + passed);
        membership.handle_timeout(start + passed + SECOND / 100);
        let encrypted = std::iter::from_fn(|| membership.poll_transmit()).last().expect("a hello");
        (encrypted.payload[12..20].to_vec(), encrypted.payload[20..28].to_vec())
    };
    let (session, salt) = salt_after(|| 1, SECOND / 100);
    assert_eq!(
        salt_after(|| 1, SECOND / 100),
        (session.clone(), salt.clone()),
        "negative control: equal inputs"
    );
    for (same, other) in
        [salt_after(|| 2, SECOND / 100), salt_after(|| 1, SECOND / 100 + Duration::from_nanos(1))]
    {
        assert_eq!(same, session);
        assert_ne!(other, salt);
    }
}

#[test]
fn renewal_after_clock_jump_reuses_no_nonce() {
    let mut cluster = empty(1);
    cluster.tap = Some(Vec::new());
    for id in 1..=3 {
        cluster.add(lan(id)).unwrap();
    }
    cluster.run_until(10 * SECOND, Cluster::agrees).unwrap();
    let before = nonces(&mut cluster).pop().unwrap();
    cluster.with(1, |membership, now| {
        membership.set_entropy_source(|| 1);
        membership.renew(now);
    });
    cluster.run_for(5 * SECOND);
    assert!(cluster.agrees(), "the renewal does not disturb the cluster");
    assert!(nonces(&mut cluster).iter().all(|nonce| nonce[..16] != before[..16]));
}

#[test]
fn healed_partition_leaves_no_incompatible_peers() {
    let mut cluster = detection_trial::started(epoch(), &Timing::lan(), Network::lan(0.01), 4, 1).unwrap();
    cluster.set_group(3, 1);
    cluster.run_for(30 * SECOND);
    cluster.heal();
    cluster.run_until(10 * SECOND, Cluster::agrees).unwrap();
    assert!((0..4).all(|node| incompatible_peers(&cluster, node).is_empty()));
}
