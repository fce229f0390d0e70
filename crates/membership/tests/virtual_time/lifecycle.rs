//! Joins, leaves, crashes, partitions and restarts, in virtual time.
use std::time::{Duration, Instant};

use phalanx_flow::{MemberId, member::Liveness};
use phalanx_membership::{
    Config, Digest, DownReason, Event, JoinRefusal, MemberState, Membership, Metadata, SharedField, Timing,
    Warning,
};
use phalanx_testkit::detection_trial;
use phalanx_testkit::harness::{Cluster, Network, address, config};
use phalanx_testkit::seeds;

const SECOND: Duration = Duration::from_secs(1);

fn epoch() -> Instant {
    #[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
    Instant::now()
}

pub(crate) fn lan(id: u32) -> Config {
    config(id, &Timing::lan())
}

pub(crate) fn empty(seed: u64) -> Cluster {
    Cluster::new(epoch(), seed, Network::lan(0.01))
}

pub(crate) fn started(members: u32, seed: u64) -> Cluster {
    let mut cluster =
        detection_trial::started(epoch(), &Timing::lan(), Network::lan(0.01), members, seed).unwrap();
    clear_events(&mut cluster);
    cluster
}

pub(crate) fn clear_events(cluster: &mut Cluster) {
    for node in &mut cluster.nodes {
        node.events.clear();
    }
}

/// Returns true if any of `nodes` emitted a matching event.
pub(crate) fn emitted(
    cluster: &Cluster,
    nodes: impl IntoIterator<Item = usize>,
    wanted: impl Fn(&Event) -> bool,
) -> bool {
    nodes.into_iter().any(|node| cluster.nodes[node].events.iter().any(|(_, event)| wanted(event)))
}

fn all_emitted(
    cluster: &Cluster,
    nodes: impl IntoIterator<Item = usize>,
    wanted: impl Fn(&Event) -> bool,
) -> bool {
    nodes.into_iter().all(|node| emitted(cluster, [node], &wanted))
}

fn down(event: &Event) -> bool {
    matches!(event, Event::MemberDown { .. })
}

pub(crate) fn agrees_within(cluster: &mut Cluster, within: Duration) -> Duration {
    cluster.run_until(within, Cluster::agrees).unwrap_or_else(|| {
        let views: Vec<_> = (0..cluster.nodes.len())
            .filter_map(|node| cluster.membership(node))
            .map(|m| (m.state(), m.view()))
            .collect();
        panic!("did not agree: {views:#?}")
    })
}

/// Returns the configuration for a restart that lost the flow table.
pub(crate) fn restarted(id: u32) -> Config {
    Config { boot: 2, session: 2, ..lan(id) }
}

/// Returns the configuration for a restart that adopted the flow table.
fn adopted(id: u32) -> Config {
    Config { session: 2, ..lan(id) }
}

#[test]
fn three_members_started_at_the_same_moment_become_one_cluster() {
    let (mut first, mut alone) = (Duration::ZERO, 0);
    for seed in seeds(0..50) {
        let mut cluster = empty(seed);
        for id in 1..=3 {
            cluster.add(lan(id)).unwrap();
        }
        first = first.max(agrees_within(&mut cluster, 10 * SECOND));
        assert!(!emitted(&cluster, 0..3, down), "seed {seed}");
        // Only one member may bootstrap, so the first two activation times must differ.
        let early = cluster.nodes.iter().map(|node| {
            node.events
                .iter()
                .find(|(_, event)| *event == Event::StateChanged(MemberState::Active))
                .unwrap()
                .0
        });
        let mut early: Vec<_> = early.collect();
        early.sort_unstable();
        alone += usize::from(early[1] == early[0]);
        assert!(cluster.membership(0).unwrap().state() == MemberState::Active);
    }
    println!("slowest {first:?}; two simultaneously in {alone} of 50");
    assert!(first < 4 * SECOND);
    assert_eq!(alone, 0);
}

#[test]
fn bootstrap_respects_bootstrap_wait_and_hold_joining() {
    let mut cluster = empty(1);
    cluster.add(lan(7)).unwrap();
    cluster.add(Config { hold_joining: true, seeds: Vec::new(), ..lan(8) }).unwrap();
    cluster.run_for(Duration::from_millis(1900));
    assert_eq!(cluster.membership(0).unwrap().state(), MemberState::Joining);
    cluster.run_for(Duration::from_millis(300));
    assert_eq!(cluster.membership(0).unwrap().state(), MemberState::Active);
    assert_eq!(cluster.membership(1).unwrap().state(), MemberState::Joining);
    cluster.with(1, |membership, now| membership.activate(now));
    assert_eq!(cluster.membership(1).unwrap().state(), MemberState::Active);
}

/// Pauses a joiner for longer than `bootstrap_wait`, and then repeatedly, so that it runs a fifth of the time.
fn starve(cluster: &mut Cluster, node: usize, mut check: impl FnMut(&Cluster)) {
    let stall = |cluster: &mut Cluster, length| {
        cluster.stall(node, length);
        cluster.run_for(length);
    };
    stall(cluster, 3 * SECOND);
    for _ in 0..10 {
        check(cluster);
        cluster.run_for(Duration::from_millis(100));
        check(cluster);
        stall(cluster, Duration::from_millis(400));
    }
}

