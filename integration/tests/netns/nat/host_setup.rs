//! A dry start beside another load balancer, and the warnings about hosts that are not set up for NAT.

use std::net::SocketAddr;
use std::time::Duration;

use phalanx_integration::ip;
use phalanx_integration::network::{FAMILIES, Family};
use phalanx_integration::until;

use super::echo::Connection;
use super::{MEMBERS, NatSite, service, web, web_services};

const ON: &str = "answer_arp = true\nroute_table = 100";

#[test]
fn nothing_is_advertised_until_a_reload_switches_it_on() {
    let mut site = NatSite::new();
    let services = web_services(0..3);
    let off = format!("{ON}\nadvertise = false");
    site.start(&off, &services);
    site.until_healthy(6);
    let exported = |id: u32| {
        let routes = |flag| {
            ip(&site.network.members[id as usize - 1], &format!("{flag} route show table all proto 80"))
        };
        let routes = ["-4", "-6"].map(routes).concat();
        routes.lines().map(|line| line.split(' ').next().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let assert_silent = || {
        for family in FAMILIES {
            let network = &site.network;
            for (netns, address) in [(&network.router, family.vip()), (&network.near, family.gateway())] {
                ip(netns, &format!("neighbour flush {address}"));
                assert!(netns.connect((address, 80).into(), Duration::from_millis(300)).is_err());
                let entry = ip(netns, &format!("neighbour show {address}"));
                assert!(!entry.is_empty() && !entry.contains("lladdr"), "{entry}");
            }
        }
        assert_eq!(MEMBERS.map(exported), [[""; 0]; 2]);
    };
    assert_silent();
    assert!(site.ask(1, "/v1/services").to_string().contains("member.advertise is false"));

    site.reload(1, ON, &services);
    for family in FAMILIES {
        Connection::open(&site.network.client, web(family)).assert_echoes(100, "after the switch");
        assert_eq!(site.network.gateway_member(family), Some(1));
    }
    until("the VIPs are exported, and no gateway", || {
        exported(1) == FAMILIES.map(|family| family.vip().to_string())
    });
    assert!(site.is_indispensable(1));

    site.reload(1, &off, &services);
    until("the VIPs are withdrawn", || exported(1).is_empty());
    assert_silent();
}

#[test]
fn operator_is_told_what_nat_lacks() {
    let mut site = NatSite::new();
    site.start("", "");
    let family = Family::V4;
    let host = &site.network.members[0];
    let warns = |words: &str| site.ask(1, "/v1/status")["warnings"].to_string().contains(words);
    host.sysctl(&[("net/ipv4/conf/eth1/forwarding", "0")]).unwrap();
    let backends = [family.near(), family.address(2, 11)].map(|address| SocketAddr::new(address, 8080));
    site.reload(1, "", &service(family, 80, "", &backends));
    let forwarding = "set net.ipv4.conf.eth1.forwarding = 1";
    let own = "a server on a member's own host";
    until("the member warns", || warns(forwarding) && warns(own));

    until("the member holds the gateway", || site.elected(1, family) == Some(1));
    let refused = site.phalanx(1, &["leave"]);
    let message = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && message.contains("can advertise gateway 10.0.2.1"), "{refused:?}");

    host.sysctl(&[("net/ipv4/conf/eth1/forwarding", "1")]).unwrap();
    site.reload(1, "", &service(family, 80, "", &backends[..1]));
    until("the warnings end", || !warns(forwarding) && !warns(own) && site.elected(1, family).is_some());
}
