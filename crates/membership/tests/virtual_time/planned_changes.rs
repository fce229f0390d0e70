//! Planned changes take effect only when all members are ready, and never remain half done.
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_membership::{Config, Digest, Event, MemberState, Metadata, Timing, Warning};
use phalanx_testkit::detection_trial;
use phalanx_testkit::harness::{Cluster, Network, config};
use phalanx_testkit::seeds;

const SECOND: Duration = Duration::from_secs(1);

fn lan(id: u32) -> Config {
    config(id, &Timing::lan())
}

#[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
fn started(members: u32, seed: u64) -> Cluster {
    detection_trial::started(Instant::now(), &Timing::lan(), Network::lan(0.01), members, seed).unwrap()
}

/// Starts a cluster whose members report ready only when the test calls `report`.
fn held(members: u32, seed: u64) -> Cluster {
    let mut cluster = started(members, seed);
    cluster.ready = false;
    cluster
}

fn state(cluster: &Cluster, node: usize) -> MemberState {
    cluster.membership(node).unwrap().state()
}

fn pending(cluster: &Cluster, node: usize) -> Option<Digest> {
    cluster.membership(node).unwrap().view().pending
}

fn ranked(cluster: &Cluster, node: usize) -> Vec<(u32, u32)> {
    let view = cluster.membership(node).unwrap().view();
    view.ranked().map(|(member, weight)| (member.id.0, weight)).collect()
}

/// Makes `node` report ready for its current pending view.
fn report(cluster: &mut Cluster, node: usize) {
    if let Some(name) = pending(cluster, node) {
        cluster.with(node, |membership, now| membership.report_done(now, name));
    }
}

fn report_all(cluster: &mut Cluster) {
    for node in 0..cluster.nodes.len() {
        if cluster.membership(node).is_some() {
            report(cluster, node);
        }
    }
}

fn one_name(cluster: &Cluster, nodes: std::ops::Range<usize>) -> Digest {
    let names: Vec<_> = nodes.map(|node| pending(cluster, node)).collect();
    assert!(names.iter().all(|name| *name == names[0]), "{names:?}");
    names[0].expect("a view is pending")
}

#[test]
fn joiner_is_ranked_only_when_all_are_ready() {
    for seed in seeds(0..10) {
        let mut cluster = held(3, seed);
        let joiner = cluster.add(lan(4)).unwrap();
        cluster.run_for(3 * SECOND);
        let name = one_name(&cluster, 0..4);
        for node in [joiner, 0, 1] {
            report(&mut cluster, node);
            cluster.run_for(3 * SECOND);
            assert_eq!(state(&cluster, joiner), MemberState::Joining, "seed {seed}");
            assert_eq!(ranked(&cluster, 0), [(1, 1), (2, 1), (3, 1)]);
        }
        report(&mut cluster, 2);
        let took = cluster.run_until(5 * SECOND, Cluster::agrees).expect("the joiner joins");
        assert!(took < SECOND, "seed {seed}: {took:?}");
        assert_eq!(cluster.membership(0).unwrap().view().digest, name, "the new view has the pending digest");
    }
}

#[test]
fn joiner_waits_for_the_catalog() {
    let metadata = |has_caught_up| {
        let catalog = phalanx_membership::CatalogSummary {
            digest: 1,
            latest_ms: 1,
            is_in_force: true,
            is_store_failing: false,
            has_caught_up,
        };
        Metadata { catalog: Some(catalog), ..lan(4).metadata }
    };
    let mut cluster = held(3, 4);
    let joiner = cluster.add(Config { metadata: metadata(false), ..lan(4) }).unwrap();
    let pending = |cluster: &Cluster| cluster.membership(0).unwrap().view().pending;
    cluster.run_for(20 * SECOND);
    assert_eq!((state(&cluster, joiner), pending(&cluster)), (MemberState::Joining, None));
    cluster.with(joiner, |membership, now| membership.update_metadata(now, metadata(true))).unwrap().unwrap();
    cluster.run_for(SECOND / 2);
    assert_ne!(pending(&cluster), None);
}