#[test]
fn starved_joiner_does_not_bootstrap() {
    for seed in seeds(0..50) {
        let mut cluster = started(2, seed);
        let joiner = cluster.add(lan(3)).unwrap();
        let assert_not_alone = |cluster: &Cluster| {
            let membership = cluster.membership(joiner).unwrap();
            let (state, known) = (membership.state(), membership.view().members.len());
            assert!(state == MemberState::Joining || known == 3, "seed {seed}: {state:?} among {known}");
        };
        starve(&mut cluster, joiner, assert_not_alone);
        agrees_within(&mut cluster, 10 * SECOND);
        assert!(!emitted(&cluster, [0, 1, joiner], down), "seed {seed}");
    }
}

/// Under heavy loss, a joiner must still find the cluster within `bootstrap_wait`.
#[test]
fn joiner_does_not_bootstrap_under_heavy_loss() {
    let lossy = Network::lan(0.4);
    for seed in seeds(0..100) {
        let mut cluster = started(1, seed);
        cluster.network = lossy;
        let joiner = cluster.add(lan(3)).unwrap();
        let active = |cluster: &Cluster| cluster.membership(joiner).unwrap().state() == MemberState::Active;
        cluster.run_until(20 * SECOND, active).expect("it joins");
        assert_eq!(cluster.membership(joiner).unwrap().view().members.len(), 2, "seed {seed}");
    }
}

#[test]
fn joiners_find_cluster_when_most_seeds_are_down() {
    for seed in seeds(0..30) {
        let mut cluster = started(1, seed);
        cluster.network = Network::lan(0.2);
        let of = |id| Config { seeds: (1..=12).map(address).collect(), ..lan(id) };
        let [first, _] = [3, 4].map(|id| cluster.add(of(id)).unwrap());
        let active = |cluster: &Cluster| cluster.membership(first).unwrap().state() == MemberState::Active;
        cluster.run_until(20 * SECOND, active).expect("it joins");
        assert!(cluster.membership(first).unwrap().view().get(MemberId(1)).is_some(), "seed {seed}");
    }
}

/// Negative control: if no seed replies, a starved member bootstraps after running for `bootstrap_wait`.
#[test]
fn starved_member_bootstraps_if_alone() {
    let mut cluster = empty(1);
    let node = cluster.add(lan(2)).unwrap();
    let active = |cluster: &Cluster| cluster.membership(node).unwrap().state() == MemberState::Active;
    cluster.stall(node, 3 * SECOND);
    cluster.run_for(3 * SECOND);
    let took = cluster.run_until(5 * SECOND, active).expect("it becomes active");
    assert!(took >= 2 * SECOND, "{took:?} after it started");
    // Repeated pauses delay the bootstrap only by their own length.
    let mut cluster = empty(2);
    let node = cluster.add(lan(2)).unwrap();
    starve(&mut cluster, node, |_| ());
    assert!(cluster.run_until(2 * SECOND, active).is_some());
}

#[test]
fn separately_bootstrapped_members_merge() {
    let mut cluster = empty(3);
    for id in 1..=2 {
        let node = cluster.add(lan(id)).unwrap();
        cluster.set_group(node, id);
    }
    cluster.run_for(5 * SECOND);
    assert!((0..2).all(|node| cluster.membership(node).unwrap().state() == MemberState::Active));
    cluster.heal();
    assert!(agrees_within(&mut cluster, 5 * SECOND) < 3 * SECOND);
}

#[test]
fn member_of_pair_survives_peer_crash() {
    let mut cluster = started(2, 5);
    cluster.kill(1);
    let suspected = cluster
        .run_until(5 * SECOND, |cluster| {
            cluster
                .membership(0)
                .unwrap()
                .view()
                .get(MemberId(2))
                .is_some_and(|m| m.liveness == Liveness::Suspect)
        })
        .unwrap();
    assert!(suspected < Duration::from_millis(500));
    let lease = cluster.membership(0).unwrap().lease_valid_until().unwrap();
    assert!(lease < cluster.now() + Timing::lan().lease);
    cluster.run_for(4 * SECOND);
    let survivor = cluster.membership(0).unwrap();
    assert_eq!(survivor.view().members.len(), 1);
    assert_eq!(survivor.state(), MemberState::Active);
    assert!(survivor.lease_valid_until().unwrap() > cluster.now() + SECOND);
    cluster.start(1, restarted(2)).unwrap();
    assert!(agrees_within(&mut cluster, 5 * SECOND) < 2 * SECOND);
}

#[test]
fn an_isolated_member_loses_its_lease_before_the_others_confirm_it_down() {
    for seed in seeds(0..20) {
        let mut cluster = started(5, seed);
        cluster.set_group(0, 1);
        let cut = cluster.now();
        cluster.run_for(5 * SECOND);
        let first_down = (1..5)
            .flat_map(|node| cluster.nodes[node].events.iter())
            .find(|(_, event)| matches!(event, Event::MemberDown { id: MemberId(1), .. }))
            .unwrap()
            .0;
        // The member's lease cannot have lasted longer than this after the partition began.
        assert!(first_down > cut + Timing::lan().lease, "seed {seed}");
        assert!(all_emitted(&cluster, 1..5, down));
        // All peers are unresponsive, so the member assumes that it is isolated.
        assert!(emitted(&cluster, [0], |event| *event == Event::Warning(Warning::LocalFaultAssumed)));
    }
}

