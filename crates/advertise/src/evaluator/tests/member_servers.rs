//! Tests which member has the VIP of a service on the members.

use super::*;

fn server(vip: u16, priority: u32, preempt: bool) -> OwnServer {
    OwnServer {
        service: ServiceKey { address: address(vip), port: 80, protocol: 6 },
        state: ServerState::Healthy,
        is_wavering: false,
        is_drained: false,
        is_exclusive: true,
        must_pass: false,
        priority,
        preempt,
        group: None,
        takeover_delay: Duration::ZERO,
    }
}

fn failed() -> ServerState {
    ServerState::Unhealthy("connection refused".to_owned())
}

fn with_priorities(priorities: &[u32], preempt: bool) -> Cluster {
    let mut cluster = Cluster::new(priorities.len() as u32);
    for (index, priority) in priorities.iter().enumerate() {
        cluster.inputs(index + 1).servers = vec![server(0, *priority, preempt)];
    }
    cluster
}

/// Returns the member that has a VIP, on which all members must agree.
#[track_caller]
fn holder(cluster: &mut Cluster, vip: u16) -> usize {
    let (all, vip) = (cluster.settle(), address(vip));
    let holder = all[0].elected(vip).unwrap();
    for (own, id) in all.iter().zip(1..) {
        assert_eq!((own.elected(vip), own.preference(vip)[0]), (Some(holder), holder));
        assert_eq!(own.has(vip), Some(MemberId(id) == holder));
    }
    holder.0 as usize
}

#[test]
fn vip_follows_health_and_drains_before_priority() {
    let mut cluster = with_priorities(&[100, 150, 120], true);
    assert_eq!(holder(&mut cluster, 0), 2);
    cluster.inputs(2).servers[0].state = failed();
    assert_eq!(holder(&mut cluster, 0), 3);
    cluster.inputs(3).drained = true;
    assert_eq!(holder(&mut cluster, 0), 1);
    cluster.inputs(2).servers[0].state = ServerState::Healthy;
    assert_eq!(holder(&mut cluster, 0), 2);
}

#[test]
fn vip_returns_only_to_a_higher_priority_that_preempts() {
    for (priorities, preempt, returns) in
        [([150, 100], true, true), ([150, 100], false, false), ([100, 100], true, false)]
    {
        let mut cluster = with_priorities(&priorities, preempt);
        let first = holder(&mut cluster, 0);
        cluster.inputs(first).servers[0].state = failed();
        assert_ne!(holder(&mut cluster, 0), first);
        cluster.inputs(first).servers[0].state = ServerState::Healthy;
        assert_eq!(holder(&mut cluster, 0) == first, returns, "{priorities:?} {preempt}");
    }
}

#[test]
fn preempt_restrains_the_member_that_would_take_the_vip() {
    for (preferred_preempts, expected) in [(false, 2), (true, 1)] {
        let mut cluster = with_priorities(&[150, 100, 50], !preferred_preempts);
        cluster.inputs(1).servers[0] = OwnServer { state: failed(), ..server(0, 150, preferred_preempts) };
        assert_eq!(holder(&mut cluster, 0), 2);
        cluster.inputs(1).servers[0].state = ServerState::Healthy;
        assert_eq!(holder(&mut cluster, 0), expected);
        cluster.inputs(2).servers[0].state = failed();
        assert_eq!(holder(&mut cluster, 0), 1, "a failover goes by priority alone");
    }
}

#[test]
fn one_failed_service_moves_its_whole_group_and_a_new_one_moves_nothing() {
    for group in [Some("front".to_owned()), None] {
        let mut cluster = Cluster::new(2);
        for (id, priority) in [(1, 150), (2, 100)] {
            cluster.reload(id, &[(0, 80), (1, 80)]);
            let grouped = |vip| OwnServer { group: group.clone(), ..server(vip, priority, true) };
            cluster.inputs(id).servers = vec![grouped(0), grouped(1)];
        }
        cluster.settle();
        cluster.inputs(1).servers[1].state = ServerState::Undecided { in_use: false };
        assert_eq!([0, 1].map(|vip| holder(&mut cluster, vip)), [1, 1]);
        cluster.inputs(1).servers[1].state = failed();
        assert_eq!([0, 1].map(|vip| holder(&mut cluster, vip)), [if group.is_some() { 2 } else { 1 }, 2]);
    }
}

