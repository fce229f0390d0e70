//! Checks a configuration's addresses against each other and against the host's routes. It finds addresses that would
//! cut a host off the network, and paths on which packets would loop or be lost.
//!
//! A setting that can never work is an error. One that depends on the host's current routes and settings is a warning,
//! because a member must be able to start before its network is fully up.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use phalanx_flow::Method;
use phalanx_netlink::RouteKind;

use super::environment::{Environment, Network, RouteInfo};
use super::error::ConfigErrorKind as Kind;
use super::toml_reader::{At, Section};
use super::{HealthSpec, ServiceSpec, reserved_addresses};
use crate::source_address::{self, NoSource};

/// How the member's address was determined.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The file names it, as `member.address` or as a seed.
    Named,
    /// It is the source address towards the seeds, which a host that is no member also has.
    Route,
    /// It could not be derived, which was already reported.
    Assumed,
}

/// The member's addresses and its host's routes, against which services and backends are checked.
pub(super) struct HostChecks<'a> {
    member: Option<IpAddr>,
    /// The addresses of the seeds: the members that are contacted to join the cluster.
    others: Vec<IpAddr>,
    /// The host's routes, if the configuration is being checked on the member's own host.
    network: Option<&'a dyn Network>,
    /// The network and broadcast addresses of the host's subnets, with their descriptions.
    reserved: HashMap<IpAddr, String>,
    /// True if the file names no address of this host, so it may be meant for another host.
    is_other_host: bool,
    /// See [`Self::host_of_file`].
    host_of_file: Option<&'a dyn Environment>,
}

impl<'a> HostChecks<'a> {
    /// Warns if the member's address is not local to this host.
    pub(super) fn new(
        section: &Section<'_, '_>,
        member: Option<&At<IpAddr>>,
        origin: Origin,
        others: Vec<IpAddr>,
        environment: &'a dyn Environment,
    ) -> Self {
        let mut network = environment.network();
        let mut is_other_host = origin != Origin::Named;
        if let (Some(member), Some(asked)) = (member, network)
            && asked.route_to(member.value).is_none_or(|route| route.kind != RouteKind::Local)
            && asked.interface_with(member.value).is_none()
        {
            (network, is_other_host) = (None, true);
            let message = format!(
                "{} is not an address of this host: add it to an interface or correct the field; if the file is for \
                 another host, also run the check there to verify its interfaces and routes",
                member.value
            );
            if origin == Origin::Named {
                section.warn(member.line, "address", message);
            }
        }
        Self {
            is_other_host,
            host_of_file: Some(environment),
            ..Self::on(member.map(|at| at.value), others, network)
        }
    }

    /// Prepares the checks for a member whose host has the routes of `network`.
    pub(super) fn on(member: Option<IpAddr>, others: Vec<IpAddr>, network: Option<&'a dyn Network>) -> Self {
        Self {
            member,
            others,
            network,
            reserved: network
                .map(|network| reserved_addresses::reserved(&network.addresses()))
                .unwrap_or_default(),
            is_other_host: false,
            host_of_file: None,
        }
    }

