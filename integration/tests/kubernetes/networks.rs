//! Pools and nodes that are not on the one subnet of the other tests.

use std::net::IpAddr;
use std::process::Command;

use phalanx_integration::kubernetes::{
    Advertising, Cluster, Host, NAMESPACE, ProxyMode, REMOTE_NODE, eventually,
};
use phalanx_integration::{SOON, ip};
use serde_json::{Value, json};

use crate::client::{ask, await_spread, await_udp, spread};
use crate::workloads::{
    ECHO, addresses, assert_members_had_no_faults, await_address, await_condition, await_event,
    create_service, deploy, expose,
};

const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Nodes 1 and 2 have the pods, a second interface and a strict reverse path filter. Pools are added by reloads.
#[test]
fn pools_work_on_any_network() {
    let mut cluster = Cluster::start(ProxyMode::Nftables);
    let network = cluster.network.clone();
    for node in &network.nodes {
        node.netns
            .sysctl(&[("net/ipv4/conf/all/rp_filter", "1"), ("net/ipv4/conf/eth0/rp_filter", "1")])
            .unwrap();
    }
    cluster.install(Advertising::Arp, "");
    deploy(&cluster, "one", "web", 1, Some("node1"));
    deploy(&cluster, "two", "web", 1, Some("node2"));
    let visitor = new_interface_is_used_after_a_rolling_update(&cluster);
    let members = cluster.pods().living("phalanx");
    let secret =
        || cluster.api.get(&format!("/api/v1/namespaces/{NAMESPACE}/secrets/phalanx"))["data"].clone();
    let keys = secret();

    ip(&network.router.netns, "route add 198.18.2.0/24 dev lan");
    ip(&network.router.netns, "route add 2001:db8:182::/64 dev lan");
    ip(&visitor.netns, "route add 198.18.3.0/24 dev eth0");
    cluster.upgrade(&json!({"pools": [
        second_pool(),
        {"name": "foreign", "addresses": ["198.18.2.0/28", "2001:db8:182::/124"]},
        {"name": "named", "addresses": ["198.18.3.0/28"], "interfaces": ["eth1"]},
        {"name": "edge", "addresses": ["192.0.2.240/30"], "node_selector": ["edge"]},
        {"name": "own", "addresses": ["192.0.2.244/32"], "namespaces": ["default"], "nodes": ["node2"], "auto_assign": false},
        {"name": "shop", "addresses": ["192.0.2.245/32"], "namespaces": ["shop"]},
    ]}));
    // Some of these would fall to node 3, if it guessed their LAN.
    for name in ["a", "b", "c"] {
        assert_serves(&cluster, &visitor, name, "second");
    }
    assert_serves(&cluster, &network.client, "foreign", "foreign");
    let vip = assert_serves(&cluster, &visitor, "named", "named");
    ip(&network.router.netns, "route add 198.18.3.0/24 dev lan");
    assert_eq!(ask(&network.client, (vip, ECHO).into(), SOON / 15), None, "it is advertised only on eth1");

    pools_are_limited_to_namespaces_and_nodes(&cluster);
    only_selected_nodes_advertise(&cluster);
    assert!(members.iter().all(|member| member.state().deadline.is_none()), "no member was replaced");
    assert_eq!(secret(), keys);
    assert_members_had_no_faults(&cluster);
    uninstalling_leaves_nothing(&cluster);
    // The manual names this exception. Node 3 has no second interface.
    let filter = |node: &Host| {
        let read = || std::fs::read_to_string("/proc/sys/net/ipv4/conf/eth0/rp_filter");
        node.netns.enter(read).unwrap().unwrap()
    };
    assert_eq!([filter(&network.nodes[0]), filter(&network.nodes[2])], ["2\n", "1\n"]);
}

fn second_pool() -> Value {
    json!({"name": "second", "addresses": ["198.18.1.240/28", "2001:db8:181::f0/124"]})
}

/// The first new member is the only one that advertises the address, which must not stop the update. Returns a client on
/// the new LAN.
fn new_interface_is_used_after_a_rolling_update(cluster: &Cluster) -> Host {
    let visitor = cluster.network.add_second_lan(&[0, 1]);
    cluster.upgrade(&json!({"pools": [second_pool()]}));
    // Without the annotation, an allocator that has not read the new pools yet would assign an address of the old one.
    create_service(cluster, "early", &json!({"phalanx/pool": "second"}), &json!({}));
    await_condition(cluster, "early", "NotAdvertised", "restart the members");
    cluster.kubectl(&format!("-n {NAMESPACE} rollout restart daemonset/phalanx"));
    cluster.await_members();
    await_spread(&visitor, await_address(cluster, "early"), 2);
    visitor
}