#[test]
fn restarted_member_takes_no_vip_before_it_has_the_offers_of_its_peers() {
    let mut cluster = with_priorities(&[150, 100], false);
    cluster.settle();
    let (evaluator, inputs) = &mut cluster.0[0];
    *evaluator = Evaluator::new(MemberId(1));
    inputs.members[1].offer = None;
    assert_eq!(evaluator.evaluate(inputs).has(address(0)), None);
    assert!(!evaluator.offer.servers.holds(address(0)));
    inputs.has_given_up_waiting = true;
    assert_eq!(evaluator.evaluate(inputs).has(address(0)), Some(true));
}

#[test]
fn tracker_changes_the_priority_of_its_group_once() {
    let mut cluster = Cluster::new(2);
    for (id, priority) in [(1, 150), (2, 100)] {
        cluster.reload(id, &[(0, 80), (1, 80)]);
        let grouped = |vip| OwnServer { group: Some("front".to_owned()), ..server(vip, priority, true) };
        cluster.inputs(id).servers = vec![grouped(0), grouped(1)];
    }
    cluster.settle();
    for (vips, amount, expected) in [(&[0, 1][..], -40, 1), (&[1], -60, 2), (&[7], -60, 1), (&[], -999, 2)] {
        let addresses = vips.iter().copied().map(address).collect();
        cluster.inputs(1).priority_changes = vec![PriorityChange { addresses, amount }];
        assert_eq!(holder(&mut cluster, 0), expected, "{vips:?} {amount}");
    }
}

#[test]
fn replica_answers_for_a_leaving_primary_without_taking_the_vip() {
    for must_pass in [false, true] {
        let mut cluster = with_priorities(&[150, 100], true);
        cluster.inputs(2).servers[0] = OwnServer { state: failed(), must_pass, ..server(0, 100, true) };
        cluster.inputs(1).leaving = true;
        let replica = cluster.settle().remove(1);
        assert_eq!(
            (replica.elected(address(0)), replica.has(address(0))),
            (Some(MemberId(2)), Some(!must_pass))
        );
    }
}

const DELAY: Duration = Duration::from_secs(3);

/// Returns a cluster with [`DELAY`], in which member 1 has the VIP.
fn delayed(priorities: &[u32], preempt: bool) -> Cluster {
    let mut cluster = with_priorities(priorities, preempt);
    cluster.0.iter_mut().for_each(|(_, inputs)| inputs.servers[0].takeover_delay = DELAY);
    cluster.settle();
    assert_eq!(takers(&mut cluster, DELAY / 2, &[]), [0; 0], "a starting member waits");
    assert_eq!(takers(&mut cluster, DELAY / 2, &[]), [1]);
    cluster
}

/// Lets time pass, and returns the members that have the VIP at any moment of some exchanges of offers. The `silent`
/// members are suspected and do not run.
fn takers(cluster: &mut Cluster, time: Duration, silent: &[u32]) -> Vec<u32> {
    cluster.0.iter_mut().for_each(|(_, inputs)| inputs.now += time);
    let mut takers = BTreeSet::new();
    for _ in 0..4 {
        let published = |(evaluator, _): &(Evaluator, Inputs)| Member {
            eligible: !silent.contains(&evaluator.local.0),
            ..member(evaluator.local.0, Offer::clone(&evaluator.offer))
        };
        let members: Vec<Member> = cluster.0.iter().map(published).collect();
        for (evaluator, inputs) in cluster.0.iter_mut().filter(|(one, _)| !silent.contains(&one.local.0)) {
            inputs.members.clone_from(&members);
            if evaluator.evaluate(inputs).has(address(0)) == Some(true) {
                takers.insert(evaluator.local.0);
            }
        }
    }
    takers.into_iter().collect()
}

