//! The chart with BGP and BFD, and BIRD as the router.

use std::net::{IpAddr, Ipv4Addr};

use phalanx_integration::bgp_router::{BgpRouter, Neighbour, ROUTER_ASN};
use phalanx_integration::ip;
use phalanx_integration::kubernetes::{Cluster, Host, ProxyMode, eventually};
use phalanx_lab::metrics;
use serde_json::{Value, json};

use crate::client::{await_tcp, spread};
use crate::disruption::{finish, start_traffic};
use crate::members::has_positive_sample;
use crate::workloads::{ECHO, assign, await_address, await_condition, create_service, deploy};

const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1));
const NODES: usize = 2;

#[test]
fn routes_survive_the_switch_from_metallb_and_changes_of_the_peer() {
    let cluster = Cluster::with_nodes(ProxyMode::Nftables, 0..NODES);
    let network = &cluster.network;
    let neighbours = [0, 1].map(|index| Neighbour { bfd: true, ..Neighbour::new(network.nodes[index].v4) });
    let kernel = "protocol kernel { merge paths on; ipv4 { export all; }; }";
    let router = BgpRouter::bird(&network.router.netns, &neighbours, kernel);
    deploy(&cluster, "web", "web", NODES, None);
    create_service(&cluster, "web", &json!({}), &json!({"externalTrafficPolicy": "Cluster"}));
    assign(&cluster, "web", VIP);

    switch_from_metallb(&cluster, &router);
    peer_changes_one_member_at_a_time(&cluster);
    pool_chooses_arp(&cluster);
    routes_follow_nodes_and_pods(&cluster);
    removal_of_bgp_stops_at_the_first_member(&cluster);
}

/// Returns the chart's `bgp`. BFD is slow enough for a busy machine.
fn bgp(router_asn: u32, bfd_interval: &str) -> Value {
    json!({"asn": 65_001, "peers": [{"address": "192.0.2.1", "asn": router_asn, "bfd": true, "bfd_interval": bfd_interval}]})
}

fn next_hops(cluster: &Cluster, vip: IpAddr) -> usize {
    ip(&cluster.network.router.netns, &format!("route show {vip}")).matches("via ").count()
}

fn await_next_hops(cluster: &Cluster, count: usize) {
    eventually(&format!("the router has {count} next hops"), || next_hops(cluster, VIP) == count);
}

/// Follows the manual's steps. FRR stands in for the speakers, which run it too.
fn switch_from_metallb(cluster: &Cluster, router: &BgpRouter) {
    let speaker = |node: &Host| {
        let config = format!(
            "router bgp 65001\n bgp router-id {}\n no bgp ebgp-requires-policy\n no bgp network import-check\n \
             neighbor 192.0.2.1 remote-as {ROUTER_ASN}\n neighbor 192.0.2.1 timers connect 2\n \
             neighbor 192.0.2.1 bfd 5 1000 1000\n address-family ipv4 unicast\n  network {VIP}/32 route-map speaker\n \
             exit-address-family\nroute-map speaker permit 1\n set community 65001:1\n",
            node.v4
        );
        BgpRouter::frr_with(&node.netns, &config)
    };
    let speakers: Vec<_> = cluster.network.nodes[..NODES].iter().map(|node| speaker(node)).collect();
    await_next_hops(cluster, NODES);
    let from_speakers = || router.ask("show route all").matches("(65001,1)").count();
    let sessions = || {
        let protocols = router.ask("show protocols");
        let since = |line: &str| line.split_whitespace().nth(4)?.split('.').next().map(str::to_owned);
        protocols.lines().filter(|line| line.contains("Established")).filter_map(since).collect::<Vec<_>>()
    };
    let before = sessions();

    cluster.install_with(&json!({
        "pools": [
            {"name": "routed", "addresses": ["198.51.100.0/28"], "advertise": "bgp", "peers": ["192.0.2.1"]},
            {"name": "lan", "addresses": ["192.0.2.240/30"], "advertise": "arp"},
        ],
        "bgp": bgp(ROUTER_ASN, "1s"),
    }));
    await_condition(cluster, "web", "NotAdvertised", "another daemon");
    for node in &cluster.network.nodes[..NODES] {
        eventually("the member says why it waits", || {
            metrics::get(&node.netns, "/v1/status")
                .is_ok_and(|(_, body)| body.contains("another daemon on this host"))
        });
    }
    assert_eq!((sessions(), from_speakers()), (before, NODES), "the speakers have kept their sessions");

    spread(&cluster.network.client, VIP, 10);
    let traffic = start_traffic(cluster, VIP, 100, 10);
    for (index, speaker) in speakers.into_iter().enumerate() {
        drop(speaker);
        // BIRD may keep the speaker's BFD session until it expires, and then resets the member's BGP session.
        eventually("the member's BFD session is up", || {
            has_positive_sample(&cluster.network.nodes[index], "phalanx_bfd_up")
        });
        eventually("the member has the session", || {
            from_speakers() == NODES - 1 - index && next_hops(cluster, VIP) == NODES
        });
    }
    traffic.stop();
    assert_eq!(finish(traffic, cluster.pods(), "switch from MetalLB"), 0);
}

