//! XDP with bridges, GRO, jumbo frames, and interfaces and programs that change at run time.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::os::fd::AsFd as _;
use std::time::Duration;

use phalanx_flow::Method;
use phalanx_forwarder::ForwarderKind;
use phalanx_forwarder_xdp::attach_pass;
use phalanx_integration::{at, lossless, open_directory, poll_until, site};
use phalanx_lab::network::{Host, INTERFACE};
use phalanx_lab::{Lab, LabAction, LabOptions, Topology, metrics};
use phalanx_linux::{NextHop, Route, Veth, merge_received};

use super::interfaces::{TIMEOUT, recreate_interface, remove, until_it_serves, until_not_ready_because};

fn xdp(options: LabOptions) -> LabOptions {
    LabOptions { forwarder: ForwarderKind::Xdp, ..options }
}

/// Starts one member and one listening backend. `prepare` runs before the member starts.
fn start(options: LabOptions, prepare: impl Fn(&Lab)) -> (Lab, TcpListener) {
    let mut lab =
        Lab::new(LabOptions { members: 1, backends: 1, traffic: false, ..xdp(options) }).expect("a lab");
    prepare(&lab);
    let server = lab.world().backends[0].netns.listen(lab.world().target(), 128).expect("a server");
    // Some of these tests make the member fall back to tc, so its hook is not asserted here.
    lab.start_members().expect("start");
    until_it_serves(&mut lab);
    (lab, server)
}

fn value(lab: &Lab, name: &str) -> f64 {
    let (_, text) = metrics::get(&lab.world().members[0].netns, "/metrics").expect("metrics");
    metrics::samples(&text).find(|(sample, _)| *sample == name).map_or(0.0, |(_, value)| value)
}

/// Uploads `length` bytes over one connection, and asserts that all arrive.
fn upload(lab: &Lab, server: &TcpListener, length: usize) {
    server.set_nonblocking(false).expect("a socket option");
    let mut client = lab.world().client.connect(lab.world().target(), TIMEOUT).expect("a connection");
    let own = client.local_addr().expect("an address");
    // Skip the connections that were opened to test readiness.
    let mut accepted = loop {
        let (accepted, from) = server.accept().expect("accept");
        if from == own {
            break accepted;
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(move || {
            client.set_write_timeout(Some(TIMEOUT)).expect("a timeout");
            client.write_all(&vec![7; length]).expect("it is sent");
        });
        accepted.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let mut received = Vec::new();
        accepted.read_to_end(&mut received).expect("it arrives");
        assert!(received.len() == length && received.iter().all(|byte| *byte == 7), "{}", received.len());
    });
}

/// Replaces the host's interface with a bridge that has it as its only port. A bridge has no native XDP.
fn bridge(host: &Host) {
    const PORT: &str = "wire0";
    let mut netlink = host.netns.netlink().expect("netlink");
    let wire = netlink.link(INTERFACE).expect("the interface");
    netlink.set_down(wire.index).expect("down");
    netlink.set_name(wire.index, PORT).expect("another name");
    for address in netlink.addresses().expect("addresses").iter().filter(|it| it.index == wire.index) {
        netlink.delete_address(address).expect("no address");
    }
    netlink.create_bridge(INTERFACE).expect("a bridge");
    let bridge = netlink.link(INTERFACE).expect("the bridge").index;
    netlink.set_mac(bridge, wire.mac.expect("a MAC address")).expect("the same MAC address");
    netlink.set_master(wire.index, Some(bridge)).expect("a port");
    netlink.set_up(wire.index).expect("up");
    host.restore().expect("addresses");
}

/// All packets enter at member 2, which hands off the flows that it does not hold. No link has room for the hand-off
/// headers.
#[test]
fn fragmented_hand_offs_are_delivered() {
    let report = lossless(xdp(LabOptions {
        members: 3,
        uploads: 10,
        mtu: 1500,
        interval: Duration::from_millis(100),
        short_rate: 0,
        // With a cache, the entry member would soon stop handing packets off.
        cache: "off".to_owned(),
        ..site(20, &[at(0.1, LabAction::Enter(Some(2)))])
    }));
    assert!(report.bytes > 10 << 20, "{} bytes are too few for uploads", report.bytes);
    assert!(
        report.verdicts.get("handed_off").is_some_and(|packets| *packets > 1_000),
        "{:?}",
        report.verdicts
    );
}

/// Adds a second path from the member to the backend, through a bridge or a plain interface called `name`.
fn add_second_path(lab: &Lab, name: &str, is_bridge: bool) {
    let (world, member) = (lab.world(), &lab.world().members[0]);
    // Otherwise the host answers ARP on the new interface too, and the router sends to an interface without the XDP
    // program.
    member.netns.sysctl(&[("net/ipv4/conf/all/arp_ignore", "1")]).expect("sysctl");
    let mut router = world.router.netlink().expect("netlink");
    let cable = if is_bridge { "wire1" } else { name };
    let veth = Veth {
        name: "second",
        peer: cable,
        peer_netns: Some(member.netns.as_fd()),
        mtu: None,
        mac: None,
        peer_mac: None,
    };
    router.create_veth(&veth).expect("create");
    let (port, segment) =
        (router.link("second").expect("second").index, router.link("lan").expect("lan").index);
    router.set_master(port, Some(segment)).expect("a port");
    router.set_up(port).expect("up");
    let mut netlink = member.netns.netlink().expect("netlink");
    let wire = netlink.link(cable).expect("the cable").index;
    if is_bridge {
        netlink.create_bridge(name).expect("a bridge");
        let bridge = netlink.link(name).expect("the bridge").index;
        netlink.set_master(wire, Some(bridge)).expect("a port");
        netlink.set_up(wire).expect("up");
    }
    let way = netlink.link(name).expect("the way").index;
    netlink.set_up(way).expect("up");
    netlink.add_route(&Route::new(world.backends[0].v4, 32, vec![NextHop::direct(way)])).expect("a route");
}

