use phalanx_flow::Method;
use serde_json::{Value, json};

use super::*;
use crate::fixtures::{Site, dual_stack, ip, local, node, ports, problems, service, slice, with};
use crate::objects::NodeState;

fn site_with(objects: impl IntoIterator<Item = Value>) -> Site {
    let mut site = Site::new(&["192.0.2.0/28", "2001:db8::/120"]);
    for object in objects {
        site.put(object);
    }
    site
}

/// Returns each service's backends as `ADDRESS=WEIGHT`, or as `ADDRESS=drain`.
fn backends(site: &mut Site) -> Vec<String> {
    let of = |spec: &ServiceSpec| {
        let backends = spec.backends.iter().map(|backend| match backend.drain {
            true => format!("{}=drain", backend.address),
            false => format!("{}={}", backend.address, backend.weight),
        });
        backends.collect::<Vec<_>>().join(" ")
    };
    site.settle().services.iter().map(of).collect()
}

fn sockets(site: &mut Site) -> Vec<String> {
    let describe = |spec: &ServiceSpec| format!("{} {} {}", spec.name, spec.socket(), spec.protocol.as_str());
    site.settle().services.iter().map(describe).collect()
}

fn excluded(number: u32) -> Value {
    let labels = json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""});
    with(node(number), json!({"metadata": {"labels": labels}}))
}

fn not_ready(number: u32) -> Value {
    with(node(number), json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}))
}

#[test]
fn each_port_protocol_and_family_is_a_service() {
    let dns = with(service("dns"), ports(&[("tcp", 53, "TCP"), ("udp", 53, "UDP")]));
    let mut site = site_with([with(dns, dual_stack("RequireDualStack"))]);
    let expected = [
        "shop.dns.53 192.0.2.1:53 tcp",
        "shop.dns.53.udp 192.0.2.1:53 udp",
        "shop.dns.53.udp.v6 [2001:db8::1]:53 udp",
        "shop.dns.53.v6 [2001:db8::1]:53 tcp",
    ];
    assert_eq!(sockets(&mut site), expected);
    let (v4, v6) = ("10.0.0.1=100 10.0.0.2=100 10.0.0.3=100", "fd00::1=100 fd00::2=100 fd00::3=100");
    assert_eq!(backends(&mut site), [v4, v4, v6, v6]);
}

