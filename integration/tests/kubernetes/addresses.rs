//! How Services get and keep their addresses. These checks run in the clusters of `services`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use phalanx_integration::kubernetes::{Cluster, NAMESPACE, Network, eventually, items, text};
use serde_json::{Value, json};

use crate::client::await_tcp;
use crate::workloads::{
    ECHO, addresses, assign, await_address, await_condition, await_event, create_service, echo_port, expose,
    service_path,
};

/// Returns the configuration of a pool with two addresses, which Services get only on request.
pub(crate) fn reserve_pool() -> String {
    let [first, last] = reserved();
    format!(
        "[[kubernetes.pool]]\nname = \"reserve\"\naddresses = [\"{first}-{last}\"]\nauto_assign = false\n"
    )
}

pub(crate) fn check(cluster: &Cluster) {
    create_service(cluster, "foreign", &json!({}), &json!({"loadBalancerClass": "example.org/other"}));
    expose(cluster, "classless", &json!({"loadBalancerClass": null}));
    requested_address_is_shared_on_different_ports(cluster);
    conflicting_service_gets_an_event(cluster);
    service_waits_for_an_exhausted_pool(cluster);
    sctp_port_gets_an_event(cluster);
    address_of_another_load_balancer_is_kept(cluster);
    addresses_survive_the_allocator(cluster);
    assert!(addresses(cluster, "foreign").is_empty());
}

fn reserved() -> [IpAddr; 2] {
    [100, 101].map(|host| Network::lan_addresses(host)[0])
}

fn only_port(port: u16) -> Value {
    json!({"ports": [echo_port(port, "TCP")]})
}

fn requested_address_is_shared_on_different_ports(cluster: &Cluster) {
    let vip = reserved()[1];
    let own = json!({"phalanx/addresses": vip, "phalanx/sharing-key": "both"});
    let metallb = json!({"metallb.io/loadBalancerIPs": vip, "metallb.io/allow-shared-ip": "both"});
    for (name, annotations, port) in [("first", own, 1001), ("second", metallb, 1002)] {
        create_service(cluster, name, &annotations, &only_port(port));
        assert_eq!(await_address(cluster, name), vip);
        await_tcp(&cluster.network.client, vip, port);
    }
}

fn conflicting_service_gets_an_event(cluster: &Cluster) {
    let vip = reserved()[1];
    let same_port = json!({"phalanx/addresses": vip, "phalanx/sharing-key": "both"});
    create_service(cluster, "same-port", &same_port, &only_port(1001));
    create_service(cluster, "no-key", &json!({}), &json!({"loadBalancerIP": vip}));
    create_service(cluster, "typo", &json!({"phalanx/addresses": "192.0.2"}), &json!({}));
    for (name, reason) in
        [("same-port", "AllocationFailed"), ("no-key", "AllocationFailed"), ("typo", "InvalidAnnotation")]
    {
        await_event(cluster, name, reason);
        assert!(addresses(cluster, name).is_empty(), "{name}");
    }
    await_tcp(&cluster.network.client, vip, 1001);
}

fn service_waits_for_an_exhausted_pool(cluster: &Cluster) {
    let (vip, pool) = (reserved()[0], json!({"phalanx/pool": "reserve"}));
    create_service(cluster, "early", &pool, &json!({}));
    assert_eq!(await_address(cluster, "early"), vip);
    create_service(cluster, "late", &pool, &json!({}));
    await_event(cluster, "late", "AllocationFailed");
    cluster.api.delete(&service_path("early"));
    assert_eq!(await_address(cluster, "late"), vip);
    await_tcp(&cluster.network.client, vip, ECHO);
}

fn sctp_port_gets_an_event(cluster: &Cluster) {
    let vip = expose(cluster, "sctp", &json!({"ports": [echo_port(ECHO, "SCTP"), echo_port(ECHO, "TCP")]}));
    await_event(cluster, "sctp", "UnsupportedProtocol");
    await_condition(cluster, "sctp", "UnsupportedProtocol", "7/SCTP");
    eventually("only the SCTP port has an error", || {
        let ports = &cluster.api.get(&service_path("sctp"))["status"]["loadBalancer"]["ingress"][0]["ports"];
        ports[0]["error"] == "phalanx/UnsupportedProtocol" && ports[1]["error"].is_null()
    });
    await_tcp(&cluster.network.client, vip, ECHO);
}

/// The Service has the address in its status, and Phalanx would not have chosen it.
fn address_of_another_load_balancer_is_kept(cluster: &Cluster) {
    let vip = Network::lan_addresses(200)[0];
    create_service(cluster, "migrated", &json!({"metallb.io/address-pool": "former"}), &json!({}));
    assign(cluster, "migrated", vip);
    await_event(cluster, "migrated", "AddressOutsidePools");
    await_tcp(&cluster.network.client, vip, ECHO);
}

fn addresses_survive_the_allocator(cluster: &Cluster) {
    let lease = format!("/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases/phalanx-allocator");
    let holder = || cluster.api.get(&lease)["spec"]["holderIdentity"].clone();
    let statuses = || {
        let services = cluster.api.get("/api/v1/namespaces/default/services");
        let old = items(&services["items"]).iter().filter(|service| service["metadata"]["name"] != "after");
        old.map(|service| service["status"]["loadBalancer"].clone()).collect::<Vec<_>>()
    };
    let (before, first) = (statuses(), holder());
    let is_holder = |name: &str, address: IpAddr| {
        text(&first).contains(name) || text(&first).contains(&address.to_string())
    };
    let node = cluster
        .network
        .nodes
        .iter()
        .find(|node| is_holder(&node.name, node.v4))
        .expect("a member has the Lease");
    let member = cluster.member(&node.name);
    member.kill();

    let vip = expose(cluster, "after", &json!({}));
    await_tcp(&cluster.network.client, vip, ECHO);
    eventually("the killed member is back", || member.state().is_ready);
    assert_eq!(statuses(), before);
    let used = before.iter().flat_map(|status| items(&status["ingress"]));
    let used: BTreeSet<&str> = used.map(|entry| text(&entry["ip"])).collect();
    assert!(!used.contains(vip.to_string().as_str()), "{vip} was given twice");
}