#[test]
fn egress_without_xdp_support_is_used_and_reported() {
    for is_bridge in [true, false] {
        let keep = open_directory();
        let options = LabOptions { keep: Some(keep.path().to_owned()), ..site(0, &[]) };
        let (mut lab, server) = start(options, |lab| add_second_path(lab, "way1", is_bridge));
        upload(&lab, &server, 300_000);
        assert!(value(&lab, "phalanx_punted_total") > 200.0, "the packets did not take the second path");
        poll_until(&mut lab, TIMEOUT, "a warning", |_| {
            let log = std::fs::read_to_string(keep.path().join("member1.log")).expect("the member's log");
            log.lines().any(|line| line.contains("WARN") && line.contains("XDP cannot send on way1"))
        });
    }
}

/// Control: if the egress interface accepts XDP frames, the program sends them itself.
#[test]
fn packets_that_xdp_can_send_bypass_the_daemon() {
    let (lab, server) = start(site(0, &[]), |_| ());
    let before = value(&lab, "phalanx_punted_total");
    upload(&lab, &server, 300_000);
    assert!(value(&lab, "phalanx_punted_total") - before < 5.0);
    let (_, status) = metrics::get(&lab.world().members[0].netns, "/v1/status").expect("the status");
    let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
    assert_eq!(status["hooks"], serde_json::json!([{ "interface": INTERFACE, "hook": "xdp" }]));
}

#[test]
fn uploads_pass_a_bridge_whose_port_has_gro() {
    let keep = open_directory();
    let options = LabOptions {
        keep: Some(keep.path().to_owned()),
        topology: Topology::Routed,
        method: Some(Method::IpIp),
        ..site(0, &[])
    };
    let (lab, server) = start(options, |lab| {
        let member = &lab.world().members[0];
        bridge(member);
        member.netns.enter(|| merge_received("wire0")).expect("enter").expect("GRO on");
    });
    const LENGTH: usize = 3_000_000;
    upload(&lab, &server, LENGTH);
    let passes = value(&lab, "phalanx_packets_total{verdict=\"hit\"}");
    assert!((10.0..LENGTH as f64 / 3_000.0).contains(&passes), "{passes} packets were not merged ones");
    assert!(value(&lab, "phalanx_punted_total") < 5.0);
    let log = std::fs::read_to_string(keep.path().join("member1.log")).expect("the member's log");
    let warning =
        log.lines().find(|line| line.contains("uses the tc hook")).unwrap_or_else(|| panic!("{log}"));
    assert!(warning.contains("WARN") && warning.contains(INTERFACE), "{warning}");
}

#[test]
fn oversized_jumbo_packets_get_packet_too_big() {
    // An MTU that still allows native XDP at the other end of each link.
    const JUMBO: u32 = 3_000;
    let options = LabOptions {
        topology: Topology::Routed,
        method: Some(Method::IpIp),
        mtu: JUMBO,
        client_offloads: false,
        ..site(0, &[])
    };
    let (lab, server) = start(options, |lab| {
        let world = lab.world();
        let mut router = world.router.netlink().expect("netlink");
        let mut client = world.client.netlink().expect("netlink");
        let own = client.link(INTERFACE).expect("eth0").index;
        let towards_client = router.link("client").expect("the client's link").index;
        router.set_mtu(towards_client, JUMBO).expect("MTU");
        client.set_mtu(own, JUMBO).expect("MTU");
        bridge(&world.members[0]);
    });
    let before = value(&lab, "phalanx_drops_total{reason=\"too_big\"}");
    upload(&lab, &server, 1_000_000);
    assert!(value(&lab, "phalanx_drops_total{reason=\"too_big\"}") > before, "everything fitted");
    assert!(value(&lab, "phalanx_drops_total{reason=\"ring_full\"}") < 1.0);
}

#[test]
fn program_is_reattached_to_a_recreated_interface() {
    let (mut lab, _server) = start(site(0, &[]), |_| ());
    let mac = remove(&lab);
    until_not_ready_because(&mut lab, "interface eth0 does not exist");
    recreate_interface(&lab, mac);
    until_it_serves(&mut lab);
}

#[test]
fn member_is_not_ready_while_another_program_is_attached() {
    let (mut lab, _server) = start(site(0, &[]), |_| ());
    // Pause the member, or it would attach its own program to the new interface first.
    lab.carry_out(LabAction::Pause(1, Duration::from_secs(1))).expect("SIGSTOP");
    let mac = remove(&lab);
    recreate_interface(&lab, mac);
    let netns = &lab.world().members[0].netns;
    let index = netns.netlink().expect("netlink").link(INTERFACE).expect("eth0").index;
    let other = netns.enter(|| attach_pass(index)).expect("enter").expect("no other program is there yet");
    until_not_ready_because(&mut lab, "another XDP program");
    drop(other);
    until_it_serves(&mut lab);
}

#[test]
fn removed_pins_are_restored() {
    let keep = open_directory();
    let (mut lab, _server) = start(LabOptions { keep: Some(keep.path().to_owned()), ..site(0, &[]) }, |_| ());
    let pins = keep.path().join("bpf/member1");
    let (link, table) = (pins.join("link-eth0"), pins.join("stages"));
    for pin in [&link, &table] {
        std::fs::remove_file(pin).expect("it was pinned");
    }
    poll_until(&mut lab, TIMEOUT, "the pins", |_| link.exists() && table.exists());
    until_it_serves(&mut lab);
}
