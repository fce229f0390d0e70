//! Members before version 0.9 are refused. Under an earlier version, today's code admits everyone as those releases do.

use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_membership::{
    Config, Directory, DownReason, Event, Incompatibility, JoinWait, MemberState, Membership, PushPullError,
    Release, Timing,
};
use phalanx_testkit::harness::{Cluster, Network, address, config};

const SECOND: Duration = Duration::from_secs(1);
const CURRENT: &str = env!("CARGO_PKG_VERSION");
const OLD: &str = "0.8.0";
const PREVIOUS: &str = "0.9.0";

/// Longer than the time after which a joiner activates itself without its peers.
const LONG: Duration = Duration::from_secs(150);

/// A member whose only seed is member 1.
fn member(id: u32, version: &str) -> Config {
    let mut config = Config { seeds: vec![address(1)], ..config(id, &Timing::lan()) };
    config.metadata.version = version.to_owned();
    config.metadata.name = format!("lb{id}");
    config
}

fn epoch() -> Instant {
    #[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
    Instant::now()
}

/// Returns a running cluster of members 1, 2 and so on.
fn running(seed: u64, versions: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(epoch(), seed, Network::lan(0.0));
    for (id, version) in (1..).zip(versions) {
        cluster.add(member(id, version)).unwrap();
    }
    cluster.run_until(10 * SECOND, Cluster::agrees).expect("one cluster");
    cluster
}

fn state(cluster: &Cluster, node: usize) -> MemberState {
    cluster.membership(node).unwrap().state()
}

/// Returns the IDs of the members that `node` reports as too old.
fn reported(cluster: &Cluster, node: usize) -> Vec<u32> {
    let peers = cluster.membership(node).unwrap().incompatible_peers(cluster.now());
    let id = |why| if let Incompatibility::OldRelease(id, _) = why { Some(id.0) } else { None };
    peers.into_iter().filter_map(|peer| id(peer.why)).collect()
}

/// Lets time pass, and asserts all along that no current member's view has an old member's metadata.
fn run(cluster: &mut Cluster, length: Duration) {
    let is_misread = |cluster: &Cluster| {
        let all =
            (0..cluster.nodes.len()).filter(|node| cluster.nodes[*node].config.metadata.version == CURRENT);
        let mut members = all.filter_map(|node| cluster.membership(node)).flat_map(|own| &own.view().members);
        members.any(|member| member.predates(Release::V0_9))
    };
    assert_eq!(cluster.run_until(length, is_misread), None, "an old member is in a view");
}

#[test]
fn starting_member_stays_out_and_names_the_old_one_without_disturbing_it() {
    for (seed, versions) in (0..).zip([&[OLD][..], &[OLD, OLD], &[OLD, PREVIOUS], &[PREVIOUS, PREVIOUS, OLD]])
    {
        let mut cluster = running(seed, versions);
        let digest = cluster.membership(0).unwrap().view().digest;
        let node = cluster.add(member(9, CURRENT)).unwrap();
        let lacks_lease = |cluster: &Cluster| {
            (0..node).any(|old| {
                cluster
                    .membership(old)
                    .unwrap()
                    .lease_valid_until()
                    .is_none_or(|until| until <= cluster.now())
            })
        };
        if let [_] = versions {
            assert_eq!(cluster.run_until(5 * SECOND, lacks_lease), None, "the lone member keeps its lease");
        }
        run(&mut cluster, LONG);
        assert!(!lacks_lease(&cluster), "{versions:?}");
        assert_eq!(state(&cluster, node), MemberState::Joining, "{versions:?}");
        let wait = cluster.membership(node).unwrap().join_wait(cluster.now()).unwrap();
        let old = versions.iter().position(|version| *version == OLD).unwrap() + 1;
        let text = wait.describe(|id| id.to_string());
        assert!(text.starts_with(&format!("member lb{old} runs version 0.8,")), "{text}");
        assert!(text.contains("upgrade all members to 0.9 first"), "{text}");
        assert!(reported(&cluster, node).contains(&(old as u32)), "{versions:?}");
        for old in 0..node {
            assert_eq!(cluster.membership(old).unwrap().view().digest, digest, "{versions:?}");
            let is_about_old = |event: &Event| matches!(event, Event::Liveness { id, .. } | Event::MemberDown { id, .. } if id.0 != 9);
            assert!(!cluster.nodes[old].events.iter().any(|(_, event)| is_about_old(event)), "{versions:?}");
        }
    }
}

/// Negative control: without the refusal, the same joiner is admitted.
#[test]
fn member_of_0_9_joins_an_old_one() {
    let mut cluster = running(1, &[OLD]);
    cluster.add(member(9, PREVIOUS)).unwrap();
    cluster.run_until(5 * SECOND, Cluster::agrees).expect("one cluster");
}

