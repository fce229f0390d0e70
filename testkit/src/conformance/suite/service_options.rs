//! Client affinity, port ranges, stateless services, and allowed, denied and blocked sources.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use phalanx_flow::decide::Outcome;
use phalanx_flow::{BackendIndex, BackendList, FlowState, RankedBackend};
use phalanx_forwarder::{Block, Drop, Plan, PlanService, ServiceSettings, Slots};

use super::{HANDED, assert_no_output, begin, begin_with, destination, record, take_events};
use crate::conformance::Start;
use crate::conformance::frames::frame;
use crate::conformance::world::{FAMILIES, World, backends, ip, key};

/// The plan of a member that is alone, with every service spread over the four tunnelled backends.
fn spread(has_affinity: bool) -> Plan {
    let ranked: Vec<_> = backends()[1..=4].iter().map(|&id| RankedBackend { id, weight: 1 }).collect();
    let index_of =
        |id: &_| BackendIndex(backends().iter().position(|other| other == id).expect("a backend") as u32);
    let slots = Arc::new(Slots::new(BackendList::new([3, 4], &ranked), index_of));
    let mut plan = World { row: vec![1], ..World::default() }.plan();
    for service in &mut plan.services {
        service.slots = Arc::clone(&slots);
        service.affinity = has_affinity.then_some(if service.address.is_ipv4() { 24 } else { 64 });
    }
    plan
}

/// A host in one of the /24 or /64 networks of the clients.
fn client(vip: &str, network: u16, host: u16) -> String {
    if ip(vip).is_ipv4() { format!("10.9.{network}.{host}") } else { format!("2001:db8:9:{network}::{host}") }
}

pub(super) fn affinity(start: &mut Start<'_>) {
    for has_affinity in [true, false] {
        let plan = spread(has_affinity);
        let mut harness = begin_with(start, &World::default(), plan.clone());
        for family in FAMILIES {
            let mut by_network: Vec<HashSet<IpAddr>> = Vec::new();
            for network in 0..8 {
                let from =
                    |host, rest| family.line(&format!("{}>VIP {rest}", client(family.vip, network, host)));
                // A new connection, one without a record, a datagram, and a new connection in a hand-off.
                let lines = [
                    from(1, "tcp 40000>80 S"),
                    from(2, "tcp 40001>80 A"),
                    from(3, "udp 40002>53"),
                    format!("{HANDED} {{{}}}", from(4, "tcp 40003>80 S")),
                ];
                let reached = lines.map(|line| destination(&mut *harness, &line));
                let flow = key(&format!("tcp {} 40000 {} 80", client(family.vip, network, 1), family.vip));
                let service = plan
                    .services
                    .iter()
                    .find(|service| service.address == ip(family.vip))
                    .expect("a service");
                let predicted = service.slots.get(service.slot(plan.seed, &flow));
                assert_eq!(reached[0], backends()[predicted.0 as usize].ip());
                by_network.push(reached.into());
            }
            assert_eq!(by_network.iter().all(|reached| reached.len() == 1), has_affinity, "{by_network:?}");
            assert!(by_network.iter().any(|reached| *reached != by_network[0]), "{by_network:?}");
        }
    }
}

pub(super) fn affinity_in_a_syn_flood(start: &mut Start<'_>) {
    // With XDP, each CPU records a batch of SYNs before it notices the flood, and starts again in a new period.
    const SYNS: u16 = 512;
    for family in FAMILIES {
        let mut harness = begin_with(start, &World::default(), spread(true));
        harness.forwarder().set_syn_flood_rate(1);
        let syn = |port: u16| frame(&family.line(&format!("CLIENT>VIP tcp {port}>80 S")));
        for syns in (0..SYNS).map(syn).collect::<Vec<_>>().chunks(32) {
            assert_eq!(harness.exchange(syns, syns.len()).len(), syns.len());
        }
        // A guard that looked at the slot of the five-tuple would record three quarters of them.
        let unrecorded = harness.forwarder().counters().syns_unrecorded;
        assert!(unrecorded > u64::from(SYNS / 2), "{unrecorded}");
    }
}

