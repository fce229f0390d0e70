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
        import(Input { path: Path::new("k.conf"), bytes: text.as_bytes() }, options, &NoFiles, host),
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
