//! The kernel's part of NAT: replies are routed by the host's tables, and common packets never reach the daemon.

use std::net::SocketAddr;
use std::process::Command;

use phalanx_flow::checksum;
use phalanx_flow::packet::{Link, parse};
use phalanx_forwarder::{NatReply, Plan};
use phalanx_linux::{Address, NextHop, Reachability, Route};
use phalanx_testkit::conformance::world::{FAMILIES, Family};

use super::*;

pub(super) const LIMITS: TableLimits = TableLimits { flows: 1024, half_open: 1024, cached: 1024 };

const ROUTER: Mac = Mac([2, 0, 0, 0, 0, 0x31]);
const NEIGHBOUR: Mac = Mac([2, 0, 0, 0, 0, 0x32]);
/// Longer than the program caches a route.
const ROUTE_LIFETIME: Duration = Duration::from_millis(1_100);

const REPLY: &str = "BACKEND>CLIENT DF tcp 8080>40000 A len=10";
const TRANSLATED: &str = "VIP>CLIENT DF ttl=63 tcp 80>40000 A len=10";

/// The addresses of one family on eth0.
struct Lan {
    own: &'static str,
    prefix: u8,
    router: &'static str,
    neighbour: &'static str,
    clients: (&'static str, u8),
}

const LANS: [Lan; 2] = [
    Lan {
        own: OUR_ADDRESS,
        prefix: 24,
        router: "10.0.0.254",
        neighbour: "10.0.0.77",
        clients: ("10.9.0.0", 16),
    },
    Lan {
        own: "fd00::1",
        prefix: 64,
        router: "fd00::fe",
        neighbour: "fd00::77",
        clients: ("2001:db8:9::", 48),
    },
];

pub(super) fn world() -> World {
    World { nat: true, row: vec![1], ..World::default() }
}

impl VethForwarder {
    /// Installs the NAT services, routes the clients through [`ROUTER`], and turns forwarding on.
    pub(super) fn with_nat(self) -> Self {
        let mut netlink = self.netns.netlink().expect("netlink");
        self.netns.sysctl(&[("net/ipv6/conf/eth0/accept_dad", "0")]).expect("sysctl");
        for lan in &LANS {
            let address = Address { index: self.interface, address: ip(lan.own), prefix: lan.prefix };
            netlink.add_address(&address).expect("an address");
            netlink.set_neighbour(self.interface, ip(lan.router), ROUTER).expect("a neighbour");
            netlink.set_neighbour(self.interface, ip(lan.neighbour), NEIGHBOUR).expect("a neighbour");
            let via = vec![NextHop::via(self.interface, ip(lan.router))];
            netlink.add_route(&Route::new(ip(lan.clients.0), lan.clients.1, via)).expect("a route");
        }
        self.set_forwarding("1");
        self.forwarder.install(world().plan()).expect("a plan");
        self.forwarder.set_next_hops(world().next_hops(self.interface));
        self
    }

    fn set_forwarding(&self, value: &str) {
        let settings = ["net/ipv4/conf/all/forwarding", "net/ipv6/conf/all/forwarding"];
        self.netns.sysctl(&settings.map(|setting| (setting, value))).expect("sysctl");
    }

    fn run_on(&self, ingress: u32, frame: &[u8]) -> (u32, Vec<u8>) {
        self.netns.enter(|| self.forwarder.test_run(ingress, frame)).expect("enter").expect("run")
    }

    /// Returns the XDP action and the resulting frame.
    pub(super) fn run(&self, line: &str) -> (u32, Vec<u8>) {
        self.run_on(self.interface, &frame(line))
    }

    /// Asserts that the program itself translates a reply, and sends it to `next_hop`.
    #[track_caller]
    fn assert_replies(&self, family: Family, next_hop: Mac) {
        let expected = [&next_hop.0[..], &OUR_MAC, &frame(&family.line(TRANSLATED))[12..]].concat();
        assert_eq!(self.run(&family.line(REPLY)), (XDP_TX, expected), "{family:?}");
    }