#[test]
fn joiner_waits_up_to_ten_seconds_for_table_memory() {
    for told in [true, false] {
        let mut cluster = held(3, 4);
        let joiner = cluster.add(Config { waits_for_table_memory: true, ..lan(4) }).unwrap();
        let pending = |cluster: &Cluster| cluster.membership(0).unwrap().view().pending;
        cluster.run_for(9 * SECOND);
        assert_eq!((state(&cluster, joiner), pending(&cluster)), (MemberState::Joining, None));
        if told {
            cluster.with(joiner, |membership, now| membership.report_table_reserved(now));
            cluster.run_for(SECOND / 2);
            assert_ne!(pending(&cluster), None);
        } else {
            cluster.run_for(3 * SECOND);
            assert_ne!(pending(&cluster), None, "the joiner proceeds after the timeout");
        }
        report_all(&mut cluster);
        cluster.run_until(5 * SECOND, Cluster::agrees).expect("the joiner joins");
    }
}

#[test]
fn ready_report_for_outdated_view_is_ignored() {
    let mut cluster = held(2, 1);
    let first = cluster.add(lan(3)).unwrap();
    cluster.run_for(2 * SECOND);
    report(&mut cluster, 0);
    report(&mut cluster, first);
    let old = one_name(&cluster, 0..3);
    let second = cluster.add(lan(4)).unwrap();
    cluster.run_for(2 * SECOND);
    assert_ne!(one_name(&cluster, 0..4), old);
    // A late report for the earlier pending view must be ignored.
    cluster.with(1, |membership, now| membership.report_done(now, old));
    cluster.run_for(2 * SECOND);
    assert_eq!([state(&cluster, first), state(&cluster, second)], [MemberState::Joining; 2]);
    report_all(&mut cluster);
    cluster.run_until(5 * SECOND, Cluster::agrees).expect("both join with one pending view");
}

#[test]
fn death_of_joiner_cancels_its_change() {
    let mut cluster = held(3, 2);
    let before = cluster.membership(0).unwrap().view().digest;
    let joiner = cluster.add(lan(4)).unwrap();
    cluster.run_for(2 * SECOND);
    one_name(&cluster, 0..4);
    cluster.kill(joiner);
    cluster.run_for(5 * SECOND);
    for node in 0..3 {
        let view = cluster.membership(node).unwrap().view();
        assert_eq!((view.pending, view.digest), (None, before));
    }
}

#[test]
fn death_during_change_creates_new_pending_view() {
    for seed in 0..5 {
        let mut cluster = held(4, seed);
        let joiner = cluster.add(lan(5)).unwrap();
        cluster.run_for(2 * SECOND);
        let name = one_name(&cluster, 0..5);
        for node in [0, 1, 2, joiner] {
            report(&mut cluster, node);
        }
        cluster.kill(3);
        cluster.run_for(5 * SECOND);
        // The dead member is removed from both views, which invalidates the reports for the old pending view.
        let ranks: Vec<_> = ranked(&cluster, 0).into_iter().map(|(id, _)| id).collect();
        assert_eq!(ranks, [1, 2, 3]);
        assert_eq!(state(&cluster, joiner), MemberState::Joining);
        assert!([0, 1, 2, joiner].iter().all(|node| pending(&cluster, *node).is_some_and(|now| now != name)));
        report_all(&mut cluster);
        cluster.run_until(5 * SECOND, Cluster::agrees).expect("the joiner joins");
    }
}

#[test]
fn weight_change_waits_for_all_and_can_be_withdrawn() {
    let mut cluster = held(3, 3);
    let weigh = |cluster: &mut Cluster, weight| {
        let metadata = Metadata { weight, ..cluster.nodes[1].config.metadata.clone() };
        cluster.with(1, |membership, now| membership.update_metadata(now, metadata)).unwrap().unwrap();
        cluster.run_for(2 * SECOND);
    };
    weigh(&mut cluster, 7);
    let name = one_name(&cluster, 0..3);
    report(&mut cluster, 0);
    cluster.run_for(2 * SECOND);
    assert!((0..3).all(|node| ranked(&cluster, node) == [(1, 1), (2, 1), (3, 1)]));
    weigh(&mut cluster, 1);
    assert!((0..3).all(|node| pending(&cluster, node).is_none()));
    // Repeating the request is a new change, so the earlier report does not count.
    weigh(&mut cluster, 7);
    assert_ne!(one_name(&cluster, 0..3), name);
    report(&mut cluster, 1);
    report(&mut cluster, 2);
    cluster.run_for(2 * SECOND);
    assert_eq!(ranked(&cluster, 0), [(1, 1), (2, 1), (3, 1)]);
    report(&mut cluster, 0);
    cluster.run_for(SECOND);
    assert!((0..3).all(|node| ranked(&cluster, node) == [(1, 1), (2, 7), (3, 1)]));
}

