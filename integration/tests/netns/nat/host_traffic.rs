//! What the old director's host did besides balancing: source NAT, its own programs, and routing for monitors.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use phalanx_integration::ip;
use phalanx_integration::network::{FAMILIES, Family};
use phalanx_integration::{SOON, nft, until};
use phalanx_lab::netns::Netns;

use super::echo::{Connection, pattern, start_server};
use super::translation::{receive, udp_socket};
use super::{MEMBERS, NatSite, other, service, web, web_backends, web_services};

/// Enough for hundreds of full segments.
const BULK: usize = 300_000;
/// A datagram of several fragments.
const FRAGMENTED: usize = 4000;
/// The time after which a connection that must fail has failed.
const REFUSAL: Duration = Duration::from_millis(500);

/// Starts a site whose members answer ARP and NDP for the VIPs.
fn on_a_lan() -> NatSite {
    let mut site = NatSite::new();
    site.start("answer_arp = true", &web_services(0..3));
    until("the members share the VIPs with their hosts", || MEMBERS.iter().all(|id| rules(&site, *id) == 4));
    site
}

/// The number of a member's blackhole rules.
fn rules(site: &NatSite, id: u32) -> usize {
    let list = |flag| ip(&site.network.members[id as usize - 1], &format!("{flag} rule show priority 1081"));
    ["-4", "-6"].map(list).concat().lines().count()
}

fn add_rule_to_members(site: &NatSite, chain: &str, rule: &str) {
    let script = format!(
        "add table inet t; add chain inet t c {{ type {chain} priority 100; }}; add rule inet t c {rule}"
    );
    for member in &site.network.members {
        nft(member, &script);
    }
}

/// Returns the address from which a backend's own connection reaches the client's host.
fn outside_address(site: &NatSite, family: Family) -> IpAddr {
    let server = udp_socket(&site.network.client, family.client(), 0);
    let backend = udp_socket(&site.network.near, family.near(), 0);
    backend.send_to(b"request", server.local_addr().unwrap()).unwrap();
    let (_, from) = receive(&server).unwrap();
    for length in [100, FRAGMENTED] {
        server.send_to(&pattern(length), from).unwrap();
        assert_eq!(receive(&backend).map(|(bytes, _)| bytes.len()), Ok(length), "{family:?}");
    }
    from.ip()
}

const fn nft_family(family: Family) -> &'static str {
    if matches!(family, Family::V4) { "ip" } else { "ip6" }
}

#[test]
fn replies_are_not_masqueraded() {
    let site = on_a_lan();
    add_rule_to_members(&site, "nat hook postrouting", "oifname eth0 masquerade");
    for family in FAMILIES {
        let holder = site.holder(family);
        for backend in web_backends(family) {
            Connection::open_to(&site.network.client, web(family), backend)
                .assert_echoes(BULK, "masquerading");
        }
        assert_eq!(outside_address(&site, family), family.member(holder), "the rule is in force");
    }
}

#[test]
fn members_are_clients() {
    let mut site = on_a_lan();
    let connect = |host: &Netns| {
        for family in FAMILIES {
            for backend in web_backends(family) {
                Connection::open_to(host, web(family), backend).assert_echoes(BULK, "through the VIP");
                Connection::open(host, backend).assert_echoes(100, "as a health check");
            }
        }
    };
    FAMILIES.into_iter().for_each(|family| _ = site.holder(family));
    site.network.members.iter().for_each(|host| connect(host));

    site.kill(2);
    let host = &site.network.members[0];
    until("the last member routes the VIPs to itself", || {
        FAMILIES.iter().all(|family| ip(host, &format!("route get {}", family.vip())).contains("phx-vip"))
    });
    connect(host);
}

#[test]
fn backends_go_out_with_the_vip() {
    let site = on_a_lan();
    for family in FAMILIES {
        site.holder(family);
        let name = nft_family(family);
        let vip = family.vip();
        add_rule_to_members(
            &site,
            "nat hook postrouting",
            &format!("{name} saddr {} oifname eth0 snat {name} to {vip}", family.subnet(2)),
        );
        assert_eq!(outside_address(&site, family), vip);
        let address = SocketAddr::new(family.client(), 8080);
        let _server = start_server(&site.network.client, address);
        let connection = Connection::open_translated(&site.network.near, address, vip);
        connection.assert_echoes(BULK, "a backend's own connection");
        Connection::open(&site.network.client, web(family)).assert_echoes(BULK, "the service");
    }
}

#[test]
fn direct_clients_reach_the_backends_own_ports() {
    let mut site = NatSite::new();
    // Two services of one VIP, of which only the first lists the client's subnet.
    let services = FAMILIES.map(|family| {
        let [listed, unlisted, _] = web_backends(family);
        service(family, 80, &format!("direct_clients = [\"{}\"]", family.subnet(0)), &[listed])
            + &service(family, 81, "", &[unlisted])
    });
    site.start("", &services.concat());
    for family in FAMILIES {
        let client = &site.network.client;
        let [listed, unlisted, _] = web_backends(family);
        site.split_directions(family);
        // With XDP this caches a route from the VIP to the client, which the first service must not use.
        let through_vip = Connection::open(client, (family.vip(), 81).into());
        let direct = Connection::open(client, listed);
        for _ in 0..3 {
            through_vip.assert_echoes(100, "the other service");
            direct.assert_echoes(BULK, "a direct connection");
        }
        assert!(client.connect(unlisted, REFUSAL).is_err(), "the other service translates its replies");
        Connection::open(&site.network.router, web(family)).assert_echoes(100, "another client");
    }
}

#[test]
fn programs_keep_the_other_ports_of_a_vip() {
    let mut site = on_a_lan();
    for family in FAMILIES {
        let holder = site.holder(family);
        let client = &site.network.client;
        let host = &site.network.members[holder as usize - 1];
        let program = SocketAddr::new(family.vip(), 22);
        // Without the rules, the members would pass this datagram back and forth until its TTL expires.
        add_rule_to_members(
            &site,
            "filter hook forward",
            &format!("{} daddr {} counter", nft_family(family), family.vip()),
        );
        udp_socket(client, family.client(), 0).send_to(b"stray", program).unwrap();
        assert!(client.connect(program, REFUSAL).is_err());
        let counters = nft(host, "list ruleset");
        assert!(counters.contains(&format!("{} counter packets 0 ", family.vip())), "{counters}");

        host.sysctl(&[("net/ipv4/conf/all/arp_ignore", "1")]).unwrap();
        ip(host, &format!("address add {} dev lo", family.vip()));
        let _server = start_server(host, program);
        Connection::open(client, program).assert_echoes(BULK, "a program on the member");
        // The kernel would reset this connection if it saw its packets too.
        Connection::open(client, web(family)).assert_echoes(BULK, "the service");
        let other_host = &site.network.members[other(holder) as usize - 1];
        assert!(other_host.connect(program, SOON).is_ok());
    }

    ip(&site.network.members[0], "rule delete priority 1081");
    until("a deleted rule is restored", || rules(&site, 1) == 4);
    site.reload(1, "answer_arp = true", "");
    until("the rules go with the services", || rules(&site, 1) == 0);
    site.kill(2);
    assert_eq!(rules(&site, 2), 4);
    site.configure(2, "", "");
    site.spawn(2);
    until("a new daemon removes the rules of a killed one", || rules(&site, 2) == 0);
}
