//! Tests of port ranges, affinity and the other settings of a service.

use phalanx_flow::key::{TCP, UDP};
use phalanx_forwarder::ServiceSettings;

use super::tests::{of_three, ranked, service};
use super::*;

fn planner_with(services: &[Service]) -> Planner {
    let mut planner = of_three();
    planner.set_services(services);
    for (index, service) in services.iter().enumerate() {
        planner.set_usable(index, &ranked(service), crate::test_epoch());
    }
    planner
}

/// A flow of one of 200 clients to the service's first port.
fn flow(service: &Service, client: u8, port: u16) -> FlowKey {
    FlowKey::new(service.protocol, ([10, 9, client, client].into(), port), (service.address, service.port))
        .unwrap()
}

fn backends_by_client(planner: &Planner, service: &Service, port: u16) -> Vec<BackendId> {
    (0..200).map(|client| planner.hashed_backend(&flow(service, client, port)).unwrap().1.unwrap()).collect()
}

fn nat(host: u8, port: u16) -> BackendId {
    BackendId::new([10, 0, 1, host].into(), Method::Nat, port)
}

#[test]
fn flow_belongs_to_the_range_with_its_port_or_else_to_all_ports() {
    let of = |port, last_port| Service {
        settings: ServiceSettings { port, last_port, ..service(&[1]).settings },
        ..service(&[1])
    };
    let planner = planner_with(&[of(0, u16::MAX), of(80, 80), of(20_000, 20_100)]);
    let index = |protocol, port| {
        let vip = service(&[]).address;
        planner.service_index(&FlowKey::new(protocol, ([10, 9, 0, 1].into(), 1024), (vip, port)).unwrap())
    };
    let ports = [79, 80, 81, 19_999, 20_000, 20_050, 20_100, 20_101, u16::MAX];
    assert_eq!(ports.map(|port| index(TCP, port)), [0, 1, 0, 0, 2, 2, 2, 0, 0].map(Some));
    assert_eq!(index(UDP, 80), None);
}

#[test]
fn services_with_affinity_give_a_client_one_address_whatever_their_method_and_ports() {
    for affinity in [Some(32), Some(24), None] {
        let web = Service {
            settings: ServiceSettings { affinity, ..service(&[1, 2, 3]).settings },
            ..service(&[1, 2, 3])
        };
        let backends = vec![nat(3, 7), nat(1, 9), nat(2, 8)];
        let other = Service {
            settings: ServiceSettings {
                address: [192, 0, 2, 2].into(),
                port: 53,
                last_port: 53,
                protocol: UDP,
                ..web.settings.clone()
            },
            backends,
            ..web.clone()
        };
        let planner = planner_with(&[web.clone(), other.clone()]);
        let addresses = |service, port| -> Vec<_> {
            backends_by_client(&planner, service, port).iter().map(BackendId::ip).collect()
        };
        assert_eq!(addresses(&web, 1024) == addresses(&other, 2048), affinity.is_some());
        assert_eq!(addresses(&web, 1024).into_iter().collect::<BTreeSet<_>>().len(), 3);
    }
}

#[test]
fn failure_of_one_of_two_backends_on_an_address_moves_only_its_clients() {
    let web = Service {
        settings: ServiceSettings { affinity: Some(32), ..service(&[]).settings },
        backends: vec![nat(1, 80), nat(1, 81), nat(2, 80)],
        ..service(&[])
    };
    let mut planner = planner_with(std::slice::from_ref(&web));
    let before = backends_by_client(&planner, &web, 1024);
    assert_eq!(before.iter().collect::<BTreeSet<_>>().len(), 3);
    planner.set_usable(0, &ranked(&web)[1..], crate::test_epoch());
    for (before, after) in before.into_iter().zip(backends_by_client(&planner, &web, 1024)) {
        assert_eq!(before != after, before == nat(1, 80));
    }

    // Members that reload must agree with those that start with the same configuration.
    let without = Service { backends: web.backends[1..].to_vec(), ..web };
    planner.set_services(std::slice::from_ref(&without));
    planner.set_usable(0, &ranked(&without), crate::test_epoch());
    let started = planner_with(std::slice::from_ref(&without));
    assert_eq!(backends_by_client(&planner, &without, 1024), backends_by_client(&started, &without, 1024));
}

#[test]
fn earlier_slot_tables_are_dropped_when_the_affinity_changes() {
    for (affinity, has_earlier) in [(None, true), (Some(24), false)] {
        let (mut planner, now) = (planner_with(&[service(&[1, 2])]), crate::test_epoch());
        let changed = Service {
            settings: ServiceSettings { affinity, ..service(&[1, 2, 3]).settings },
            ..service(&[1, 2, 3])
        };
        planner.set_services(std::slice::from_ref(&changed));
        planner.set_usable(0, &ranked(&changed), now);
        planner.note_missing(now, true, None);
        assert_eq!(planner.plan().services[0].earlier.is_some(), has_earlier);
    }
}

#[test]
fn plan_has_allowed_sources_gateways_and_the_previous_load_balancer() {
    let [gateway, old] = [254, 5].map(|host| IpAddr::from([10, 0, 1, host]));
    let web = Service {
        settings: ServiceSettings {
            allowed_sources: ["10.0.0.0/8".parse().unwrap()].into(),
            ..service(&[1]).settings
        },
        gateway: Some(gateway),
        previous: Some(BackendId::new(old, Method::L2, 0)),
        ..service(&[1])
    };
    let planner = planner_with(&[
        web.clone(),
        Service {
            settings: ServiceSettings { port: 81, last_port: 81, ..web.settings.clone() },
            ..web.clone()
        },
    ]);
    let plan = planner.plan();
    assert_eq!((&plan.services[0].allowed_sources, plan.gateways), (&web.allowed_sources, vec![gateway]));
    let earlier = |plan: &[phalanx_forwarder::PlanService]| plan[0].earlier.clone().unwrap();
    assert!(Arc::ptr_eq(&earlier(&plan.services), &earlier(&planner.plan().services)));
    let destinations = planner.destinations();
    assert_eq!(destinations.previous, [old].into());
    assert!(destinations.backends.iter().any(|one| one.backend == web.previous && one.is_needed));
}
