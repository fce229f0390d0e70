//! Members follow the host's routes and neighbour entries.

use std::fs::File;
use std::io::Read as _;
use std::net::{IpAddr, TcpListener};
use std::os::fd::AsRawFd as _;
use std::process::Command;
use std::time::{Duration, Instant};

use phalanx_integration::{poll_until, site, small_site};
use phalanx_lab::netns::Netns;
use phalanx_lab::network::{Host, INTERFACE, Topology};
use phalanx_lab::{Lab, LabOptions, metrics};

use super::interfaces::received;

/// A generous timeout, because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(20);

/// An unused address in the member's subnet.
const UNUSED_ADDRESS: &str = "10.1.1.250";

fn start(topology: Topology, prepare: impl Fn(&Host)) -> (Lab, TcpListener) {
    small_site(LabOptions { topology, ..site(0, &[]) }, prepare)
}

/// Runs `ip` on a host.
fn ip(netns: &Netns, command: &str) {
    let mut process = Command::new("ip");
    process.args(command.split_whitespace());
    let status = netns.spawn(&mut process).expect("iproute2").wait().expect("wait");
    assert!(status.success(), "ip {command}: {status}");
}

fn member(lab: &Lab) -> &Netns {
    &lab.world().members[0].netns
}

fn backend(lab: &Lab) -> IpAddr {
    lab.world().backends[0].v4
}

fn connects(lab: &Lab) -> bool {
    lab.world().client.connect(lab.world().target(), Duration::from_millis(300)).is_ok()
}

fn health(lab: &Lab) -> (u16, String) {
    metrics::get(member(lab), "/healthz").unwrap_or_default()
}

fn until_connected(lab: &mut Lab) {
    poll_until(lab, TIMEOUT, "a connection", connects);
}

fn until_cut_off(lab: &mut Lab) {
    poll_until(lab, TIMEOUT, "no connection", |lab| !connects(lab));
}

fn until_not_ready(lab: &mut Lab, cause: &str) {
    poll_until(lab, TIMEOUT, cause, |lab| {
        let (status, body) = health(lab);
        status == 503 && body.contains(cause)
    });
}

fn dropped_without_next_hop(lab: &Lab) -> f64 {
    let (_, text) = metrics::get(member(lab), "/metrics").expect("metrics");
    let name = "phalanx_drops_total{reason=\"no_next_hop\"}";
    metrics::samples(&text).find(|(sample, _)| *sample == name).map_or(0.0, |(_, value)| value)
}

/// An `l2` packet is still addressed to the VIP, so a router would send it back until its TTL expires.
#[test]
fn l2_backend_behind_a_router_is_skipped_and_reported() {
    let (mut lab, _server) = start(Topology::Lan, |_| ());
    until_connected(&mut lab);
    // Baseline: without the route, the member forwards normally.
    let (dropped, address) = (dropped_without_next_hop(&lab), backend(&lab));
    ip(member(&lab), &format!("route add {address} via 10.0.1.1 dev eth0"));
    until_not_ready(&mut lab, &format!("{address}: method l2 needs a directly connected backend"));
    let before = received(member(&lab));
    assert!(!connects(&lab));
    // Expect one SYN and some background traffic. A looping SYN would arrive 60 times.
    assert!(received(member(&lab)) - before < 30, "{} packets came in", received(member(&lab)) - before);
    // tc and XDP pass the packet to the daemon, which counts it later.
    poll_until(&mut lab, TIMEOUT, "the drop is counted", |lab| dropped_without_next_hop(lab) > dropped);
    ip(member(&lab), &format!("route del {address}"));
    until_connected(&mut lab);
    assert_eq!(health(&lab).0, 200);
}

#[test]
fn static_neighbour_entries_are_used() {
    let (mut lab, _server) = start(Topology::Lan, |_| ());
    until_connected(&mut lab);
    let mac = lab.world().backends[0].netns.netlink().expect("netlink").link(INTERFACE).expect("eth0").mac;
    let (mac, address) = (mac.expect("a MAC"), backend(&lab));
    for state in ["noarp", "permanent"] {
        let set = |lab: &Lab, mac: &str| {
            ip(member(lab), &format!("neigh replace {address} lladdr {mac} dev eth0 nud {state}"));
        };
        // A wrong MAC address must stop the traffic, which shows that the entry is used.
        set(&lab, "02:ab:00:00:00:0a");
        until_cut_off(&mut lab);
        set(&lab, &mac.to_string());
        until_connected(&mut lab);
    }
}

