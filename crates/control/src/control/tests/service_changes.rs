//! Tests of reloads that change which backend the hash gives a flow, although the backends stay.

use super::*;

fn with_backends(service: Service) -> Service {
    let backends = (1..=4).map(|host| BackendId::new([10, 0, 1, host].into(), Method::IpIp, 0)).collect();
    Service { backends, ..service }
}

/// Reloads while flows are half-open or held back, and returns whether their backups then have them.
fn is_replicated_by_reload(before: &[Service], after: &[Service]) -> bool {
    let mut cluster = Cluster::of_three(before);
    (1..=3).for_each(|id| cluster.control(id).settings.replicate_after = Duration::from_secs(5));
    cluster.pass(TICK);
    for n in 0..FLOWS {
        assert!(cluster.send(1, n, "S") && (n % 2 == 0 || cluster.send(2, n, "A")));
    }
    cluster.pass(TICK);
    let picked: Vec<_> = (0..FLOWS).map(|n| cluster.recorded(n)).collect();
    assert!(picked.iter().all(|[owner, backup]| owner.is_some() && backup.is_none()));
    (1..=3).for_each(|id| cluster.reload(id, after));
    cluster.set_next_hops();
    // A connection that opens just after the reload must survive at a member that has not reloaded yet.
    assert!(cluster.send(1, FLOWS, "S"));
    cluster.pass(TICK);
    let copies = (0..=FLOWS).filter(|n| cluster.recorded(*n)[1].is_some()).count();
    assert!(copies == 0 || copies == usize::from(FLOWS) + 1, "{copies}");
    for (n, [backend, _]) in (0..).zip(picked) {
        assert!(cluster.send(3, n, "A len=10"));
        assert_eq!(cluster.recorded(n)[0], backend);
    }
    copies > 0
}

#[test]
fn open_connections_are_replicated_when_their_hashed_backend_may_change() {
    let plain = with_backends(service());
    let by = |prefix| Service {
        settings: ServiceSettings { affinity: Some(prefix), ..plain.settings.clone() },
        ..plain.clone()
    };
    let of = |port, last_port| Service {
        settings: ServiceSettings { port, last_port, ..plain.settings.clone() },
        ..plain.clone()
    };
    let all = of(0, u16::MAX);
    let takeover =
        Service { previous: Some(BackendId::new([10, 0, 1, 9].into(), Method::L2, 0)), ..plain.clone() };
    for (before, after) in [
        (vec![plain.clone()], vec![by(32)]),
        (vec![by(32)], vec![by(24)]),
        (vec![by(24)], vec![plain.clone()]),
        (vec![plain.clone()], vec![of(79, 81)]),
        (vec![of(70, 79), all.clone()], vec![of(70, 80), all.clone()]),
        (vec![of(70, 80), all.clone()], vec![of(70, 79), all.clone()]),
        (vec![plain.clone(), all.clone()], vec![all]),
        (vec![plain.clone()], vec![takeover]),
    ] {
        assert!(is_replicated_by_reload(&before, &after), "{before:?} to {after:?}");
    }
    let other_timeout = Service { settings: ServiceSettings { idle: 2 * IDLE, ..by(32).settings }, ..by(32) };
    assert!(!is_replicated_by_reload(&[by(32)], &[other_timeout]), "negative control");
}

#[test]
fn udp_flow_in_a_port_range_is_evicted_from_a_removed_backend() {
    let range = Service {
        settings: ServiceSettings {
            protocol: phalanx_flow::key::UDP,
            port: 70,
            last_port: 90,
            ..with_backends(service()).settings
        },
        ..with_backends(service())
    };
    let mut cluster = Cluster::of_three(std::slice::from_ref(&range));
    let key = FlowKey { protocol: range.protocol, ..key(0) };
    let failed_after_reload = |cluster: &mut Cluster, backends: &[BackendId]| {
        cluster.forwarder(1).upsert(&[Record { key, backend: range.backends[0], ..record(0) }]);
        cluster.reload(1, &[Service { backends: backends.to_vec(), ..range.clone() }]);
        cluster.pass(TICK);
        cluster.control(1).planner().plan().services[0].evicted.len()
    };
    assert_eq!(failed_after_reload(&mut cluster, &range.backends[..3]), 0);
    assert_eq!(failed_after_reload(&mut cluster, &range.backends[1..]), 1);
}
