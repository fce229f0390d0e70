//! Merged packets and partial checksums, by every method and through hand-offs.

use std::net::{Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::time::Duration;

use phalanx_integration::builder::{MTU, cable};
use phalanx_integration::{KillOnDrop, SOON, Site, hosts, ip, program, stdout_of, transfer_both_ways, until};
use phalanx_lab::network::{INNER_MTU, INTERFACE, WorldOptions};
use phalanx_linux::{set_option, switch_offloads_off};

use super::{configure_kind, untuned, untuned_with};

/// Each service's method and port.
const METHODS: [(&str, u16); 4] = [("l2", 81), ("ipip", 82), ("gue", 83), ("snat", 84)];
/// With three members, member 1 hands a third of the connections off. The chance that it holds all of these is under 1 %.
const CONNECTIONS: usize = 12;
const BYTES: usize = 1 << 20;
/// The payload of a full segment, roughly.
const SEGMENT: usize = 1_400;

/// A cluster in which all packets enter at member 1, and a backend that takes every method.
struct Cluster {
    site: Site,
    listeners: Vec<TcpListener>,
    _decapsulator: KillOnDrop,
}

impl Cluster {
    /// `kinds` has each member's forwarder, and `mtu` is that of the segment.
    fn start(kinds: &[&str], ipv6: bool, mtu: u32) -> Self {
        let mut site = untuned(WorldOptions { ipv6, mtu, ..hosts(kinds.len() as u32, 1) });
        // With a cache, the hand-offs would soon end.
        "off".clone_into(&mut site.file.cache);
        site.route(&[1]);
        let backend = &*site.world.backends[0].netns;
        for (netns, interface) in [(backend, INTERFACE), (&site.world.router, backend.name())] {
            ip(netns, &format!("link set {interface} mtu {mtu}"));
        }
        let prefix = if ipv6 { "2001:db8:5::/124" } else { "192.0.2.224/28" };
        ip(backend, &format!("route add {prefix} via {}", site.host(1).address(ipv6)));
        let decapsulator = KillOnDrop(backend.spawn(Command::new(program()).arg("decap")).expect("spawn"));
        let listen =
            |(_, port)| backend.listen((Ipv6Addr::UNSPECIFIED, port).into(), 64).expect("a listener");
        let listeners = Vec::from(METHODS.map(listen));
        let services = METHODS.map(|(method, port)| {
            let source = if method == "snat" { format!("source = {prefix:?}") } else { String::new() };
            site.service(method, port, &source).replace("method = \"l2\"", &format!("method = {method:?}"))
        });
        for (id, kind) in (1..).zip(kinds) {
            if *kind == "xdp" {
                site.world.prepare_for_xdp(id).expect("a link for XDP");
            }
            configure_kind(&site, id, kind, &services.concat());
            site.spawn(id);
        }
        site.until_settled();
        Self { site, listeners, _decapsulator: decapsulator }
    }

    /// Returns both ends of a new connection by the method with this index.
    fn open(&self, method: usize) -> (TcpStream, TcpStream) {
        let client =
            self.site.client().connect(self.site.vip(METHODS[method].1), SOON).expect("a connection");
        self.listeners[method].set_nonblocking(false).expect("a listener that waits");
        (client, self.listeners[method].accept().expect("accept").0)
    }

    fn transfer(&self, method: usize) {
        for _ in 0..CONNECTIONS {
            let (client, server) = self.open(method);
            transfer_both_ways(&client, &server, BYTES, SOON)
                .unwrap_or_else(|error| panic!("{}: {error}", METHODS[method].0));
        }
    }

    fn transfer_by_all_methods(&self) {
        (0..METHODS.len()).for_each(|method| self.transfer(method));
        assert!(self.total("phalanx_packets_total", "handed_off") > 100.0, "too few hand-offs");
    }

    /// Makes the kernel segment the packets to the client and the backend by their metadata, and the receivers verify the
    /// checksums. With offloads on, a veth does neither.
    fn verify_at_the_edges(&self) {
        let world = &self.site.world;
        for port in ["client", world.backends[0].netns.name()] {
            world.router.enter(|| switch_offloads_off(port)).expect("enter").expect("offloads");
        }
    }

    fn total(&self, metric: &str, label: &str) -> f64 {
        self.site.ids().map(|id| self.site.metric(id, metric, label)).sum()
    }

    /// Asserts that no receiver has dropped a segment for its checksum. TCP would hide that by retransmitting.
    fn assert_no_checksum_errors(&self) {
        for host in [self.site.client(), &self.site.world.backends[0].netns] {
            let counters = stdout_of(host, Command::new("nstat").args(["-asz", "TcpInCsumErrors"]));
            assert_eq!(counters.split_whitespace().nth(2), Some("0"), "{}: {counters}", host.name());
        }
    }
}

fn packets_stay_merged_and_in_the_kernel(ipv6: bool) {
    let cluster = Cluster::start(&["tc"; 3], ipv6, INNER_MTU);
    cluster.transfer_by_all_methods();
    let segments = (METHODS.len() * CONNECTIONS * BYTES / SEGMENT) as f64;
    let punted = cluster.total("phalanx_punted_total", "");
    let passes = cluster.site.metric(1, "phalanx_packets_total", "hit");
    assert!(passes < segments / 2.0, "{passes} packets for {segments} segments");
    // Only a merged hand-off that goes on in a tunnel of another kind is punted.
    assert!(punted < passes / 4.0, "{punted} of {passes} packets were punted");
    for method in [0, 3] {
        let before = cluster.total("phalanx_punted_total", "");
        cluster.transfer(method);
        assert!(cluster.total("phalanx_punted_total", "") - before < 5.0, "{}", METHODS[method].0);
    }
    let counted = cluster.total("phalanx_backend_packets_total", "gue");
    assert!(counted >= (CONNECTIONS * BYTES / 1_500) as f64, "{counted} is not the number of segments");

    cluster.verify_at_the_edges();
    cluster.transfer_by_all_methods();
    cluster.assert_no_checksum_errors();
    for id in cluster.site.ids() {
        let warnings = &cluster.site.ask(id, "/v1/status")["warnings"];
        assert!(!warnings.to_string().contains("forwarding"), "{warnings}");
    }
}

#[test]
fn ipv4_packets_stay_merged_and_in_the_kernel() {
    packets_stay_merged_and_in_the_kernel(false);
}

#[test]
fn ipv6_packets_stay_merged_and_in_the_kernel() {
    packets_stay_merged_and_in_the_kernel(true);
}

fn transfers_pass(kinds: &[&str], ipv6: bool, mtu: u32) {
    let cluster = Cluster::start(kinds, ipv6, mtu);
    cluster.transfer_by_all_methods();
    cluster.verify_at_the_edges();
    cluster.transfer_by_all_methods();
    cluster.assert_no_checksum_errors();
    assert_eq!(
        cluster.total("phalanx_drops_total", "malformed")
            + cluster.total("phalanx_drops_total", "bad_handoff"),
        0.0
    );
}

#[test]
fn transfers_pass_without_room_for_tunnel_headers() {
    transfers_pass(&["tc"; 3], false, 1_500);
}

#[test]
fn merged_hand_offs_get_smaller_segments_instead_of_fragments() {
    let cluster = Cluster::start(&["tc"; 3], false, 1_500);
    // The kernel then segments the hand-offs, and the members' links drop what exceeds their MTU.
    for id in [2, 3] {
        let world = &cluster.site.world;
        world
            .router
            .enter(|| switch_offloads_off(cluster.site.host(id).netns.name()))
            .expect("enter")
            .expect("offloads");
    }
    // Member 1 holds some connections itself, so more are needed to be sure of hand-offs.
    (0..3).for_each(|_| cluster.transfer(0));
    let received = cluster.total("phalanx_handoffs_total", "in");
    let fragmented = cluster.total("phalanx_fragmented_total", "handoff");
    assert!(received > 500.0 && fragmented < received / 10.0, "{fragmented} of {received} were fragmented");
}

#[test]
fn raw_sockets_and_xdp_take_the_hand_offs_of_tc() {
    transfers_pass(&["tc", "rawsock", "xdp"], false, INNER_MTU);
}

#[test]
fn raw_sockets_take_ipv6_hand_offs_of_tc_without_room_for_their_headers() {
    transfers_pass(&["tc", "rawsock", "rawsock"], true, 1_500);
}

#[test]
fn source_nat_continues_without_the_daemon_and_without_ip_forwarding() {
    for ipv6 in [false, true] {
        let mut cluster = Cluster::start(&["tc"], ipv6, 1_500);
        let settings = ["net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"];
        assert_eq!(
            stdout_of(&cluster.site.host(1).netns, Command::new("sysctl").arg("-n").args(settings)).trim(),
            "0\n0"
        );
        let (client, server) = cluster.open(3);
        transfer_both_ways(&client, &server, BYTES, SOON).expect("with the daemon");
        cluster.site.kill(1);
        transfer_both_ways(&client, &server, BYTES, SOON).expect("without the daemon");
    }
}

#[test]
fn replies_follow_a_route_to_another_interface() {
    /// Longer than one retransmission of a SYN, and shorter than the periodic reading of the routes.
    const PATIENCE: Duration = Duration::from_millis(2_500);
    let cluster = Cluster::start(&["tc"], false, 1_500);
    let (member, router) = (cluster.site.host(1), &cluster.site.world.router);
    cable((&member.netns, "second"), (router, "second"), MTU);
    for (netns, address) in [(router, "10.99.0.1"), (&*member.netns, "10.99.0.2")] {
        ip(netns, &format!("address add {address}/30 dev second"));
    }
    router.sysctl(&[("net/ipv4/conf/second/rp_filter", "0")]).expect("sysctl");
    let gateways = ["10.99.0.1".to_owned(), member.gateway(false).to_string()];
    for gateway in gateways.iter().cycle().take(4) {
        ip(&member.netns, &format!("route replace default via {gateway}"));
        let connection = cluster.site.client().connect(cluster.site.vip(METHODS[3].1), PATIENCE);
        assert!(connection.is_ok(), "no reply via {gateway}: {connection:?}");
    }
}

#[test]
fn merged_datagrams_keep_their_boundaries() {
    /// `UDP_SEGMENT` (include/uapi/linux/udp.h).
    const SEGMENT_SIZE: libc::c_int = 103;
    let mut site = untuned(hosts(1, 1));
    let service = |(method, port)| {
        site.service(method, port, "protocol = \"udp\"")
            .replace("method = \"l2\"", &format!("method = {method:?}"))
    };
    let services = [METHODS[0], METHODS[1], METHODS[2]].map(service).concat();
    site.start(&services);
    let backend = &site.world.backends[0].netns;
    let _decapsulator = KillOnDrop(backend.spawn(Command::new(program()).arg("decap")).expect("spawn"));
    until("the decapsulator runs", || {
        backend.netlink().expect("netlink").link("phx-decap").is_ok_and(|link| link.up)
    });
    for (method, port) in &METHODS[..3] {
        let server = backend.enter(|| UdpSocket::bind(site.vip(*port))).expect("enter").expect("bind");
        server.set_read_timeout(Some(SOON)).expect("a timeout");
        let client = site.udp_flows(*port).remove(0);
        set_option(&client, libc::SOL_UDP, SEGMENT_SIZE, &1_000).expect("UDP segmentation");
        client.send(&[7; 2_500]).expect("send");
        let lengths = [(); 3].map(|()| server.recv(&mut [0; 4_096]).expect(method));
        assert_eq!(lengths, [1_000, 1_000, 500], "{method}");
    }
}

#[test]
fn big_tcp_is_turned_off() {
    let mut site = untuned_with(1);
    let host = site.host(1).netns.clone();
    let details = || stdout_of(&host, Command::new("ip").args(["-d", "link", "show", INTERFACE]));
    ip(&host, &format!("link set {INTERFACE} gro_max_size 185000"));
    assert!(details().contains("gro_max_size 185000"), "{}", details());
    site.start(&site.web());
    assert!(details().contains("gro_max_size 65536"), "{}", details());
}
