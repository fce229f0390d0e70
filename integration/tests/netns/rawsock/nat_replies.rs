//! NAT replies take the host's routes to the clients, and the backends' other traffic stays with the kernel.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use phalanx_flow::packet::{Link, parse};
use phalanx_forwarder::{Drop, Forwarder as _, NatReply, NextHops, PlanService, ServiceSettings};
use phalanx_forwarder_rawsock::{Config, RawsockForwarder, drop_after_leaving};
use phalanx_integration::veth_fixture::{CLIENTS_MAC, INTERFACE, Wire, ip, seen};
use phalanx_linux::{Mac, NextHop, Route, RouteKind};
use phalanx_testkit::conformance::Emitted;
use phalanx_testkit::conformance::frames::{frame, ip_packet};
use phalanx_testkit::conformance::world::{FAMILIES, World};

/// The router of each family through which the clients are reached, and the length of a host's prefix.
const ROUTERS: [(&str, u8); 2] = [("10.0.0.253", 32), ("fd00::fd", 128)];

struct Member {
    forwarder: RawsockForwarder,
    wire: Wire,
}

impl Member {
    fn start() -> Self {
        Self::start_on(Wire::new())
    }

    fn start_on(wire: Wire) -> Self {
        let config = Config::new(vec![INTERFACE.to_owned()], ip("10.0.0.1"));
        let start = || RawsockForwarder::start(&config, World { nat: true, ..World::default() }.plan());
        let forwarder = wire.host().enter(start).expect("enter").expect("the forwarder starts");
        Self { forwarder, wire }
    }

    /// Sends a frame, and returns the packets that the host routes to the clients' network.
    fn routed(&self, line: &str, expected: usize) -> Vec<Vec<u8>> {
        let emitted = self.wire.exchange(&[frame(line)], expected, &|| seen(&self.forwarder.counters()));
        let packet = |emitted| match emitted {
            Emitted::ToClient(packet) => packet,
            Emitted::Frame(bytes) => panic!("{line}: {bytes:?}"),
        };
        emitted.into_iter().map(packet).collect()
    }

    fn add_route(&self, route: &Route) {
        self.wire.host().netlink().expect("netlink").add_route(route).expect("a route");
    }
}

#[test]
fn kernel_forwards_only_what_is_not_a_reply() {
    let member = Member::start();
    for family in FAMILIES {
        for (sent, expected) in [
            ("BACKEND>CLIENT DF tcp 8080>40000 A", "VIP>CLIENT DF ttl=63 tcp 80>40000 A"),
            ("BACKEND>CLIENT DF tcp 8081>40000 A", "BACKEND>CLIENT DF ttl=63 tcp 8081>40000 A"),
            (
                "BACKEND>CLIENT id=3 more udp 8081>53 len=8",
                "BACKEND>CLIENT id=3 more ttl=63 udp 8081>53 len=8",
            ),
            ("BACKEND>CLIENT id=3 at=16 payload len=8", "BACKEND>CLIENT id=3 at=16 ttl=63 payload len=8"),
        ] {
            assert_eq!(member.routed(&family.line(sent), 1), [ip_packet(&family.line(expected))], "{sent}");
        }
    }
}

#[test]
fn replies_need_no_forwarding_and_reach_on_link_clients_under_strict_rp_filter() {
    let member = Member::start();
    let settings = [
        ("net/ipv4/conf/all/forwarding", "0"),
        ("net/ipv6/conf/all/forwarding", "0"),
        ("net/ipv4/conf/all/rp_filter", "1"),
    ];
    member.wire.host().sysctl(&settings).expect("sysctl");
    for (family, on_link) in FAMILIES.into_iter().zip(["10.0.0.99", "fd00::99"]) {
        let mut netlink = member.wire.host().netlink().expect("netlink");
        netlink.set_neighbour(member.wire.index(), ip(on_link), Mac(CLIENTS_MAC)).expect("a neighbour");
        for client in [family.client, on_link] {
            let expected = ip_packet(&family.line(&format!("VIP>{client} DF ttl=63 udp 53>40000")));
            assert_eq!(
                member.routed(&family.line(&format!("BACKEND>{client} DF udp 8080>40000")), 1),
                [expected]
            );
        }
    }
}

