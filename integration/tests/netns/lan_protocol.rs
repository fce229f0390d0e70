//! ARP and NDP on a LAN whose links fail, whose hosts claim the VIP, and whose members are clients. Needs root.

use std::net::{IpAddr, TcpListener};
use std::ops::{Deref, DerefMut};
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_integration::builder::{MTU, bridge, plug};
use phalanx_integration::{Site, until};
use phalanx_lab::network::{Host, INTERFACE, SERVICE_PORT, World};
use phalanx_linux::{Address, Family, FrameSender, Mac, Netlink, NetworkLink, Route, RouteKind};

/// The interface of the clients' LAN, where that is not the one on which members gossip.
const FRONT: &str = "eth1";

/// Two members, a client (host 3) and a backend.
struct Lan {
    site: Site,
    /// The interface on which the VIP is on-link.
    interface: &'static str,
    _server: TcpListener,
}

impl Deref for Lan {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.site
    }
}

impl DerefMut for Lan {
    fn deref_mut(&mut self) -> &mut Site {
        &mut self.site
    }
}

impl Lan {
    /// Starts both members, and waits until the client is served.
    fn start(ipv6: bool, interface: &'static str) -> Self {
        let mut site = Site::builder(2).backends(1).ipv6(ipv6).on_link().build();
        site.file.member_lines = "answer_arp = true".to_owned();
        if interface == FRONT {
            add_front_lan(&site.world, ipv6);
            site.file.service = front_address(200, ipv6, 0).address;
            site.file.interfaces = &[FRONT, INTERFACE];
        }
        let server = site.listen(0, site.vip(SERVICE_PORT));
        // Like a router, the client does not ask again while it has an answer.
        let family = if ipv6 { "ipv6" } else { "ipv4" };
        let setting = format!("net/{family}/neigh/{interface}/base_reachable_time_ms");
        site.client().sysctl(&[(&setting, "1200000")]).expect("a setting");
        site.start(&site.web());
        let lan = Self { site, interface, _server: server };
        lan.until_served(3);
        lan
    }

    fn warns(&self, id: u32, text: &str) -> bool {
        self.ask(id, "/v1/members")["warnings"].to_string().contains(text)
    }

    /// Waits until the members have agreed on the holder for a second, and returns it and the other member.
    fn roles(&self) -> (u32, u32) {
        let holder = self.agreed_holder(Duration::from_secs(1));
        self.until_client_sends_to(holder);
        (holder, 3 - holder)
    }

    fn is_served(&self, id: u32) -> bool {
        self.host(id).netns.connect(self.vip(SERVICE_PORT), Duration::from_millis(500)).is_ok()
    }

    /// Waits for eight connections in a row, so that both members own some.
    fn until_served(&self, id: u32) {
        until(&format!("host {id} is served"), || (0..8).all(|_| self.is_served(id)));
    }

    /// The MAC address that the client has for the VIP.
    fn cached(&self) -> Option<Mac> {
        let index = link(self.host(3), self.interface).index;
        netlink(self.host(3)).neighbour(index, self.file.service).expect("a neighbour")?.mac
    }

    fn until_client_sends_to(&self, id: u32) {
        let mac = link(self.host(id), self.interface).mac;
        until(&format!("the client sends to member {id}"), || self.cached() == mac);
    }

    /// Announces the VIP from the backend.
    fn claim(&self, vlan: Option<u8>) {
        announce(&self.world.backends[0], self.interface, self.file.service, vlan);
    }
}

/// Broadcasts a gratuitous ARP for `vip` from `host`, with this VLAN tag.
pub(crate) fn announce(host: &Host, interface: &str, vip: IpAddr, vlan: Option<u8>) {
    let NetworkLink { index, mac: Some(Mac(mac)), .. } = link(host, interface) else {
        panic!("no MAC address")
    };
    let IpAddr::V4(vip) = vip else { panic!("ARP is for IPv4") };
    let tag = vlan.map_or(Vec::new(), |vlan| vec![0x81, 0, 0, vlan]);
    let arp = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
    let frame = [&[0xff; 6][..], &mac, &tag, &arp, &mac, &vip.octets(), &[0; 6], &vip.octets()].concat();
    host.netns.enter(|| FrameSender::open()?.send(index, &frame)).expect("a namespace").expect("a frame");
}

