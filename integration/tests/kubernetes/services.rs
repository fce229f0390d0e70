//! The features of a Service. The checks share one cluster, because a control plane is slow to start.

use std::net::{IpAddr, UdpSocket};
use std::time::Instant;

use phalanx_integration::kubernetes::{
    API_PORT, Advertising, Cluster, NAMESPACE, Network, ProxyMode, eventually,
};
use phalanx_integration::{SOON, ip};
use serde_json::json;

use crate::addresses;
use crate::client::{
    ask, ask_from, await_silence, await_spread, await_tcp, await_udp, provoke_reset, spread,
};
use crate::members::has_positive_sample;
use crate::workloads::{self, ECHO, assert_members_had_no_faults, deploy, expose, service_path};

#[test]
fn services_work_with_nftables_and_arp() {
    services_work(ProxyMode::Nftables, Advertising::Arp, Network::lan_addresses(50)[0]);
}

#[test]
fn services_work_with_iptables_and_routes() {
    services_work(ProxyMode::Iptables, Advertising::Routes, [198, 18, 0, 1].into());
}

fn services_work(mode: ProxyMode, advertising: Advertising, api_vip: IpAddr) {
    let mut cluster = Cluster::start(mode);
    let api_service = format!(
        "[[service]]\nname = \"api\"\naddress = \"{api_vip}\"\nport = {API_PORT}\nmethod = \"l2\"\n\
         [[service.backend]]\naddress = \"{}\"\n",
        cluster.network.control.v4
    );
    cluster.install(advertising, &(addresses::reserve_pool() + &api_service));
    // Node 3 has no pod.
    deploy(&cluster, "three", "web", 3, Some("node1"));
    deploy(&cluster, "one", "web", 1, Some("node2"));

    new_services_answer(&cluster);
    let vip = expose(&cluster, "web", &json!({"ipFamilyPolicy": "RequireDualStack"}));
    both_families_and_protocols_keep_the_client_address(&cluster);
    workloads::await_event(&cluster, "web", "Advertised");
    assert!(cluster.kubectl("describe service web").contains(" from node node"));
    traffic_spreads_by_pods(&cluster, vip);
    nodes_reach_the_service(&cluster, vip);
    policy_cluster_reaches_all_pods(&cluster);
    affinity_keeps_a_client_on_one_pod(&cluster);
    source_ranges_exclude_other_clients(&cluster);
    family_without_source_ranges_is_open_or_reported(&cluster);
    unusable_node_gets_no_connections(&cluster, vip);
    condition_goes_with_the_type(&cluster);
    if advertising == Advertising::Arp {
        address_conflict_is_an_event(&cluster);
    }
    file_service_fronts_the_api_server(&cluster, api_vip);
    service_account_has_no_other_rights(&cluster);
    addresses::check(&cluster);
    port_of_a_reset_connection_reaches_another_node(&cluster, vip);
    assert_members_had_no_faults(&cluster);
}

/// Also prints the time from each Service's creation to its first reply.
fn new_services_answer(cluster: &Cluster) {
    let names = ["new1", "new2", "new3", "new4", "new5"];
    let answered = names.map(|name| {
        // kube-proxy limits the rate of its updates.
        std::thread::sleep(SOON / 15);
        let start = Instant::now();
        let vip = expose(cluster, name, &json!({}));
        await_tcp(&cluster.network.client, vip, ECHO);
        (vip, start.elapsed())
    });
    println!("new Services answered after {:.2?}", answered.map(|(_, time)| time));
    for name in names {
        workloads::await_event(cluster, name, "AddressAssigned");
        cluster.api.delete(&service_path(name));
    }
    await_silence(&cluster.network.client, answered[4].0);
}

fn both_families_and_protocols_keep_the_client_address(cluster: &Cluster) {
    let (client, vips) = (&cluster.network.client, workloads::addresses(cluster, "web"));
    assert!(matches!(vips[..], [IpAddr::V4(_), IpAddr::V6(_)]), "{vips:?}");
    for vip in vips {
        for _ in 0..10 {
            assert_eq!(await_tcp(client, vip, ECHO).client, client.address_like(vip));
            assert_eq!(await_udp(client, vip).client, client.address_like(vip));
        }
    }
}

