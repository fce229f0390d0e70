//! A member that runs outside the cluster, with a kubeconfig and XDP.

use std::fs;
use std::process::Command;

use phalanx::lab::member::write_key;
use phalanx_integration::kubernetes::{Advertising, Cluster, NAMESPACE, ProxyMode, spawn};
use phalanx_integration::program;
use phalanx_netlink::prepare_xdp_peer;
use serde_json::json;

use crate::client::{await_tcp, await_udp, spread};
use crate::disruption::{finish, start_traffic};
use crate::workloads::{ECHO, addresses, deploy, expose};

#[test]
fn xdp_member_outside_the_cluster_serves_services() {
    let cluster = Cluster::start(ProxyMode::Nftables);
    let (network, directory) = (&cluster.network, cluster.directory());
    let (router, outside, client) = (&network.router.netns, &network.outside, &network.client);
    // A veth receives from XDP only while it has a program itself.
    let port = router.netlink().unwrap().link(&outside.name).unwrap().index;
    router.enter(|| prepare_xdp_peer(&outside.name)).unwrap().unwrap();
    let _pass = router.enter(|| phalanx_forwarder_xdp::attach_pass(port)).unwrap().unwrap();

    // The manifests without the DaemonSet.
    let manifests = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/kubernetes");
    fs::write(directory.join("rbac.yaml"), cluster.kubectl(&format!("kustomize {manifests}"))).unwrap();
    cluster.kubectl("apply -f rbac.yaml -l app.kubernetes.io/component!=member");
    let token = cluster.kubectl(&format!("-n {NAMESPACE} create token phalanx"));
    cluster.control_plane.write_kubeconfig("member.kubeconfig", &token);
    write_key(&directory.join("cluster.key")).unwrap();
    let configuration = format!(
        r#"
        member = {{ address = "{}", answer_arp = true, state_dir = "" }}
        cluster = {{ name = "outside", key_file = "cluster.key", hash_seed = "5f1c0e9a7b3d48e2a6c4917d03b8f52e" }}
        forwarder = {{ kind = "xdp", max_flows = 65536, pin_dir = "" }}
        admin = {{ socket = "" }}
        [kubernetes]
        kubeconfig = "member.kubeconfig"
        namespace = "{NAMESPACE}"
        pool = [{{ name = "lan", addresses = {:?} }}]
        "#,
        outside.v4,
        Advertising::Arp.pool()
    );
    fs::write(directory.join("outside.toml"), configuration).unwrap();
    let mut command = Command::new(program());
    command.args(["run", "--config"]).arg(directory.join("outside.toml"));
    let _member = spawn(&outside.netns, &mut command, &directory.join("outside.log"));

    deploy(&cluster, "web", "web", 3, None);
    let vip = expose(&cluster, "web", &json!({"ipFamilyPolicy": "RequireDualStack"}));
    assert_eq!(addresses(&cluster, "web").len(), 2);
    for vip in addresses(&cluster, "web") {
        assert_eq!(await_tcp(client, vip, ECHO).client, client.address_like(vip));
        assert_eq!(await_udp(client, vip).client, client.address_like(vip));
    }
    assert_eq!(spread(client, vip, 60).len(), 3);
    assert!(cluster.pods().living("phalanx").is_empty());

    let traffic = start_traffic(&cluster, vip, 200, 20);
    cluster.kubectl("drain node1 --ignore-daemonsets --timeout 2m");
    cluster.await_rollout("deployment/web");
    assert_eq!(finish(traffic, cluster.pods(), "node drained"), 0);
}
