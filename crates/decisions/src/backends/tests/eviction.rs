use phalanx_config::{OnMembers, OnMove};
use phalanx_flow::Method;
use phalanx_membership::View;

use super::*;
use crate::backends::resets::eviction;
use crate::backends::resets::eviction::Ground;

/// A service on members 1 and 2, of which the first is the active one.
fn pair(backends: &str, on_move: OnMove) -> Cluster {
    let mut cluster = Cluster::new(backends);
    let service = &mut cluster.services[0];
    service.on_members = Some(OnMembers::default());
    service.on_move = on_move;
    for (id, server) in (1..).zip(&mut service.backends) {
        server.member = Some(MemberId(id));
        server.spare = id == 2;
    }
    let results = service.backends.iter().zip(backends.chars()).map(|(server, state)| {
        let health = if state == 'x' { Health::Unhealthy } else { Health::Healthy };
        (service.key(), service.backend_id(server), health)
    });
    let results: Vec<_> = results.collect();
    cluster.health = HealthTable::default().next(&cluster.services, results);
    cluster
}

fn grounds(cluster: &Cluster, overrides: &Overrides, now: Instant, dead: &[u32]) -> Vec<Ground> {
    let dead_machines = &dead.iter().copied().map(MemberId).collect();
    let evidence = eviction::Evidence {
        now,
        health: &cluster.health,
        overrides,
        dead_machines,
        writers: &crate::backends::writers::Writers::default(),
    };
    evidence.evictable(cluster.service()).into_iter().map(|(_, ground)| ground).collect()
}

#[test]
fn server_loses_its_connections_only_with_its_machine_or_by_on_move() {
    for (backends, on_move, dead, expected) in [
        ("..", OnMove::Keep, &[][..], &[][..]),
        ("..", OnMove::Reset, &[], &[Ground::Standby]),
        // The standby has the new connections, although the roles have not changed yet.
        ("x.", OnMove::Reset, &[], &[]),
        // A replica has the VIP while the primary's daemon is down, and takes nothing over.
        ("xx", OnMove::Reset, &[], &[]),
        (".x", OnMove::Keep, &[], &[]),
        (".x", OnMove::Keep, &[2], &[Ground::Silence]),
        (".x", OnMove::Reset, &[2], &[Ground::Failure]),
        // The server counts as healthy until `takeover_delay` has passed.
        ("..", OnMove::Keep, &[2], &[]),
        ("xx", OnMove::Keep, &[2], &[]),
    ] {
        let cluster = pair(backends, on_move);
        let found = grounds(&cluster, cluster.overrides(), cluster.now, dead);
        assert_eq!(found, expected, "{backends} {on_move:?} {dead:?}");
    }
}

#[test]
fn drained_server_keeps_its_connections_until_the_deadline() {
    let cluster = pair("..", OnMove::Reset);
    let mut overrides = Overrides::clone(cluster.overrides());
    let drain = OverrideRequest {
        subject: OverrideSubject::Backend(cluster.service().key(), backend(1)),
        value: OverrideValue::Drain,
        author: "alice".to_owned(),
        lasts: None,
        deadline: Some(SECOND * 5),
    };
    overrides.set(cluster.now, 1, LOCAL, drain);
    let after = |seconds| grounds(&cluster, &overrides, cluster.now + SECOND * seconds, &[]);
    assert_eq!([after(4), after(5)], [vec![], vec![Ground::Standby]]);
}

#[test]
fn deadline_of_a_drain_also_ends_the_connections_of_an_earlier_method() {
    use Method::{Gue, IpIp, L2, Nat, Snat};
    for (method, earlier, port) in
        [(Snat, Nat, Some(8080)), (Nat, Snat, Some(8080)), (Gue, L2, None), (L2, Gue, None), (L2, IpIp, None)]
    {
        let cluster = Cluster::with("..", |service| {
            service.method = method;
            service.backends.iter_mut().for_each(|backend| backend.port = port);
        });
        let service = cluster.service();
        let drain = OverrideRequest {
            subject: OverrideSubject::Backend(service.key(), service.backends[0].key()),
            value: OverrideValue::Drain,
            author: "alice".to_owned(),
            lasts: None,
            deadline: Some(SECOND),
        };
        let mut overrides = Overrides::clone(cluster.overrides());
        overrides.set(cluster.now, 1, LOCAL, drain);
        let overdue = eviction::overdue(cluster.now + SECOND, service, &overrides);
        let is_overdue = |method, index: usize| {
            overdue.contains(&ServiceSpec { method, ..service.clone() }.backend_id(&service.backends[index]))
        };
        assert!(is_overdue(method, 0) && is_overdue(earlier, 0), "from {earlier:?} to {method:?}");
        assert!(!is_overdue(method, 1) && !is_overdue(earlier, 1));
    }
}

#[test]
fn machine_is_dead_only_if_its_member_has_failed_and_another_host_answers() {
    for (case, members, is_silent, hears_router, is_dead) in [
        ("the router answers", &[(1, '.')][..], true, true, true),
        ("a third member answers", &[(1, '.'), (3, '.')], true, false, true),
        ("this member may be cut off", &[(1, '.'), (3, '?')], true, false, false),
        ("only the daemon is dead", &[(1, '.')], false, true, false),
        ("the failure is not confirmed", &[(1, '.'), (2, '?')], true, true, false),
    ] {
        let services = pair(".x", OnMove::Keep).services;
        let view = View { members: members.iter().copied().map(member).collect(), ..View::default() };
        let silent = is_silent.then_some(backend(1).address).into_iter().collect();
        let dead = eviction::dead_machines(LOCAL, &view, &services, &silent, |_| hears_router);
        assert_eq!(dead, is_dead.then_some(MemberId(2)).into_iter().collect(), "{case}");
    }
}
