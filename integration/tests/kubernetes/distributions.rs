//! Nodes that imitate k3s, Calico and Cilium.

use std::net::IpAddr;

use phalanx_integration::SOON;
use phalanx_integration::kubernetes::{Advertising, Cluster, Flavour, Host, NAMESPACE, eventually};
use phalanx_linux::{BpfInstruction, LoadedProgram, Tcx};
use serde_json::json;

use crate::client::{ask, await_tcp, await_udp, spread};
use crate::disruption::{finish, start_traffic};
use crate::workloads::{ECHO, assert_members_had_no_faults, create_service, deploy, echo_port, expose};

#[test]
fn k3s_node_that_shuts_down_gets_no_new_connections() {
    let mut cluster = Cluster::imitating(Flavour::K3s, 2);
    let vip = serve_both_policies(&mut cluster);
    let client = &cluster.network.clone().client;
    cluster.shut_down("node2");
    // Kubernetes goes on to report the node and its pod as ready.
    eventually("all connections succeed", || {
        (0..40).all(|_| ask(client, (vip, ECHO).into(), SOON / 10).is_some())
    });
}

#[test]
fn routed_pods_and_a_tcx_program_of_the_pod_network_break_nothing() {
    let mut cluster = Cluster::imitating(Flavour::Calico, 2);
    let network = cluster.network.clone();
    attach_like_cilium(&network.nodes[0]);
    let vip = serve_both_policies(&mut cluster);
    attach_like_cilium(&network.nodes[1]);
    for node in &network.nodes[..2] {
        eventually("the member's program runs first", || programs(node)[1..] == [CILIUM]);
    }
    let traffic = start_traffic(&cluster, vip, 100, 10);
    cluster.kubectl(&format!("-n {NAMESPACE} rollout restart daemonset/phalanx"));
    cluster.await_members();
    traffic.stop();
    assert_eq!(finish(traffic, cluster.pods(), "rolling update beside a tcx program"), 0);

    let external = json!({
        "type": "ClusterIP",
        "loadBalancerClass": null,
        "allocateLoadBalancerNodePorts": null,
        "externalIPs": [vip],
        "ports": [echo_port(2222, "TCP")],
    });
    create_service(&cluster, "external", &json!({}), &external);
    await_tcp(&network.client, vip, 2222);
    assert_members_had_no_faults(&cluster);
}

/// Installs Phalanx, and puts a pod on each of two nodes. Returns the address of the Service with policy `Local`.
fn serve_both_policies(cluster: &mut Cluster) -> IpAddr {
    cluster.install(Advertising::Arp, "");
    deploy(cluster, "one", "web", 1, Some("node1"));
    deploy(cluster, "two", "web", 1, Some("node2"));
    let [_, local] = ["Cluster", "Local"].map(|policy| {
        let vip = expose(cluster, &policy.to_lowercase(), &json!({"externalTrafficPolicy": policy}));
        eventually("both pods get connections", || spread(&cluster.network.client, vip, 30).len() == 2);
        await_udp(&cluster.network.client, vip);
        vip
    });
    local
}

const CILIUM: &str = "cil_from_netdev";

/// Attaches a program that passes each packet to the kernel with `TC_ACT_OK`, after which no other program or filter runs.
fn attach_like_cilium(node: &Host) {
    let index = node.netns.netlink().unwrap().link("eth0").unwrap().index;
    let accept = BpfInstruction { code: 0x06, jt: 0, jf: 0, k: 0 };
    let attach = || Tcx::open()?.attach_first(index, &LoadedProgram::load(CILIUM, &[accept], None)?);
    node.netns.enter(attach).unwrap().unwrap();
}

fn programs(node: &Host) -> Vec<String> {
    let index = node.netns.netlink().unwrap().link("eth0").unwrap().index;
    let programs = node.netns.enter(|| Tcx::open()?.programs(index)).unwrap().unwrap();
    programs.into_iter().map(|program| program.name).collect()
}
