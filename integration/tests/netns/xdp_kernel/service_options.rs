//! The kernel's tables for port ranges and allowed sources: their traffic counters, and their adoption with those of NAT.

use phalanx_forwarder::{Plan, PlanService, ServiceSettings};
use phalanx_testkit::conformance::world::FAMILIES;

use super::nat::{LIMITS, world};
use super::*;

/// Adds the TCP ports 1000 to 1999 and all other ports to the first service's VIP, for the clients in 10.9.0.0/24.
fn with_ranges(mut plan: Plan) -> Plan {
    let plain = World::default().plan().services.swap_remove(0);
    let allowed_sources = ["10.9.0.0/24".parse().expect("a prefix")].into();
    let restricted =
        PlanService { settings: ServiceSettings { allowed_sources, ..plain.settings.clone() }, ..plain };
    let ranges = [(1000, 1999), (0, u16::MAX)];
    plan.services.extend(ranges.map(|(port, last_port)| PlanService {
        settings: ServiceSettings { port, last_port, ..restricted.settings.clone() },
        ..restricted.clone()
    }));
    plan
}

#[test]
fn traffic_of_every_port_counts_for_its_service() {
    let site = start(LIMITS);
    site.forwarder.install(with_ranges(World::default().plan())).expect("a plan");
    site.forwarder.set_next_hops(World::default().next_hops(site.interface));
    // The segments take the path for new flows, the full decision, the fast path and the microflow cache.
    let segments = ["S", "A", "A", "A", "A"];
    for port in [80, 1000, 1500, 1999, 2000, 999, 5000, 65_535] {
        site.process(
            segments.iter().map(|flags| frame(&format!("ip4 10.9.0.1>192.0.2.1 tcp 40000>{port} {flags}"))),
        );
    }
    let traffic = site.forwarder.traffic();
    let mut counted: Vec<_> =
        traffic.iter().map(|(route, sum)| (route.port, sum.connections, sum.packets)).collect();
    counted.sort_unstable();
    assert_eq!(counted, [(0, 4, 20), (80, 1, 5), (1000, 3, 15)]);
}

#[test]
fn adopted_plan_keeps_its_ranges_sources_and_replies_until_they_are_removed() {
    let keep = open_directory();
    let file_system = Pins::mount(keep.path()).expect("a BPF file system");
    let pins = file_system.of(1);
    let mut site = start_pinned(LIMITS, Some(pins.clone())).with_nat();
    let actions = |site: &VethForwarder| {
        let lines = [
            "CLIENT>VIP tcp 40000>1500 A",
            "CLIENT>VIP tcp 40000>5000 A",
            "OTHER>VIP tcp 40000>1500 A",
            "BACKEND>CLIENT tcp 8080>40000 A",
            "BACKEND>10.0.0.2 tcp 8080>40000 A",
        ];
        lines.map(|line| site.run(&FAMILIES[0].line(line)).0)
    };
    // Both halves of the maps get the entries.
    for _ in 0..2 {
        site.forwarder.install(with_ranges(world().plan())).expect("a plan");
    }
    let before = [XDP_TX, XDP_TX, XDP_DROP, XDP_TX, XDP_PASS];
    assert_eq!(actions(&site), before);
    site.forwarder.leave_attached();
    site.forwarder = forwarder(&site.netns, LIMITS, Some(pins));
    assert!(site.forwarder.adopted().is_some());
    assert_eq!(actions(&site), before);

    // The new plan has tables of each kind, so the program would find the earlier daemon's entries if they remained.
    let mut plan = with_ranges(world().plan());
    plan.services.pop();
    plan.services.last_mut().expect("the range").allowed_sources =
        ["10.9.7.7/32".parse().expect("a prefix")].into();
    plan.nat_replies = plan.nat_replies.iter().copied().filter(|reply| reply.backend.is_ipv6()).collect();
    for _ in 0..2 {
        site.forwarder.install(plan.clone()).expect("a plan");
        assert_eq!(actions(&site), [XDP_DROP, XDP_DROP, XDP_TX, XDP_PASS, XDP_PASS]);
    }
}