#[test]
fn isolated_member_rejoins_without_disruption() {
    for seed in seeds(0..10) {
        let mut cluster = started(5, seed);
        cluster.set_group(0, 1);
        cluster.run_for(30 * SECOND);
        assert_eq!(cluster.membership(0).unwrap().view().members.len(), 1);
        clear_events(&mut cluster);
        cluster.heal();
        let took = agrees_within(&mut cluster, 20 * SECOND);
        assert!(took < 2 * SECOND, "seed {seed}: {took:?}");
        cluster.run_for(10 * SECOND);
        assert!(!emitted(&cluster, 0..5, down), "seed {seed}");
    }
}

#[test]
fn sole_member_has_lease_while_peer_joins() {
    for active in [false, true] {
        let mut cluster = started(2, 1);
        cluster.ready = false;
        cluster.kill(1);
        cluster.run_for(Duration::from_millis(1_900));
        let leased = |cluster: &Cluster| {
            cluster.membership(0).unwrap().lease_valid_until().is_some_and(|until| until > cluster.now())
        };
        assert!(!leased(&cluster), "the peer may be alive and consider this member down");
        if active {
            // Negative control: the peer returns as an active member with its tables.
            cluster.start(1, Config { resume: true, ..adopted(2) }).unwrap();
        } else {
            cluster.start(1, restarted(2)).unwrap();
        }
        // This is too short for a probe and its acknowledgement.
        let known = cluster.run_until(Duration::from_millis(90), |cluster| {
            let view = cluster.membership(0).unwrap().view();
            view.get(MemberId(2)).is_some_and(|other| other.known && !other.suspected)
        });
        assert!(known.is_some());
        assert_eq!(leased(&cluster), !active);
    }
}

#[test]
fn member_sends_hello_on_losing_last_peer() {
    for seed in seeds(0..20) {
        let mut cluster = started(2, seed);
        // The pause ends just after the peer has confirmed the member down.
        cluster.stall(0, Duration::from_millis(2_400));
        cluster.run_for(Duration::from_millis(2_400));
        assert!(emitted(&cluster, [1], down), "seed {seed}");
        let took = agrees_within(&mut cluster, 10 * SECOND);
        assert!(took < Duration::from_millis(1_200), "seed {seed}: {took:?}");
    }
}

/// The member learns that it was confirmed down and renews its identity. No peer is left to send it anything.
#[test]
fn member_detects_loss_of_last_peer_after_pause() {
    for seed in seeds(0..20) {
        let mut cluster = started(2, seed);
        cluster.stall(0, 9 * SECOND);
        cluster.run_for(4 * SECOND);
        assert!(emitted(&cluster, [1], down), "seed {seed}");
        cluster.kill(1);
        cluster.run_for(5 * SECOND);
        let took = cluster.run_until(30 * SECOND, Cluster::agrees);
        assert!(took.is_some_and(|took| took < 4 * SECOND), "seed {seed}: {took:?}");
        let generation = cluster.membership(0).unwrap().identity().generation;
        assert!(generation > 0, "seed {seed}: the member renewed its identity");
    }
}

/// The member's control task learns from its own generation in the view that its peers had declared it down.
#[test]
fn own_view_has_a_renewed_identity_at_once() {
    for seed in seeds(0..20) {
        let mut cluster = started(3, seed);
        cluster.stall(0, 4 * SECOND);
        let generation = |cluster: &Cluster| cluster.membership(0).unwrap().identity().generation;
        let before = generation(&cluster);
        assert!(
            cluster.run_until(10 * SECOND, |cluster| generation(cluster) > before).is_some(),
            "seed {seed}"
        );
        let view = cluster.membership(0).unwrap().view();
        assert_eq!(view.get(MemberId(1)).unwrap().generation, generation(&cluster), "seed {seed}");
    }
}

/// Gossip about the suspicion has ended when the network heals, so peers must notify the suspected member directly.
#[test]
fn suspicion_is_refuted_promptly_after_short_partition() {
    for members in [2, 3, 5, 10] {
        for seed in seeds(0..10) {
            let mut cluster = started(members, seed);
            cluster.set_group(0, 1);
            cluster.run_for(Duration::from_millis(1_500));
            assert!(emitted(&cluster, 1..members as usize, |event| {
                matches!(event, Event::Liveness { id: MemberId(1), liveness: Liveness::Suspect })
            }));
            cluster.heal();
            let took = agrees_within(&mut cluster, 5 * SECOND);
            assert!(took < SECOND, "{members} members, seed {seed}: {took:?}");
            cluster.run_for(5 * SECOND);
            assert!(!emitted(&cluster, 0..members as usize, down), "{members} members, seed {seed}");
        }
    }
}

