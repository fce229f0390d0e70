//! Per-packet guarantees: a packet sees only one plan, a known flow generates no events, and a missing next hop causes
//! a FIB lookup.

use std::net::IpAddr;
use std::time::Duration;

use phalanx_flow::decide::Outcome;
use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder::{FlowTable as _, Forwarder as _, Plan, RowSet};
use phalanx_linux::{Address, Mac, NextHop, Route};
use phalanx_testkit::conformance::world::{OUR_ADDRESS, World, ip};

use super::{XDP_TX, ack, run_on_two_cpus, start, syn};

const LIMITS: TableLimits = TableLimits { flows: 1024, half_open: 1024, cached: 1024 };

/// Returns a plan that hands every packet off to `member`, with a cookie that identifies the plan.
fn all_to(member: u32) -> Plan {
    let mut plan = World { row: vec![member, 1], ..World::default() }.plan();
    plan.handoff.cookie = word(member);
    plan
}

/// A cookie that does not occur in a frame by chance.
fn word(member: u32) -> u64 {
    u64::from_be_bytes([0xd0 + member as u8; 8])
}

#[test]
fn packets_see_one_whole_plan_during_plan_changes() {
    const CHANGES: usize = 150;
    let site = start(LIMITS);
    site.forwarder.set_next_hops(World::default().next_hops(site.interface));
    let plans = [2, 3].map(|member| (member, all_to(member)));
    site.forwarder.install(plans[0].1.clone()).expect("install");
    let done = std::sync::atomic::AtomicBool::new(false);
    let mut seen = [0_u32; 2];
    run_on_two_cpus(
        || {
            for change in 0..CHANGES {
                site.forwarder.install(plans[change % 2].1.clone()).expect("install");
            }
            done.store(true, std::sync::atomic::Ordering::Relaxed);
        },
        || {
            let packet = ack(0);
            let process = || site.forwarder.test_run(site.interface, &packet).expect("run");
            site.netns
                .enter(|| {
                    while !done.load(std::sync::atomic::Ordering::Relaxed) {
                        let (returned, frame) = process();
                        assert_eq!(returned, XDP_TX);
                        let to = u32::from(frame[33]);
                        let words = frame.windows(8).filter(|bytes| **bytes == word(to).to_be_bytes());
                        assert_eq!(words.count(), 1, "to member {to} by the other's plan: {frame:x?}");
                        seen[to as usize - 2] += 1;
                    }
                })
                .expect("enter");
        },
    );
    assert!(seen.into_iter().all(|times| times > 100), "{seen:?}: this test shows nothing");
}

#[test]
fn known_flow_causes_no_punts_or_events() {
    const PACKETS: u32 = 2_000;
    let site = start(LIMITS);
    site.forwarder.set_next_hops(World::default().next_hops(site.interface));
    site.process([syn(0), ack(0)].into_iter());
    let reported = || {
        let mut events = Vec::new();
        while site.forwarder.poll_events(&mut events, 4_096) {}
        events.len()
    };
    // Control: establishing the flow does generate an event.
    assert_eq!(reported(), 1, "one event for the established flow");
    site.process((0..PACKETS).map(|_| ack(0)));
    let counters = site.forwarder.counters();
    assert_eq!((reported(), counters.punted, counters.events_lost), (0, 0, 0));
    assert_eq!(counters.outcome(Outcome::Hit), u64::from(PACKETS) + 1);
    let mut records = 0;
    site.forwarder.visit(&RowSet::All, &mut |_| records += 1);
    assert_eq!(records, 1);
}

#[test]
fn unknown_next_hop_causes_a_counted_fib_lookup_per_packet() {
    const GATEWAY: Mac = Mac([2, 0, 0, 0, 0, 0x31]);
    let site = start(LIMITS);
    let world = World { backend: 1, ..World::default() };
    site.forwarder.install(world.plan()).expect("a plan");
    let gateway = ip("10.0.0.254");
    let mut netlink = site.netns.netlink().expect("netlink");
    let address = Address { index: site.interface, address: ip(OUR_ADDRESS), prefix: 24 };
    netlink.add_address(&address).expect("an address");
    netlink.set_neighbour(site.interface, gateway, GATEWAY).expect("a neighbour");
    let backends: IpAddr = ip("10.0.1.0");
    let route = Route::new(backends, 24, vec![NextHop::via(site.interface, gateway)]);
    netlink.add_route(&route).expect("a route");
    // FIB lookups work only if IP forwarding is enabled (`bpf_ipv4_fib_lookup` in net/core/filter.c).
    site.netns.sysctl(&[("net/ipv4/ip_forward", "1")]).expect("sysctl");

    for number in 0..3 {
        let (returned, frame) = site
            .netns
            .enter(|| site.forwarder.test_run(site.interface, &syn(number)))
            .expect("enter")
            .expect("run");
        assert_eq!((returned, &frame[..6]), (XDP_TX, &GATEWAY.0[..]));
    }
    let counters = site.forwarder.counters();
    let asked = (counters.fib_lookups, counters.punted, counters.outcome(Outcome::New));
    assert_eq!(asked, (3, 0, 3), "every packet causes a lookup, and none is punted");
    // With next hops installed, there are no further lookups.
    site.forwarder.set_next_hops(World::default().next_hops(site.interface));
    site.open(3..9);
    let counters = site.forwarder.counters();
    assert_eq!((counters.fib_lookups, counters.outcome(Outcome::New)), (3, 9));
    // Negative control: without the route, the packet is not sent.
    netlink.delete_route(&route).expect("deleted");
    site.forwarder.set_next_hops(World { resolved: false, ..world }.next_hops(site.interface));
    site.open(9..10);
    let counters = site.forwarder.counters();
    assert_eq!((counters.fib_lookups, counters.punted), (4, 1));
    assert!(!site.forwards_within(Duration::from_millis(50)));
}
