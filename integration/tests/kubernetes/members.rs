//! What a member does to its node, and what becomes of the node when the member dies, restarts or leaves.

use std::net::IpAddr;
use std::process::Command;

use phalanx_integration::kubernetes::{
    Advertising, Cluster, Host, INITIAL_NODES, NAMESPACE, ProxyMode, eventually, items,
};
use phalanx_integration::{SOON, ip, program, within};
use phalanx_lab::metrics;
use serde_json::{Value, json};

use crate::client::{ask, await_spread, spread};
use crate::workloads::{
    ECHO, addresses, assert_members_had_no_faults, await_address, await_condition, create_service, deploy,
    expose,
};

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
    cluster.kubectl("taint node node1 away-");
    eventually("the member is back", || cluster.pods().living("phalanx").len() == INITIAL_NODES);
    cluster.await_members();
    stale_member_leaves_its_flows_to_the_others(&cluster, &vips);
    assert_members_had_no_faults(&cluster);
    node_that_goes_after_its_member_is_noticed(&mut cluster, &vips);
}

#[test]
fn mistakes_of_an_operator_leave_the_services_working() {
    let mut cluster = Cluster::start(ProxyMode::Nftables);
    let pools = "[[kubernetes.pool]]\nname = \"wide\"\naddresses = [\"192.0.2.0/30\"]\nauto_assign = false\n\
                 [[kubernetes.pool]]\nname = \"typo\"\naddresses = [\"192.0.3.240/32\"]\nauto_assign = false\n";
    cluster.install(Advertising::Arp, pools);
    deploy(&cluster, "one", "web", 1, Some("node1"));
    deploy(&cluster, "two", "web", 1, Some("node2"));
    let vips = [expose(&cluster, "web", &json!({}))];
    await_pods(&cluster, &vips, 2);

    for pool in ["wide", "typo"] {
        create_service(&cluster, pool, &json!({"phalanx/pool": pool}), &json!({}));
    }
    assert_eq!(await_address(&cluster, "wide").to_string(), "192.0.2.2", "the router has the first address");
    await_condition(&cluster, "typo", "Advertised", "is in no node's subnet");
    cluster.kubectl("delete service typo");
    let socket = format!("/proc/{}/root/run/phalanx/admin.sock", cluster.member_pid("node3"));
    // The election of a new VIP takes a moment.
    eventually("the doctor finds no fault", || {
        Command::new(program()).args(["doctor", "--socket", &socket]).status().unwrap().success()
    });

    cluster.kubectl(&format!("-n {NAMESPACE} delete secret phalanx"));
    assert!(cluster.refused_upgrade(&json!({})).contains("the Secret phalanx is missing"));
    cluster.restore_release();

    // The member of node 1 returns with another key.
    let other_key = json!({"stringData": {"cluster.key": "A".repeat(42) + "E="}});
    cluster.kubectl(&format!("-n {NAMESPACE} patch secret phalanx -p {other_key}"));
    cluster.kubectl(&format!("-n {NAMESPACE} delete pods --field-selector spec.nodeName=node1"));
    let problems =
        || metrics::ask::<Value>(&cluster.network.nodes[0].netns, "/v1/problems").unwrap_or_default();
    eventually("the member cannot join", || problems().to_string().contains("key"));
    await_pods(&cluster, &vips, 2);
    assert!(!is_ready(&cluster.network.nodes[0]));
}

fn dead_member_takes_its_node_out(cluster: &Cluster, vips: &[IpAddr]) {
    let (member, client) = (cluster.member("node1"), &cluster.network.client);
    // A killed member would be restarted at once.
    member.signal(libc::SIGSTOP);
    eventually("only the other node gets connections", || {
        cluster.network.nodes[1..INITIAL_NODES].iter().all(|node| drained_backends(node) > 0)
            && vips.iter().all(|vip| spread(client, *vip, 30).len() == 1)
    });
    member.kill();
    eventually("the member is back", || member.state().is_ready);
    await_pods(cluster, vips, 2);
}

