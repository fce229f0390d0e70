use std::path::Path;

use super::*;
use crate::fixtures::{FakeHost, SMALL};
use crate::keys::{ClusterKey, KeyFileError};
use crate::{Config, ConfigError};

/// A host with 10.0.1.11 on eth0, a default route via 10.0.1.1, and backends on eth1. For its IPv6 routes see
/// `route`.
struct Host;

impl Environment for Host {
    fn interface_exists(&self, _: &str) -> bool {
        true
    }

    fn read_keys(&self, path: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        FakeHost.read_keys(path)
    }

    fn network(&self) -> Option<&dyn Network> {
        Some(self)
    }
}

impl Network for Host {
    fn addresses(&self) -> Vec<(IpAddr, u8)> {
        let own =
            [("10.0.1.11", 24), ("10.0.2.11", 24), ("10.0.4.1", 31), ("fd00:1::11", 64), ("fd00:5::", 64)];
        own.map(|(address, prefix)| (address.parse().unwrap(), prefix)).to_vec()
    }

    fn interface_with(&self, _: IpAddr) -> Option<String> {
        None
    }

    fn is_tunnel(&self, interface: &str) -> bool {
        interface == "wg0"
    }

    fn vrf_of(&self, interface: &str) -> Option<String> {
        (interface == "eth7").then(|| "blue".to_owned())
    }

    fn route_to(&self, destination: IpAddr) -> Option<RouteInfo> {
        let text = destination.to_string();
        if destination.is_ipv6() {
            let source = match text.as_str() {
                "fd00:1::21" => "fd00:1::11",
                "fd00:2::21" => "fe80::11",
                "fd00:3::21" => "2001:db8::1",
                _ => return None,
            };
            let (interface, kind) = ("eth0".to_owned(), RouteKind::Unicast);
            return Some(RouteInfo { interface, gateway: None, source: source.parse().ok(), kind });
        }
        let (interface, gateway, kind) = match text.as_str() {
            "10.0.1.11" | "10.0.2.11" | "127.0.0.1" => ("lo", None, RouteKind::Local),
            "10.0.9.9" => return None,
            _ if text.starts_with("10.0.1.") => ("eth0", None, RouteKind::Unicast),
            _ if text.starts_with("10.0.2.") => ("eth1", None, RouteKind::Unicast),
            _ => ("eth0", Some("10.0.1.1".parse().unwrap()), RouteKind::Unicast),
        };
        let source = if interface == "eth1" { "10.0.2.11" } else { "10.0.1.11" };
        Some(RouteInfo { interface: interface.to_owned(), gateway, source: source.parse().ok(), kind })
    }
}

fn read(changes: &[(&str, &str)]) -> Result<Config, Vec<ConfigError>> {
    let mut text = SMALL.replace("00112233445566778899aabbccddeeff", "371d25bb72b81d4686db68c7e93c1128");
    for (from, to) in changes {
        assert!(text.contains(from), "{from} is not in the file");
        text = text.replacen(from, to, 1);
    }
    Config::parse(Path::new("x.toml"), &text, &Host)
}

/// Returns the warnings, one per line.
fn warned(changes: &[(&str, &str)]) -> String {
    let config = read(changes).unwrap_or_else(|errors| panic!("{changes:?}: {errors:?}"));
    config.warnings.iter().map(|warning| format!("{warning:#}")).collect::<Vec<_>>().join("\n")
}

fn refused(changes: &[(&str, &str)]) -> String {
    let errors = read(changes).expect_err("an invalid file was accepted");
    assert_eq!(errors.len(), 1, "{errors:?}");
    errors[0].to_string()
}

#[test]
fn tunnel_and_interface_in_a_vrf_are_refused() {
    assert!(refused(&[("eth0", "wg0")]).contains("wg0 is a tunnel"));
    assert!(refused(&[("eth0", "eth7")]).contains("eth7 is in VRF blue"));
    assert_eq!(warned(&[("eth0", "eth1")]), "");
}

#[test]
fn simple_setup_has_no_warnings() {
    assert_eq!(warned(&[]), "");
}

