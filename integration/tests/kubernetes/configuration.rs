//! Changes of the configuration on a single node, which is installed with the kustomize files.

use phalanx_integration::kubernetes::{Cluster, NAMESPACE, ProxyMode};
use serde_json::json;

use crate::addresses::reserve_pool;
use crate::client::{await_tcp, spread};
use crate::disruption::{finish, start_traffic};
use crate::members::would_forward;
use crate::workloads::{
    ECHO, assert_members_had_no_faults, await_address, await_event, create_service, deploy, expose,
};

#[test]
fn single_node_survives_changes_mistakes_and_restarts() {
    let cluster = Cluster::with_nodes(ProxyMode::Nftables, [0]);
    let client = &cluster.network.client;
    cluster.apply_manifests("");
    deploy(&cluster, "web", "web", 1, None);
    let vip = expose(&cluster, "web", &json!({}));
    spread(client, vip, 1);
    let traffic = start_traffic(&cluster, vip, 100, 20);
    let node = &cluster.network.nodes[0];
    await_tcp(node, vip, ECHO);
    assert!(
        !would_forward(&cluster, node, vip),
        "conntrack would keep a SYN that precedes kube-proxy's rule"
    );
    let assert_new_pool_works = |name| {
        create_service(&cluster, name, &json!({"phalanx/pool": "reserve"}), &json!({}));
        await_tcp(client, await_address(&cluster, name), ECHO);
    };

    let first = cluster.member("node1");
    cluster.apply_manifests(&reserve_pool());
    assert_new_pool_works("reloaded");
    cluster.apply_manifests(&(reserve_pool() + "[log]\nformat = \"json\"\n"));
    assert!(await_event(&cluster, "phalanx", "RestartRequired").contains("log.format"));
    cluster.apply_manifests("auto_asign = true\n");
    assert!(await_event(&cluster, "phalanx", "InvalidConfiguration").contains("auto_assign"));
    assert!(first.state().deadline.is_none(), "the member was not replaced");

    cluster.kubectl(&format!("-n {NAMESPACE} rollout restart daemonset/phalanx"));
    cluster.await_members();
    assert!(first.state().ended.is_some());
    assert_new_pool_works("restarted");

    traffic.stop();
    assert_eq!(finish(traffic, cluster.pods(), "single node"), 0);
    assert_members_had_no_faults(&cluster);
}