pub(super) fn port_ranges(start: &mut Start<'_>) {
    let world = World { backend: 1, ..World::default() };
    let mut harness = begin_with(start, &world, world.plan());
    let mut client_port = 40_000;
    for has_all_ports in [false, true] {
        let mut plan = world.plan();
        for single in plan.services.clone().iter().filter(|service| matches!(service.port, 53 | 80)) {
            let range = |port, last_port, backend| {
                let slots = Arc::new(Slots::all(BackendIndex(backend)));
                PlanService {
                    settings: ServiceSettings { port, last_port, ..single.settings.clone() },
                    slots,
                    ..single.clone()
                }
            };
            plan.services.extend([range(1000, 1999, 2), range(65_000, 65_535, 3)]);
            plan.services.extend(has_all_ports.then(|| range(0, 65_535, 4)));
        }
        harness.forwarder().install(plan).expect("a plan");
        let rest = has_all_ports.then_some(4);
        for family in FAMILIES {
            for (protocol, single, flags) in [("tcp", 80, "S"), ("udp", 53, "")] {
                let ports = [
                    (single, Some(1)),
                    (999, rest),
                    (1000, Some(2)),
                    (1999, Some(2)),
                    (2000, rest),
                    (65_535, Some(3)),
                ];
                for (port, backend) in ports {
                    client_port += 1;
                    let line = family.line(&format!("CLIENT>VIP {protocol} {client_port}>{port} {flags}"));
                    match backend {
                        Some(backend) => {
                            assert_eq!(destination(&mut *harness, &line), backends()[backend].ip(), "{line}")
                        }
                        None => assert_no_output(&mut *harness, &line),
                    }
                }
            }
        }
    }
    assert_eq!(harness.forwarder().counters().dropped(Drop::NoService), 8);
    // Later segments find the record, also on the fast path.
    for _ in 0..3 {
        assert_eq!(destination(&mut *harness, "ip4 10.9.0.1>192.0.2.1 tcp 40004>1999 A"), backends()[2].ip());
    }
}

pub(super) fn allowed_sources(start: &mut Start<'_>) {
    let world = World { backend: 1, ..World::default() };
    for family in FAMILIES {
        let mut harness = begin_with(start, &world, world.plan());
        let backend = backends()[1].ip();
        // This connection is established, and in every cache, before its source is refused.
        for flags in ["S", "A", "A", "A"] {
            assert_eq!(
                destination(&mut *harness, &family.line(&format!("OTHER>VIP tcp 40000>80 {flags}"))),
                backend
            );
        }
        let mut plan = world.plan();
        for service in plan.services.iter_mut().filter(|service| service.port != 443) {
            let prefixes = if service.address.is_ipv4() {
                ["10.9.0.0/24", "10.9.7.6/32"]
            } else {
                ["2001:db8:9::/64", "2001:db8:9:7::6/128"]
            };
            service.allowed_sources = prefixes.map(|prefix| prefix.parse().expect("a prefix")).into();
        }
        harness.forwarder().install(plan).expect("a plan");
        let templates = [
            "SOURCE>VIP tcp 40000>80 A",
            "SOURCE>VIP tcp 40001>80 S",
            "SOURCE>VIP udp 40000>53",
            "SOURCE>VIP id=5 more udp 40000>53 len=8",
            "SOURCE>VIP id=5 at=16 payload len=8",
            "BACKEND>VIP icmp TOO_BIG {IP VIP>SOURCE tcp 80>40001 A}",
        ];
        for template in &templates {
            assert_no_output(&mut *harness, &family.line(&template.replace("SOURCE", "OTHER")));
        }
        assert_no_output(&mut *harness, &format!("{HANDED} {{{}}}", family.line("OTHER>VIP tcp 40002>80 S")));
        assert_eq!(
            harness.forwarder().counters().dropped(Drop::SourceNotAllowed),
            templates.len() as u64 + 1
        );
        for template in &templates[1..] {
            assert_eq!(
                destination(&mut *harness, &family.line(&template.replace("SOURCE", "CLIENT"))),
                backend
            );
        }
        // The list belongs to one service, not to its VIP.
        assert_eq!(destination(&mut *harness, "ip4 10.9.7.7>192.0.2.1 tcp 40000>443 S"), backend);
    }
}

