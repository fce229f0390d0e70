//! All forwarders on NICs, bonds, VLANs and bridges. `docs/set-up/hosts.md` lists what is tested here.
//!
//! Starting a member is slow under emulation. So one member runs throughout, and its interface is recreated as each kind in turn.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::process::Command;

use phalanx_integration::nft;
use phalanx_linux::{Mac, Netlink, has_lro};

use crate::network_fixture::{
    Daemon, GuestSite, Host, MEMBER, MTU, NEIGHBOUR4, NEIGHBOUR6, VIP4, VIP6, cable, unchecked_service,
    within,
};

/// The member's interface, whatever its kind.
const UPLINK: &str = "up0";

/// The numbers of the first card of each pair that `integration/guest/test` gives the guest.
const VIRTIO: u8 = 0;
const E1000: u8 = 2;
const VMXNET3: u8 = 4;

#[test]
fn rawsock_forwards_on_every_kind_of_interface() {
    every_kind("rawsock");
}

#[test]
fn tc_forwards_on_every_kind_of_interface() {
    every_kind("tc");
}

#[test]
fn xdp_forwards_on_every_kind_of_interface() {
    let (site, member) = every_kind("xdp");

    println!("balance-alb with more MAC addresses than the program holds");
    bond(&site, UPLINK, "balance-alb", 9);
    connect(&site);
    within(30, "the member names the limit", || {
        member
            .get("/healthz")
            .is_some_and(|(status, body)| status == 503 && body.contains("have 9 MAC addresses"))
    });
    site.member.ip("link del port8");
    expect_every_port_to_forward(&site, &member, 8);
}

#[test]
fn rawsock_turns_lro_off_on_the_nics_below_its_interface() {
    turns_lro_off("rawsock");
}

#[test]
fn tc_turns_lro_off_on_the_nics_below_its_interface() {
    turns_lro_off("tc");
}

#[test]
fn rawsock_gets_the_replies_of_its_own_server() {
    gets_own_replies("rawsock");
}

#[test]
fn tc_gets_the_replies_of_its_own_server() {
    gets_own_replies("tc");
}

#[test]
fn xdp_gets_the_replies_of_its_own_server() {
    gets_own_replies("xdp");
}

#[test]
fn firewall_admits_clients_by_every_port_of_an_alb_bond() {
    let site = GuestSite::new();
    bond(&site, UPLINK, "balance-alb", 2);
    connect(&site);
    let set_verdict = |verdict: &str| {
        let chain = format!("type filter hook input priority 0; tcp dport 80 {verdict}");
        nft(&site.member.netns, &format!("flush ruleset; table inet wall {{ chain input {{ {chain}; }}; }}"));
    };
    set_verdict("accept");
    let member = site.start(&site.member, &config(&site, "rawsock"));
    expect_every_port_to_forward(&site, &member, 2);
    set_verdict("reject");
    assert!(site.client.upload(VIP4, 1, 1).is_err(), "negative control");
}

/// A lone member holds all source addresses, so only the egress filter brings it its own server's replies. The strict
/// reverse path filter blocks a route to the hairpin.
fn gets_own_replies(forwarder: &str) {
    const FAMILIES: [[&str; 3]; 2] =
        [["10.9.1.100", "10.9.1.224/29", "10.9.1.11"], ["fd09:1::100", "fd09:1::e0/125", "fd09:1::11"]];
    let site = GuestSite::new();
    site.member.sysctl(&[("net/ipv4/conf/all/rp_filter", "1")]);
    let _server = site.member.serve();
    let services = FAMILIES.map(|[vip, source, own]| {
        unchecked_service(vip, &[own]).replace("\"l2\"", &format!("\"snat\"\nsource = \"{source}\""))
    });
    let expect_replies = |kind: &str| {
        println!("{kind}");
        for [vip, ..] in FAMILIES {
            within(60, &format!("a connection to {vip}"), || site.client.upload(vip, 1, 1).is_ok());
            site.client.upload(vip, 100_000, 20).unwrap_or_else(|error| panic!("upload to {vip}: {error}"));
        }
        within(10, "the host maps each source address and VIP to itself", || {
            let entries = site.member.ip(&format!("neighbour show dev {UPLINK}"));
            entries.matches(&mac(&site.member, UPLINK).to_string()).count() == 18
        });
        disconnect(&site);
    };

    bond(&site, UPLINK, "active-backup", 2);
    connect(&site);
    let config =
        site.config(&format!("{MEMBER}\nanswer_arp = true"), forwarder, &[UPLINK], &services.concat());
    let _member = site.start(&site.member, &config);
    expect_replies("active-backup");

    bond(&site, UPLINK, "balance-alb", 2);
    connect(&site);
    expect_replies("balance-alb");

    vlan(&site);
    connect(&site);
    expect_replies("VLAN");

    bridge(&site);
    connect(&site);
    expect_replies("bridge");
}