fn traffic_spreads_by_pods(cluster: &Cluster, vip: IpAddr) {
    await_spread(&cluster.network.client, vip, 4);
    let pods = spread(&cluster.network.client, vip, 400);
    println!("400 connections to three pods on one node and one on another: {:?}", pods.values());
    // The mean is 100, with a standard deviation of 9. A spread by nodes would give one pod 200.
    assert!(pods.len() == 4 && pods.values().all(|count| (55..=145).contains(count)), "{pods:?}");
}

fn nodes_reach_the_service(cluster: &Cluster, vip: IpAddr) {
    for node in &cluster.network.nodes[..3] {
        await_tcp(node, vip, ECHO);
    }
}

fn policy_cluster_reaches_all_pods(cluster: &Cluster) {
    let client = &cluster.network.client;
    let vip = expose(cluster, "cluster", &json!({"externalTrafficPolicy": "Cluster"}));
    await_spread(client, vip, 4);
    assert_ne!(await_udp(client, vip).client, client.v4, "kube-proxy masquerades");
}

fn affinity_keeps_a_client_on_one_pod(cluster: &Cluster) {
    let vip = expose(cluster, "sticky", &json!({"sessionAffinity": "ClientIP"}));
    let pods = spread(&cluster.network.client, vip, 40);
    assert_eq!(pods.len(), 1, "{pods:?}");
}

fn source_ranges_exclude_other_clients(cluster: &Cluster) {
    let Network { client, outside, nodes, .. } = &*cluster.network;
    let only = |address: IpAddr| json!({"loadBalancerSourceRanges": [format!("{address}/32")]});
    let vip = expose(cluster, "private", &only(client.v4));
    await_tcp(client, vip, ECHO);
    assert_eq!(ask(outside, (vip, ECHO).into(), SOON / 15), None);
    // kube-proxy would drop these packets too.
    eventually("a member has dropped the packets", || {
        nodes.iter().any(|node| has_positive_sample(node, "source_not_allowed"))
    });
    cluster.api.patch(&service_path("private"), &json!({"spec": only(outside.v4)}));
    await_tcp(outside, vip, ECHO);
    await_silence(client, vip);
}

fn family_without_source_ranges_is_open_or_reported(cluster: &Cluster) {
    let ranges = |range| json!({"ipFamilyPolicy": "RequireDualStack", "loadBalancerSourceRanges": [range]});
    expose(cluster, "half", &ranges("203.0.113.0/24"));
    workloads::await_condition(cluster, "half", "NoSourceRange", "no IPv6 range");
    cluster.api.patch(&service_path("half"), &json!({"spec": ranges("0.0.0.0/0")}));
    await_tcp(&cluster.network.client, workloads::addresses(cluster, "half")[1], ECHO);
    cluster.api.delete(&service_path("half"));
}

fn unusable_node_gets_no_connections(cluster: &Cluster, vip: IpAddr) {
    const LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
    let pods = || spread(&cluster.network.client, vip, 40).len();
    cluster.kubectl(&format!("label node node1 {LABEL}="));
    eventually("only the pod on node2 gets connections", || pods() == 1);
    cluster.kubectl(&format!("label node node1 {LABEL}-"));
    eventually("all pods get connections", || pods() == 4);

    for (status, expected) in [("True", 1), ("False", 4)] {
        let patch = json!({"status": {"conditions": [{"type": "NetworkUnavailable", "status": status}]}});
        cluster.kubectl(&format!("patch node node1 --subresource status -p {patch}"));
        eventually(&format!("NetworkUnavailable={status} leaves {expected} pods"), || pods() == expected);
    }
}