fn peer_changes_one_member_at_a_time(cluster: &Cluster) {
    let traffic = start_traffic(cluster, VIP, 100, 10);
    let members = cluster.pods().living("phalanx");
    cluster.upgrade(&json!({"bgp": bgp(ROUTER_ASN, "1200ms")}));
    assert!(members.iter().all(|member| member.state().deadline.is_some()), "all members were replaced");
    await_next_hops(cluster, NODES);

    let error = cluster.refused_upgrade(&json!({"bgp": bgp(ROUTER_ASN + 9, "1200ms")}));
    assert!(error.contains("UPGRADE FAILED"), "{error}");
    assert_eq!(next_hops(cluster, VIP), NODES - 1);
    cluster.upgrade(&json!({"bgp": bgp(ROUTER_ASN, "1200ms")}));
    await_next_hops(cluster, NODES);
    traffic.stop();
    assert_eq!(finish(traffic, cluster.pods(), "a right and a wrong change of the peer"), 0);
}

fn pool_chooses_arp(cluster: &Cluster) {
    create_service(cluster, "lan", &json!({"phalanx/pool": "lan"}), &json!({}));
    await_condition(cluster, "lan", "Advertised", "by ARP");
    let vip = await_address(cluster, "lan");
    await_tcp(&cluster.network.client, vip, ECHO);
    assert_eq!(next_hops(cluster, vip), 0);
}

fn routes_follow_nodes_and_pods(cluster: &Cluster) {
    for (status, count) in [("True", NODES - 1), ("False", NODES)] {
        let patch = json!({"status": {"conditions": [{"type": "NetworkUnavailable", "status": status}]}});
        cluster.kubectl(&format!("patch node node2 --subresource status --patch {patch}"));
        await_next_hops(cluster, count);
    }
    for (replicas, count) in [(0, 0), (1, NODES)] {
        cluster.kubectl(&format!("scale deployment/web --replicas {replicas}"));
        await_next_hops(cluster, count);
    }
    await_tcp(&cluster.network.client, VIP, ECHO);
}

/// The pool is in no subnet of the nodes, so ARP cannot replace its routes.
fn removal_of_bgp_stops_at_the_first_member(cluster: &Cluster) {
    let pools = json!([{"name": "routed", "addresses": ["198.51.100.0/28"]}]);
    let error = cluster.refused_upgrade(&json!({"bgp": {}, "pools": pools}));
    assert!(error.contains("UPGRADE FAILED"), "{error}");
    assert_eq!(next_hops(cluster, VIP), NODES - 1);
    await_tcp(&cluster.network.client, VIP, ECHO);
}
