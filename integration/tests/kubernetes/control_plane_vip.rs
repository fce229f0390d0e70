//! Three API servers behind the VIP of the static pod, with kubelets that use it.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use phalanx_integration::ip;
use phalanx_integration::kubernetes::{API_PORT, ECHO_PORT, Host, VipCluster, Watch, items};
use serde_json::{Value, json};

use crate::client::ask;
use crate::workloads::workload_spec;

const ALL: [usize; 3] = [0, 1, 2];

#[test]
fn api_servers_stay_reachable_with_raw_sockets_and_ipv4() {
    survives_failures(VipCluster::prepare(false, false));
}

#[test]
fn api_servers_stay_reachable_with_xdp_and_ipv6() {
    survives_failures(VipCluster::prepare(true, true));
}

fn survives_failures(mut cluster: VipCluster) {
    let cluster = &mut cluster;
    // The order of `kubeadm init`, and then that of `kubeadm join`.
    cluster.start_kubelet(0);
    cluster.wait("the first member is ready without an API server", |cluster| {
        cluster.command(node(cluster, 0), "curl -qsf --noproxy * http://127.0.0.1:7981/healthz").is_some()
    });
    cluster.start_api_server(0);
    await_service(cluster, &[0], &[0]);
    for index in [1, 2] {
        cluster.start_kubelet(index);
        cluster.start_api_server(index);
    }
    await_service(cluster, &ALL, &ALL);

    // Each failure hits the node that answers ARP, and so receives the packets of the other nodes' watches.
    let (mut port, stopped) = (20_000, announcer(cluster));
    let watches = watch_each_server(cluster, stopped, &mut port);
    cluster.kill_api_server(stopped);
    await_service(cluster, &ALL, &without(stopped));
    assert_watches_survive(cluster, &watches, stopped, "after-stop");
    cluster.start_api_server(stopped);
    await_service(cluster, &ALL, &ALL);

    let dead = announcer(cluster);
    let watches = watch_each_server(cluster, without(dead)[0], &mut port);
    cluster.kill_machine(dead);
    await_service(cluster, &without(dead), &without(dead));
    assert_watches_survive(cluster, &watches, dead, "after-death");
    drop(watches);

    cluster.cycle_power();
    await_service(cluster, &ALL, &ALL);
    assert!(cluster.kubectl(node(cluster, dead), "get configmap after-death").is_some());

    runs_beside_the_daemon_set(cluster, &mut port);
}

fn runs_beside_the_daemon_set(cluster: &mut VipCluster, port: &mut u16) {
    let own_state = |cluster: &VipCluster| {
        ALL.map(|index| {
            let device = ip(&node(cluster, index).netns, "-o link show phx-in");
            let filters = cluster.command(node(cluster, index), "tc filter show dev eth0 ingress").unwrap();
            (device, filters.contains("handle 0x50484c68") || filters.contains("handle 0x50484c69"))
        })
    };
    let (before, watches) = (own_state(cluster), watch_each_server(cluster, 0, port));
    let address = IpAddr::from([192, 0, 2, 240]);
    cluster.install_daemon_set(&format!("{address}/32"));
    let spec = workload_spec("web", "web");
    let service = json!({"type": "LoadBalancer", "selector": spec["selector"]["matchLabels"], "ports": [{"port": ECHO_PORT}]});
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "web"}, "spec": spec},
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": service},
    ]});
    fs::write(cluster.directory().join("web.json"), objects.to_string()).unwrap();
    cluster.kubectl(&cluster.network.client, "create --validate=false -f web.json").unwrap();
    let members = |cluster: &VipCluster, path: &str| {
        let request = format!("curl -qsf --noproxy * http://127.0.0.1:7980/{path}");
        ALL.into_iter().filter(|index| cluster.command(node(cluster, *index), &request).is_some()).count()
    };
    cluster.wait("the DaemonSet serves a Service", |cluster| {
        members(cluster, "healthz") == ALL.len()
            && ask(&cluster.network.client, (address, ECHO_PORT).into(), Duration::from_secs(2)).is_some()
    });
    await_service(cluster, &ALL, &ALL);
    assert_eq!(own_state(cluster), before);

    cluster.helm("uninstall phalanx");
    cluster.wait("the DaemonSet's members have left", |cluster| members(cluster, "livez") == 0);
    assert_watches_survive(cluster, &watches, ALL.len(), "after-uninstall");
    assert_eq!(own_state(cluster), before);
}