#[test]
fn starting_member_stays_out_under_loss_and_if_it_hears_of_the_old_one_only_through_a_peer() {
    for seed in 0..10 {
        let mut cluster = running(seed, &[PREVIOUS, OLD]);
        cluster.network = Network::lan(0.05);
        cluster.blocked = Some((1, 2));
        cluster.ready = false;
        let node = cluster.add(member(9, CURRENT)).unwrap();
        run(&mut cluster, if seed == 0 { LONG } else { 15 * SECOND });
        let own = cluster.membership(node).unwrap();
        assert!(matches!(own.join_wait(cluster.now()), Some(JoinWait::OldMember { .. })), "seed {seed}");
    }
}

#[test]
fn joiner_withdraws_its_request_when_an_old_member_appears() {
    let mut cluster = running(1, &[PREVIOUS]);
    cluster.ready = false;
    let node = cluster.add(member(9, CURRENT)).unwrap();
    cluster.run_for(2 * SECOND);
    assert_eq!(cluster.membership(node).unwrap().join_wait(cluster.now()), Some(JoinWait::Transfers));
    cluster.add(member(2, OLD)).unwrap();
    run(&mut cluster, 2 * LONG);
    assert_eq!(state(&cluster, node), MemberState::Joining);
}

#[test]
fn member_that_adopts_its_table_beside_an_old_one_gives_up_its_rows() {
    let mut cluster = running(1, &[PREVIOUS, OLD, PREVIOUS]);
    cluster.start(2, Config { resume: true, session: 1000, ..member(3, CURRENT) }).unwrap();
    run(&mut cluster, 20 * SECOND);
    assert_eq!(state(&cluster, 2), MemberState::Joining);
    for node in 0..2 {
        assert!(
            !cluster.membership(node).unwrap().view().get(MemberId(3)).is_some_and(|it| it.is_in_force())
        );
    }
}

#[test]
fn waiting_member_joins_once_the_old_one_is_upgraded_or_stopped() {
    let restarted = Config { boot: 1000, session: 1000, ..member(1, PREVIOUS) };
    let resumed = Config { resume: true, session: 1000, ..member(1, PREVIOUS) };
    for versions in [&[OLD][..], &[OLD, PREVIOUS]] {
        for next in [Some(&restarted), Some(&resumed), None] {
            let mut cluster = running(1, versions);
            let node = cluster.add(member(9, CURRENT)).unwrap();
            run(&mut cluster, 20 * SECOND);
            assert_eq!(state(&cluster, node), MemberState::Joining);
            match next {
                Some(config) => cluster.start(0, config.clone()).unwrap(),
                None => cluster.kill(0),
            }
            cluster.run_until(15 * SECOND, Cluster::agrees).expect("one cluster");
            cluster.run_for(if next.is_some() { Duration::ZERO } else { 10 * SECOND });
            assert_eq!(reported(&cluster, node), [0; 0], "{versions:?} {next:?}");
        }
    }
}

#[test]
fn running_members_drop_an_old_one_and_report_it() {
    let mut cluster = running(1, &[CURRENT, CURRENT, CURRENT]);
    let digest = cluster.membership(0).unwrap().view().digest;
    let old = cluster.add(member(9, OLD)).unwrap();
    run(&mut cluster, LONG);
    assert_eq!(state(&cluster, old), MemberState::Joining, "it forms no cluster of its own");
    assert_eq!(reported(&cluster, 0), [9]);
    let text = cluster.membership(0).unwrap().incompatible_peers(cluster.now())[0].to_string();
    assert!(
        text.contains("10.0.0.9:7946") && text.contains("runs version 0.8") && text.contains("0.9 first"),
        "{text}"
    );
    for node in 0..old {
        let own = cluster.membership(node).unwrap();
        assert_eq!((own.view().digest, own.view().members.len()), (digest, 3));
        let is_failure =
            |event: &Event| matches!(event, Event::MemberDown { reason: DownReason::Confirmed, .. });
        assert!(!cluster.nodes[node].events.iter().any(|(_, event)| is_failure(event)));
    }

    // The old member does not keep a restarted one out.
    cluster
        .start(0, Config { boot: 1000, session: 1000, seeds: vec![address(2)], ..member(1, CURRENT) })
        .unwrap();
    run(&mut cluster, 15 * SECOND);
    assert_eq!(state(&cluster, 0), MemberState::Active);

    cluster.start(old, Config { boot: 1000, session: 1000, ..member(9, PREVIOUS) }).unwrap();
    cluster.run_until(10 * SECOND, Cluster::agrees).expect("the upgraded member joins");
    assert_eq!(reported(&cluster, 0), [0; 0]);
}