#[test]
fn only_services_of_our_class_are_served() {
    for (default_class, expected) in
        [(false, &["shop.ours.80"][..]), (true, &["shop.none.80", "shop.ours.80"])]
    {
        let mut site = site_with([]);
        site.config.default_class = default_class;
        for (name, class) in [("ours", json!("phalanx")), ("other", json!("other")), ("none", Value::Null)] {
            site.put(with(service(name), json!({"spec": {"loadBalancerClass": class}})));
        }
        assert_eq!(site.settle().services.iter().map(|spec| &spec.name).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn sctp_port_is_reported_and_harms_no_other_port() {
    let mut site = site_with([
        with(service("mixed"), ports(&[("http", 80, "TCP"), ("s1", 36412, "SCTP")])),
        with(service("all-sctp"), ports(&[("s1", 36412, "SCTP")])),
    ]);
    assert_eq!(sockets(&mut site), ["shop.mixed.80 192.0.2.1:80 tcp"]);
    let expected = [("all-sctp", Reason::UnsupportedProtocol), ("mixed", Reason::UnsupportedProtocol)];
    assert_eq!(problems(&site.settle()), expected);
    assert_eq!(site.addresses("all-sctp"), "");
}

#[test]
fn local_policy_weights_nodes_by_the_endpoints_that_kube_proxy_uses() {
    for (endpoints, expected) in [
        (&[][..], ""),
        (&[(1, 1, "ready"), (2, 1, "ready"), (3, 2, "ready")], "10.0.0.1=2 10.0.0.2=1"),
        (&[(1, 1, "ready"), (2, 1, "terminating"), (3, 1, "unready")], "10.0.0.1=1"),
        (
            &[(1, 1, "terminating"), (2, 2, "ready"), (3, 3, "unready")],
            "10.0.0.1=drain 10.0.0.2=1 10.0.0.3=drain",
        ),
        (&[(1, 1, "terminating"), (2, 1, "terminating"), (3, 2, "stopping")], "10.0.0.1=2 10.0.0.2=drain"),
        (&[(1, 1, "stopping")], "10.0.0.1=drain"),
        (&[(1, 1, "ready"), (2, 9, "ready")], "10.0.0.1=1"),
    ] {
        let mut site = site_with([local("web"), slice("web", "a", endpoints)]);
        assert_eq!(backends(&mut site), [expected], "{endpoints:?}");
        assert_eq!(problems(&site.settle()), []);
    }
}

#[test]
fn endpoint_in_two_slices_counts_once() {
    let (a, b) =
        (slice("web", "a", &[(1, 1, "ready")]), slice("web", "b", &[(1, 1, "ready"), (2, 1, "ready")]));
    assert_eq!(backends(&mut site_with([local("web"), a, b])), ["10.0.0.1=2"]);
}

#[test]
fn slices_are_matched_by_namespace_port_and_family() {
    let web = with(local("web"), ports(&[("http", 80, "TCP"), ("admin", 81, "TCP")]));
    let v6 = json!({"addressType": "IPv6", "endpoints": [{"addresses": ["fd44::1"], "nodeName": "node3"}]});
    let mut site = site_with([
        with(web, dual_stack("RequireDualStack")),
        slice("web", "a", &[(1, 1, "ready")]),
        with(slice("web", "b", &[(2, 2, "ready")]), json!({"ports": [{"name": "admin", "port": 9000}]})),
        with(slice("web", "c", &[]), v6),
        with(slice("web", "d", &[(3, 3, "ready")]), json!({"metadata": {"namespace": "other"}})),
    ]);
    assert_eq!(backends(&mut site), ["10.0.0.1=1", "fd00::3=1", "10.0.0.2=1", ""]);
}

#[test]
fn udp_flows_leave_a_node_that_cannot_deliver_them() {
    let mut site = site_with([
        with(local("dns"), ports(&[("http", 53, "UDP")])),
        slice("dns", "a", &[(1, 1, "ready"), (2, 2, "terminating"), (3, 3, "stopping")]),
    ]);
    assert_eq!(backends(&mut site), ["10.0.0.1=1 10.0.0.2=drain"]);
}

#[test]
fn unfit_node_drains_with_either_policy() {
    let taint = json!({"key": "ToBeDeletedByClusterAutoscaler", "effect": "NoSchedule"});
    let holds = |kind| json!({"type": kind, "status": "True"});
    for (third, cluster, local_policy) in [
        (excluded(3), "drain", "drain"),
        (not_ready(3), "drain", "drain"),
        (
            with(node(3), json!({"status": {"conditions": [holds("Ready"), holds("NetworkUnavailable")]}})),
            "drain",
            "drain",
        ),
        (with(node(3), json!({"spec": {"taints": [taint]}})), "drain", "drain"),
        (with(node(3), json!({"spec": {"unschedulable": true}})), "100", "1"),
    ] {
        let pods = |name| slice(name, "a", &[(1, 1, "ready"), (3, 3, "ready")]);
        let expected = [
            format!("10.0.0.1=100 10.0.0.2=drain 10.0.0.3={cluster}"),
            format!("10.0.0.1=1 10.0.0.3={local_policy}"),
        ];
        assert_eq!(
            backends(&mut site_with([service("any"), local("web"), pods("any"), pods("web"), third])),
            expected
        );
    }
}

#[test]
fn unready_nodes_are_a_last_resort_but_excluded_ones_are_not() {
    let mut site = site_with([service("web"), not_ready(1), not_ready(2), excluded(3)]);
    assert_eq!(backends(&mut site), ["10.0.0.1=100 10.0.0.2=100 10.0.0.3=drain"]);
    assert_eq!(problems(&site.settle()), []);
    let mut site = site_with([
        service("web"),
        slice("web", "a", &[(1, 1, "ready")]),
        excluded(1),
        excluded(2),
        excluded(3),
    ]);
    assert_eq!(backends(&mut site), ["10.0.0.1=drain 10.0.0.2=drain 10.0.0.3=drain"]);
    assert_eq!(problems(&site.settle()), [("web", Reason::NoEligibleNode)]);
    site.config.ignore_exclusion_label = true;
    assert_eq!(backends(&mut site), ["10.0.0.1=100 10.0.0.2=drain 10.0.0.3=drain"]);
}

#[test]
fn cluster_policy_uses_other_nodes_only_if_none_with_a_ready_pod_is_fit() {
    const OWN: &str = "10.0.0.1=100 10.0.0.2=drain 10.0.0.3=drain";
    const OTHERS: &str = "10.0.0.1=drain 10.0.0.2=100 10.0.0.3=100";
    type Fault = fn(&mut Site);
    let faults: [(Fault, _); 6] = [
        (|_| (), OWN),
        (
            |site| _ = site.put(slice("web", "a", &[(1, 1, "terminating")])),
            "10.0.0.1=100 10.0.0.2=100 10.0.0.3=100",
        ),
        (
            |site| {
                _ = site
                    .cluster
                    .failing
                    .insert((ip("10.0.0.1"), site.config.node_health_port).into(), NodeState::Impaired)
            },
            OTHERS,
        ),
        (|site| _ = site.observed.stale_members.insert(ip("fd00::1")), OTHERS),
        (|site| site.observed.tunnel_ends = Some([ip("10.0.0.2"), ip("10.0.0.3")].into()), OTHERS),
        (|site| _ = site.observed.behind_router.insert(ip("10.0.0.1")), "10.0.0.2=100 10.0.0.3=100"),
    ];
    for (fault, expected) in faults {
        let mut site = site_with([service("web"), slice("web", "a", &[(1, 1, "ready"), (2, 2, "unready")])]);
        fault(&mut site);
        assert_eq!(backends(&mut site), [expected]);
        assert_eq!(problems(&site.settle()), []);
    }
}

#[test]
fn pods_behind_a_router_get_no_traffic_but_a_report() {
    let mut site = site_with([local("web"), slice("web", "a", &[(1, 1, "ready"), (3, 3, "ready")])]);
    site.observed.behind_router.insert(ip("10.0.0.3"));
    assert_eq!(backends(&mut site), ["10.0.0.1=1"]);
    assert_eq!(problems(&site.settle()), [("web", Reason::NodeUnreachable)]);
}

#[test]
fn resets_are_relayed_where_the_connections_of_a_terminating_pod_pass() {
    // With the pod on the own node, both policies count. With the pod on another node, only `Cluster` does.
    for (second_pod, expected) in
        [((2, 1, "ready"), 0), ((2, 1, "terminating"), 2), ((2, 2, "terminating"), 1)]
    {
        let pods = |name| slice(name, "a", &[(1, 1, "ready"), second_pod]);
        let mut site = site_with([local("web"), service("any"), pods("web"), pods("any")]);
        site.config.node = Some("node1".to_owned());
        assert_eq!(site.settle().terminating_here.len(), expected, "{second_pod:?}");
    }
}

#[test]
fn only_a_tunnel_reaches_a_node_of_the_other_family() {
    let only_v6 =
        with(node(1), json!({"status": {"addresses": [{"type": "InternalIP", "address": "fd00::1"}]}}));
    let mut site = site_with([local("web"), slice("web", "a", &[(1, 1, "ready")]), only_v6]);
    assert_eq!(problems(&site.settle()), [("web", Reason::NoEligibleNode)]);
    site.config.method = Method::Gue;
    assert_eq!(backends(&mut site), ["fd00::1=1"]);
    assert_eq!(site.settle().services[0].method, Method::Gue);
}

#[test]
fn two_nodes_with_one_address_are_one_backend() {
    let replaced = with(not_ready(1), json!({"metadata": {"name": "node0"}}));
    assert_eq!(
        backends(&mut site_with([service("web"), replaced])),
        ["10.0.0.1=100 10.0.0.2=100 10.0.0.3=100"]
    );
}

#[test]
fn session_affinity_hashes_the_whole_client_address() {
    let sticky = with(service("sticky"), json!({"spec": {"sessionAffinity": "ClientIP"}}));
    let mut site = site_with([service("plain"), with(sticky, dual_stack("RequireDualStack"))]);
    let affinities: Vec<_> = site.settle().services.iter().map(|spec| spec.affinity).collect();
    assert_eq!(affinities, [None, Some(32), Some(128)]);
}

#[test]
fn session_affinity_lasts_for_the_services_timeout() {
    let sticky = |name, config| {
        with(service(name), json!({"spec": {"sessionAffinity": "ClientIP", "sessionAffinityConfig": config}}))
    };
    let mut site =
        site_with([sticky("a", json!({"clientIP": {"timeoutSeconds": 600}})), sticky("b", json!({}))]);
    let timeouts = site.settle().services.iter().map(|spec| spec.affinity_timeout).collect::<Vec<_>>();
    assert_eq!(timeouts, [600, 10_800].map(|seconds| Some(std::time::Duration::from_secs(seconds))));
}

#[test]
fn family_without_a_source_range_is_open_only_if_the_other_is() {
    let mut site = site_with([with(service("web"), dual_stack("RequireDualStack"))]);
    for (ranges, expected, problem) in [
        (json!([]), "[[], []]", None),
        (json!(["10.1.0.0/16", "2001:db8:1::/48"]), "[[10.1.0.0/16], [2001:db8:1::/48]]", None),
        (json!(["10.1.0.0/16"]), "[[10.1.0.0/16], [::/128]]", Some(("web", Reason::NoSourceRange))),
        (json!(["0.0.0.0/0"]), "[[0.0.0.0/0], []]", None),
        (json!(["office"]), "[[0.0.0.0/32], [::/128]]", Some(("web", Reason::InvalidSourceRange))),
    ] {
        site.edit("web", json!({"spec": {"loadBalancerSourceRanges": ranges}}));
        let outcome = site.settle();
        let sources: Vec<_> = outcome.services.iter().map(|spec| &spec.allowed_sources).collect();
        assert_eq!(format!("{sources:?}"), expected);
        assert_eq!(problems(&outcome), Vec::from_iter(problem));
    }
}

#[test]
fn long_names_are_cut_and_stay_distinct() {
    let of = |last: char| {
        let key = Key { namespace: "n".repeat(63), name: format!("{}{last}", "s".repeat(62)) };
        name(&key, "[2001:db8::1]:65535".parse().unwrap(), Protocol::Udp)
    };
    assert_ne!(of('a'), of('b'));
    assert_eq!(of('a').len(), MAX_NAME);
    assert!(of('a').ends_with(".65535.udp.v6"));
}

#[test]
fn services_health_port_drains_a_node_for_that_service_only() {
    let checked = with(local("web"), json!({"spec": {"healthCheckNodePort": 30_000}}));
    let pods = [(1, 1, "ready"), (2, 2, "ready"), (3, 3, "terminating")];
    let mut site =
        site_with([checked, slice("web", "a", &pods[..]), local("api"), slice("api", "a", &pods[..2])]);
    let ports = Vec::from_iter(site.cluster.service_health_ports());
    assert_eq!(ports, ["10.0.0.1:30000", "10.0.0.2:30000"].map(|port| port.parse().unwrap()));
    site.cluster.checked_for_service.extend(&ports);
    site.cluster.failing_for_service.insert(ports[0], NodeState::NotReady);
    assert_eq!(backends(&mut site), ["10.0.0.1=1 10.0.0.2=1", "10.0.0.1=drain 10.0.0.2=1 10.0.0.3=drain"]);
}

#[test]
fn node_with_a_first_pod_waits_for_its_health_port_while_another_node_serves() {
    for (other, checked, expected) in [
        ("ready", &[1][..], "10.0.0.1=1 10.0.0.2=drain"),
        ("ready", &[1, 2], "10.0.0.1=1 10.0.0.2=1"),
        ("ready", &[], "10.0.0.1=1 10.0.0.2=1"),
        ("terminating", &[], "10.0.0.1=1 10.0.0.2=drain"),
        ("terminating", &[2], "10.0.0.1=drain 10.0.0.2=1"),
        ("unready", &[], "10.0.0.1=drain 10.0.0.2=1"),
    ] {
        let service = with(local("web"), json!({"spec": {"healthCheckNodePort": 30_000}}));
        let mut site = site_with([service, slice("web", "a", &[(1, 1, other), (2, 2, "ready")])]);
        let ports = checked.iter().map(|node| SocketAddr::from(([10, 0, 0, *node], 30_000)));
        site.cluster.checked_for_service.extend(ports);
        assert_eq!(backends(&mut site), [expected], "{other} {checked:?}");
    }
}

#[test]
fn address_lacks_endpoints_once_no_pod_serves() {
    let mut site = site_with([service("web")]);
    for (state, lacks) in [("ready", false), ("terminating", false), ("stopping", true), ("unready", true)] {
        site.put(slice("web", "a", &[(1, 1, state)]));
        assert_eq!(!site.settle().without_endpoints.is_empty(), lacks, "{state}");
    }
}

#[test]
fn external_ip_is_not_allocated_and_its_free_ports_on_a_vip_are_served() {
    let external = |address: &str| {
        let spec =
            json!({"spec": {"type": "ClusterIP", "loadBalancerClass": null, "externalIPs": [address]}});
        with(with(service("old"), spec), ports(&[("http", 80, "TCP"), ("ssh", 22, "TCP")]))
    };
    let mut site = site_with([external("192.0.2.1"), service("web")]);
    assert_eq!(sockets(&mut site), ["shop.web.80 192.0.2.2:80 tcp"]);
    site.put(external("192.0.2.2"));
    assert_eq!(
        sockets(&mut site),
        ["shop.old.external0.22 192.0.2.2:22 tcp", "shop.web.80 192.0.2.2:80 tcp"]
    );
    assert!(problems(&site.settle()).contains(&("web", Reason::AddressConflict)));
}

#[test]
fn external_ip_gets_no_port_in_a_pool_of_other_namespaces() {
    for (namespaces, expected) in [(&[][..], 2), (&["shop", "lab"], 2), (&["shop"], 1)] {
        let mut site = site_with([service("web")]);
        site.config.pools[0].namespaces = namespaces.iter().map(|name| (*name).to_owned()).collect();
        assert_eq!(sockets(&mut site), ["shop.web.80 192.0.2.1:80 tcp"]);
        let external = json!({
            "metadata": {"namespace": "lab"},
            "spec": {"type": "ClusterIP", "loadBalancerClass": null, "externalIPs": ["192.0.2.1"]},
        });
        site.put(with(with(service("old"), external), ports(&[("ssh", 22, "TCP")])));
        assert_eq!(sockets(&mut site).len(), expected, "{namespaces:?}");
    }
}
