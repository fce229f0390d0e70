//! What a member does to its node, and what becomes of the node when the member dies, restarts or leaves.

use std::net::IpAddr;
use std::process::Command;

use phalanx::lab::metrics;
use phalanx_integration::ip;
use phalanx_integration::kubernetes::{
    Advertising, Cluster, Host, INITIAL_NODES, NAMESPACE, ProxyMode, eventually, items,
};
use serde_json::{Value, json};

use crate::client::spread;
use crate::workloads::{addresses, assert_members_had_no_faults, deploy, expose};

/// Addresses of the default pool that no Service has.
const UNASSIGNED: [&str; 2] = ["192.0.2.250", "2001:db8::fa"];

#[test]
fn nodes_follow_the_life_of_their_members() {
    let mut cluster = Cluster::start(ProxyMode::Nftables);
    cluster.install(Advertising::Arp, "");
    deploy(&cluster, "one", "web", 1, Some("node1"));
    deploy(&cluster, "two", "web", 1, Some("node2"));
    expose(&cluster, "web", &json!({"ipFamilyPolicy": "RequireDualStack"}));
    let vips = addresses(&cluster, "web");
    await_pods(&cluster, &vips, 2);

    assert_eq!(forwards_unassigned(&cluster, &cluster.network.nodes[0]), [false; 2]);
    dead_member_takes_its_node_out(&cluster, &vips);
    all_members_restart_without_the_api_server(&mut cluster, &vips);
    leaving_member_keeps_its_node_in(&cluster, &vips);
    assert_eq!(forwards_unassigned(&cluster, &cluster.network.nodes[0]), [true; 2], "the member has left");
    cluster.kubectl("label node node1 kubernetes.io/os=linux --overwrite");
    eventually("the member is back", || cluster.pods().living("phalanx").len() == INITIAL_NODES);
    assert_members_had_no_faults(&cluster);
}

fn dead_member_takes_its_node_out(cluster: &Cluster, vips: &[IpAddr]) {
    let (member, client) = (cluster.member("node1"), &cluster.network.client);
    eventually("only the other node gets connections", || {
        // Otherwise the member would be restarted.
        member.kill();
        cluster.network.nodes[1..INITIAL_NODES].iter().all(|node| drained_backends(node) > 0)
            && vips.iter().all(|vip| spread(client, *vip, 30).len() == 1)
    });
    eventually("the member is back", || member.state().is_ready);
    await_pods(cluster, vips, 2);
}

fn all_members_restart_without_the_api_server(cluster: &mut Cluster, vips: &[IpAddr]) {
    cluster.control_plane.kill_api_server();
    let members = cluster.pods().living("phalanx");
    members.iter().for_each(|member| member.kill());
    eventually("the members are back", || members.iter().all(|member| member.state().is_ready));
    await_pods(cluster, vips, 2);
    let nodes = cluster.network.nodes[..INITIAL_NODES].to_vec();
    let sum = |name| nodes.iter().map(|node| metric(node, name)).sum::<usize>();
    assert_eq!((sum("phalanx_kubernetes_synced"), sum("phalanx_kubernetes_api_up")), (0, 0));
    cluster.control_plane.restart_api_server();
    eventually("all members follow the API server", || sum("phalanx_kubernetes_api_up") == INITIAL_NODES);
    eventually("one member allocates", || sum("phalanx_kubernetes_allocator") == 1);
}

fn leaving_member_keeps_its_node_in(cluster: &Cluster, vips: &[IpAddr]) {
    let member = cluster.member("node1");
    // The DaemonSet selects nodes by this label.
    cluster.kubectl("label node node1 kubernetes.io/os=other --overwrite");
    eventually("the member has left", || member.state().ended.is_some());
    cluster.await_rollout(&format!("-n {NAMESPACE} daemonset/phalanx"));
    await_pods(cluster, vips, 2);
}

fn await_pods(cluster: &Cluster, vips: &[IpAddr], pods: usize) {
    for vip in vips {
        eventually(&format!("{vip} reaches {pods} pods"), || {
            spread(&cluster.network.client, *vip, 30).len() == pods
        });
    }
}

/// Returns, for each family, whether the node would forward a client's packet for an unassigned address of the pool.
fn forwards_unassigned(cluster: &Cluster, node: &Host) -> [bool; 2] {
    UNASSIGNED.map(|address| {
        // The node's own connections always have a route.
        ip(&node.netns, &format!("route get {address}"));
        let client = cluster.network.client.address_like(address.parse().unwrap()).to_string();
        let lookup = ["route", "get", address, "from", &client, "iif", "eth0"];
        node.netns.enter(|| Command::new("ip").args(lookup).output()).unwrap().unwrap().status.success()
    })
}

/// Counts the drained backends in the Kubernetes services of the member on `node`.
fn drained_backends(node: &Host) -> usize {
    let reply: Value = metrics::ask(&node.netns, "/v1/services").unwrap_or_default();
    let services = items(&reply["services"]).iter().filter(|service| service["source"] == "kubernetes");
    services
        .flat_map(|service| items(&service["backends"]))
        .filter(|backend| backend["drain"] == true)
        .count()
}

fn metric(node: &Host, name: &str) -> usize {
    let (_, text) = metrics::get(&node.netns, "/metrics").unwrap();
    metrics::samples(&text).find(|(sample, _)| *sample == name).expect(name).1 as usize
}
