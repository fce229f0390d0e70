//! The settings that depend on the host.

use std::net::IpAddr;

use phalanx_config::keys::{ClusterKey, KeyFileError};
use phalanx_config::{Network, RouteInfo};

use super::*;

/// A host with these interfaces and addresses, and without routes.
struct Host(&'static [(&'static str, &'static str)]);

impl Environment for Host {
    fn interface_exists(&self, name: &str) -> bool {
        self.0.iter().any(|(interface, _)| *interface == name)
    }

    fn read_keys(&self, path: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        FakeHost.read_keys(path)
    }

    fn has_user(&self, name: &str) -> bool {
        name == "keepalived_script"
    }

    fn network(&self) -> Option<&dyn Network> {
        Some(self)
    }
}

impl Network for Host {
    fn route_to(&self, _: IpAddr) -> Option<RouteInfo> {
        None
    }

    fn addresses(&self) -> Vec<(IpAddr, u8)> {
        self.0.iter().map(|(_, address)| (address.parse().unwrap(), 24)).collect()
    }

    fn interface_with(&self, address: IpAddr) -> Option<String> {
        self.0.iter().find(|(_, own)| own.parse() == Ok(address)).map(|(name, _)| (*name).to_owned())
    }
}

fn on(host: &Host, text: &str, options: &Options) -> Accepted {
    Accepted::on(
        import(ImportSource { path: Path::new("k.conf"), bytes: text.as_bytes() }, options, &NoFiles, host),
        host,
    )
}

#[test]
fn seed_is_a_fixed_address_on_the_vrrp_interface() {
    let director =
        Host(&[("lo", "127.0.0.1"), ("eth1", "10.0.2.2"), ("eth0", "192.0.2.80"), ("eth0", "192.0.2.2")]);
    on(&director, NAT, &options()).has("seeds = [\"192.0.2.2\"]").has("interfaces = [\"eth0\", \"eth1\"]");
}

#[test]
fn missing_interfaces_are_replaced() {
    on(&Host(&[("ens3", "10.0.1.12")]), DIRECT_ROUTING, &options())
        .has("interfaces = [\"ens3\"]")
        .notes(19, "left out: interface eth0");
    on(&Host(&[("lo", "127.0.0.1")]), NAT, &options())
        .has("seeds = [\"127.0.0.1\"]")
        .has("interfaces = [\"lo\"]");
}

#[test]
fn floating_address_outside_the_hosts_subnets_names_its_interface() {
    let text = "vrrp_instance a {\ninterface eth0\nvirtual_ipaddress {\n203.0.113.100/24\n}\n}";
    let master = Host(&[("eth0", "192.0.2.11"), ("eth0", "203.0.113.100")]);
    on(&master, text, &options()).has("interface = \"eth0\"").notes(4, "brings no route");
    on(&master, text, &options())
        .notes(4, "`ip route add 203.0.113.0/24 dev eth0` on every machine that has no address");
    on(&master, &text.replace("203.0.113.100/24", "2001:db8:9::100/64"), &options())
        .notes(4, "`ip route add 2001:db8:9::/64 dev eth0`");
    on(&master, &text.replace("/24", "/32"), &options()).notes(4, "by other routes").is_silent_on("ip route");
    on(&Host(&[("eth0", "203.0.113.11")]), text, &options()).lacks("interface =").is_silent_on("subnet");
    on(&Host(&[("ens3", "192.0.2.11")]), text, &options()).lacks("interface =").notes(4, "need interface");
}

#[test]
fn scripts_run_as_keepalived_script_if_the_host_has_that_user() {
    let text = real_server("MISC_CHECK {\nmisc_path /bin/a\n}");
    on(&Host(&[("eth0", "10.0.1.11")]), &text, &options()).has("user = \"keepalived_script\"");
    accepted(text).lacks("user");
}

#[test]
fn options_take_precedence() {
    let options = Options {
        seeds: vec!["10.0.1.12".to_owned(), "10.0.1.13".to_owned()],
        interfaces: vec!["bond0".to_owned()],
        route_table: Some(100),
        ..options()
    };
    on(&Host(&[("bond0", "10.0.1.12")]), DIRECT_ROUTING, &options)
        .has("seeds = [\"10.0.1.12\", \"10.0.1.13\"]\nroute_table = 100")
        .has("interfaces = [\"bond0\"]")
        .notes(10, "left out: seed 10.0.1.11");
    let invalid = Options { seeds: vec!["nonsense".to_owned()], ..options };
    assert!(outcome(NAT.as_bytes(), &invalid).result.unwrap_err().message.contains("member.seeds"));
}
