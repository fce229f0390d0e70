//! Tests which member has the VIP of a service on the members.

use super::*;
use crate::ServerState;

fn server(vip: u16, priority: u32, preempt: bool) -> OwnServer {
    OwnServer {
        service: ServiceKey { address: address(vip), port: 80, protocol: 6 },
        state: ServerState::Healthy,
        is_drained: false,
        is_exclusive: true,
        priority,
        preempt,
        group: None,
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
    *evaluator = Evaluator::new(MemberId(1), inputs.services.clone());
    inputs.members[1].offer = None;
    assert_eq!(evaluator.evaluate(inputs).has(address(0)), None);
    assert!(!evaluator.offer.servers.holds(address(0)));
    inputs.has_given_up_waiting = true;
    assert_eq!(evaluator.evaluate(inputs).has(address(0)), Some(true));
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