pub(super) fn denied_sources(start: &mut Start<'_>) {
    let world = World { backend: 1, ..World::default() };
    let prefixes =
        |texts: &[&str]| texts.iter().map(|text| text.parse().expect("a prefix")).collect::<Arc<[_]>>();
    // `other` covers OTHER but not CLIENT, and `hosts` covers both, with longer prefixes.
    let other = prefixes(&["10.9.7.0/24", "2001:db8:9:7::/64"]);
    let hosts = prefixes(&["10.9.7.0/25", "10.9.0.0/24", "2001:db8:9:7::/96", "2001:db8:9::/64"]);
    let with = |allowed: &Arc<[_]>, denied: &Arc<[_]>| {
        let mut plan = world.plan();
        for service in plan.services.iter_mut().filter(|service| service.port == 80) {
            (service.allowed_sources, service.denied_sources) = (Arc::clone(allowed), Arc::clone(denied));
        }
        plan
    };
    let blocking = |mut plan: Plan, prefixes: &[_], in_all: bool| {
        let web =
            plan.services.iter().filter(|service| service.port == 80).map(|service| Some(service.key()));
        let scopes: Vec<_> = if in_all { vec![None] } else { web.collect() };
        let blocks = scopes
            .into_iter()
            .flat_map(|service| prefixes.iter().map(move |&prefix| Block { service, prefix }));
        plan.blocks = blocks.collect::<std::collections::BTreeSet<_>>().into_iter().collect();
        plan
    };
    // Each plan, and whether it affects all services.
    let plans = [
        (with(&[].into(), &other), false),
        (with(&hosts, &other), false),
        (blocking(world.plan(), &other, false), false),
        (blocking(with(&hosts, &[].into()), &other, false), false),
        (blocking(world.plan(), &other, true), true),
        (blocking(with(&hosts, &[].into()), &other, true), true),
    ];
    for family in FAMILIES {
        let mut harness = begin_with(start, &world, world.plan());
        let backend = backends()[1].ip();
        let open = family.line("OTHER>VIP tcp 40000>80 A");
        assert_eq!(destination(&mut *harness, &family.line("OTHER>VIP tcp 40000>80 S")), backend);
        // A block of the other family refuses nobody, although ::/0 covers the IPv4-mapped addresses.
        let foreign = prefixes(&[if ip(family.vip).is_ipv4() { "::/0" } else { "0.0.0.0/0" }]);
        for (index, (plan, in_all)) in plans.iter().enumerate() {
            harness.forwarder().install(blocking(world.plan(), &foreign, *in_all)).expect("a plan");
            // This puts the connection into every cache.
            (0..3).for_each(|_| assert_eq!(destination(&mut *harness, &open), backend));
            harness.forwarder().install(plan.clone()).expect("a plan");
            let dropped = harness.forwarder().counters().dropped(Drop::SourceNotAllowed);
            let syn = family.line("OTHER>VIP tcp 40001>80 S");
            for line in [&open, &syn, &format!("{HANDED} {{{syn}}}")] {
                assert_no_output(&mut *harness, line);
            }
            assert_eq!(
                harness.forwarder().counters().dropped(Drop::SourceNotAllowed),
                dropped + 3,
                "plan {index}"
            );
            assert_eq!(destination(&mut *harness, &family.line("CLIENT>VIP tcp 40001>80 S")), backend);
            let sibling = "ip4 10.9.7.7>192.0.2.1 tcp 40000>443 S";
            if *in_all {
                assert_no_output(&mut *harness, sibling);
            } else {
                assert_eq!(destination(&mut *harness, sibling), backend);
            }
        }
    }
}

pub(super) fn stateless(start: &mut Start<'_>) {
    let queries =
        ["ip4 10.9.0.1>192.0.2.1 udp 40000>53 len=20", "ip6 2001:db8:9::1>2001:db8::1 udp 40000>53 len=20"];
    let flow = key("udp 10.9.0.1 40000 192.0.2.1 53");
    // Negative control: another member owns the row, so an ordinary service hands the datagram off.
    let world = World { row: vec![2, 3], backend: 1, ..World::default() };
    let mut harness = begin(start, &world);
    assert_ne!(destination(&mut *harness, queries[0]), ip("10.0.1.2"));
    // A record from before the service became stateless no longer counts.
    harness.forwarder().upsert(&[record(flow, 0, FlowState::Established)]);

    for (backend, address) in [(1, "10.0.1.2"), (2, "10.0.1.3")] {
        harness
            .forwarder()
            .install(World { stateless: true, backend, ..world.clone() }.plan())
            .expect("a plan");
        for query in [queries, queries].concat() {
            assert_eq!(destination(&mut *harness, query), ip(address), "{query}");
        }
    }
    let counters = harness.forwarder().counters();
    assert_eq!((counters.flows, counters.half_open), (1, 0));
    assert_eq!(counters.outcome(Outcome::New), 8);
    assert_eq!(take_events(harness.forwarder()), []);
}