#[test]
fn only_the_best_standby_takes_the_vip_of_a_silent_holder_and_only_after_the_delay() {
    let mut cluster = delayed(&[150, 120, 100], true);
    assert_eq!(takers(&mut cluster, DELAY, &[1]), [0; 0]);
    assert_eq!(takers(&mut cluster, DELAY / 2, &[1]), [0; 0]);
    assert_eq!(takers(&mut cluster, Duration::ZERO, &[]), [1], "the pause ends");
    assert_eq!(takers(&mut cluster, DELAY, &[1]), [0; 0], "the next wait starts from zero");
    cluster.inputs(3).now += DELAY;
    assert_eq!(takers(&mut cluster, Duration::ZERO, &[1]), [0; 0]);
    assert_eq!(takers(&mut cluster, DELAY, &[1]), [2]);
}

#[test]
fn standby_also_waits_for_a_holder_that_only_gossip_reaches() {
    let mut cluster = delayed(&[150, 100], true);
    cluster.inputs(2).links.insert(address(0), heard_except(&[1]));
    assert_eq!(takers(&mut cluster, DELAY, &[]), [1]);
    assert_eq!(takers(&mut cluster, DELAY / 2, &[]), [1]);
    assert_eq!(takers(&mut cluster, DELAY / 2, &[]), [1, 2]);
}

#[test]
fn holder_that_was_briefly_not_ready_keeps_the_vip() {
    let mut cluster = delayed(&[150, 100], false);
    cluster.inputs(2).servers[0].priority = 200;
    cluster.inputs(1).ready = false;
    assert_eq!(takers(&mut cluster, DELAY, &[]), [0; 0]);
    cluster.inputs(1).ready = true;
    assert_eq!(takers(&mut cluster, DELAY / 2, &[]), [1]);
}

#[test]
fn standby_waits_again_when_its_link_returns() {
    let mut cluster = delayed(&[150, 100], true);
    cluster.inputs(2).links.insert(address(0), LanLink::Down { interface: "eth0".to_owned() });
    takers(&mut cluster, Duration::ZERO, &[1]);
    takers(&mut cluster, 2 * DELAY, &[1]);
    cluster.inputs(2).links.insert(address(0), heard_except(&[]));
    assert_eq!(takers(&mut cluster, Duration::ZERO, &[1]), [0; 0]);
    assert_eq!(takers(&mut cluster, DELAY, &[1]), [2]);
}

fn set_link(cluster: &mut Cluster, id: usize, is_up: bool) {
    let link = if is_up { heard_except(&[]) } else { LanLink::Down { interface: "eth0".to_owned() } };
    cluster.inputs(id).links.insert(address(0), link);
}

/// Evaluates one member, without a new exchange of offers.
fn alone(cluster: &mut Cluster, id: usize) -> Advertisements {
    let (evaluator, inputs) = &mut cluster.0[id - 1];
    evaluator.evaluate(inputs)
}

#[test]
fn standby_waits_for_a_holder_that_has_lost_its_link() {
    let mut cluster = delayed(&[150, 100], false);
    set_link(&mut cluster, 1, false);
    assert_eq!(takers(&mut cluster, Duration::ZERO, &[]), [0; 0]);
    assert_eq!(takers(&mut cluster, DELAY / 2, &[]), [0; 0]);
    assert_eq!([1, 2].map(|id| alone(&mut cluster, id).presumed_holder(address(0))), [Some(MemberId(1)); 2]);
    assert_eq!(takers(&mut cluster, DELAY / 2, &[]), [2]);
}

#[test]
fn standby_waits_when_only_gossip_has_reported_the_withdrawal() {
    let mut cluster = delayed(&[150, 100], false);
    let holder = &mut cluster.inputs(2).members[0];
    holder.summary = Some(phalanx_membership::OfferSummary { serial: u32::MAX, answers_any: false });
    holder.exceptions = None;
    assert_eq!(alone(&mut cluster, 2).has(address(0)), None);
}