/// Peers become reachable one by one. The member must not bypass the last ones, which may have acted in its place.
#[test]
fn member_suspects_no_peer_while_recovering_from_isolation() {
    for members in [3, 5, 10] {
        for seed in seeds(0..20) {
            let mut cluster = started(members, seed);
            cluster.set_group(0, 1);
            cluster.run_for(Duration::from_millis(1_200));
            let distrusts = cluster.membership(0).unwrap().view().assumes_isolated;
            assert!(distrusts, "{members} members, seed {seed}");
            clear_events(&mut cluster);
            cluster.heal();
            agrees_within(&mut cluster, 5 * SECOND);
            let suspects = emitted(&cluster, [0], |event| matches!(event, Event::Liveness { .. }));
            assert!(!suspects, "{members} members, seed {seed}");
        }
    }
}

#[test]
fn recovered_member_still_detects_dead_peer() {
    for seed in seeds(0..10) {
        let mut cluster = started(5, seed);
        cluster.set_group(0, 1);
        cluster.run_for(Duration::from_millis(1_200));
        cluster.kill(1);
        clear_events(&mut cluster);
        cluster.heal();
        let diverts = |cluster: &Cluster| {
            emitted(cluster, [0], |event| match event {
                Event::Liveness { id, liveness } => *id == MemberId(2) && *liveness == Liveness::Suspect,
                Event::MemberDown { id, .. } => *id == MemberId(2),
                _ => false,
            })
        };
        let took = cluster.run_until(5 * SECOND, diverts).unwrap();
        assert!(took < Duration::from_millis(1_500), "seed {seed}: {took:?}");
    }
}

/// Two of four peers fail in turn. Once the first is confirmed down, the second is less than half of the rest.
#[test]
fn second_failure_is_suspected_once_first_is_confirmed() {
    for seed in seeds(0..10) {
        let mut cluster = started(5, seed);
        cluster.kill(1);
        cluster.run_for(Duration::from_millis(400));
        cluster.kill(2);
        clear_events(&mut cluster);
        cluster.run_until(5 * SECOND, |cluster| emitted(cluster, [0], down)).unwrap();
        let view = cluster.membership(0).unwrap().view();
        assert!(!view.assumes_isolated, "seed {seed}");
        let other = view.get(MemberId(2)).or_else(|| view.get(MemberId(3)));
        assert!(other.is_none_or(|other| other.liveness == Liveness::Suspect), "seed {seed}");
    }
}

/// The isolated member has confirmed its peers down, and gossips that when its link returns.
#[test]
fn down_updates_from_isolated_member_are_ignored() {
    let another_down = |event: &Event| matches!(event, Event::MemberDown { id, .. } if *id != MemberId(1));
    for members in [3, 5, 10] {
        for seed in seeds(0..20) {
            let mut cluster = started(members, seed);
            cluster.set_group(0, 1);
            let alone = cluster.run_until(10 * SECOND, |cluster| emitted(cluster, [0], another_down));
            assert!(alone.is_some(), "{members} members, seed {seed}");
            cluster.heal();
            agrees_within(&mut cluster, 10 * SECOND);
            let lost = emitted(&cluster, 1..members as usize, another_down);
            assert!(!lost, "{members} members, seed {seed}");
        }
    }
}

#[test]
fn partitioned_cluster_keeps_running_and_heals() {
    for (left, members) in [(5, 10), (3, 10), (1, 2), (4, 5)] {
        let (mut slowest, mut shaken) = (Duration::ZERO, 0);
        for seed in 0..5 {
            let mut cluster = started(members, seed);
            for node in 0..left {
                cluster.set_group(node, 1);
            }
            cluster.run_for(30 * SECOND);
            let counts: Vec<_> = (0..members as usize)
                .map(|node| cluster.membership(node).unwrap().view().members.len())
                .collect();
            for (node, count) in counts.iter().enumerate() {
                assert_eq!(*count, if node < left { left } else { members as usize - left });
                let membership = cluster.membership(node).unwrap();
                assert_eq!(membership.state(), MemberState::Active);
                assert!(membership.lease_valid_until().unwrap() > cluster.now());
            }
            clear_events(&mut cluster);
            cluster.heal();
            slowest = slowest.max(agrees_within(&mut cluster, 60 * SECOND));
            shaken += usize::from(emitted(&cluster, 0..members as usize, down));
        }
        println!("{left} of {members}: healed within {slowest:?}; disrupted in {shaken} of 5");
        assert!(slowest < 15 * SECOND);
    }
}

#[test]
fn a_restart_without_state_is_a_crash_and_a_join() {
    for pause in [Duration::ZERO, Duration::from_millis(500), 5 * SECOND] {
        for seed in seeds(0..10) {
            let mut cluster = started(5, seed);
            let before = cluster.membership(0).unwrap().view().digest;
            cluster.kill(4);
            cluster.run_for(pause);
            cluster.start(4, restarted(5)).unwrap();
            let took = agrees_within(&mut cluster, 10 * SECOND);
            assert!(took < 2 * SECOND, "pause {pause:?} seed {seed}: {took:?}");
            let reason = if pause < SECOND { DownReason::Restarted } else { DownReason::Confirmed };
            let expected = Event::MemberDown { id: MemberId(5), reason };
            assert!(all_emitted(&cluster, 0..4, |event| *event == expected), "pause {pause:?} seed {seed}");
            assert_ne!(cluster.membership(0).unwrap().view().digest, before);
            assert_eq!(cluster.membership(0).unwrap().view().get(MemberId(5)).unwrap().boot, 2);
        }
    }
}