    /// Returns the host whose configuration file is being read, or `None` if the definitions have another source.
    pub(super) fn host_of_file(&self) -> Option<&'a dyn Environment> {
        self.host_of_file
    }

    /// Returns true if the member's address is invalid or unknown.
    pub(super) fn lacks_member(&self) -> bool {
        self.member.is_none()
    }

    pub(super) fn may_be_other_host(&self) -> bool {
        self.is_other_host
    }

    /// Returns the interface that has the member's address.
    pub(super) fn member_interface(&self) -> Option<String> {
        self.network?.interface_with(self.member?)
    }

    /// Returns true for a single-host trial setup on loopback addresses.
    fn is_on_loopback(&self) -> bool {
        self.member.is_some_and(|member| member.is_loopback())
    }

    /// Warns if `address` is the network or broadcast address of one of the host's subnets.
    pub(super) fn warn_if_reserved(
        &self,
        section: &Section<'_, '_>,
        field: &str,
        address: IpAddr,
        line: usize,
    ) {
        if let Some(what) = self.reserved.get(&address) {
            section.warn(
                line,
                field,
                format!("{address} is {what}, which no host can have: correct the address"),
            );
        }
    }

    /// Reports a missing interface: as an error, or as a warning if the file is meant for another host.
    pub(super) fn no_interface(&self, section: &Section<'_, '_>, line: usize, message: String) {
        if self.is_other_host {
            section.warn(line, "interfaces", message);
        } else {
            section.fail(line, "interfaces", Kind::Environment, message);
        }
    }

    /// Checks an entry of `forwarder.interfaces`.
    pub(super) fn interface(&self, section: &Section<'_, '_>, name: &str, line: usize) {
        if name == "lo" {
            let message =
                "lo carries only local traffic: use the interface that receives packets from the router";
            section.warn(line, "interfaces", message);
        }
    }

    /// Checks that a VIP does not take over the address of a member's host.
    pub(super) fn service(&self, section: &Section<'_, '_>, address: &At<IpAddr>) {
        let At { value: address, line } = *address;
        self.warn_if_reserved(section, "address", address, line);
        let default_route =
            self.network.and_then(|network| network.route_to(source_address::outside(address)));
        if default_route.is_some_and(|route| route.gateway == Some(address)) {
            let message =
                format!("{address} is this host's default gateway: use a dedicated address as the VIP");
            section.warn(line, "address", message);
        }
        let default_source_interface = || {
            let network = self.network?;
            let route = network.route_to(source_address::outside(address))?;
            (route.source == Some(address)).then_some(route.interface)
        };
        if address.is_loopback() {
            let message =
                format!("{address} is a loopback address, which clients cannot reach: use the service's VIP");
            section.fail(line, "address", Kind::Conflict, message);
        } else if self.member == Some(address) {
            let message = format!(
                "{address} is also member.address, and members intercept all packets to a VIP: this host would become \
                 unreachable, even by SSH; use a dedicated address as the VIP"
            );
            section.fail(line, "address", Kind::Conflict, message);
        } else if self.others.contains(&address) {
            let message = format!(
                "{address} is also a member's address, and members intercept all packets to a VIP: that host \
                 would become unreachable, even by SSH; use a dedicated address as the VIP"
            );
            section.fail(line, "address", Kind::Conflict, message);
        } else if let Some(interface) = default_source_interface() {
            let message = format!(
                "{address} is this host's source address on {interface}, and members intercept all packets to a VIP: \
                 this host would become unreachable, even by SSH; use a dedicated address as the VIP"
            );
            section.fail(line, "address", Kind::Conflict, message);
        } else if let Some(interface) = self.on_link_source_interface(address) {
            let message = format!(
                "this host has {address} on {interface}: local services on that address, such as SSH, are unreachable \
                 while the member runs, because it intercepts all packets to a VIP"
            );
            section.warn(line, "address", message);
        }
    }

    /// Returns the interface on which this host uses `address` as its source address, if any. An address that the host
    /// merely holds, as for a routing daemon, is never selected as a source.
    fn on_link_source_interface(&self, address: IpAddr) -> Option<String> {
        let neighbour = match address {
            IpAddr::V4(v4) => IpAddr::V4(Ipv4Addr::from(u32::from(v4) ^ 1)),
            IpAddr::V6(v6) => IpAddr::V6(Ipv6Addr::from(u128::from(v6) ^ 1)),
        };
        let route = self.network?.route_to(neighbour)?;
        (route.kind == RouteKind::Unicast && route.gateway.is_none() && route.source == Some(address))
            .then_some(route.interface)
    }

    /// Checks that the member can reach a backend.
    pub(super) fn backend(&self, section: &Section<'_, '_>, address: &At<IpAddr>, method: Option<Method>) {
        const FIELD: &str = "address";
        let At { value: address, line } = *address;
        if address.is_loopback() {
            let own = self.member.filter(|member| !member.is_loopback());
            let own = own.map(|member| format!(" ({member}, if it is this host)")).unwrap_or_default();
            let message = format!(
                "{address} is a loopback address, so members cannot forward to it: use the backend's network address{own}"
            );
            if self.is_on_loopback() {
                section.warn(line, FIELD, message);
            } else {
                section.fail(line, FIELD, Kind::Conflict, message);
            }
            return;
        }
        if self.reserved.contains_key(&address) {
            return self.warn_if_reserved(section, FIELD, address, line);
        }
        let Some(network) = self.network else { return };
        if method == Some(Method::L2)
            && let Some(message) = segment(address, network.route_to(address))
        {
            section.warn(line, FIELD, message);
        }
    }

    /// Warns about backends whose address is a VIP, which would create a loop. `lines` has every backend's address.
    pub(super) fn check_loops(root: &Section<'_, '_>, services: &[ServiceSpec], lines: &[At<IpAddr>]) {
        let names: HashMap<IpAddr, &str> =
            services.iter().map(|service| (service.address, service.name.as_str())).collect();
        for At { value: address, line } in lines {
            if let Some(name) = names.get(address) {
                let message = format!(
                    "{address} is the VIP of service {name}, so packets would loop back to the members: use the \
                     backend's own address"
                );
                root.warn(*line, "service.backend.address", message);
            }
        }
    }

    /// Warns about tunnels and health checks that need a source address of the other address family, and find none.
    pub(super) fn sources(&self, root: &Section<'_, '_>, services: &[ServiceSpec], lines: &[At<IpAddr>]) {
        let (Some(member), Some(network)) = (self.member, self.network) else { return };
        let lines: HashMap<IpAddr, usize> = lines.iter().rev().map(|at| (at.value, at.line)).collect();
        let warn = |backend: IpAddr, message: String| {
            if let Some(line) = lines.get(&backend) {
                root.warn(*line, "service.backend.address", message);
            }
        };
        let vips: HashSet<IpAddr> = services.iter().map(|service| service.address).collect();
        let mut seen = HashSet::new();
        for service in services {
            let backends = || service.backends.iter().map(|backend| backend.address);
            let needs_source = |to: &IpAddr| service.method != Method::L2 && to.is_ipv4() != member.is_ipv4();
            for backend in backends().filter(needs_source).filter(|backend| seen.insert(*backend)) {
                let source = match network.route_to(backend) {
                    Some(RouteInfo { kind: RouteKind::Local, .. }) => continue,
                    Some(RouteInfo { kind: RouteKind::Unicast, source, .. }) => {
                        source_address::for_tunnel(source, |source| vips.contains(source))
                    }
                    _ => Err(NoSource::NoRoute),
                };
                if let Err(why) = source {
                    warn(backend, format!("{backend} cannot be reached: {}", why.explain()));
                }
            }
            let is_unchecked = |backend: &IpAddr| {
                let route_source = |to| network.route_to(to)?.source;
                source_address::for_health_check(member, service.address, *backend, route_source).is_none()
            };
            let checked_on_vip = service
                .backends
                .iter()
                .filter(|backend| service.health_of(backend).is_some_and(HealthSpec::uses_vip));
            if let Some(backend) = checked_on_vip.map(|backend| backend.address).find(is_unchecked) {
                let message = format!(
                    "health checks of service {} cannot run: they need a source address of the VIP's address family, and \
                     this host has no route that selects one",
                    service.name
                );
                warn(backend, message);
            }
        }
    }
}