fn netlink(host: &Host) -> Netlink {
    host.netns.netlink().expect("netlink")
}

fn link(host: &Host, name: &str) -> NetworkLink {
    netlink(host).link(name).expect("an interface")
}

fn front_address(number: u32, ipv6: bool, index: u32) -> Address {
    let (text, prefix) =
        if ipv6 { (format!("fd00:77::{number}"), 64) } else { (format!("10.77.0.{number}"), 24) };
    Address { index, address: text.parse().expect("an address"), prefix }
}

/// Connects all hosts to a second bridge, `front`. Host N is on its port `frontN`, and the backend is host 4.
fn add_front_lan(world: &World, ipv6: bool) {
    bridge((&world.router, "front"), None);
    for (number, host) in (1..).zip(world.members.iter().chain(&world.backends)) {
        plug((&world.router, "front"), &format!("front{number}"), (&host.netns, FRONT), MTU);
        let index = link(host, FRONT).index;
        netlink(host).add_address(&front_address(number, ipv6, index)).expect("an address");
    }
}

#[test]
fn vip_follows_carrier_address_and_mac() {
    for ipv6 in [false, true] {
        let lan = Lan::start(ipv6, FRONT);
        let (holder, standby) = lan.roles();
        let mut switch = lan.world.router.netlink().expect("netlink");
        let [holder_port, standby_port] =
            [holder, standby].map(|id| switch.link(&format!("front{id}")).expect("a port").index);

        // Negative control: the standby's cable does not matter.
        let before = lan.cached();
        switch.set_down(standby_port).expect("no carrier");
        sleep(Duration::from_millis(500));
        assert_eq!(lan.cached(), before);
        switch.set_up(standby_port).expect("a carrier");

        switch.set_down(holder_port).expect("no carrier");
        lan.until_client_sends_to(standby);
        lan.until_served(3);
        until("the holder has given up the VIP, which a timeout of hellos would not make it do", || {
            lan.ask(holder, "/v1/services")["services"][0]["answered_by"] == standby
        });
        switch.set_up(holder_port).expect("a carrier");
        lan.until_client_sends_to(holder);

        let mut host = netlink(lan.host(holder));
        let index = link(lan.host(holder), FRONT).index;
        host.delete_address(&front_address(holder, ipv6, index)).expect("no address");
        lan.until_client_sends_to(standby);
        host.add_address(&front_address(holder, ipv6, index)).expect("an address");
        lan.until_client_sends_to(holder);

        host.set_mac(index, Mac([2, 0, 0, 0, 0x77, 1])).expect("a MAC address");
        lan.until_client_sends_to(holder);
        lan.until_served(3);
    }
}

#[test]
fn vip_leaves_a_member_that_is_not_heard() {
    port_leaves_the_lan(false);
}

#[test]
fn ipv6_vip_leaves_a_member_that_is_not_heard() {
    port_leaves_the_lan(true);
}

fn port_leaves_the_lan(ipv6: bool) {
    let lan = Lan::start(ipv6, FRONT);
    let (holder, standby) = lan.roles();
    let mut switch = lan.world.router.netlink().expect("netlink");
    let bridge = switch.link("front").expect("a bridge").index;
    // The first round is the negative control: without the standby's port, the client stays with the holder.
    for (cut, other) in [(standby, holder), (holder, standby)] {
        let port = switch.link(&format!("front{cut}")).expect("a port").index;
        switch.set_master(port, None).expect("a port outside the LAN");
        until("the other member warns", || lan.warns(other, &format!("member {cut} on {FRONT}")));
        lan.until_client_sends_to(other);
        lan.until_served(3);
        switch.set_master(port, Some(bridge)).expect("a port in the LAN");
        until("the warning ends", || !lan.warns(other, FRONT));
        assert_eq!(lan.roles(), (holder, standby));
    }
}

