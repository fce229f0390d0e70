//! A member that runs outside the cluster, with a kubeconfig and XDP.

use phalanx_integration::kubernetes::{Cluster, ProxyMode};
use phalanx_linux::prepare_xdp_peer;
use serde_json::json;

use crate::client::{await_spread, await_tcp, await_udp};
use crate::disruption::{finish, start_traffic};
use crate::workloads::{ECHO, addresses, deploy, expose};

#[test]
fn xdp_member_outside_the_cluster_serves_services() {
    let cluster = Cluster::start(ProxyMode::Nftables);
    let network = &cluster.network;
    let (router, outside, client) = (&network.router.netns, &network.outside, &network.client);
    // A veth receives from XDP only while it has a program itself.
    let port = router.netlink().unwrap().link(&outside.name).unwrap().index;
    router.enter(|| prepare_xdp_peer(&outside.name)).unwrap().unwrap();
    outside.netns.enter(|| prepare_xdp_peer("eth0")).unwrap().unwrap();
    let _pass = router.enter(|| phalanx_forwarder_xdp::attach_pass(port)).unwrap().unwrap();

    let _member = cluster.start_outside_member(r#"kind = "xdp", max_flows = 65536, pin_dir = """#, "");

    deploy(&cluster, "web", "web", 3, None);
    let vip = expose(&cluster, "web", &json!({"ipFamilyPolicy": "RequireDualStack"}));
    assert_eq!(addresses(&cluster, "web").len(), 2);
    for vip in addresses(&cluster, "web") {
        assert_eq!(await_tcp(client, vip, ECHO).client, client.address_like(vip));
        assert_eq!(await_udp(client, vip).client, client.address_like(vip));
    }
    await_spread(client, vip, 3);
    assert!(cluster.pods().living("phalanx").is_empty());

    let traffic = start_traffic(&cluster, vip, 200, 20);
    cluster.kubectl("drain node1 --ignore-daemonsets --timeout 2m");
    cluster.await_rollout("deployment/web");
    assert_eq!(finish(traffic, cluster.pods(), "node drained"), 0);
}
