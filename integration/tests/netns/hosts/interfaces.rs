//! Interfaces that disappear and return while a member runs.

use std::net::TcpListener;
use std::os::fd::AsFd as _;
use std::time::Duration;

use phalanx_integration::{SMALL_TABLE, poll_until, site, small_site};
use phalanx_lab::netns::Netns;
use phalanx_lab::network::{INNER_MTU, INTERFACE};
use phalanx_lab::{Lab, LabOptions, metrics};
use phalanx_linux::{Mac, Veth};

/// A generous timeout, because the machine may be busy.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

fn start(forwarder_lines: &str) -> (Lab, TcpListener) {
    let options = LabOptions { forwarder_lines: format!("{SMALL_TABLE}\n{forwarder_lines}"), ..site(0, &[]) };
    let (mut lab, server) = small_site(options, |_| ());
    until_it_serves(&mut lab);
    (lab, server)
}

/// Waits until the member is ready and a connection can be opened.
pub(crate) fn until_it_serves(lab: &mut Lab) {
    poll_until(lab, TIMEOUT, "a connection", |lab| {
        let world = lab.world();
        health(lab).0 == 200 && world.client.connect(world.target(), Duration::from_millis(300)).is_ok()
    });
}

fn health(lab: &Lab) -> (u16, String) {
    metrics::get(&lab.world().members[0].netns, "/healthz").unwrap_or_default()
}

/// Waits until the member reports that it is not ready because of `cause`.
pub(crate) fn until_not_ready_because(lab: &mut Lab, cause: &str) {
    poll_until(lab, TIMEOUT, cause, |lab| {
        let (status, body) = health(lab);
        status == 503 && body.contains(cause)
    });
}

/// Deletes the member's veth pair, and returns the MAC address of the member's end.
pub(crate) fn remove(lab: &Lab) -> Mac {
    // Fix the bridge's MAC address. Otherwise it changes with the ports, and the backends would keep the old one.
    let mut router = lab.world().router.netlink().expect("netlink");
    let segment = router.link("lan").expect("lan");
    router.set_mac(segment.index, segment.mac.expect("a MAC address")).expect("set");
    let mut netlink = lab.world().members[0].netns.netlink().expect("netlink");
    let link = netlink.link(INTERFACE).expect("the interface");
    netlink.delete_link(link.index).expect("delete");
    link.mac.expect("a MAC address")
}

/// Recreates the member's interface with its addresses and routes. It keeps its MAC address, which the router caches
/// for up to a minute.
pub(crate) fn recreate_interface(lab: &Lab, mac: Mac) {
    let (world, member) = (lab.world(), &lab.world().members[0]);
    let mut router = world.router.netlink().expect("netlink");
    let veth = Veth {
        name: "again",
        peer: INTERFACE,
        peer_netns: Some(member.netns.as_fd()),
        mtu: Some(INNER_MTU),
        mac: None,
        peer_mac: Some(mac),
    };
    router.create_veth(&veth).expect("create");
    let (port, segment) =
        (router.link("again").expect("again").index, router.link("lan").expect("lan").index);
    router.set_master(port, Some(segment)).expect("a port");
    router.set_up(port).expect("up");
    member.restore().expect("addresses and routes");
}

/// Returns the number of packets that a host's interface has received.
pub(crate) fn received(host: &Netns) -> u64 {
    let devices = host.enter(|| std::fs::read_to_string("/proc/thread-self/net/dev"));
    let devices = devices.expect("enter").expect("the devices' counters");
    let line = devices.lines().find_map(|line| line.trim().strip_prefix("eth0:")).expect("eth0");
    line.split_whitespace().nth(1).expect("packets").parse().expect("a number")
}

/// Also tests two threads, whose sockets share the interface's flows and cannot be rebound to another interface.
#[test]
fn forwarding_resumes_on_a_recreated_interface() {
    for threads in [1, 2] {
        let (mut lab, _server) = start(&format!("threads = {threads}"));
        // With IP forwarding on, any packet that the kernel handles too loops between the host and the router.
        lab.world().members[0].netns.sysctl(&[("net/ipv4/ip_forward", "1")]).expect("sysctl");
        let mac = remove(&lab);
        until_not_ready_because(&mut lab, "interface eth0 does not exist");
        recreate_interface(&lab, mac);
        until_it_serves(&mut lab);
        let host = &lab.world().members[0].netns;
        let before = received(host);
        lab.world().client.connect(lab.world().target(), TIMEOUT).expect("a connection");
        std::thread::sleep(Duration::from_millis(300));
        let packets = received(host) - before;
        assert!(packets < 50, "{packets} packets came in for one handshake: the kernel forwards them too");
    }
}

#[test]
fn member_is_not_ready_while_its_interface_is_down() {
    let (mut lab, _server) = start("");
    let member = || &lab.world().members[0];
    member().cut().expect("down");
    until_not_ready_because(&mut lab, "interface eth0 is down");
    lab.world().members[0].restore().expect("up");
    until_it_serves(&mut lab);
}

/// Taking the router's end down leaves the member's interface up but without a carrier.
#[test]
fn member_is_not_ready_without_carrier_or_address() {
    let (mut lab, _server) = start("");
    let port = lab.world().members[0].port;
    let mut router = lab.world().router.netlink().expect("netlink");
    router.set_down(port).expect("down");
    until_not_ready_because(&mut lab, "interface eth0 has no carrier");
    router.set_up(port).expect("up");
    until_it_serves(&mut lab);

    let mut netlink = lab.world().members[0].netns.netlink().expect("netlink");
    let own = lab.world().members[0].v4;
    let address = netlink.addresses().expect("list").into_iter().find(|found| found.address == own);
    let address = address.expect("the member's address");
    netlink.delete_address(&address).expect("delete");
    until_not_ready_because(&mut lab, "member.address");
    lab.world().members[0].restore().expect("its address");
    until_it_serves(&mut lab);
}