#[test]
fn vip_on_a_host_address_is_rejected() {
    for own in ["10.0.1.11", "::ffff:10.0.1.11"] {
        let reported = refused(&[("192.0.2.1", own)]);
        assert!(
            reported.contains("10.0.1.11 is also member.address") && reported.contains("SSH"),
            "{reported}"
        );
    }
    // The VIP is the source address of the default route, but not `member.address`.
    let reported = refused(&[("10.0.1.11", "10.0.2.11"), ("192.0.2.1", "10.0.1.11")]);
    assert!(reported.contains("10.0.1.11 is this host's source address on eth0"), "{reported}");
    // On another segment the host may hold the address only for the cluster, so this is a warning.
    let reported = warned(&[("192.0.2.1", "10.0.2.11")]);
    assert!(reported.contains("this host has 10.0.2.11 on eth1") && reported.contains("SSH"), "{reported}");
    let reported = refused(&[("id = 1", "id = 1\nseeds = [\"10.0.1.12\"]"), ("192.0.2.1", "10.0.1.12")]);
    assert!(reported.contains("10.0.1.12 is also a member"), "{reported}");
    assert!(refused(&[("192.0.2.1", "127.0.0.1")]).contains("clients cannot reach"));
}

#[test]
fn loopback_address_is_rejected_except_on_a_single_host() {
    let reported = refused(&[("10.0.2.21", "127.0.0.1")]);
    assert!(
        reported.contains("service.backend.address: 127.0.0.1") && reported.contains("(10.0.1.11, if"),
        "{reported}"
    );
    let reported = refused(&[("10.0.1.11", "127.0.0.1"), ("id = 1", "id = 1\nseeds = [\"10.0.1.12\"]")]);
    assert!(reported.contains("member.address: 127.0.0.1") && reported.contains("10.0.1.12"), "{reported}");
    let reported = warned(&[("10.0.1.11", "127.0.0.1"), ("10.0.2.21", "127.0.0.1"), ("eth0", "lo")]);
    assert_eq!(reported.matches("warning").count(), 3, "{reported}");
    assert!(reported.contains("forwarder.interfaces: lo carries only"), "{reported}");
}

#[test]
fn reserved_address_of_a_local_subnet_is_a_warning() {
    for (from, to, words) in [
        ("192.0.2.1", "10.0.1.255", "service.address: 10.0.1.255 is the broadcast address of 10.0.1.0/24"),
        ("192.0.2.1", "10.0.2.0", "service.address: 10.0.2.0 is the network address of 10.0.2.0/24"),
        ("192.0.2.1", "fd00:1::", "fd00:1:: is the network address (subnet-router anycast) of fd00:1::/64"),
        ("192.0.2.1", "10.0.1.1", "10.0.1.1 is this host's default gateway"),
        ("10.0.2.21", "10.0.1.0", "service.backend.address: 10.0.1.0 is the network address"),
        ("10.0.2.21", "10.0.2.255", "service.backend.address: 10.0.2.255 is the broadcast address"),
        ("id = 1", "id = 1\nseeds = [\"10.0.1.255\"]", "member.seeds: 10.0.1.255 is the broadcast address"),
    ] {
        let reported = warned(&[(from, to)]);
        assert!(reported.contains(words) && reported.lines().count() == 1, "{to}: {reported}");
    }
    // Outside the host's subnets, in a /31, and an address that the host has.
    for vip in ["192.0.2.0", "192.0.2.255", "10.0.4.0", "fd00:5::"] {
        assert_eq!(warned(&[("192.0.2.1", vip)]), "", "{vip}");
    }
}

#[test]
fn l2_backend_must_be_on_link() {
    let l2 = ("\"ipip\"", "\"l2\"");
    let reported = warned(&[l2, ("10.0.2.21", "10.0.3.21")]);
    assert!(
        reported.contains(":16: warning: service.backend.address") && reported.contains("router 10.0.1.1"),
        "{reported}"
    );
    assert!(warned(&[l2, ("10.0.2.21", "10.0.9.9")]).contains("no route to 10.0.9.9"));
    assert_eq!(warned(&[l2]), "");
    assert_eq!(warned(&[("10.0.2.21", "10.0.3.21")]), "", "a tunnel may cross routers");
}