fn all_members_restart_without_the_api_server(cluster: &mut Cluster, vips: &[IpAddr]) {
    cluster.control_plane.kill_api_server();
    let members = cluster.pods().living("phalanx");
    let killed: Vec<_> = members.iter().map(|member| member.pid()).collect();
    for member in &members {
        member.kill();
    }
    eventually("the members are back", || {
        members.iter().all(|member| !killed.contains(&member.pid()) && is_ready(&member.node))
    });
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
    // The DaemonSet's controller deletes the pod. If the test did, a controller that had not seen the taint yet would replace it.
    cluster.kubectl("taint node node1 away:NoExecute");
    eventually("the member has left", || member.state().ended.is_some());
    cluster.await_members();
    await_pods(cluster, vips, 2);
}

/// Node 3 loses the API server, and then a pod moves from node 2 to node 1.
fn stale_member_leaves_its_flows_to_the_others(cluster: &Cluster, vips: &[IpAddr]) {
    let (network, stale) = (&cluster.network, &cluster.network.nodes[2]);
    ip(&network.control.netns, &format!("route add blackhole {}", stale.v4));
    cluster.kubectl(r#"patch deployment/two -p {"spec":{"template":{"spec":{"nodeName":"node1"}}}}"#);
    within(SOON, SOON / 100, "the stale member is not ready", || !is_ready(stale));
    cluster.await_rollout("deployment/two");
    for vip in vips {
        await_spread(&network.client, *vip, 2);
    }
    ip(&network.control.netns, &format!("route del blackhole {}", stale.v4));
    eventually("the member is ready again", || is_ready(stale));
}

/// The member leaves in good order, so only kube-proxy's health port shows that the node and its pod are gone.
fn node_that_goes_after_its_member_is_noticed(cluster: &mut Cluster, vips: &[IpAddr]) {
    deploy(cluster, "three", "web", 1, Some("node2"));
    await_pods(cluster, vips, 3);
    cluster.shut_down("node2");
    std::thread::sleep(SOON / 5);
    for vip in vips {
        assert!((0..60).all(|_| ask(&cluster.network.client, (*vip, ECHO).into(), SOON / 10).is_some()));
    }
}

fn is_ready(node: &Host) -> bool {
    metrics::get(&node.netns, "/healthz").is_ok_and(|(status, _)| status == 200)
}

fn await_pods(cluster: &Cluster, vips: &[IpAddr], pods: usize) {
    vips.iter().for_each(|vip| await_spread(&cluster.network.client, *vip, pods));
}

/// Returns, for each family, whether the node would forward a client's packet for an unassigned address of the pool.
fn forwards_unassigned(cluster: &Cluster, node: &Host) -> [bool; 2] {
    UNASSIGNED.map(|address| would_forward(cluster, node, address.parse().unwrap()))
}

/// Returns whether the node would forward a client's packet that kube-proxy has not translated.
pub(crate) fn would_forward(cluster: &Cluster, node: &Host, address: IpAddr) -> bool {
    // The node's own connections always have a route.
    ip(&node.netns, &format!("route get {address}"));
    let lookup =
        format!("route get {address} from {} iif eth0", cluster.network.client.address_like(address));
    node.netns
        .enter(|| Command::new("ip").args(lookup.split(' ')).output())
        .unwrap()
        .unwrap()
        .status
        .success()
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

/// Returns whether the node's member exports a sample above zero whose name or labels contain `part`.
pub(crate) fn has_positive_sample(node: &Host, part: &str) -> bool {
    metrics::get(&node.netns, "/metrics").is_ok_and(|(_, text)| {
        metrics::samples(&text).any(|(name, value)| name.contains(part) && value > 0.0)
    })
}

fn metric(node: &Host, name: &str) -> usize {
    let (_, text) = metrics::get(&node.netns, "/metrics").unwrap();
    metrics::samples(&text).find(|(sample, _)| *sample == name).expect(name).1 as usize
}