/// Another controller's condition stays.
fn condition_goes_with_the_type(cluster: &Cluster) {
    expose(cluster, "former", &json!({}));
    workloads::await_condition(cluster, "former", "Advertised", "");
    let other = json!({
        "type": "Other", "status": "True", "reason": "Test", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z",
    });
    let patch = json!({"status": {"conditions": [other]}});
    cluster.kubectl(&format!("patch service former --subresource status -p {patch}"));
    cluster.api.patch(&service_path("former"), &json!({"spec": {"type": "ClusterIP"}}));
    eventually("only the other condition is left", || {
        cluster.api.get(&service_path("former"))["status"]
            == json!({"loadBalancer": {}, "conditions": [other]})
    });
}

/// A host that has the VIP sends ARP requests from it.
fn address_conflict_is_an_event(cluster: &Cluster) {
    let (vip, outside) = (expose(cluster, "claimed", &json!({})), &cluster.network.outside.netns);
    await_tcp(&cluster.network.client, vip, ECHO);
    ip(outside, &format!("address add {vip}/32 dev eth0"));
    let socket = outside.enter(|| UdpSocket::bind((vip, 0))).unwrap().unwrap();
    socket.send_to(b"?", (Network::lan_addresses(99)[0], ECHO)).unwrap();
    assert!(workloads::await_event(cluster, "claimed", "TrafficProblem").contains("vip_conflict"));
    ip(outside, &format!("address del {vip}/32 dev eth0"));
}

/// The record of a connection that its pod has reset still names the pod's node, unless the members are told.
fn port_of_a_reset_connection_reaches_another_node(cluster: &Cluster, vip: IpAddr) {
    let client = &cluster.network.client;
    let pod = cluster.pods().living("web").into_iter().find(|pod| pod.node.name == "node2").unwrap();
    let ask_from = |port| ask_from(client, port, (vip, ECHO).into());
    let mut to_pod = (20_000..20_200).filter_map(|port| {
        ask_from(port).filter(|(reply, _)| reply.pod == pod.number).map(|(_, stream)| (port, stream))
    });
    let [(early, reset_while_ready), (late, reset_while_terminating)] =
        [(); 2].map(|()| to_pod.next().unwrap());
    provoke_reset(reset_while_ready);

    cluster.kubectl("scale deployment/one --replicas 0");
    eventually("the pod gets no new connections", || !spread(client, vip, 40).contains_key(&pod.number));
    provoke_reset(reset_while_terminating);
    std::thread::sleep(SOON / 60);
    assert!(
        pod.state().deadline.is_some_and(|deadline| Instant::now() < deadline),
        "the pod has exited too early"
    );
    assert_ne!(ask_from(late).unwrap().0.pod, pod.number, "had the pod exited, it would have refused this");

    cluster.await_rollout("deployment/one");
    assert!(ask_from(early).is_some(), "the new connection went to the node without a pod");
}

fn file_service_fronts_the_api_server(cluster: &Cluster, vip: IpAddr) {
    let Network { client, control, .. } = &*cluster.network;
    control
        .netns
        .sysctl(&[("net/ipv4/conf/all/arp_ignore", "1"), ("net/ipv4/conf/all/arp_announce", "2")])
        .unwrap();
    ip(&control.netns, &format!("address add {vip}/32 dev lo"));
    let nodes = cluster
        .kubectl_on(client, &format!("get nodes -s https://{vip}:{API_PORT} --tls-server-name kubernetes"));
    assert!(nodes.contains("node1"), "{nodes}");
}

fn service_account_has_no_other_rights(cluster: &Cluster) {
    let is_allowed = |verb: &str, resource: &str| {
        let attributes = json!({"verb": verb, "resource": resource, "namespace": NAMESPACE});
        let user = format!("system:serviceaccount:{NAMESPACE}:phalanx");
        let review = json!({"spec": {"user": user, "resourceAttributes": attributes}});
        cluster.api.create("/apis/authorization.k8s.io/v1/subjectaccessreviews", &review)["status"]["allowed"]
            == true
    };
    assert!(is_allowed("list", "services"));
    for (verb, resource) in [("get", "secrets"), ("list", "pods"), ("patch", "services"), ("patch", "nodes")]
    {
        assert!(!is_allowed(verb, resource), "{verb} {resource}");
    }
}