fn turns_lro_off(forwarder: &str) {
    let site = GuestSite::new();
    let _cards = Cards::take(&site, &site.member, VMXNET3, "nic");
    let create_uplink = || {
        site.member.ip("link add bond0 type bond mode active-backup\nlink set nic master bond0");
        let output = site.member.output(Command::new("ethtool").args(["-K", "nic", "lro", "on"]), "");
        assert!(output.status.success(), "{output:?}");
        assert!(site.member.netns.enter(|| has_lro("nic")).expect("enter the namespace"));
        site.member.ip(&format!("link set bond0 name {UPLINK}"));
        connect(&site);
    };
    let expect_lro_off = |member: &Daemon, times: usize| {
        expect_forwarding(&site, member);
        assert!(!site.member.netns.enter(|| has_lro("nic")).expect("enter the namespace"));
        assert_eq!(member.log().matches("(LRO) turned off").count(), times, "{}", member.log());
    };

    create_uplink();
    let member = site.start(&site.member, &config(&site, forwarder));
    expect_lro_off(&member, 1);

    disconnect(&site);
    create_uplink();
    expect_lro_off(&member, 2);
}

/// Takes a member through all kinds, and leaves it without an interface.
fn every_kind(forwarder: &str) -> (GuestSite, Daemon) {
    let site = GuestSite::new();
    println!("active-backup");
    bond(&site, UPLINK, "active-backup", 2);
    connect(&site);
    let member = site.start(&site.member, &config(&site, forwarder));
    expect_failover(&site, &member);
    disconnect(&site);

    for mode in ["active-backup fail_over_mac active", "balance-tlb"] {
        println!("{mode}");
        bond(&site, UPLINK, mode, 2);
        connect(&site);
        expect_failover(&site, &member);
        disconnect(&site);
    }

    println!("802.3ad");
    bond(&site, UPLINK, "802.3ad lacp_rate fast", 2);
    site.router.ip(&format!(
        "link add trunk mtu {MTU} type bond mode 802.3ad lacp_rate fast miimon 100\nlink set peer0 down\nlink set peer1 down\n\
         link set peer0 master trunk\nlink set peer1 master trunk\nlink set trunk master br0 up"
    ));
    connect(&site);
    expect_failover(&site, &member);
    disconnect(&site);

    balance_alb(&site, &member);

    println!("VLAN");
    vlan(&site);
    connect(&site);
    expect_forwarding(&site, &member);
    disconnect(&site);

    println!("bridge");
    bridge(&site);
    connect(&site);
    expect_forwarding(&site, &member);
    disconnect(&site);

    for (model, number) in [("virtio-net", VIRTIO), ("e1000", E1000)] {
        println!("{model}");
        let _cards = Cards::take(&site, &site.member, number, UPLINK);
        connect(&site);
        expect_forwarding(&site, &member);
    }
    (site, member)
}

/// Such a bond gives each neighbour the MAC address of one of its ports, so every port's address must work.
fn balance_alb(site: &GuestSite, member: &Daemon) {
    println!("balance-alb");
    bond(site, UPLINK, "balance-alb", 2);
    connect(site);
    expect_every_port_to_forward(site, member, 2);
    site.plug(&site.member, "port2", "peer2");
    site.member.ip(&format!("link set port2 master {UPLINK}"));
    expect_every_port_to_forward(site, member, 3);
    // The control: the router floods frames for a former port's address, and the member ignores them.
    let former = mac(&site.member, "port2");
    site.member.ip("link del port2");
    pin_neighbour(site, former);
    within(10, "frames for a former port are ignored", || site.client.upload(VIP4, 1, 1).is_err());
    disconnect(site);

    println!("bridge on balance-alb");
    bond(site, "bond0", "balance-alb", 2);
    site.member.ip(&format!("link add {UPLINK} type bridge\nlink set bond0 master {UPLINK} up"));
    connect(site);
    expect_every_port_to_forward(site, member, 2);
    disconnect(site);

    println!("VLAN on balance-alb");
    bond(site, "bond0", "balance-alb", 2);
    site.member.ip(&format!("link set bond0 up\nlink add {UPLINK} link bond0 type vlan id 5"));
    site.router.ip(
        "link add trunk up type bridge mcast_snooping 0\nlink set peer0 master trunk\nlink set peer1 master trunk\n\
         link add tagged link trunk type vlan id 5\nlink set tagged master br0 up",
    );
    connect(site);
    expect_every_port_to_forward(site, member, 2);
    disconnect(site);
}

fn config(site: &GuestSite, forwarder: &str) -> String {
    let services = unchecked_service(VIP4, &[NEIGHBOUR4]) + &unchecked_service(VIP6, &[NEIGHBOUR6]);
    site.config(MEMBER, forwarder, &[UPLINK], &services)
}