#[test]
fn previous_load_balancer_must_be_reachable() {
    let with = |lines: &str| warned(&[("port = 80", &format!("port = 80\n{lines}"))]);
    for (lines, words) in [
        ("previous = \"10.0.3.5\"", "previous_method \"l2\" needs a directly connected load balancer"),
        ("previous = \"10.0.9.9\"", "no route to 10.0.9.9"),
        ("previous = \"10.0.2.11\"", "an address of this host"),
        ("previous = \"10.0.1.255\"", "the broadcast address"),
        ("previous = \"fd00:2::21\"\nprevious_method = \"gue\"", "no routable address"),
    ] {
        let reported = with(lines);
        assert!(
            reported.contains(":14: warning: service.previous") && reported.contains(words),
            "{reported}"
        );
    }
    assert_eq!(with("previous = \"10.0.1.5\""), "");
    assert_eq!(with("previous = \"10.0.3.5\"\nprevious_method = \"ipip\""), "");
}

#[test]
fn nat_needs_no_tunnel_source_and_no_reserved_gateway() {
    let v6 = [("192.0.2.1", "2001:db8::1"), ("10.0.2.21", "fd00:2::21"), ("\"ipip\"", "\"nat\"")];
    assert_eq!(warned(&v6), "");
    let reported = warned(&[("\"ipip\"", "\"nat\"\ngateway = \"10.0.2.255\"")]);
    assert!(reported.contains("service.gateway: 10.0.2.255 is the broadcast address"), "{reported}");
}

#[test]
fn member_can_be_a_backend_with_any_forwarder_and_dsr_method() {
    let own = ("10.0.2.21", "10.0.1.11");
    assert_eq!(warned(&[own]), "");

    let (xdp, l2) = (("interfaces", "kind = \"xdp\"\ninterfaces"), ("\"ipip\"", "\"l2\""));
    let other = [("id = 1", "id = 1\nseeds = [\"10.0.1.12\"]"), ("10.0.2.21", "10.0.1.12")];
    for plain in [&[own, xdp][..], &[own, l2], &[own, xdp, l2], &[other[0], other[1], xdp, l2]] {
        assert_eq!(warned(plain), "", "{plain:?}");
    }
}

#[test]
fn tunnel_of_the_other_family_needs_a_usable_source() {
    let with_backend = |backend| warned(&[("192.0.2.1", "2001:db8::1"), ("10.0.2.21", backend)]);
    assert_eq!(with_backend("fd00:1::21"), "");
    for (backend, cause) in [
        ("fd00:2::21", "no routable address"),
        ("fd00:3::21", "selects the VIP 2001:db8::1"),
        ("fd00:4::21", "no route"),
    ] {
        let warning = with_backend(backend);
        for part in [":16: warning: service.backend.address", backend, "address family", cause] {
            assert!(warning.contains(part), "{part} is not in {warning}");
        }
    }
}

#[test]
fn health_check_of_the_other_family_needs_a_usable_source() {
    let vip = ("192.0.2.1", "2001:db8::1");
    let health = ("[[service.backend]]", "[service.health]\nkind = \"tcp\"\n[[service.backend]]");
    assert!(warned(&[vip, health]).contains("health checks of service web cannot run"));
    assert_eq!(warned(&[vip]), "");
    assert_eq!(warned(&[vip, health, ("10.0.2.21", "fd00:1::21")]), "");
}

#[test]
fn backend_on_another_vip_is_a_warning() {
    let more = "\n[[service]]\nname = \"b\"\naddress = \"192.0.2.2\"\nport = 80\nmethod = \"ipip\"\n\
                [[service.backend]]\naddress = \"192.0.2.1\"";
    let reported = warned(&[("\"10.0.2.21\"", &format!("\"10.0.2.21\"{more}"))]);
    assert!(
        reported.contains(":23: warning: service.backend.address: 192.0.2.1 is the VIP of service web"),
        "{reported}"
    );
    assert_eq!(reported.lines().count(), 1);
}

#[test]
fn link_local_member_address_is_rejected() {
    assert!(refused(&[("10.0.1.11", "fe80::1")]).contains("link-local"));
}

#[test]
fn file_for_another_host_gives_one_warning() {
    let reported = warned(&[("10.0.1.11", "10.0.1.99"), ("\"ipip\"", "\"l2\""), ("10.0.2.21", "10.0.3.21")]);
    assert!(
        reported.contains("10.0.1.99 is not an address of this host") && reported.lines().count() == 1,
        "{reported}"
    );
}
