//! Tests of the selection of NAT replies.

use phalanx_testkit::conformance::frames::frame;
use phalanx_testkit::conformance::world::{FAMILIES, NAT_PORT};

use super::*;

/// The selection with these TCP backends. The families' other hosts are exempt.
fn with_backends(backends: impl Iterator<Item = SocketAddr>) -> Selection {
    let exempt = FAMILIES.map(|family| ip(family.other)).to_vec();
    let nat_replies = NatReplies::new(backends.map(|backend| (backend, 6)).collect(), exempt);
    Selection { nat_replies, ..selection() }
}

#[test]
fn replies_and_errors_about_requests_are_taken_from_the_kernel() {
    let selection =
        with_backends(FAMILIES.iter().map(|family| SocketAddr::new(ip(family.backend), NAT_PORT)));
    let (socket, drop, filters) =
        (selection.socket_program(), selection.drop_program(), selection.drop_filters());
    // Each packet, whether tc drops it, and whether the socket must receive it.
    let cases = [
        ("CLIENT>VIP tcp 40000>80 S", true, true),
        ("BACKEND>CLIENT tcp 8080>40000 A", true, true),
        ("BACKEND>CLIENT id=1 more tcp 8080>40000 A len=4", true, true),
        ("BACKEND>CLIENT icmp TOO_BIG {IP CLIENT>BACKEND tcp 40000>8080 A}", true, true),
        ("GATEWAY>CLIENT icmp TOO_BIG {IP CLIENT>BACKEND id=1 more tcp 40000>8080 A}", true, true),
        ("BACKEND>CLIENT id=1 at=24 payload len=8 of=6", false, true),
        ("BACKEND>CLIENT id=1 more tcp 8081>40000 A len=4", false, true),
        ("BACKEND>CLIENT tcp 8081>40000 A", false, false),
        ("BACKEND>CLIENT udp 8080>40000", false, false),
        ("BACKEND>CLIENT proto=47", false, false),
        ("GATEWAY>CLIENT tcp 8080>40000 A", false, false),
        ("BACKEND>OTHER tcp 8080>40000 A", false, false),
        ("BACKEND>OTHER icmp TOO_BIG {IP OTHER>BACKEND tcp 40000>8080 A}", false, false),
        ("BACKEND>CLIENT icmp TOO_BIG {IP CLIENT>BACKEND tcp 8080>8081 A}", false, false),
        ("BACKEND>CLIENT icmp 0 0 {IP CLIENT>BACKEND tcp 40000>8080 A}", false, false),
    ];
    for family in FAMILIES {
        for (template, is_dropped, is_needed) in cases {
            let line = family.line(template);
            let frame = frame(&line);
            assert_eq!(run(&drop, &frame), if is_dropped { TC_DROP } else { TC_NEXT }, "{line}");
            assert_eq!(filters.iter().any(|filter| run(filter, &frame) == TC_DROP), is_dropped, "{line}");
            assert!(!is_needed || run(&socket, &frame) == ACCEPT, "{line}");
        }
        // The bulk of the traffic that the host routes is not copied.
        for template in ["BACKEND>CLIENT tcp 40000>443 A", "CLIENT>BACKEND tcp 8080>40000 A"] {
            check(&selection, &frame(&family.line(template)), false);
        }
    }
    check(&selection, &frame("ip4 10.9.2.21>10.9.0.1 opt=01010101 tcp 8080>40000 A"), true);
}

/// Asserts whether tc drops each packet, in both families and both forms of the filter.
#[track_caller]
fn assert_dropped(selection: &Selection, cases: &[(&str, bool)]) {
    let (drop, filters) = (selection.drop_program(), selection.drop_filters());
    for family in FAMILIES {
        for (template, is_dropped) in cases {
            let line =
                family.line(template).replace("PING", if family.name == "ip4" { "8 0" } else { "128 0" });
            let frame = frame(&line);
            assert_eq!(run(&drop, &frame), if *is_dropped { TC_DROP } else { TC_NEXT }, "{line}");
            assert_eq!(filters.iter().any(|filter| run(filter, &frame) == TC_DROP), *is_dropped, "{line}");
        }
    }
}

