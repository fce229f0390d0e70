//! Routers as their operators configure them.

use phalanx_integration::bgp_router::{BgpRouter, Neighbour};
use phalanx_integration::{ip, until};

use super::{GATEWAY, VIP, client_address, learned, peering, recipe, site, until_problem, until_withdrawn};

const FRR: &str = "router bgp 65000\n bgp router-id 10.0.1.1\n no bgp ebgp-requires-policy\n neighbor 10.0.1.11 remote-as 65001\n";

#[test]
fn bfd_follows_frr_to_the_multihop_port() {
    let mut site = site(1);
    let lines = " neighbor 10.0.1.11 ttl-security hops 1\n neighbor 10.0.1.11 bfd\n";
    let router = BgpRouter::frr_with(&site.world.router, &format!("{FRR}{lines}"));
    site.spawn_all(&format!("{}{GATEWAY}bfd = true\nttl_security = 1\nhold_time = \"3m\"\n", site.web()));
    learned(&router, VIP);
    until("BFD is up", || peering(&site, 1)["bfd"] == true);
    assert!(router.ask("show bgp neighbors").contains("BFD: Type: multi hop"));
    site.member_mut(1).pause().expect("SIGSTOP");
    until_withdrawn(&router, VIP);
}

/// The client's host is two hops from the member.
#[test]
fn distant_router_has_multihop_bfd_and_fails_a_stricter_ttl_check() {
    let mut site = site(1);
    let address = client_address(&site);
    let neighbour = Neighbour {
        multihop: true,
        bfd: true,
        bird_lines: format!("source address {address}; ttl security on;"),
        ..Neighbour::new(site.host(1).v4)
    };
    let router = BgpRouter::bird(site.client(), &[neighbour], "");
    let file = format!("{}{}bfd = true\n", site.web(), GATEWAY.replace("gateway", &address.to_string()));
    site.spawn_all(&file);
    learned(&router, VIP);
    until("BFD is up", || peering(&site, 1)["bfd"] == true);
    site.reload(1, &format!("{file}ttl_security = 1\n"));
    until_problem(&site, "bgp_peering_down", "TTL security");
    site.reload(1, &format!("{file}ttl_security = 2\n"));
    learned(&router, VIP);
}

#[test]
fn reset_of_the_session_leaves_bfd_up_for_the_routers_other_clients() {
    let mut site = site(1);
    let neighbour = Neighbour::new(site.host(1).v4);
    let router = BgpRouter::bird(
        &site.world.router,
        &[neighbour],
        "protocol bfd { neighbor 10.0.1.11; debug { events }; }",
    );
    site.spawn_all(&format!("{}{GATEWAY}bfd = true\nbfd_multiplier = 50\n", site.web()));
    learned(&router, VIP);
    until("BFD is up", || router.ask("show bfd sessions").contains("Up"));
    router.ask("restart member1");
    until("the session is back", || {
        peering(&site, 1)["drops"] == 1 && peering(&site, 1)["established"] == true
    });
    let log = router.log("bird");
    assert!(log.contains("to Up") && !log.contains("from Up"), "{log}");
}

#[test]
fn first_session_with_a_restarted_frr_lasts() {
    let mut site = site(1);
    site.spawn_all(&format!("{}{GATEWAY}bfd = true\n", site.web()));
    for restarts in 0..2 {
        until_problem(&site, "bgp_peering_down", "refuses");
        let router = BgpRouter::frr_with(&site.world.router, &format!("{FRR} neighbor 10.0.1.11 bfd\n"));
        learned(&router, VIP);
        until("BFD is up", || peering(&site, 1)["bfd"] == true);
        assert_eq!(peering(&site, 1)["drops"], restarts);
    }
}

#[test]
fn router_that_requires_a_role_accepts_only_the_matching_one() {
    let mut site = site(1);
    let router = BgpRouter::frr_with(
        &site.world.router,
        &format!(
            "log stdout debugging\ndebug bgp updates in\n{FRR} neighbor 10.0.1.11 local-role provider strict-mode\n"
        ),
    );
    site.spawn_all(&(site.web() + GATEWAY));
    until_problem(&site, "bgp_peering_down", "role mismatch");
    site.reload(1, &format!("{}{GATEWAY}role = \"customer\"\n", site.web()));
    learned(&router, VIP);
    until("the router has the End-of-RIB marker", || router.log("bgpd").contains("rcvd End-of-RIB"));
}

#[test]
fn frr_on_the_same_host_learns_the_vips_by_the_manuals_recipe() {
    let mut site = site(1);
    let heading = "## A routing daemon on the same host";
    ip(&site.host(1).netns, recipe("bgp.md", heading, "sh").trim().trim_start_matches("ip "));
    let router = BgpRouter::frr_with(&site.host(1).netns, &recipe("bgp.md", heading, "text"));
    site.spawn_all(&format!("{}[bgp]\nasn = 65001\n{}", site.web(), recipe("bgp.md", heading, "toml")));
    learned(&router, VIP);
    until("the route is valid", || router.ask("show bgp ipv4 unicast 192.0.2.1/32").contains(", valid,"));
    assert_eq!(ip(&site.host(1).netns, "route show 192.0.2.1"), "");
}

#[test]
fn aggregate_by_the_manuals_recipe_follows_the_members_routes() {
    let mut site = site(1);
    let aggregate = recipe("sites.md", "## Aggregate the VIPs", "text");
    let router = BgpRouter::frr_with(&site.world.router, &format!("{FRR}{aggregate}"));
    // A leave sends this community only for a moment, which a test on a busy machine would miss.
    site.spawn_all(&format!("{}{GATEWAY}communities = [\"65535:0\"]\n", site.web()));
    let aggregate = || router.ask("show bgp ipv4 unicast 192.0.2.0/24");
    until("the aggregate has the member's community", || {
        ["aggregated", "graceful-shutdown"].iter().all(|word| aggregate().contains(word))
    });
    site.member_mut(1).leave().expect("SIGTERM");
    until("the aggregate is gone", || !aggregate().contains("aggregated"));
}
