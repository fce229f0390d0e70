//! Peers that are unusual: old, on the same host, link-local, or with a large table.

use std::fmt::Write as _;
use std::process::Command;

use phalanx_integration::bgp_router::{BgpRouter, Neighbour};
use phalanx_integration::{ip, stdout_of, until};

use super::{GATEWAY, VIP, learned, peering, service_at, site, until_problem, until_withdrawn};

#[test]
fn router_without_four_byte_numbers_gets_a_path_that_it_can_read() {
    let mut site = site(1);
    let neighbour = Neighbour { bird_lines: "enable as4 off;".to_owned(), ..Neighbour::new(site.host(1).v4) };
    let router = BgpRouter::bird(&site.world.router, &[neighbour], "");
    site.spawn_all(&format!("{}{GATEWAY}prepend = 1\n", site.web()));
    assert_eq!(learned(&router, VIP).path, "65001 65001");
}

#[test]
fn daemon_on_the_same_host_is_a_peer_whose_changes_reset_no_other() {
    let mut site = site(1);
    let router = BgpRouter::bird(&site.world.router, &[Neighbour::new(site.host(1).v4)], "");
    site.spawn_all(&(site.web() + GATEWAY));
    learned(&router, VIP);
    let listeners = stdout_of(&site.host(1).netns, Command::new("ss").arg("-Hltn"));
    assert!(listeners.contains(":7980") && !listeners.contains(":179 "), "{listeners}");

    let neighbour = Neighbour { multihop: true, ..Neighbour::new([127, 0, 0, 2].into()) };
    let local = BgpRouter::bird(&site.host(1).netns, &[neighbour], "");
    let loopback = "[[bgp.peer]]\naddress = \"127.0.0.1\"\nasn = 65000\nsource = \"127.0.0.2\"\n";
    site.reload(1, &(site.web() + GATEWAY + loopback));
    assert_eq!(learned(&local, VIP).next_hop, "10.0.1.11");
    site.reload(1, &(site.web() + GATEWAY));
    until_withdrawn(&local, VIP);
    assert!(local.ask("show protocols member1").contains("Received: Administrative shutdown"));
    assert_eq!(site.log(1).matches("BGP peering established").count(), 2);

    site.reload(1, &site.web());
    until_withdrawn(&router, VIP);
    site.reload(1, &(site.web() + GATEWAY));
    learned(&router, VIP);
}

#[test]
fn ipv6_vip_needs_an_ipv6_peer_which_may_be_a_link_local_gateway() {
    let (mut site, vip6) = (site(1), "2001:db8::1".parse().expect("an address"));
    for command in [
        "address flush dev eth0 scope link",
        "address add fe80::11/64 dev eth0",
        "route replace default via fe80::1 dev eth0",
    ] {
        ip(&site.host(1).netns, &format!("-6 {command}"));
    }
    ip(&site.world.router, "address add fe80::1/64 dev lan");
    let bird_lines = "interface \"lan\"; source address fe80::1;".to_owned();
    let link_local =
        Neighbour { bird_lines, bfd: true, ..Neighbour::new("fe80::11".parse().expect("an address")) };
    let router = BgpRouter::bird(&site.world.router, &[Neighbour::new(site.host(1).v4), link_local], "");
    let first = site.web() + &service_at(vip6, "") + GATEWAY;
    site.spawn_all(&first);
    until_problem(&site, "vip_not_advertised", "carries IPv6");
    site.reload(1, &(first + "[[bgp.peer]]\naddress = \"gateway6\"\nasn = 65000\nbfd = true\n"));
    assert_eq!(learned(&router, vip6).next_hop, "fe80::11");
    until("BFD is up", || site.metric(1, "phalanx_bfd_up", "gateway6") > 0.0);
}

#[test]
fn large_table_is_read_and_discarded() {
    const ROUTES: u32 = 200_000;
    let mut site = site(1);
    let mut table = "protocol static internet { disabled; ipv4;\n".to_owned();
    for number in 0..ROUTES {
        let _ =
            writeln!(table, "route {}/32 blackhole;", std::net::Ipv4Addr::from_bits(0x6440_0000 + number));
    }
    let router = BgpRouter::bird(&site.world.router, &[Neighbour::new(site.host(1).v4)], &(table + "}"));
    site.spawn_all(&(site.web() + GATEWAY));
    learned(&router, VIP);
    let anonymous_kib = || -> u32 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", site.pid(1).expect("a process")))
            .expect("status");
        status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB")?.parse().ok())
            .expect("a size")
    };
    let before = anonymous_kib();
    router.ask("enable internet");
    until("the member has read the table", || {
        let socket = stdout_of(&site.host(1).netns, Command::new("ss").args(["-Htni", "dport", "179"]));
        let received = socket
            .split_whitespace()
            .find_map(|word| word.strip_prefix("bytes_received:")?.parse::<u32>().ok());
        received > Some(5 * ROUTES) && socket.split_whitespace().nth(1) == Some("0")
    });
    // The table has five bytes for each route.
    assert!(anonymous_kib() < before + ROUTES * 4 / 1024, "from {before} to {} KiB", anonymous_kib());
    assert_eq!(peering(&site, 1)["drops"], 0);
}

/// `failures` measures how long this takes. This test limits no time, so it passes on a busy machine too.
#[test]
fn bfd_ends_the_session_of_a_paused_member_before_the_hold_time() {
    let mut site = site(1);
    let neighbour = Neighbour { bfd: true, ..Neighbour::new(site.host(1).v4) };
    let router = BgpRouter::bird(&site.world.router, &[neighbour], "");
    site.spawn_all(&format!("{}{GATEWAY}bfd = true\nhold_time = \"3m\"\n", site.web()));
    learned(&router, VIP);
    until("BFD is up", || peering(&site, 1)["bfd"] == true);
    site.member_mut(1).pause().expect("SIGSTOP");
    until_withdrawn(&router, VIP);
    site.member_mut(1).resume().expect("SIGCONT");
    learned(&router, VIP);
}