#[test]
fn reply_that_exceeds_the_route_mtu_is_reported_to_the_backend() {
    let member = Member::start();
    for (family, (router, prefix)) in FAMILIES.into_iter().zip(ROUTERS) {
        let hops = vec![NextHop::via(member.wire.index(), ip(router))];
        member.add_route(&Route { mtu: Some(1300), ..Route::new(ip(family.client), prefix, hops) });
        let line = family.line("BACKEND>CLIENT DF tcp 8080>40000 A len=1300");
        let packets = member.routed(&line, 1);
        let [bytes] = &packets[..] else { panic!("{packets:?}") };
        let error = parse(&bytes[..], Link::Ip).expect("an ICMP error");
        assert_eq!(
            (error.key.destination_address(), error.key.destination_port),
            (ip(family.backend), [0x1f, 0x90])
        );
        assert_eq!(bytes[usize::from(error.payload_offset()) - 2..][..2], 1300_u16.to_be_bytes());
    }
    assert_eq!(member.forwarder.counters().dropped(Drop::TooBig), 2);
    // Without DF it is fragmented. The fragments share an identification, although the backend's was 0.
    let fragments = member.routed("ip4 10.9.2.21>10.9.0.1 more udp 8080>40000 len=2000", 2);
    assert!(fragments.len() == 2 && fragments[0][4..6] == fragments[1][4..6], "{fragments:?}");
}

#[test]
fn replies_follow_a_rule_for_their_vip() {
    for is_assigned in [false, true] {
        let wire = Wire::new();
        let run = |command: String| phalanx_integration::ip(wire.host(), &command);
        for (family, (router, _)) in FAMILIES.into_iter().zip(ROUTERS) {
            let flag = if family.name == "ip4" { "-4" } else { "-6" };
            run(format!("route add blackhole {}", family.client));
            run(format!("route add default via {router} table 7"));
            run(format!("{flag} rule add from {} lookup 7", family.vip));
            if is_assigned {
                run(format!("address add {} dev lo", family.vip));
            }
        }
        let member = Member::start_on(wire);
        for family in FAMILIES {
            let expected = ip_packet(&family.line("VIP>CLIENT DF ttl=63 tcp 80>40000 A"));
            assert_eq!(member.routed(&family.line("BACKEND>CLIENT DF tcp 8080>40000 A"), 1), [expected]);
        }
    }
}

#[test]
fn reply_without_a_route_is_counted() {
    let member = Member::start();
    for (family, (_, prefix)) in FAMILIES.into_iter().zip(ROUTERS) {
        member.add_route(&Route {
            kind: RouteKind::Blackhole,
            ..Route::new(ip(family.client), prefix, Vec::new())
        });
        assert!(member.routed(&family.line("BACKEND>CLIENT tcp 8080>40000 A"), 0).is_empty());
    }
    assert_eq!(member.forwarder.counters().dropped(Drop::NoRoute), 2);
}

#[test]
fn replies_are_dropped_after_the_member_has_left() {
    let member = Member::start();
    member.forwarder.shutdown();
    let forwarded =
        || FAMILIES.map(|family| member.routed(&family.line("BACKEND>CLIENT tcp 8080>40000 A"), 0).len());
    assert_eq!(forwarded(), [1, 1], "without the filter the kernel forwards them");
    let (plan, next_hops) = (World { nat: true, ..World::default() }.plan(), NextHops::default());
    let (hand_off, life) = ((ip("10.0.0.1"), 6081), Duration::from_secs(60));
    let leave = || {
        drop_after_leaving(&[INTERFACE.to_owned()], [], Some((&plan, &next_hops)), hand_off, Vec::new(), life)
    };
    member.wire.host().enter(leave).expect("enter").expect("the filter");
    assert_eq!(forwarded(), [0, 0]);
}

#[test]
fn many_vips_and_backends_fit_the_socket_filter_of_old_kernels() {
    let member = Member::start();
    // Before Linux 6.8 this is the default, and a namespace cannot change it.
    let _ = member.wire.host().sysctl(&[("net/core/optmem_max", "20480")]);
    let scattered = |n: u32| -> IpAddr {
        let bits = u128::from(n).wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645);
        if n.is_multiple_of(2) {
            Ipv4Addr::from_bits((bits >> 96) as u32).into()
        } else {
            Ipv6Addr::from_bits(bits).into()
        }
    };
    // The second plan's filters are charged while those of the first are still attached.
    for first in [1, 2] {
        let mut plan = World { nat: true, ..World::default() }.plan();
        let template = plan.services[0].clone();
        let mut replies = plan.nat_replies.to_vec();
        for n in first..first + 1000 {
            let service = PlanService {
                settings: ServiceSettings { address: scattered(n), ..template.settings.clone() },
                ..template.clone()
            };
            replies.push(NatReply {
                backend: SocketAddr::new(scattered(n + 2000), 7 * n as u16),
                service: service.key(),
            });
            plan.services.push(service);
        }
        replies.sort_unstable();
        plan.nat_replies = replies.into();
        member.forwarder.install(plan).expect("the plan");
    }
    for family in FAMILIES {
        let expected = ip_packet(&family.line("VIP>CLIENT DF ttl=63 tcp 80>40000 A"));
        assert_eq!(member.routed(&family.line("BACKEND>CLIENT DF tcp 8080>40000 A"), 1), [expected]);
    }
}
