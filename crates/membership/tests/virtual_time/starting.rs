//! A starting member stays out while its cluster runs without it, and says what it waits for.

use std::time::Duration;

use phalanx_flow::MemberId;
use phalanx_membership::{
    CatalogSummary, Config, Event, Incompatibility, JoinWait, KeyRing, MemberState, Sign, Warning, start_time,
};
use phalanx_testkit::harness::{Cluster, address};

use crate::lifecycle::{agrees_within, clear_events, emitted, empty, lan, restarted, started};

const SECOND: Duration = Duration::from_secs(1);

/// The time in which one machine must start alone after a power failure.
const STARTS_ALONE: Duration = Duration::from_secs(10);

fn with_key(key: u8, config: Config) -> Config {
    Config { keys: KeyRing::new(vec![[key; 32]]).unwrap(), ..config }
}

fn is_active(cluster: &Cluster, node: usize) -> bool {
    cluster.membership(node).is_some_and(|membership| membership.state() == MemberState::Active)
}

fn wait_of(cluster: &Cluster, node: usize) -> Option<JoinWait> {
    cluster.membership(node).unwrap().join_wait(cluster.now())
}

/// Runs for `seconds`, while `node` sees `sign` twice per second.
fn show(cluster: &mut Cluster, node: usize, sign: &Sign, seconds: u32) {
    for _ in 0..2 * seconds {
        cluster.with(node, |membership, now| membership.handle_sign(now, sign.clone()));
        cluster.run_for(SECOND / 2);
    }
}

#[test]
fn member_with_wrong_key_or_name_stays_out_until_the_cluster_is_gone() {
    // Member 1 would go first among starting members.
    for (id, odd, why) in [
        (1, with_key(1, restarted(1)), Incompatibility::OtherKey),
        (2, with_key(1, restarted(2)), Incompatibility::OtherKey),
        (2, Config { cluster: "other".to_owned(), ..restarted(2) }, Incompatibility::OtherCluster),
    ] {
        let (mut cluster, node) = (started(2, 1), id - 1);
        cluster.start(node, odd).unwrap();
        assert_eq!(cluster.run_until(60 * SECOND, |cluster| is_active(cluster, node)), None);
        let wait = wait_of(&cluster, node);
        assert!(matches!(&wait, Some(JoinWait::Cluster(Sign::Gossip(seed))) if seed.why == why), "{wait:?}");
        cluster.kill(1 - node);
        cluster.run_until(STARTS_ALONE, |cluster| is_active(cluster, node)).expect("no other member serves");
    }
}

#[test]
fn empty_member_with_a_wrong_key_lets_the_real_one_restart() {
    for has_no_services in [true, false] {
        let mut cluster = started(2, 1);
        cluster.start(0, Config { has_no_services, ..with_key(1, restarted(1)) }).unwrap();
        cluster.run_for(10 * SECOND);
        cluster.kill(1);
        cluster.run_for(10 * SECOND);
        cluster.start(1, restarted(2)).unwrap();
        assert_eq!(
            cluster.run_until(STARTS_ALONE, |cluster| is_active(cluster, 1)).is_some(),
            has_no_services
        );
    }
}

#[test]
fn corrected_key_ends_the_wait_without_a_restart() {
    let mut cluster = started(2, 1);
    cluster.start(1, with_key(1, restarted(2))).unwrap();
    cluster.run_for(20 * SECOND);
    cluster.with(1, |membership, _| membership.set_keys(&lan(2).keys));
    agrees_within(&mut cluster, 3 * SECOND);
}

/// The member can decrypt the cluster's gossip, but encrypts with a key that the cluster lacks.
#[test]
fn member_whose_gossip_is_not_understood_stays_out() {
    let mut cluster = started(3, 1);
    let keys = KeyRing::new(vec![[1; 32], [42; 32]]).unwrap();
    cluster.start(2, Config { keys, ..restarted(3) }).unwrap();
    assert_eq!(cluster.run_until(60 * SECOND, |cluster| is_active(cluster, 2)), None);
    assert!(matches!(wait_of(&cluster, 2), Some(JoinWait::Cluster(Sign::Greeting(_)))));
}