/// Creates a bond on the member, of `port0`, `port1` and so on. They are cabled to `peer0`, `peer1` and so on of the router's bridge.
fn bond(site: &GuestSite, name: &str, mode: &str, ports: u8) {
    let mut commands = format!("link add {name} mtu {MTU} type bond miimon 100 mode {mode}");
    for port in 0..ports {
        site.plug(&site.member, &format!("port{port}"), &format!("peer{port}"));
        commands += &format!("\nlink set port{port} master {name}");
    }
    site.member.ip(&commands);
}

/// Creates the uplink as a VLAN.
fn vlan(site: &GuestSite) {
    cable((&site.member, "port0"), (&site.router, "trunk"), MTU);
    site.member.ip(&format!("link set port0 up\nlink add {UPLINK} link port0 type vlan id 5"));
    site.router
        .ip("link set trunk up\nlink add tagged link trunk type vlan id 5\nlink set tagged master br0 up");
}

/// Creates the uplink as a bridge with one port.
fn bridge(site: &GuestSite) {
    site.plug(&site.member, "port0", "peer0");
    site.member.ip(&format!("link add {UPLINK} type bridge\nlink set port0 master {UPLINK} up"));
}

/// Gives the uplink the member's addresses, and makes the router forget the previous one.
fn connect(site: &GuestSite) {
    site.member.address(UPLINK, 1, 11);
    site.router.ip("neighbour flush dev br0 nud all");
}

/// Deletes the uplink and all that was created for it.
fn disconnect(site: &GuestSite) {
    let ports = (0..9).map(|port| format!("port{port}"));
    let names: Vec<String> =
        [UPLINK, "bond0", "tagged", "trunk"].map(str::to_owned).into_iter().chain(ports).collect();
    for host in [&site.member, &site.router] {
        let mut netlink = host.netlink();
        for name in &names {
            if let Ok(link) = netlink.link(name) {
                netlink.delete_link(link.index).expect("delete a link");
            }
        }
    }
}

fn expect_forwarding(site: &GuestSite, member: &Daemon) {
    for vip in [VIP4, VIP6] {
        // Links take a moment to come up, and neighbours to be resolved.
        within(60, &format!("a connection to {vip}"), || site.client.upload(vip, 1, 1).is_ok());
        site.client.upload(vip, 100_000, 20).unwrap_or_else(|error| panic!("upload to {vip}: {error}"));
    }
    within(30, "the member is ready", || member.is_ready());
}

/// Expects forwarding with both ports of a bond, and again after the first has lost its carrier.
fn expect_failover(site: &GuestSite, member: &Daemon) {
    expect_forwarding(site, member);
    site.router.ip("link set peer0 down");
    expect_forwarding(site, member);
}

fn expect_every_port_to_forward(site: &GuestSite, member: &Daemon, ports: u8) {
    expect_forwarding(site, member);
    for port in (0..ports).map(|port| format!("port{port}")) {
        pin_neighbour(site, mac(&site.member, &port));
        within(10, &format!("an upload by the address of {port}"), || {
            site.client.upload(VIP4, 10_000, 2).is_ok()
        });
    }
}

/// Makes the router send the member's IPv4 traffic to this MAC address.
fn pin_neighbour(site: &GuestSite, mac: Mac) {
    site.router.ip(&format!("neighbour replace 10.9.1.11 lladdr {mac} dev br0"));
}

fn mac(host: &Host, device: &str) -> Mac {
    host.netlink().link(device).expect("look the device up").mac.expect("a MAC address")
}

/// Two emulated NICs that are cabled to each other: one in the member, and one in the router's bridge. They go back when it is dropped.
pub(crate) struct Cards<'a>([(&'a Host, u32, String); 2]);

impl<'a> Cards<'a> {
    /// Takes `card<number>` and the next. The member's is called `name`, and stays down.
    pub(crate) fn take(site: &'a GuestSite, member: &'a Host, number: u8, name: &str) -> Self {
        let mut guest = Netlink::open().expect("open netlink");
        let cards = [(member, number), (&site.router, number + 1)].map(|(host, number)| {
            let card = format!("card{number}");
            let index = guest.link(&card).expect("the guest has the card").index;
            guest.set_mtu(index, MTU).expect("set the MTU");
            guest.set_netns(index, host.netns.as_fd()).expect("move the card");
            (host, host.index(&card), card)
        });
        member.netlink().set_name(cards[0].1, name).expect("rename the card");
        site.router.ip(&format!("link set {} master br0 up", cards[1].2));
        Self(cards)
    }
}

impl Drop for Cards<'_> {
    fn drop(&mut self) {
        let Ok(guest) = File::open("/proc/thread-self/ns/net") else { return };
        for (host, index, card) in &self.0 {
            // If a step fails, the next test that needs the card reports it.
            let mut netlink = host.netlink();
            let _ = netlink.set_master(*index, None);
            let _ = netlink.set_down(*index);
            let _ = netlink.set_name(*index, card);
            let _ = netlink.set_netns(*index, guest.as_fd());
        }
    }
}
