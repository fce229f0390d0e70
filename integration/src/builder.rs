//! The parts from which the tests build their networks: hosts, cables, bridges and addresses.

use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};

use phalanx_forwarder::ForwarderKind;
use phalanx_lab::netns::Netns;
use phalanx_linux::{Address, Veth, prepare_xdp_peer};

use crate::{forwarder, ip};

/// The MTU of Ethernet.
pub const MTU: u32 = 1500;

/// A host, and the name of one of its interfaces.
pub type Interface<'a> = (&'a Netns, &'a str);

/// Creates a host without interfaces.
pub fn host(name: &str, forwards: bool) -> Netns {
    let netns = Netns::new(name).expect("a namespace: these tests need root");
    let forwards = if forwards { "1" } else { "0" };
    let settings = [
        ("net/ipv4/ip_forward", forwards),
        ("net/ipv6/conf/all/forwarding", forwards),
        ("net/ipv6/conf/default/accept_dad", "0"),
        // The tests provoke many errors in a short time.
        ("net/ipv4/icmp_ratelimit", "0"),
        ("net/ipv6/icmp/ratelimit", "0"),
    ];
    netns.sysctl(&settings).unwrap();
    netns
}

/// Joins two hosts by a veth pair with these names. Both ends stay down.
pub fn veth(one: Interface<'_>, other: Interface<'_>, mtu: u32) {
    let peer_netns = Some(other.0.as_fd());
    let veth = Veth { name: one.1, peer: other.1, peer_netns, mtu: Some(mtu), mac: None, peer_mac: None };
    one.0.netlink().unwrap().create_veth(&veth).unwrap();
}

/// Joins two hosts by a veth pair with these names, and sets it up.
pub fn cable(one: Interface<'_>, other: Interface<'_>, mtu: u32) {
    veth(one, other, mtu);
    for (netns, interface) in [one, other] {
        let mut netlink = netns.netlink().unwrap();
        let index = netlink.link(interface).unwrap().index;
        netlink.set_up(index).unwrap();
    }
}

/// Creates a bridge, and sets it up. A bridge that has an IP address needs a `mac`, because it would otherwise change its MAC
/// address whenever ports come and go.
pub fn bridge((switch, name): Interface<'_>, mac: Option<&str>) {
    let address = mac.map(|mac| format!(" address {mac}")).unwrap_or_default();
    ip(switch, &format!("link add {name}{address} up type bridge mcast_snooping 0"));
}

/// Cables a new interface of a host to a new `port` of a bridge.
pub fn plug((switch, bridge): Interface<'_>, port: &str, interface: Interface<'_>, mtu: u32) {
    cable((switch, port), interface, mtu);
    ip(switch, &format!("link set {port} master {bridge}"));
}

/// Gives an interface an address in a /24 or /64 subnet.
pub fn add_address((netns, interface): Interface<'_>, address: IpAddr) {
    let mut netlink = netns.netlink().unwrap();
    let index = netlink.link(interface).unwrap().index;
    let prefix = if address.is_ipv4() { 24 } else { 64 };
    netlink.add_address(&Address { index, address, prefix }).unwrap();
}

/// Returns the program that a switch port needs, if the forwarder is XDP.
pub fn prepare_for_xdp((switch, port): Interface<'_>, (netns, interface): Interface<'_>) -> Option<OwnedFd> {
    (forwarder() == ForwarderKind::Xdp).then(|| {
        let index = switch.netlink().unwrap().link(port).unwrap().index;
        switch.enter(|| prepare_xdp_peer(port)).unwrap().unwrap();
        netns.enter(|| prepare_xdp_peer(interface)).unwrap().unwrap();
        switch.enter(|| phalanx_forwarder_xdp::attach_pass(index)).unwrap().unwrap()
    })
}
