//! Interfaces that go and come back under a running member.

use std::net::TcpListener;
use std::os::fd::AsFd as _;
use std::time::Duration;

use phalanx::lab::netns::Netns;
use phalanx::lab::world::{INNER_MTU, INTERFACE};
use phalanx::lab::{Lab, LabOptions, metrics};
use phalanx_integration::{poll_until, site, small_site};
use phalanx_netlink::{Mac, Veth};

/// Far more than it takes, for a machine that does other things too.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

fn start(forwarder_lines: &str) -> (Lab, TcpListener) {
    let options = LabOptions { forwarder_lines: forwarder_lines.to_owned(), ..site(0, &[]) };
    let (mut lab, server) = small_site(options, |_| ());
    until_it_serves(&mut lab);
    (lab, server)
}

/// Waits until the member is ready and a connection can be opened.
pub(crate) fn until_it_serves(lab: &mut Lab) {
    poll_until(lab, PATIENCE, "a connection", |lab| {
        let world = lab.world();
        health(lab).0 == 200 && world.client.connect(world.target(), Duration::from_millis(300)).is_ok()
    });
}

fn health(lab: &Lab) -> (u16, String) {
    metrics::get(&lab.world().members[0].netns, "/healthz").unwrap_or_default()
}

/// Waits until the member says that it is not ready, and why.
pub(crate) fn until_it_names(lab: &mut Lab, cause: &str) {
    poll_until(lab, PATIENCE, cause, |lab| {
        let (status, body) = health(lab);
        status == 503 && body.contains(cause)
    });
}

/// Removes the member's interface, and its other end with it. Returns its MAC address.
pub(crate) fn remove(lab: &Lab) -> Mac {
    // A bridge without an address of its own takes another one when its ports change, of which backends do not hear.
    let mut router = lab.world().router.netlink().expect("netlink");
    let segment = router.link("lan").expect("lan");
    router.set_mac(segment.index, segment.mac.expect("a MAC address")).expect("set");
    let mut netlink = lab.world().members[0].netns.netlink().expect("netlink");
    let link = netlink.link(INTERFACE).expect("the interface");
    netlink.delete_link(link.index).expect("delete");
    link.mac.expect("a MAC address")
}

/// Makes it again, with its addresses and routes; and with its MAC address, which the router remembers for up to a minute.
pub(crate) fn make_again(lab: &Lab, mac: Mac) {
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

/// Packets that a host's interface has received.
pub(crate) fn received(host: &Netns) -> u64 {
    let devices = host.enter(|| std::fs::read_to_string("/proc/thread-self/net/dev"));
    let devices = devices.expect("enter").expect("the devices' counters");
    let line = devices.lines().find_map(|line| line.trim().strip_prefix("eth0:")).expect("eth0");
    line.split_whitespace().nth(1).expect("packets").parse().expect("a number")
}

/// With one thread, and with two, whose sockets share the interface's flows and cannot be bound to another.
#[test]
fn a_member_forwards_again_when_its_interface_was_made_again() {
    for threads in [1, 2] {
        let (mut lab, _server) = start(&format!("threads = {threads}"));
        // On a host that forwards, packets that the kernel handles as well go round between it and the router.
        lab.world().members[0].netns.sysctl(&[("net/ipv4/ip_forward", "1")]).expect("sysctl");
        let mac = remove(&lab);
        until_it_names(&mut lab, "there is no interface eth0");
        make_again(&lab, mac);
        until_it_serves(&mut lab);
        let host = &lab.world().members[0].netns;
        let before = received(host);
        lab.world().client.connect(lab.world().target(), PATIENCE).expect("a connection");
        std::thread::sleep(Duration::from_millis(300));
        let packets = received(host) - before;
        assert!(packets < 50, "{packets} packets came in for one handshake: the kernel forwards them too");
    }
}

#[test]
fn a_member_is_not_ready_while_its_interface_is_down() {
    let (mut lab, _server) = start("");
    let member = || &lab.world().members[0];
    member().cut().expect("down");
    until_it_names(&mut lab, "interface eth0 is down");
    lab.world().members[0].restore().expect("up");
    until_it_serves(&mut lab);
}

/// The interface is there, and its cable is not plugged in at the other end.
#[test]
fn a_member_is_not_ready_without_a_carrier_nor_without_its_address() {
    let (mut lab, _server) = start("");
    let port = lab.world().members[0].port;
    let mut router = lab.world().router.netlink().expect("netlink");
    router.set_down(port).expect("down");
    until_it_names(&mut lab, "interface eth0 has no carrier");
    router.set_up(port).expect("up");
    until_it_serves(&mut lab);

    let mut netlink = lab.world().members[0].netns.netlink().expect("netlink");
    let own = lab.world().members[0].v4;
    let address = netlink.addresses().expect("list").into_iter().find(|found| found.address == own);
    let address = address.expect("the member's address");
    netlink.delete_address(&address).expect("delete");
    until_it_names(&mut lab, "member.address");
    lab.world().members[0].restore().expect("its address");
    until_it_serves(&mut lab);
}