#[test]
fn holder_takes_the_vip_back_before_it_learns_that_the_standby_waits() {
    let mut cluster = delayed(&[150, 100], false);
    cluster.inputs(2).servers[0].priority = 200;
    assert_eq!(takers(&mut cluster, Duration::ZERO, &[]), [1]);
    for is_up in [false, true] {
        set_link(&mut cluster, 1, is_up);
        assert_eq!(alone(&mut cluster, 1).offer.servers.holds(address(0)), is_up);
    }
}

#[test]
fn standby_waits_a_little_longer_for_a_holder_that_is_rejoining() {
    for becomes_ready in [true, false] {
        let mut cluster = delayed(&[150, 100], false);
        cluster.inputs(1).ready = false;
        takers(&mut cluster, Duration::ZERO, &[]);
        assert_eq!(takers(&mut cluster, DELAY, &[]), [0; 0]);
        assert_eq!(
            [1, 2].map(|id| alone(&mut cluster, id).presumed_holder(address(0))),
            [Some(MemberId(1)); 2]
        );
        cluster.inputs(1).ready = becomes_ready;
        let time = Duration::from_secs(if becomes_ready { 0 } else { 4 });
        assert_eq!(takers(&mut cluster, time, &[]), [2]);
    }
}

#[test]
fn former_holder_expects_a_successor_after_a_long_outage() {
    let mut cluster = delayed(&[150, 100], false);
    set_link(&mut cluster, 1, false);
    alone(&mut cluster, 1);
    cluster.inputs(1).now += 2 * DELAY;
    set_link(&mut cluster, 1, true);
    cluster.inputs(1).members[1].offer = None;
    assert_eq!(alone(&mut cluster, 1).presumed_holder(address(0)), Some(MemberId(2)));
}

#[test]
fn planned_move_and_failed_check_do_not_wait() {
    let changes: [fn(&mut Inputs); _] = [
        |inputs| inputs.drained = true,
        |inputs| inputs.leaving = true,
        |inputs| inputs.servers[0].state = failed(),
        |inputs| inputs.servers[0].priority = 1,
        |inputs| (inputs.answer_arp, inputs.refused_routes) = (false, None),
    ];
    for change in changes {
        let mut cluster = delayed(&[150, 100], true);
        change(cluster.inputs(1));
        takers(&mut cluster, Duration::ZERO, &[]);
        assert_eq!(takers(&mut cluster, Duration::ZERO, &[]), [2]);
    }
}

#[test]
fn hook_replaces_arp_and_needs_no_link() {
    let mut cluster = with_priorities(&[100, 150], true);
    for id in [1, 2] {
        let inputs = cluster.inputs(id);
        (inputs.hook_vips, inputs.links) = ([address(0)].into(), BTreeMap::new());
    }
    assert_eq!(holder(&mut cluster, 0), 2);
    assert!(cluster.settle().iter().all(|own| own.l2_addresses().is_empty() && own.awaits_hook(address(0))));
    cluster
        .inputs(2)
        .hook_offers
        .insert(address(0), HookOffer { takes: 1, is_in_place: true, completed: Some(true) });
    assert!(!cluster.settle()[0].awaits_hook(address(0)));
}

#[test]
fn hooks_are_pending_until_they_have_run_for_the_elections_result() {
    let mut cluster = with_priorities(&[150, 100], true);
    let mut pending = |is_drained: bool, completed: [Option<bool>; 2]| {
        cluster.inputs(1).drained = is_drained;
        for (id, completed) in (1..).zip(completed) {
            cluster
                .inputs(id)
                .hook_offers
                .insert(address(0), HookOffer { completed, ..HookOffer::default() });
        }
        cluster.settle()[1].statuses().remove(0).hooks_pending_on
    };
    assert_eq!(pending(false, [Some(true), Some(false)]), [0; 0]);
    assert_eq!(pending(true, [Some(true), Some(false)]), [1, 2]);
    assert_eq!(pending(true, [None, Some(true)]), [1]);
    assert_eq!(pending(true, [Some(false), Some(true)]), [0; 0]);
}