    /// Returns true if the daemon sends the IP packet of `line` within a few seconds.
    fn daemon_sends(&self, line: &str) -> bool {
        let (start, expected) = (Instant::now(), frame(line));
        let mut bytes = [0; 2048];
        while start.elapsed() < Duration::from_secs(5) {
            if (&self.wire).read(&mut bytes).is_ok_and(|length| bytes[12..length] == expected[12..]) {
                return true;
            }
        }
        false
    }
}

#[test]
fn requests_and_replies_stay_in_the_kernel() {
    let site = start(LIMITS).with_nat();
    for (family, lan) in FAMILIES.into_iter().zip(&LANS) {
        // The first reply looks the route up, and the others find it in the cache.
        for flags in ["S", "A", "A", "A"] {
            let (action, sent) = site.run(&family.line(&format!("CLIENT>VIP tcp 40000>80 {flags}")));
            let expected = frame(&family.line(&format!("CLIENT>BACKEND ttl=63 tcp 40000>8080 {flags}")));
            assert_eq!((action, &sent[12..]), (XDP_TX, &expected[12..]));
            site.assert_replies(family, ROUTER);
            site.assert_replies(Family { client: lan.neighbour, ..family }, NEIGHBOUR);
        }
        for fragment in ["id=7 more udp 8080>40000 len=16", "id=7 at=24 payload len=9"] {
            assert_eq!(site.run(&family.line(&format!("BACKEND>CLIENT {fragment}"))).0, XDP_TX);
        }
    }
    let counters = site.forwarder.counters();
    assert_eq!((counters.outcome(Outcome::NatReply), counters.punted, counters.fib_lookups), (20, 0, 0));
}

#[test]
fn cached_route_expires_and_does_not_outlive_its_plan() {
    let site = start(LIMITS).with_nat();
    let mut netlink = site.netns.netlink().expect("netlink");
    for (family, lan) in FAMILIES.into_iter().zip(&LANS) {
        site.assert_replies(family, ROUTER);
        let via = vec![NextHop::via(site.interface, ip(lan.neighbour))];
        let length = if family.name == "ip4" { 32 } else { 128 };
        netlink.add_route(&Route::new(ip(family.client), length, via)).expect("a route");
    }
    std::thread::sleep(ROUTE_LIFETIME);
    for family in FAMILIES {
        site.assert_replies(family, NEIGHBOUR);
        let mut next_hops = world().next_hops(site.interface);
        next_hops.local_addresses = vec![ip(family.client)];
        site.forwarder.set_next_hops(next_hops);
        assert_eq!(site.run(&family.line(REPLY)).0, XDP_PASS, "the client's address is now this host's");
    }
}

#[test]
fn reply_from_a_second_interface_is_redirected() {
    let mut site = start(LIMITS).with_nat();
    let mut netlink = site.netns.netlink().expect("netlink");
    let veth = Veth {
        name: "eth1",
        peer: "peer1",
        peer_netns: None,
        mtu: None,
        mac: Some(Mac(OUR_MAC)),
        peer_mac: None,
    };
    netlink.create_veth(&veth).expect("a veth");
    let [inside, _] = ["eth1", "peer1"].map(|name| {
        let index = netlink.link(name).expect("link").index;
        netlink.set_up(index).expect("up");
        index
    });
    // The program redirects only to receiving interfaces, and leaves the others to the daemon.
    for (interfaces, action) in [(&["eth0", "eth1"][..], XDP_REDIRECT), (&["eth1"], XDP_DROP)] {
        site.forwarder.shutdown();
        site.forwarder = try_forwarder(&site.netns, interfaces, LIMITS, None).expect("the forwarder starts");
        site.forwarder.install(world().plan()).expect("a plan");
        site.forwarder.set_next_hops(world().next_hops(inside));
        for family in FAMILIES {
            for _ in 0..2 {
                assert_eq!(site.run_on(inside, &frame(&family.line(REPLY))).0, action, "{interfaces:?}");
            }
            assert!(action == XDP_REDIRECT || site.daemon_sends(&family.line(TRANSLATED)));
        }
    }
}

#[test]
fn daemon_routes_replies_while_forwarding_is_off_and_reports_it() {
    let site = start(LIMITS).with_nat();
    let reported = || {
        let slow = site.netns.enter(|| site.forwarder.slow_interfaces()).expect("enter");
        slow.iter().filter(|slow| slow.why.contains("conf/eth0/forwarding=1")).count()
    };
    assert_eq!(reported(), 0);
    site.set_forwarding("0");
    assert_eq!(reported(), FAMILIES.len());
    for family in FAMILIES {
        assert_eq!(site.run(&family.line(REPLY)).0, XDP_DROP);
        assert!(site.daemon_sends(&family.line(TRANSLATED)), "{family:?}");
    }
}

#[test]
fn incomplete_checksums_are_completed_before_the_translation() {
    let site = start(LIMITS).with_nat();
    for family in FAMILIES {
        // Fill the route cache, so that the fast path sees the reply too.
        site.assert_replies(family, ROUTER);
        let request = |rest| (format!("CLIENT>VIP {rest}"), format!("CLIENT>BACKEND ttl=63 {rest}"));
        let requests = ["tcp 40000>80 S", "tcp 40000>80 A", "tcp 40000>80 A len=5", "udp 40000>53 len=3"]
            .map(request)
            .map(|(sent, expected)| (sent, expected.replace(">80", ">8080").replace(">53", ">8080")));
        for (sent, expected) in requests.into_iter().chain([(REPLY.to_owned(), TRANSLATED.to_owned())]) {
            let mut bytes = frame(&family.line(&sent));
            let packet = parse(&bytes[..], Link::Ethernet).expect("a packet");
            let FlowKey { source, destination, protocol, family: version, .. } = packet.key;
            let sum =
                checksum::pseudo_header(version, &source, &destination, protocol, packet.l4_length.into());
            let at = usize::from(packet.l4_offset) + if protocol == 6 { 16 } else { 6 };
            bytes[at..at + 2].copy_from_slice(&checksum::fold(sum).to_be_bytes());
            assert_eq!(site.run_on(site.interface, &bytes).0, XDP_DROP, "{sent}");
            assert!(site.daemon_sends(&family.line(&expected)), "{sent}");
        }
    }
}

#[test]
fn kernel_verifies_a_stale_next_hop_but_keeps_a_static_one() {
    let site = start(LIMITS).with_nat();
    let mut netlink = site.netns.netlink().expect("netlink");
    for (family, lan) in FAMILIES.into_iter().zip(&LANS) {
        let mac = Mac([2, 0, 0, 0, 1, lan.prefix]);
        let command = format!("neighbour replace {} lladdr {mac} nud stale dev eth0", lan.neighbour);
        let status =
            site.netns.enter(|| Command::new("ip").args(command.split(' ')).status()).expect("enter");
        assert!(status.expect("ip").success());
        site.assert_replies(family, ROUTER);
        site.assert_replies(Family { client: lan.neighbour, ..family }, mac);
    }
    // Nothing answers on the link, so verification fails after eight seconds. An unused entry would stay stale.
    let mut state =
        |address| netlink.neighbour(site.interface, ip(address)).expect("netlink").map(|entry| entry.state);
    let start = Instant::now();
    for lan in &LANS {
        while state(lan.neighbour) == Some(Reachability::Stale) {
            assert!(start.elapsed() < Duration::from_secs(20), "{} is not verified", lan.neighbour);
            std::thread::sleep(Duration::from_millis(100));
        }
        assert_eq!(state(lan.router), Some(Reachability::Permanent));
    }
}

#[test]
fn replies_of_more_backends_than_the_front_table_holds_are_translated() {
    let site = start(LIMITS).with_nat();
    let plan = world().plan();
    let service = plan.services[0].key();
    let backend = |number: u32| SocketAddr::new(Ipv4Addr::from(0x0a40_0000 + number).into(), 8080);
    let nat_replies = (0..5_000).map(|number| NatReply { backend: backend(number), service }).collect();
    site.forwarder.install(Plan { nat_replies, ..plan }).expect("a plan");
    let reply = |number| frame(&format!("ip4 {}>10.9.0.1 tcp 8080>40000 A", backend(number).ip()));
    site.process((0..6_000).map(reply));
    let counters = site.forwarder.counters();
    assert_eq!((counters.outcome(Outcome::NatReply), counters.punted), (5_000, 0));
}