#[test]
fn a_restart_with_state_is_the_same_member() {
    for pause in [Duration::ZERO, Duration::from_millis(500)] {
        for seed in seeds(0..10) {
            let mut cluster = started(5, seed);
            let ranked = |cluster: &Cluster| {
                let view = cluster.membership(0).unwrap().view();
                view.ranked().map(|(member, _)| (member.id, member.boot)).collect::<Vec<_>>()
            };
            let before = ranked(&cluster);
            cluster.kill(4);
            cluster.run_for(pause);
            cluster.start(4, adopted(5)).unwrap();
            agrees_within(&mut cluster, 5 * SECOND);
            cluster.run_for(5 * SECOND);
            assert!(!emitted(&cluster, 0..5, down), "pause {pause:?} seed {seed}");
            assert_eq!(ranked(&cluster), before);
        }
    }
}

#[test]
fn a_clock_that_ran_backwards_does_not_keep_a_member_out() {
    let mut cluster = empty(1);
    for id in 1..=3 {
        cluster.add(Config { boot: 1000, session: 1000, ..lan(id) }).unwrap();
    }
    agrees_within(&mut cluster, 10 * SECOND);
    cluster.kill(2);
    cluster.run_for(5 * SECOND);
    cluster.start(2, Config { boot: 10, session: 10, ..lan(3) }).unwrap();
    agrees_within(&mut cluster, 10 * SECOND);
    assert!(cluster.membership(0).unwrap().view().get(MemberId(3)).unwrap().boot > 1000);
    assert!(cluster.membership(0).unwrap().counters().stale > 0);
}

#[test]
fn graceful_leave_is_reported_promptly_as_leave() {
    let mut slowest = Duration::ZERO;
    for seed in seeds(0..20) {
        let mut cluster = started(10, seed);
        let from = cluster.now();
        cluster.with(4, |membership, now| membership.leave(now));
        cluster
            .run_until(5 * SECOND, |cluster| emitted(cluster, [4], |event| *event == Event::Left))
            .unwrap();
        assert!(cluster.now() - from < SECOND);
        cluster.kill(4);
        cluster.run_for(2 * SECOND);
        let others = || (0..10).filter(|node| *node != 4);
        let left = Event::MemberDown { id: MemberId(5), reason: DownReason::Left };
        assert!(all_emitted(&cluster, others(), |event| *event == left), "seed {seed}");
        assert!(!emitted(&cluster, others(), |event| matches!(event, Event::Liveness { .. })), "seed {seed}");
        for node in others() {
            let at = cluster.nodes[node].events.iter().find(|(_, event)| *event == left).unwrap().0;
            slowest = slowest.max(at - from);
        }
        // The member can rejoin afterwards.
        cluster.start(4, restarted(5)).unwrap();
        agrees_within(&mut cluster, 5 * SECOND);
    }
    println!("slowest {slowest:?}");
    assert!(slowest < Duration::from_millis(500));
}

#[test]
fn leaving_member_is_unranked_but_stays_in_view() {
    let mut cluster = started(3, 1);
    cluster.with(2, |membership, now| membership.begin_leave(now));
    cluster.run_for(SECOND);
    for node in 0..3 {
        let view = cluster.membership(node).unwrap().view();
        assert_eq!(view.members.len(), 3);
        assert_eq!(view.ranked().map(|(member, _)| member.id.0).collect::<Vec<_>>(), [1, 2]);
    }
    assert!(!emitted(&cluster, 0..3, down));
}

#[test]
fn a_joiner_that_differs_is_refused_with_the_field_named() {
    type Change = fn(&mut Config);
    let fields: [(SharedField, Change); 5] = [
        (SharedField::HashSeed, |config| config.shared.hash_seed = Digest(1)),
        (SharedField::Scoring, |config| config.shared.scoring = Digest(1)),
        (SharedField::Rows, |config| config.shared.rows = Digest(1)),
        (SharedField::HandoffPort, |config| config.shared.handoff_port = Digest(1)),
        (SharedField::Timing, |config| config.timing.confirm_after = 3 * SECOND),
    ];
    for (field, change) in fields {
        let mut cluster = started(3, 1);
        let mut wrong = lan(4);
        change(&mut wrong);
        let node = cluster.add(wrong).unwrap();
        cluster.run_for(20 * SECOND);
        let refusal = cluster.nodes[node].events.iter().find_map(|(_, event)| match event {
            Event::Refused { by, reason } => Some(reason.message(*by)),
            _ => None,
        });
        let message = refusal.unwrap();
        assert!(message.starts_with(field.name()), "{message}");
        assert_eq!(cluster.membership(node).unwrap().state(), MemberState::Joining);
        assert!((0..3).all(|node| cluster.membership(node).unwrap().view().members.len() == 3));
        // Negative control: the member joins once its configuration is corrected.
        cluster.start(node, Config { session: 2, ..lan(4) }).unwrap();
        agrees_within(&mut cluster, 5 * SECOND);
    }
}

#[test]
fn one_of_two_incompatible_joiners_is_refused() {
    let mut cluster = empty(1);
    cluster.add(lan(1)).unwrap();
    let mut wrong = lan(2);
    wrong.shared.handoff_port = Digest(9);
    cluster.add(wrong).unwrap();
    cluster.run_for(8 * SECOND);
    assert_eq!(cluster.membership(0).unwrap().state(), MemberState::Active);
    assert_eq!(cluster.membership(1).unwrap().state(), MemberState::Joining);
    assert!(emitted(&cluster, [1], |event| matches!(event, Event::Refused { .. })));
    assert!(!emitted(&cluster, [0], |event| matches!(event, Event::Refused { .. })));
}