/// Returns a warning if a backend is not on-link, which method `l2` requires.
fn segment(backend: IpAddr, route: Option<RouteInfo>) -> Option<String> {
    match route {
        Some(RouteInfo { kind: RouteKind::Local, .. }) => None,
        Some(RouteInfo { kind: RouteKind::Unicast, gateway, .. }) => gateway.map(|gateway| {
            format!(
                "method \"l2\" needs a directly connected backend, but the route to {backend} goes through router \
                 {gateway}: correct the address, or use method \"ipip\" or \"gue\""
            )
        }),
        _ => Some(format!("this host has no route to {backend}: add a route or correct the address")),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::{Config, ConfigError};
    use super::*;
    use crate::fixtures::{FakeHost, SMALL};
    use crate::keys::{ClusterKey, KeyFileError};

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
            let own = [
                ("10.0.1.11", 24),
                ("10.0.2.11", 24),
                ("10.0.4.1", 31),
                ("fd00:1::11", 64),
                ("fd00:5::", 64),
            ];
            own.map(|(address, prefix)| (address.parse().unwrap(), prefix)).to_vec()
        }

        fn interface_with(&self, _: IpAddr) -> Option<String> {
            None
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
        assert!(
            reported.contains("this host has 10.0.2.11 on eth1") && reported.contains("SSH"),
            "{reported}"
        );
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
        assert!(
            reported.contains("member.address: 127.0.0.1") && reported.contains("10.0.1.12"),
            "{reported}"
        );
        let reported = warned(&[("10.0.1.11", "127.0.0.1"), ("10.0.2.21", "127.0.0.1"), ("eth0", "lo")]);
        assert_eq!(reported.matches("warning").count(), 3, "{reported}");
        assert!(reported.contains("forwarder.interfaces: lo carries only"), "{reported}");
    }

    #[test]
    fn reserved_address_of_a_local_subnet_is_a_warning() {
        for (from, to, words) in [
            (
                "192.0.2.1",
                "10.0.1.255",
                "service.address: 10.0.1.255 is the broadcast address of 10.0.1.0/24",
            ),
            ("192.0.2.1", "10.0.2.0", "service.address: 10.0.2.0 is the network address of 10.0.2.0/24"),
            (
                "192.0.2.1",
                "fd00:1::",
                "fd00:1:: is the network address (subnet-router anycast) of fd00:1::/64",
            ),
            ("192.0.2.1", "10.0.1.1", "10.0.1.1 is this host's default gateway"),
            ("10.0.2.21", "10.0.1.0", "service.backend.address: 10.0.1.0 is the network address"),
            ("10.0.2.21", "10.0.2.255", "service.backend.address: 10.0.2.255 is the broadcast address"),
            (
                "id = 1",
                "id = 1\nseeds = [\"10.0.1.255\"]",
                "member.seeds: 10.0.1.255 is the broadcast address",
            ),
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
            reported.contains(":16: warning: service.backend.address")
                && reported.contains("router 10.0.1.1"),
            "{reported}"
        );
        assert!(warned(&[l2, ("10.0.2.21", "10.0.9.9")]).contains("no route to 10.0.9.9"));
        assert_eq!(warned(&[l2]), "");
        assert_eq!(warned(&[("10.0.2.21", "10.0.3.21")]), "", "a tunnel may cross routers");
    }

    #[test]
    fn member_can_be_a_backend_with_any_forwarder_and_method() {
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
        let reported =
            warned(&[("10.0.1.11", "10.0.1.99"), ("\"ipip\"", "\"l2\""), ("10.0.2.21", "10.0.3.21")]);
        assert!(
            reported.contains("10.0.1.99 is not an address of this host") && reported.lines().count() == 1,
            "{reported}"
        );
    }
}