#[test]
fn member_without_a_route_to_any_backend_is_not_ready() {
    let (mut lab, _server) = start(Topology::Routed, |_| ());
    until_connected(&mut lab);
    ip(member(&lab), "route del default");
    until_not_ready(&mut lab, "no backend of any service can be reached: 10.2.1.2: no route from this host");
    lab.world().members[0].restore().expect("routes");
    until_connected(&mut lab);
    assert_eq!(health(&lab).0, 200);
    ip(member(&lab), "route add unreachable 10.2.1.2");
    until_not_ready(&mut lab, "no backend of any service can be reached");
}

#[test]
fn packets_follow_nexthop_objects_rules_and_tables() {
    let (mut lab, _server) = start(Topology::Routed, |_| ());
    until_connected(&mut lab);
    // This gateway does not exist, so packets to it are lost.
    ip(
        member(&lab),
        &format!("neigh replace {UNUSED_ADDRESS} lladdr 02:ab:00:00:00:0a dev eth0 nud permanent"),
    );
    ip(member(&lab), &format!("nexthop add id 7 via {UNUSED_ADDRESS} dev eth0"));
    ip(member(&lab), "route add 10.2.1.2 nhid 7");
    until_cut_off(&mut lab);
    ip(member(&lab), "nexthop replace id 7 via 10.1.1.1 dev eth0");
    until_connected(&mut lab);
    // Hosts with two uplinks route by source address.
    ip(member(&lab), &format!("route add default via {UNUSED_ADDRESS} dev eth0 table 77"));
    ip(member(&lab), "rule add from 10.1.1.2 lookup 77");
    until_cut_off(&mut lab);
    ip(member(&lab), "rule del from 10.1.1.2 lookup 77");
    until_connected(&mut lab);
}

/// The kernel would hash each flow to one of the two gateways. A member avoids the one that does not resolve.
#[test]
fn multipath_route_uses_the_reachable_gateway() {
    let (mut lab, _server) = start(Topology::Routed, |host| {
        let hops = format!(
            "nexthop via {UNUSED_ADDRESS} dev eth0 weight 255 nexthop via 10.1.1.1 dev eth0 weight 1"
        );
        ip(&host.netns, &format!("route add 10.2.1.2 {hops}"));
    });
    until_connected(&mut lab);
    // Negative control: with only the dead gateway, the member reports it as unreachable.
    ip(member(&lab), &format!("route replace 10.2.1.2 via {UNUSED_ADDRESS} dev eth0"));
    until_not_ready(&mut lab, &format!("gateway {UNUSED_ADDRESS} does not answer ARP or NDP on eth0"));
}

/// Creates a TUN device, whose packets have no Ethernet header.
fn tun(netns: &Netns) -> File {
    let open = || -> std::io::Result<File> {
        let file = File::options().read(true).write(true).open("/dev/net/tun")?;
        // SAFETY: all-zero is a valid `ifreq`.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        for (place, byte) in request.ifr_name.iter_mut().zip(b"tun0") {
            *place = libc::c_char::from_ne_bytes([*byte]);
        }
        request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as i16;
        // SAFETY: `TUNSETIFF` takes a pointer to an `ifreq`, and `request` outlives the call.
        let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
        if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(file) }
    };
    netns.enter(open).expect("enter").expect("a TUN device")
}

#[test]
fn layer_3_device_gets_packets_without_ethernet_header() {
    let (mut lab, _server) = start(Topology::Routed, |_| ());
    until_connected(&mut lab);
    let mut device = tun(member(&lab));
    ip(member(&lab), "link set tun0 up");
    ip(member(&lab), "route add 10.2.1.2 dev tun0");
    let target = lab.world().target();
    let (sender, packets) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut packet = vec![0; 65536];
        while let Ok(length) = device.read(&mut packet) {
            if sender.send(packet[..length].to_vec()).is_err() {
                return;
            }
        }
    });
    let start = Instant::now();
    loop {
        assert!(start.elapsed() < TIMEOUT, "nothing of the service came through the device");
        // This succeeds until the daemon has noticed the new route.
        connects(&lab);
        let found = packets.try_iter().any(|packet| {
            // Match IPv4 without options and with protocol IP-in-IP (RFC 2003), to the backend, carrying a packet for
            // the VIP.
            let IpAddr::V4(service) = target.ip() else { panic!("an IPv4 service") };
            packet.first() == Some(&0x45)
                && packet.get(9) == Some(&4)
                && packet.get(16..20) == Some(&[10, 2, 1, 2])
                && packet.get(36..40) == Some(&service.octets())
        });
        if found {
            break;
        }
    }
    assert!(!connects(&lab), "the device leads nowhere");
}