#[test]
fn direct_clients_of_one_backend_stay_with_the_kernel() {
    let backends = |port| FAMILIES.map(|family| SocketAddr::new(ip(family.backend), port));
    let mut selection = with_backends([8080, 8081].into_iter().flat_map(backends));
    for (prefixes, is_direct) in [
        (["10.9.0.1/32", "2001:db8:9::1/128", "10.8.0.0/16", "2001:db8:8::/48"], true),
        (["10.0.0.0/16", "2001:db9::/32", "10.8.0.0/15", "2001:db8:8::/47"], true),
        (["10.9.0.0/32", "2001:db8:9::/128", "10.9.0.2/31", "2001:db8:9:1::/64"], false),
    ] {
        let list: std::sync::Arc<[_]> = prefixes.map(|prefix| prefix.parse().unwrap()).into();
        selection.nat_replies.direct_clients =
            backends(8080).map(|backend| ((backend, 6), list.clone())).into();
        let cases = [
            ("BACKEND>CLIENT tcp 8080>40000 A", !is_direct),
            ("BACKEND>CLIENT icmp TOO_BIG {IP CLIENT>BACKEND tcp 40000>8080 A}", !is_direct),
            ("BACKEND>CLIENT tcp 8081>40000 A", true),
        ];
        assert_dropped(&selection, &cases);
    }
}

#[test]
fn kernel_keeps_the_other_ports_of_a_shared_vip() {
    let whole = with_backends(FAMILIES.iter().map(|family| SocketAddr::new(ip(family.backend), NAT_PORT)));
    // There are more ports than one classic filter holds.
    let ports = |vip| (80..2000).step_by(4).map(move |port| (SocketAddr::new(ip(vip), port), 6));
    let shared_ports = FAMILIES.iter().flat_map(|family| ports(family.vip)).collect();
    let shared = Selection { shared_ports, ..whole.clone() };
    let cases = [
        ("CLIENT>VIP tcp 40000>80 S", true),
        ("CLIENT>VIP tcp 40000>1996 S", true),
        ("CLIENT>VIP id=1 more tcp 40000>80 A len=4", true),
        ("CLIENT>VIP icmp PING len=8", true),
        ("CLIENT>VIP icmp TOO_BIG {IP VIP>CLIENT tcp 80>40000 A}", true),
        ("BACKEND>CLIENT tcp 8080>40000 A", true),
        ("CLIENT>VIP tcp 80>22 S", false),
        ("CLIENT>VIP udp 40000>80", false),
        ("CLIENT>VIP proto=47", false),
        ("CLIENT>VIP id=1 at=24 payload len=8 of=6", false),
        ("CLIENT>VIP icmp TOO_BIG {IP VIP>CLIENT tcp 22>80 A}", false),
    ];
    assert_dropped(&shared, &cases);
    assert_dropped(&whole, &cases.map(|(template, _)| (template, true)));
    check(&shared, &v4("192.0.2.2", 6, 22), true);
    check(&shared, &frame("ip6 2001:db8:9::1>2001:db8::1 dst tcp 40000>80 S"), true);
    assert!(shared.drop_filters().iter().all(|filter| filter.len() <= PART_INSTRUCTIONS));
}

#[test]
fn many_backends_are_dropped_exactly_and_the_socket_accepts_them_all() {
    let addresses = [&scattered(0xffff_ffff)[..300], &scattered(u128::MAX)[..300]].concat();
    let backends =
        || addresses.iter().zip((8000..8050).cycle()).map(|(address, port)| SocketAddr::new(*address, port));
    let selection = with_backends(backends());
    let (socket, drop, filters) =
        (selection.socket_program(), selection.drop_program(), selection.drop_filters());
    assert!(socket.len() < 300, "{} instructions", socket.len());
    assert!(filters.iter().all(|filter| filter.len() <= PART_INSTRUCTIONS));
    assert!(filters.iter().all(|filter| Selection::hands_off_to(selection.hand_off, filter)));
    // The kernel checks a classic program in the same way on any socket as on tc.
    let checker = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    for program in [&socket, &filters[0], &filters[1], filters.last().unwrap()] {
        crate::receive::attach_filter(&checker, program).unwrap();
    }
    for backend in backends() {
        let family = FAMILIES[usize::from(backend.is_ipv6())];
        for (port, is_reply) in [(backend.port(), true), (backend.port() + 1, false)] {
            let frame = frame(&family.line(&format!("{}>CLIENT tcp {port}>40000 A", backend.ip())));
            assert_eq!(run(&drop, &frame) == TC_DROP, is_reply, "{backend}");
            assert_eq!(filters.iter().any(|filter| run(filter, &frame) == TC_DROP), is_reply, "{backend}");
            assert!(!is_reply || run(&socket, &frame) == ACCEPT, "{backend}");
        }
    }
}