#[test]
fn leaving_member_is_ranked_until_all_are_ready() {
    let mut cluster = held(3, 4);
    cluster.with(2, |membership, now| membership.begin_leave(now));
    cluster.run_for(5 * SECOND);
    assert_eq!(ranked(&cluster, 0).len(), 3);
    report_all(&mut cluster);
    cluster.run_for(SECOND);
    assert_eq!(state(&cluster, 2), MemberState::Leaving);
    assert!((0..3).all(|node| ranked(&cluster, node) == [(1, 1), (2, 1)]));
}

#[test]
fn joiner_waits_for_leaving_members_if_none_is_active() {
    let mut cluster = held(1, 6);
    cluster.with(0, |membership, now| membership.begin_leave(now));
    report_all(&mut cluster);
    assert_eq!(state(&cluster, 0), MemberState::Leaving);
    let joiner = cluster.add(lan(2)).unwrap();
    cluster.run_for(3 * SECOND);
    report(&mut cluster, joiner);
    cluster.run_for(SECOND);
    assert_eq!(state(&cluster, joiner), MemberState::Joining, "the leaving member holds the flows");
    let lease = cluster.membership(0).unwrap().lease_valid_until();
    assert!(lease.is_some_and(|until| until > cluster.now()), "the only holder keeps its lease");
    report(&mut cluster, 0);
    cluster.run_for(SECOND);
    assert_eq!(state(&cluster, joiner), MemberState::Active);
}

#[test]
fn change_times_out_and_names_unready_member() {
    for (leave, patience) in [(true, 30 * SECOND), (false, 120 * SECOND)] {
        let mut cluster = held(3, 5);
        let node = if leave {
            cluster.with(1, |membership, now| membership.begin_leave(now));
            1
        } else {
            cluster.add(lan(4)).unwrap()
        };
        cluster.run_for(2 * SECOND);
        let before = state(&cluster, node);
        for ready in (0..cluster.nodes.len()).filter(|ready| *ready != 2) {
            report(&mut cluster, ready);
        }
        cluster.run_for(patience - 3 * SECOND);
        assert_eq!(state(&cluster, node), before);
        cluster.run_for(6 * SECOND);
        assert_ne!(state(&cluster, node), before);
        let warned = Event::Warning(Warning::NotReady(MemberId(3)));
        assert!(cluster.nodes[node].events.iter().any(|(_, event)| *event == warned));
    }
}

#[test]
fn partitions_merge_only_when_all_are_ready() {
    for (left, members) in [(2, 4), (1, 3), (3, 5)] {
        for seed in seeds(0..60) {
            let mut cluster = started(members, seed);
            for node in 0..left {
                cluster.set_group(node, 1);
            }
            cluster.run_for(10 * SECOND);
            let members = members as usize;
            let sides: Vec<_> = (0..members).map(|node| ranked(&cluster, node)).collect();
            assert_eq!(sides[0].len(), left);
            cluster.ready = false;
            cluster.heal();
            let met = cluster.run_until(20 * SECOND, |cluster| {
                let name = cluster.membership(0).unwrap().view().pending;
                name.is_some() && (0..members).all(|node| pending(cluster, node) == name)
            });
            assert!(met.is_some(), "all members have the same pending view");
            cluster.run_for(3 * SECOND);
            let now: Vec<_> = (0..members).map(|node| ranked(&cluster, node)).collect();
            assert_eq!(now, sides, "{left} of {members}, seed {seed}: no member has switched");
            for node in 1..members {
                report(&mut cluster, node);
            }
            cluster.run_for(3 * SECOND);
            assert!(
                (0..members).all(|node| ranked(&cluster, node) == sides[node]),
                "one member is not ready"
            );
            report(&mut cluster, 0);
            cluster.run_until(5 * SECOND, Cluster::agrees).expect("one cluster");
        }
    }
}

#[test]
fn twenty_members_can_join_at_once() {
    let mut cluster = started(3, 6);
    for id in 4..=23 {
        cluster.add(lan(id)).unwrap();
    }
    let took = cluster.run_until(30 * SECOND, Cluster::agrees).expect("one cluster");
    println!("{took:?}");
    assert!(took < 10 * SECOND, "{took:?}");
}