#[test]
fn of_starting_members_with_different_keys_only_the_lowest_ids_side_serves() {
    for seed in 0..10 {
        for keys in [[1, 2, 2], [1, 2, 1], [1, 1, 2], [1, 2, 3]] {
            let mut cluster = empty(seed);
            for (id, key) in (1..).zip(keys) {
                cluster.add(with_key(key, lan(id))).unwrap();
            }
            for length in [STARTS_ALONE, 20 * SECOND] {
                cluster.run_for(length);
                assert_eq!(
                    [0, 1, 2].map(|node| is_active(&cluster, node)),
                    keys.map(|key| key == 1),
                    "seed {seed}"
                );
            }
        }
    }
}

#[test]
fn undecryptable_gossip_of_a_stranger_is_no_sign() {
    let mut cluster = empty(1);
    cluster.add(with_key(1, Config { seeds: vec![address(1)], ..lan(9) })).unwrap();
    cluster.run_for(5 * SECOND);
    let node = cluster.add(lan(1)).unwrap();
    cluster.run_until(3 * SECOND, |cluster| is_active(cluster, node)).unwrap();
}

#[test]
fn observed_sign_keeps_a_member_out_only_if_it_shows_a_running_cluster() {
    let hello =
        |id, is_starting| Sign::Hello { member: MemberId(id), interface: "eth0".to_owned(), is_starting };
    let answer = |is_on_link| Sign::Answer { vip: [192, 0, 2, 1].into(), is_on_link };
    let without_seeds = Config { seeds: vec![address(2)], ..lan(2) };
    for (sign, config, joiner, stays_out) in [
        (hello(3, false), lan(2), None, true),
        (hello(1, true), lan(2), None, true),
        (hello(3, true), lan(2), None, false),
        (Sign::NoCarrier, lan(2), None, true),
        (answer(true), without_seeds.clone(), None, true),
        (answer(false), lan(2), None, true),
        (answer(false), without_seeds, None, false),
        (answer(false), lan(2), Some(3), false),
    ] {
        let mut cluster = empty(1);
        cluster.add(config).unwrap();
        joiner.map(|id| cluster.add(lan(id)).unwrap());
        show(&mut cluster, 0, &sign, 15);
        assert_eq!(wait_of(&cluster, 0), stays_out.then(|| JoinWait::Cluster(sign.clone())), "{sign:?}");
        cluster.run_until(STARTS_ALONE, |cluster| is_active(cluster, 0)).expect("the sign has ended");
    }
}

#[test]
fn member_that_has_just_left_forms_no_cluster_until_it_knows_a_successor_or_the_wait_ends() {
    for does_successor_start in [true, false] {
        let mut cluster = empty(1);
        cluster.add(Config { successors: (vec![MemberId(2)], 25 * SECOND), ..lan(1) }).unwrap();
        cluster.run_for(10 * SECOND);
        assert_eq!(wait_of(&cluster, 0), Some(JoinWait::Successor(MemberId(2))));
        if does_successor_start {
            cluster.add(lan(2)).unwrap();
        }
        cluster.run_for(10 * SECOND);
        assert_eq!(is_active(&cluster, 0), does_successor_start);
        cluster.run_for(10 * SECOND);
        assert!(is_active(&cluster, 0));
    }
}

#[test]
fn member_that_has_just_left_names_an_active_member_that_it_hears_rather_than_its_successor() {
    for is_starting in [true, false] {
        let sign = Sign::Hello { member: MemberId(2), interface: "eth0".to_owned(), is_starting };
        let mut cluster = empty(1);
        cluster.add(Config { successors: (vec![MemberId(2)], 25 * SECOND), ..lan(3) }).unwrap();
        show(&mut cluster, 0, &sign, 10);
        let expected = if is_starting { JoinWait::Successor(MemberId(2)) } else { JoinWait::Cluster(sign) };
        assert_eq!(wait_of(&cluster, 0), Some(expected));
    }
}