/// Waits until the members on `nodes` use exactly the API servers on `servers`. kubectl must then work on these nodes and
/// outside, through both VIPs, and their kubelets must renew their Leases.
fn await_service(cluster: &mut VipCluster, nodes: &[usize], servers: &[usize]) {
    cluster.wait(&format!("the members {nodes:?} use the API servers {servers:?}"), |cluster| {
        nodes.iter().all(|index| healthy_servers(cluster, *index) == [servers, servers])
    });
    cluster.wait("kubectl works everywhere", |cluster| {
        let mut hosts = nodes.iter().map(|index| node(cluster, *index)).chain([&cluster.network.client]);
        hosts.all(|host| {
            VipCluster::vips().into_iter().all(|vip| {
                let server = SocketAddr::new(vip, API_PORT);
                cluster.kubectl(host, &format!("--server https://{server} get --raw /api/v1/nodes")).is_some()
            })
        })
    });
    let renewals = |cluster: &VipCluster| -> Option<Vec<Value>> {
        let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
        let leases: Value =
            cluster.kubectl(&cluster.network.client, &format!("get --raw {path}"))?.parse().ok()?;
        let renewal = |index: &usize| {
            let is_own = |lease: &&Value| lease["metadata"]["name"] == node(cluster, *index).name;
            Some(items(&leases["items"]).iter().find(is_own)?["spec"]["renewTime"].clone())
        };
        nodes.iter().map(renewal).collect()
    };
    let mut first = None;
    cluster.wait("the kubelets renew their Leases", |cluster| {
        renewals(cluster).is_some_and(|now| {
            first.get_or_insert_with(|| now.clone()).iter().zip(&now).all(|(old, new)| old != new)
        })
    });
}

/// Returns for each VIP the nodes whose API servers a member considers healthy.
fn healthy_servers(cluster: &VipCluster, member: usize) -> Vec<Vec<usize>> {
    let reply =
        cluster.command(node(cluster, member), "curl -qsf --noproxy * http://127.0.0.1:7981/v1/services");
    let services: Value = reply.and_then(|text| text.parse().ok()).unwrap_or_default();
    let healthy = |service: &Value| {
        let is_healthy = |index: &usize| {
            let addresses = node(cluster, *index).addresses().map(|address| json!(address));
            items(&service["backends"])
                .iter()
                .any(|backend| addresses.contains(&backend["address"]) && backend["health"] == "healthy")
        };
        ALL.into_iter().filter(is_healthy).collect()
    };
    items(&services["services"]).iter().map(healthy).collect()
}

/// Returns the node to which the router sends the packets for the IPv4 VIP.
fn announcer(cluster: &VipCluster) -> usize {
    let entry = ip(&cluster.network.router.netns, &format!("neighbour show {}", VipCluster::vips()[0]));
    let has_mac = |index: &usize| {
        let link = ip(&node(cluster, *index).netns, "-brief link show eth0");
        entry.contains(link.split_whitespace().nth(2).unwrap())
    };
    ALL.into_iter().find(has_mac).unwrap_or_else(|| panic!("no node has the MAC address in {entry:?}"))
}

/// Starts a watch on each API server through each VIP, both from outside and from the node `inside`.
fn watch_each_server(cluster: &VipCluster, inside: usize, port: &mut u16) -> Vec<Watch> {
    let mut all = Vec::new();
    for host in [&cluster.network.client, node(cluster, inside)] {
        for vip in VipCluster::vips() {
            let mut watches: [Option<Watch>; 3] = Default::default();
            for _ in 0..60 {
                if watches.iter().all(Option::is_some) {
                    break;
                }
                *port += 1;
                if let Some(watch) = cluster.watch(host, vip, *port) {
                    watches[watch.server].get_or_insert(watch);
                }
            }
            all.extend(watches.map(|watch| watch.expect("the VIP balances over all API servers")));
        }
    }
    all
}

/// Creates a ConfigMap, which the watches on all API servers but the `failed` one must report.
fn assert_watches_survive(cluster: &mut VipCluster, watches: &[Watch], failed: usize, name: &str) {
    cluster.kubectl(&cluster.network.client, &format!("create configmap {name}")).unwrap();
    cluster.wait("the watches on living API servers continue", |_| {
        watches.iter().all(|watch| watch.has_seen(name) == (watch.server != failed))
    });
}

fn node(cluster: &VipCluster, index: usize) -> &Host {
    &cluster.network.nodes[index]
}

fn without(index: usize) -> Vec<usize> {
    ALL.into_iter().filter(|other| *other != index).collect()
}