#[test]
fn running_member_reports_an_old_one_that_a_member_of_0_9_has_admitted() {
    let mut cluster = running(1, &[PREVIOUS, CURRENT]);
    cluster.add(member(9, OLD)).unwrap();
    run(&mut cluster, LONG);
    assert_eq!((state(&cluster, 1), reported(&cluster, 1)), (MemberState::Active, vec![9]));
}

#[test]
fn one_member_serves_if_an_old_and_a_current_one_start_together() {
    for (versions, is_held) in [([OLD, CURRENT], false), ([CURRENT, OLD], false), ([CURRENT, OLD], true)] {
        let mut cluster = Cluster::new(epoch(), 1, Network::lan(0.0));
        for (id, version) in (1..).zip(versions) {
            // On a LAN, the old member waits for a starting one with a lower ID.
            cluster.add(Config { hold_joining: is_held && version == OLD, ..member(id, version) }).unwrap();
        }
        run(&mut cluster, 30 * SECOND);
        let active: Vec<_> = (0..2).filter(|node| state(&cluster, *node) == MemberState::Active).collect();
        assert_eq!(
            active.iter().map(|node| versions[*node]).collect::<Vec<_>>(),
            [if is_held { CURRENT } else { OLD }]
        );
    }
}

#[test]
fn previous_later_and_unknown_versions_are_admitted_also_when_items_arrive_late() {
    for seed in 0..5 {
        let mut cluster = Cluster::new(epoch(), seed, Network::lan(0.2));
        for (id, version) in (1..).zip([CURRENT, PREVIOUS, "0.9.7", "0.11.0", "1.0.0-rc.1", "", CURRENT]) {
            cluster.add(member(id, version)).unwrap();
        }
        let mut has_seen_unknown = false;
        let agreed = cluster.run_until(60 * SECOND, |cluster| {
            for node in [0, 6] {
                let own = cluster.membership(node).unwrap();
                has_seen_unknown |= own.view().members.iter().any(|member| !member.known);
                assert!(!matches!(own.join_wait(cluster.now()), Some(JoinWait::OldMember { .. })));
                assert_eq!(reported(cluster, node), [0; 0]);
            }
            cluster.agrees()
        });
        assert!(agreed.is_some() && has_seen_unknown, "seed {seed}");
    }
}

#[test]
fn push_pull_adds_no_old_member() {
    let mut cluster = running(1, &[PREVIOUS, OLD]);
    let now = cluster.now();
    for (sender, expected, members) in [(0, Ok(()), 2), (1, Err(PushPullError::OldRelease(MemberId(2))), 1)] {
        let state = cluster.with(sender, |own, _| own.push_pull_request()).unwrap();
        let mut current = Membership::new(member(9, CURRENT), 1, now).unwrap();
        assert_eq!(current.handle_push_pull_reply(now, &state), expected);
        assert_eq!((current.view().members.len(), current.view().get(MemberId(2))), (members, None));
        assert_eq!(current.incompatible_peers(now).len(), 1);
    }
}

#[test]
fn directory_lists_no_old_member_of_another_site_and_reports_it() {
    for (version, is_refused) in [(OLD, true), (PREVIOUS, false)] {
        let mut now = epoch();
        let mut both = [(1, "a", CURRENT), (2, "b", version)].map(|(id, site, version)| {
            let mut config = Config { seeds: Vec::new(), ..member(id, version) };
            config.metadata.site = site.to_owned();
            let site = Membership::new(config, id.into(), now).unwrap();
            let directory = Directory::new(&site, vec![address(3 - id)], id.into(), now).unwrap();
            (site, directory)
        });
        for _ in 0..6000 {
            now += Duration::from_millis(10);
            for at in 0..2 {
                let (site, directory) = &mut both[at];
                site.handle_timeout(now);
                directory.follow(now, site);
                directory.handle_timeout(now);
                while directory.poll_event().is_some() {}
                let from = site.identity().address;
                while let Some(transmit) = both[at].1.poll_transmit() {
                    both[1 - at].1.handle_datagram(now, from, &transmit.payload);
                }
            }
            assert!(!is_refused || both[0].1.remote().is_empty());
        }
        let (site, directory) = &both[0];
        assert_eq!(site.state(), MemberState::Active, "another site keeps no member out of its own");
        let peers = directory.incompatible_peers(now, site);
        let old = peers.iter().filter(|peer| matches!(peer.why, Incompatibility::OldRelease(MemberId(2), _)));
        assert_eq!((old.count(), directory.remote().len()), if is_refused { (1, 0) } else { (0, 1) });
    }
}