/// Creates a Service in a pool, and asserts that all connections from `client` succeed. Returns its first address.
fn assert_serves(cluster: &Cluster, client: &Host, name: &str, pool: &str) -> IpAddr {
    create_service(
        cluster,
        name,
        &json!({"phalanx/pool": pool}),
        &json!({"ipFamilyPolicy": "PreferDualStack"}),
    );
    await_condition(cluster, name, "Advertised", "from node node");
    for vip in addresses(cluster, name) {
        await_spread(client, vip, 2);
    }
    await_address(cluster, name)
}

fn pools_are_limited_to_namespaces_and_nodes(cluster: &Cluster) {
    create_service(cluster, "shop", &json!({"phalanx/pool": "shop"}), &json!({}));
    await_condition(cluster, "shop", "AllocationFailed", "limited to other namespaces");
    assert_serves(cluster, &cluster.network.client, "own", "own");
    await_condition(cluster, "own", "Advertised", "from node node2");
    // Without the limit, another node would take over.
    cluster.kubectl(&format!("label node node2 {EXCLUDED}="));
    await_condition(cluster, "own", "NotAdvertised", "no member advertises");
    cluster.kubectl(&format!("label node node2 {EXCLUDED}-"));
}

fn only_selected_nodes_advertise(cluster: &Cluster) {
    create_service(cluster, "edge", &json!({"phalanx/pool": "edge"}), &json!({}));
    assert!(await_event(cluster, "edge", "NotAdvertised").contains("node_selector of pool edge"));
    cluster.kubectl("label node node3 edge=yes");
    await_condition(cluster, "edge", "Advertised", "from node node3");
    await_spread(&cluster.network.client, await_address(cluster, "edge"), 2);
    cluster.kubectl(&format!("label node node3 {EXCLUDED}="));
    await_condition(cluster, "edge", "NotAdvertised", "no member advertises");
    cluster.upgrade(&json!({"config": {"kubernetes": {"ignore_exclusion_label": true}}}));
    await_condition(cluster, "edge", "Advertised", "from node node3");
}

/// A router that sends a VIP's packets to any node with a pod, as it would for MetalLB, reaches that pod.
fn uninstalling_leaves_nothing(cluster: &Cluster) {
    let (network, vip) = (&cluster.network, await_address(cluster, "foreign"));
    cluster.uninstall();
    for node in &network.nodes[..2] {
        ip(&network.router.netns, &format!("route replace {vip} via {}", node.v4));
        assert!(ask(&network.client, (vip, ECHO).into(), SOON / 15).is_some(), "{}", node.name);
        let filters =
            node.netns.enter(|| Command::new("tc").args("filter show dev eth0 ingress".split(' ')).output());
        // The manual names the redirect to the second interface as an exception.
        let filters = String::from_utf8(filters.unwrap().unwrap().stdout).unwrap();
        assert_eq!(
            filters.matches(" handle ").count(),
            filters.matches("Redirect to device eth1").count(),
            "{filters}"
        );
        assert!(!ip(&node.netns, "rule").contains("blackhole") && !ip(&node.netns, "link").contains("phx"));
    }
}

#[test]
fn node_behind_a_router_gets_an_event_or_a_tunnel() {
    let mut cluster = Cluster::with_nodes(ProxyMode::Nftables, [0, 1, REMOTE_NODE]);
    let network = cluster.network.clone();
    let (client, remote) = (&network.client, &network.nodes[REMOTE_NODE].name);
    cluster.install(Advertising::Arp, "");
    deploy(&cluster, "near", "web", 1, Some("node1"));
    deploy(&cluster, "far", "web", 1, Some(remote));
    let policy = |policy: &str| -> Value {
        json!({"externalTrafficPolicy": policy, "ipFamilyPolicy": "RequireDualStack"})
    };
    expose(&cluster, "local", &policy("Local"));
    expose(&cluster, "cluster", &policy("Cluster"));
    let assert_pods = |name, count| {
        for vip in addresses(&cluster, name) {
            eventually("the pods get connections", || spread(client, vip, 60).len() == count);
            await_udp(client, vip);
        }
    };
    await_condition(&cluster, "local", "NodeUnreachable", remote);
    await_event(&cluster, remote, "NodeOffSegment");
    assert_pods("local", 1);
    assert_pods("cluster", 2);

    cluster.upgrade(&json!({"config": {"kubernetes": {"method": "gue"}}}));
    await_condition(&cluster, "local", "Advertised", "by ARP");
    assert_pods("local", 2);
    assert_pods("cluster", 2);
    assert_members_had_no_faults(&cluster);
}
