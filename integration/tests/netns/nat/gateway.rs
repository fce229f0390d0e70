//! The gateway leaves a member that cannot reach the clients. The members talk on the backends' LAN, so gossip goes on.

use phalanx_integration::ip;
use phalanx_integration::network::FAMILIES;
use phalanx_integration::until;

use super::echo::Connection;
use super::{NatSite, other, web, web_backends, web_services};

#[test]
fn gateway_follows_its_vip_on_a_lan() {
    gateway_leaves_a_member_without_clients(true);
}

#[test]
fn gateway_of_a_routed_vip_needs_the_uplink() {
    gateway_leaves_a_member_without_clients(false);
}

fn gateway_leaves_a_member_without_clients(answer_arp: bool) {
    let mut site = NatSite::new();
    site.cluster_subnet = 2;
    site.start(&format!("answer_arp = {answer_arp}"), &web_services(0..3));
    let network = &site.network;
    // The second fault leaves the carrier on.
    for (fault, repair, words) in
        [("down", "up", "eth0 is down"), ("nomaster", "master subnet1", "does not answer on eth0")]
    {
        for family in FAMILIES {
            let holder = if answer_arp { site.holder(family) } else { site.split_directions(family) };
            // The near backend then has a neighbour entry for the gateway.
            let connection = Connection::open_to(&network.client, web(family), web_backends(family)[0]);
            let port = |change| ip(&network.switch, &format!("link set port1-{} {change}", 10 + holder));
            port(fault);
            until(&format!("{family:?}, {fault}: the gateway moves"), || {
                network.gateway_member(family) == Some(other(holder))
                    && site.ask(holder, "/v1/services").to_string().contains(words)
            });
            connection.assert_echoes(100, "the gateway has moved");
            Connection::open(&network.client, web(family)).assert_echoes(100, "the gateway has moved");
            until("the last gateway is not safe to lose", || site.is_indispensable(other(holder)));
            port(repair);
            site.until_settled();
            until("the gateway returns", || site.elected(1, family) == Some(holder));
        }
    }
}

#[test]
fn gateway_leaves_a_member_that_has_lost_its_default_route() {
    let mut site = NatSite::new();
    site.start("answer_arp = true", &web_services(0..3));
    for family in FAMILIES {
        let holder = site.holder(family);
        let connection = Connection::open_to(&site.network.client, web(family), web_backends(family)[0]);
        let route = |verb| {
            ip(
                &site.network.members[holder as usize - 1],
                &format!("route {verb} default via {}", family.router()),
            )
        };
        route("del");
        until("the gateway moves", || site.network.gateway_member(family) == Some(other(holder)));
        connection.assert_echoes(100, "the gateway has moved");
        until("the member warns", || {
            site.ask(holder, "/v1/status")["warnings"].to_string().contains("lost its default route")
        });
        route("add");
        until("the gateway returns", || site.elected(1, family) == Some(holder));
    }
}