#[test]
fn every_claim_in_the_same_vlan_is_reported_and_defended() {
    let lan = Lan::start(false, INTERFACE);
    let (holder, _) = lan.roles();
    let backend = &lan.world.backends[0];
    let mac = link(backend, INTERFACE).mac.expect("a MAC address").to_string();
    // Negative control. It also outlasts the first announcements, which would serve as a defence.
    for _ in 0..9 {
        lan.claim(Some(7));
        sleep(Duration::from_secs(1));
    }
    assert!(!lan.warns(holder, &mac), "a claim in another VLAN");
    let start = Instant::now();
    for _ in 0..3 {
        lan.claim(None);
        sleep(Duration::from_millis(50));
        lan.until_client_sends_to(holder);
    }
    assert!(start.elapsed() < Duration::from_secs(20), "the periodic refresh is no defence");
    until("the host is named", || lan.warns(holder, &format!("{mac} claims")));
}

#[test]
fn backend_that_asks_from_the_vip_is_named() {
    let lan = Lan::start(false, INTERFACE);
    let backend = &lan.world.backends[0];
    assert!(!lan.warns(1, "arp_announce"), "the backend is set up correctly");
    backend.netns.sysctl(&[("net/ipv4/conf/all/arp_announce", "0")]).expect("a setting");
    netlink(backend).delete_neighbour(link(backend, INTERFACE).index, lan.host(3).v4).expect("an entry");
    lan.is_served(3);
    until("both members name the backend", || {
        [1, 2]
            .iter()
            .all(|id| lan.warns(*id, "arp_announce = 2") && lan.warns(*id, &format!("host {} ", backend.v4)))
    });
}

#[test]
fn probe_finds_a_host_with_an_ipv6_vip() {
    let mut lan = Lan::start(true, INTERFACE);
    let (holder, standby) = lan.roles();
    let NetworkLink { index, mac: Some(mac), .. } = link(lan.host(3), INTERFACE) else {
        panic!("no MAC address")
    };
    let claim = format!("{mac} claims");
    assert!(!lan.warns(holder, &claim));
    netlink(lan.host(3))
        .add_address(&Address { index, address: lan.file.service, prefix: 128 })
        .expect("an address");
    // A new holder probes after five seconds, long before the periodic probe.
    lan.kill(holder);
    until("the host is named", || lan.warns(standby, &claim));
}

#[test]
fn one_side_of_a_split_brain_has_the_vip_and_the_survivor_takes_the_client_back() {
    for ipv6 in [false, true] {
        let mut lan = Lan::start(ipv6, FRONT);
        lan.roles();
        assert!(!lan.warns(1, "partitioned") && !lan.warns(2, "partitioned"));
        for (from, to) in [(1, 2), (2, 1)] {
            let route = Route { kind: RouteKind::Blackhole, ..Route::new(lan.host(to).v4, 32, Vec::new()) };
            netlink(lan.host(from)).add_route(&route).expect("a route");
        }
        until("both members warn", || lan.warns(1, "partitioned") && lan.warns(2, "partitioned"));
        assert_eq!(lan.roles(), (1, 2));
        lan.kill(1);
        let killed = Instant::now();
        lan.until_client_sends_to(2);
        assert!(killed.elapsed() < Duration::from_secs(15), "the periodic refresh is no defence");
    }
}

#[test]
fn holder_uses_its_own_vip() {
    holder_is_a_client(false);
    holder_is_a_client(true);
}

fn holder_is_a_client(ipv6: bool) {
    let mut lan = Lan::start(ipv6, INTERFACE);
    let (holder, standby) = lan.roles();
    let has_route = |lan: &Lan, id| {
        let routes = netlink(lan.host(id)).routes(Family::of(lan.file.service)).expect("routes");
        routes.iter().any(|route| route.destination == lan.file.service)
    };
    until("the holder relies on the standby", || !has_route(&lan, holder));
    lan.until_served(holder);
    lan.until_served(standby);

    lan.kill(holder);
    lan.until_served(standby);
    assert!(has_route(&lan, standby));

    // Negative control: without a member, the host is not served, and nothing is left in its kernel.
    lan.kill(standby);
    until("the route is gone", || !has_route(&lan, standby));
    assert!(!lan.is_served(standby));
}