#[test]
fn joining_member_says_what_it_waits_for() {
    let mut cluster = empty(1);
    cluster.add(Config { hold_joining: true, ..lan(1) }).unwrap();
    cluster.add(lan(2)).unwrap();
    cluster.run_for(SECOND);
    assert_eq!(wait_of(&cluster, 1), Some(JoinWait::Seeds));
    cluster.run_for(5 * SECOND);
    assert_eq!(wait_of(&cluster, 1), Some(JoinWait::Founder(MemberId(1))));

    let mut cluster = started(2, 1);
    cluster.ready = false;
    let mut joiner = Config { waits_for_table_memory: true, ..lan(3) };
    let behind = CatalogSummary {
        digest: 0,
        latest_ms: 0,
        is_in_force: true,
        is_store_failing: false,
        has_caught_up: false,
    };
    joiner.metadata.catalog = Some(behind);
    cluster.add(joiner).unwrap();
    cluster.run_for(3 * SECOND);
    assert_eq!(wait_of(&cluster, 2), Some(JoinWait::TableMemory));
    cluster.with(2, |membership, now| membership.report_table_reserved(now));
    assert_eq!(wait_of(&cluster, 2), Some(JoinWait::Catalog));
    cluster.with(2, |membership, now| membership.update_metadata(now, lan(3).metadata).unwrap());
    assert_eq!((wait_of(&cluster, 2), wait_of(&cluster, 0)), (Some(JoinWait::Transfers), None));
}

/// The clock of the last member was ahead. It leaves or crashes, and starts with the right time. If it is partitioned, it
/// becomes active before it meets its peers.
#[test]
fn member_rejoins_after_its_clock_was_corrected() {
    const HOUR_US: u64 = 3_600_000_000;
    for (members, leaves, is_partitioned) in
        [(2, true, false), (2, false, false), (3, true, false), (2, true, true), (3, false, true)]
    {
        let (mut cluster, node) = (started(members - 1, 1), members as usize - 1);
        cluster.add(Config { boot: HOUR_US + 7, session: HOUR_US + 7, ..lan(members) }).unwrap();
        agrees_within(&mut cluster, 10 * SECOND);
        if leaves {
            cluster.with(node, |membership, now| membership.leave(now));
            cluster.run_for(SECOND);
        }
        cluster.kill(node);
        cluster.run_for(5 * SECOND);
        cluster.set_group(node, u32::from(is_partitioned));
        cluster.start(node, Config { boot: 7, session: 7, ..lan(members) }).unwrap();
        cluster.run_for(3 * SECOND);
        cluster.heal();
        agrees_within(&mut cluster, 10 * SECOND);
        let boot = cluster.membership(0).unwrap().view().get(MemberId(members)).unwrap().boot;
        assert_eq!(start_time(boot), None, "peers must not go on warning about the clock");
    }
    assert_eq!(start_time(HOUR_US + 7), Some(HOUR_US + 7));
}

/// Probe numbers wrap every 256 probes, which take 26 s.
#[test]
fn lost_probes_have_no_effect_when_their_numbers_return() {
    for (members, loss_ms) in [(2, 400), (2, 1600), (3, 1600)] {
        let mut cluster = started(members, 1);
        cluster.network.loss = 1.0;
        cluster.run_for(Duration::from_millis(loss_ms));
        cluster.network.loss = 0.0;
        cluster.run_for(5 * SECOND);
        clear_events(&mut cluster);
        cluster.run_for(120 * SECOND);
        let is_alarm = |event: &Event| {
            matches!(event, Event::ProbesUnanswered | Event::Warning(Warning::SlowPath { .. }))
        };
        assert!(!emitted(&cluster, 0..members as usize, is_alarm), "{members} members, {loss_ms} ms");
    }
}

#[test]
fn joiner_waits_for_its_first_health_check_results_but_not_for_long() {
    for is_reported in [true, false] {
        let mut cluster = started(2, 1);
        let joiner = cluster.add(Config { awaits_health_checks: true, ..lan(3) }).unwrap();
        cluster.run_for(Duration::from_secs(3));
        assert_eq!(wait_of(&cluster, joiner), Some(JoinWait::HealthChecks));
        if is_reported {
            cluster.with(joiner, |membership, now| membership.set_awaits_health_checks(now, false));
        } else {
            cluster.run_for(Duration::from_secs(3));
        }
        assert_ne!(wait_of(&cluster, joiner), Some(JoinWait::HealthChecks));
    }
}