#[test]
fn members_stay_members_while_a_shared_setting_is_rolled_out() {
    let mut cluster = started(5, 1);
    let mut shared = lan(1).shared;
    shared.handoff_port = Digest(7);
    for node in 0..3 {
        cluster.with(node, |membership, _| membership.set_shared(shared.clone()));
    }
    cluster.run_for(20 * SECOND);
    assert!(!emitted(&cluster, 0..5, down));
    assert!(cluster.agrees());
    // Halfway through the rollout, a hello eventually reveals the difference.
    assert!(emitted(&cluster, 0..5, |event| matches!(
        event,
        Event::Warning(Warning::SharedDiffers { field: SharedField::HandoffPort, .. })
    )));
    let differing = |cluster: &Cluster| {
        (0..5).map(|node| cluster.membership(node).unwrap().differing().count()).sum::<usize>()
    };
    cluster.run_for(120 * SECOND);
    assert!(differing(&cluster) >= 3, "the warning lasts as long as the difference");
    for node in 3..5 {
        cluster.with(node, |membership, _| membership.set_shared(shared.clone()));
    }
    cluster.run_for(5 * SECOND);
    assert_eq!(differing(&cluster), 0);
}

#[test]
fn a_second_process_with_the_id_of_a_live_member_is_refused() {
    let mut cluster = started(3, 1);
    let mut duplicate = Config { address: address(77), session: 5, boot: 5, ..lan(2) };
    duplicate.metadata.transfer_address = None;
    let node = cluster.add(duplicate).unwrap();
    cluster.run_for(20 * SECOND);
    let refused = Event::Refused { by: MemberId(1), reason: JoinRefusal::IdInUse(address(2)) };
    assert!(emitted(&cluster, [node], |event| {
        matches!((event, &refused), (Event::Refused { reason: a, .. }, Event::Refused { reason: b, .. }) if a == b)
    }));
    assert!(!emitted(&cluster, 0..3, down));
    // Negative control: a member that restarts at a new address can rejoin.
    cluster.kill(node);
    cluster.kill(1);
    cluster.run_for(Duration::from_millis(100));
    let moved = Config { address: address(78), session: 6, boot: 6, ..lan(2) };
    cluster.start(1, moved).unwrap();
    cluster.nodes.truncate(3);
    agrees_within(&mut cluster, 5 * SECOND);
}

#[test]
fn differing_backends_are_a_warning_on_every_member() {
    let mut cluster = started(3, 1);
    let mut metadata = lan(3).metadata;
    metadata.backends = Digest(5);
    cluster.with(2, |membership, now| membership.update_metadata(now, metadata)).unwrap().unwrap();
    cluster.run_for(SECOND);
    let warned = |event: &Event| matches!(event, Event::Warning(Warning::BackendsDiffer(_)));
    assert!(all_emitted(&cluster, 0..3, warned));
    let count = |cluster: &Cluster, node: usize| {
        cluster.nodes[node].events.iter().filter(|(_, event)| warned(event)).count()
    };
    cluster.run_for(30 * SECOND);
    assert_eq!([count(&cluster, 0), count(&cluster, 1), count(&cluster, 2)], [1, 1, 2]);
}

#[test]
fn metadata_reaches_all_members_with_or_without_push_pull() {
    for push_pull in [true, false] {
        let mut cluster = started(10, 1);
        cluster.push_pull = push_pull;
        let changed = Metadata {
            weight: 5,
            site: "b".to_owned(),
            cache: true,
            answers: Some(vec![7]),
            offer: Some(phalanx_membership::OfferSummary { serial: 3, answers_any: true }),
            ..lan(4).metadata
        };
        cluster.with(3, |membership, now| membership.update_metadata(now, changed.clone())).unwrap().unwrap();
        let took = cluster
            .run_until(5 * SECOND, |cluster| {
                (0..10).all(|node| {
                    cluster.membership(node).unwrap().view().get(MemberId(4)).unwrap().metadata.weight == 5
                })
            })
            .unwrap();
        assert!(took < Duration::from_millis(500), "{took:?}");
        cluster.run_for(SECOND);
        let node = cluster.add(lan(11)).unwrap();
        let took = agrees_within(&mut cluster, 10 * SECOND);
        assert!(took < 2 * SECOND, "{took:?}");
        assert_eq!(*cluster.membership(node).unwrap().view().get(MemberId(4)).unwrap().metadata, changed);
    }
}

#[test]
fn id_message_carries_counters_and_view_digest() {
    let mut cluster = started(3, 1);
    let counted = Metadata { flows: 12, unprotected: 3, ..lan(2).metadata };
    cluster.with(1, |membership, now| membership.update_metadata(now, counted)).unwrap().unwrap();
    cluster.run_for(6 * SECOND);
    for node in 0..3 {
        let view = cluster.membership(node).unwrap().view();
        let second = view.get(MemberId(2)).unwrap();
        assert_eq!((second.metadata.flows, second.metadata.unprotected), (12, 3));
        assert!(view.members.iter().all(|member| member.view_digest == view.digest));
    }
    assert!(!emitted(&cluster, 0..3, |event| matches!(event, Event::MemberChanged(_))));
}

#[test]
fn member_is_down_while_its_forwarder_is_down() {
    let mut cluster = started(4, 1);
    cluster.with(3, |membership, now| membership.set_forwarder_alive(now, false));
    assert_eq!(cluster.membership(3).unwrap().lease_valid_until(), None);
    cluster.run_for(SECOND);
    let suspected =
        |event: &Event| *event == Event::Liveness { id: MemberId(4), liveness: Liveness::Suspect };
    assert!(all_emitted(&cluster, 0..3, suspected));
    cluster.run_for(3 * SECOND);
    assert!(all_emitted(&cluster, 0..3, down));
    cluster.with(3, |membership, now| membership.set_forwarder_alive(now, true));
    agrees_within(&mut cluster, 5 * SECOND);
    assert!(!emitted(&cluster, [3], down));
}

#[test]
fn failed_echoes_cause_only_local_suspicion() {
    let mut cluster = started(4, 1);
    let echo = |cluster: &mut Cluster, ok| {
        cluster.with(0, |membership, now| membership.handle_echo_result(now, MemberId(2), ok))
    };
    for _ in 0..2 {
        echo(&mut cluster, false);
    }
    echo(&mut cluster, true);
    echo(&mut cluster, false);
    assert!(!emitted(&cluster, [0], |event| matches!(event, Event::Liveness { .. })));
    echo(&mut cluster, false);
    echo(&mut cluster, false);
    cluster.run_for(5 * SECOND);
    let member = cluster.membership(0).unwrap().view().get(MemberId(2)).unwrap().clone();
    assert_eq!((member.liveness, member.suspected, member.echo_failing), (Liveness::Suspect, false, true));
    assert!(emitted(&cluster, [0], |event| *event == Event::Warning(Warning::EchoFails(MemberId(2)))));
    assert_eq!(cluster.membership(2).unwrap().view().get(MemberId(2)).unwrap().liveness, Liveness::Alive);
    echo(&mut cluster, true);
    assert_eq!(cluster.membership(0).unwrap().view().get(MemberId(2)).unwrap().liveness, Liveness::Alive);
}

#[test]
fn a_stall_beyond_the_lease_is_reported_and_one_below_is_not() {
    for (length, reported) in [(SECOND, false), (3 * SECOND, true)] {
        let mut cluster = started(3, 1);
        cluster.stall(2, length);
        cluster.run_for(length + SECOND);
        assert_eq!(emitted(&cluster, [2], |event| matches!(event, Event::Stalled { .. })), reported);
        assert!(!emitted(&cluster, [2], down));
    }
}

#[test]
fn isolated_member_notices_before_its_lease_expires() {
    let probes_unanswered = |event: &Event| matches!(event, Event::ProbesUnanswered);
    let mut cluster = started(4, 1);
    cluster.run_for(5 * SECOND);
    let times = |cluster: &Cluster, node: usize| {
        cluster.nodes[node]
            .events
            .iter()
            .filter(|(_, event)| probes_unanswered(event))
            .map(|(at, _)| *at)
            .collect::<Vec<_>>()
    };
    assert!(
        (0..4).all(|node| times(&cluster, node).is_empty()),
        "negative control: all members are reachable"
    );
    for round in 1..=2 {
        cluster.set_group(2, 1);
        let cut_off = cluster.now();
        cluster.run_for(SECOND);
        let emitted = times(&cluster, 2);
        assert_eq!(emitted.len(), round, "one event per partition");
        assert!(
            emitted.last().expect("an event").duration_since(cut_off) < Timing::lan().lease / 2 + SECOND / 10
        );
        assert!([0, 1, 3].iter().all(|node| times(&cluster, *node).is_empty()));
        cluster.heal();
        cluster.run_for(3 * SECOND);
    }
}

#[test]
fn slow_path_warning_suggests_wan_profile() {
    let slow =
        Network { latency_min: Duration::from_millis(9), latency_max: Duration::from_millis(10), loss: 0.0 };
    for (network, warned) in [(slow, true), (Network::lan(0.0), false)] {
        let mut cluster = Cluster::new(epoch(), 1, network);
        cluster.add(lan(1)).unwrap();
        cluster.add(lan(2)).unwrap();
        cluster.run_for(10 * SECOND);
        let warning = cluster.nodes[0].events.iter().find_map(|(_, event)| match event {
            Event::Warning(warning @ Warning::SlowPath { .. }) => Some(warning.to_string()),
            _ => None,
        });
        assert_eq!(warning.is_some(), warned);
        assert!(warning.is_none_or(|message| message.contains("profile = \"wan\"")));
    }
}

#[test]
fn peer_that_only_indirect_probes_reach_causes_no_slow_path_warning() {
    let mut cluster = started(3, 1);
    cluster.blocked = Some((0, 1));
    cluster.run_for(10 * SECOND);
    assert!(cluster.agrees());
    assert!(!emitted(&cluster, 0..3, |event| matches!(event, Event::Warning(Warning::SlowPath { .. }))));
}

#[test]
fn paused_peer_causes_no_slow_path_warning() {
    let mut cluster = started(2, 1);
    for _ in 0..5 {
        // The pause is too short for a confirmation. Afterwards the member acknowledges its backlog in one burst.
        cluster.stall(1, SECOND * 3 / 2);
        cluster.run_for(2 * SECOND);
    }
    assert!(!emitted(&cluster, 0..2, |event| matches!(event, Event::Warning(Warning::SlowPath { .. }))));
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = |seed| {
        let epoch = epoch();
        let mut cluster =
            detection_trial::started(epoch, &Timing::lan(), Network::lan(0.05), 5, seed).unwrap();
        cluster.run_for(5 * SECOND);
        let counters: Vec<_> = (0..5).map(|node| *cluster.membership(node).unwrap().counters()).collect();
        (cluster.now() - epoch, counters)
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

#[test]
fn commands_follow_the_state_diagram() {
    use MemberState::{Active, Joining, Leaving};
    type Command = fn(&mut Membership, Instant);
    let commands: [(&str, Command); 4] = [
        ("activate", Membership::activate),
        ("begin_leave", Membership::begin_leave),
        ("leave", Membership::leave),
        ("timeout", Membership::handle_timeout),
    ];
    let table = [
        (Joining, [Active, Leaving, Leaving, Joining]),
        // A leave is a planned change, so it waits for the member's own `report_done` below.
        (Active, [Active, Active, Leaving, Active]),
        (Leaving, [Leaving, Leaving, Leaving, Leaving]),
    ];
    for (from, expected) in table {
        for ((name, command), expected) in commands.iter().zip(expected) {
            let now = epoch();
            let mut membership = Membership::new(Config { hold_joining: true, ..lan(1) }, 1, now).unwrap();
            match from {
                Joining => {}
                Active => membership.activate(now),
                Leaving => membership.begin_leave(now),
            }
            assert_eq!(membership.state(), from);
            command(&mut membership, now);
            assert_eq!(membership.state(), expected, "{name} in {from:?}");
            if let Some(pending) = membership.view().pending {
                membership.report_done(now, Digest(pending.0 ^ 1));
                assert_eq!(membership.state(), expected, "a report for another view is ignored");
                membership.report_done(now, pending);
                assert_eq!(membership.state(), Leaving, "done");
            }
        }
    }
}

/// Kills member 2 and restarts it after half a second. Returns true if its peers saw the view change.
fn others_saw_another_view(seed: u64, again: Config) -> bool {
    let mut cluster = started(3, seed);
    cluster.kill(1);
    cluster.run_for(SECOND / 2);
    let resumes = again.resume;
    cluster.start(1, again).unwrap();
    assert_eq!(cluster.membership(1).unwrap().is_resuming(), resumes);
    if resumes {
        assert_eq!(
            cluster.membership(1).unwrap().lease_valid_until(),
            None,
            "the previous process's lease still applies"
        );
    }
    agrees_within(&mut cluster, 10 * SECOND);
    assert!(!cluster.membership(1).unwrap().is_resuming());
    // The first acknowledged probe starts the lease.
    cluster.run_for(SECOND);
    assert!(cluster.membership(1).unwrap().lease_valid_until().is_some());
    emitted(&cluster, [0, 2], |event| matches!(event, Event::ViewChanged(_)) || down(event))
}

#[test]
fn resuming_member_stays_active_for_its_peers() {
    for seed in seeds(0..20) {
        assert!(!others_saw_another_view(seed, Config { resume: true, ..adopted(2) }), "seed {seed}");
    }
}

/// With a partial view, the member would hand off to the wrong peers and consider itself the owner of most rows.
#[test]
fn resuming_member_activates_with_complete_view() {
    // This network reorders and drops datagrams.
    let busy = Network {
        latency_min: Duration::from_micros(100),
        latency_max: Duration::from_millis(12),
        loss: 0.1,
    };
    for seed in seeds(0..40) {
        let mut cluster = detection_trial::started(epoch(), &Timing::lan(), busy, 5, seed).unwrap();
        cluster.kill(1);
        cluster.run_for(SECOND / 2);
        cluster.start(1, Config { resume: true, ..adopted(2) }).unwrap();
        let is_active = |cluster: &Cluster| {
            cluster.membership(1).is_some_and(|member| member.state() == MemberState::Active)
        };
        cluster.run_until(5 * SECOND, is_active).expect("active");
        assert_eq!(cluster.membership(1).unwrap().view().members.len(), 5, "seed {seed}");
    }
}

#[test]
fn restart_without_resume_rejoins_even_with_same_boot() {
    assert!(others_saw_another_view(1, adopted(2)));
}

#[test]
fn member_with_outdated_tables_does_not_resume() {
    let mut cluster = started(3, 5);
    cluster.kill(1);
    cluster.start(1, Config { boot: 7, session: 7, ..lan(2) }).unwrap();
    agrees_within(&mut cluster, 10 * SECOND);
    cluster.kill(1);
    cluster.start(1, Config { boot: 3, session: 8, resume: true, ..lan(2) }).unwrap();
    agrees_within(&mut cluster, 20 * SECOND);
    assert_eq!(
        cluster.membership(1).unwrap().identity().boot,
        1_000_000,
        "the next whole second after boot 7"
    );
}
