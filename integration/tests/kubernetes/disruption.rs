//! The changes of a cluster's life, each under its own long connections and a stream of new ones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use phalanx_integration::ip;
use phalanx_integration::kubernetes::{
    Advertising, Cluster, Host, INITIAL_NODES, NAMESPACE, Pod, Pods, ProxyMode, Routes, Routing, eventually,
};
use phalanx_lab::traffic::{Broken, LabTraffic, TrafficOptions};
use serde_json::json;

use crate::addresses::reserve_pool;
use crate::client::spread;
use crate::workloads::{self, GRACE_SECONDS, TRAFFIC, assert_members_had_no_faults, deploy};

/// The Services, with their `externalTrafficPolicy`, long connections, and new connections per second.
const LOADS: [(&str, &str, u32, u32); 2] = [("local", "Local", 500, 20), ("cluster", "Cluster", 100, 5)];

/// The client's ports in one step. They are few, so that connections reuse the tuples of those that a pod has reset.
const PORTS_PER_STEP: u32 = 6000;

/// There are fewer pods than nodes, so that a replaced pod moves to another node.
const REPLICAS: usize = INITIAL_NODES - 1;

/// The changes, in the order in which they happen.
const STEPS: [(&str, Change); 7] = [
    ("rolling update of the pods", update_pods),
    ("node drained", drain_node),
    ("node added", add_node),
    ("member killed", kill_member),
    ("rolling update of the members", update_members),
    ("API server down for a minute", stop_api_server),
    ("member killed while the API server is down", kill_member_without_api_server),
];

/// Further changes, which the negative control lacks.
const MAINTENANCE: [(&str, Change); 3] = [
    ("helm upgrade", upgrade_chart),
    ("node drained", drain_node),
    ("drained node shut down", shut_drained_node_down),
];

type Change = fn(&mut LoadedCluster);

#[test]
fn no_connection_breaks_with_nftables_and_routes() {
    assert_no_connection_breaks(ProxyMode::Nftables, Advertising::Routes, &STEPS);
}

#[test]
fn no_connection_breaks_with_iptables_and_arp() {
    assert_no_connection_breaks(ProxyMode::Iptables, Advertising::Arp, &STEPS);
}

#[test]
fn no_connection_breaks_in_an_upgrade_or_a_shutdown() {
    assert_no_connection_breaks(ProxyMode::Nftables, Advertising::Arp, &MAINTENANCE);
}

/// The negative control. Each node with a running speaker advertises a VIP, and with policy `Local` only if it has a
/// ready pod. That is how MetalLB's BGP mode works without graceful restart.
#[test]
fn plain_ecmp_breaks_connections() {
    let cluster = Cluster::start(ProxyMode::Nftables);
    let mut spec = workloads::workload_spec("speaker", "speaker");
    spec["template"]["spec"]["terminationGracePeriodSeconds"] = json!(2);
    // The router notices a restart.
    spec["template"]["spec"]["containers"][0]["readinessProbe"]["initialDelaySeconds"] = json!(4);
    let speakers = json!({"metadata": {"name": "speaker"}, "spec": spec});
    cluster.api.create("/apis/apps/v1/namespaces/default/daemonsets", &speakers);
    let vips = [[198, 51, 100, 1], [198, 51, 100, 2]].map(IpAddr::from);
    create_workload(&cluster);
    for ((name, ..), vip) in LOADS.into_iter().zip(vips) {
        workloads::assign(&cluster, name, vip);
    }
    let pods = cluster.pods().clone();
    let _routing = Routing::new(&cluster.network, move || {
        let speakers = nodes_with_ready(&pods, "speaker");
        Routes::from([(vips[0], &speakers & &nodes_with_ready(&pods, "web")), (vips[1], speakers)])
    });
    let broken = LoadedCluster::new(cluster, "default", "speaker").run(&STEPS);
    let [changes @ .., outage, _] = &broken[..] else { unreachable!() };
    assert!(changes.iter().all(|count| *count >= 25), "{broken:?}");
    assert_eq!(*outage, 0, "nothing breaks while the routes stay the same");
}

fn nodes_with_ready(pods: &Pods, app: &str) -> BTreeSet<IpAddr> {
    let is_ready = |pod: &Arc<Pod>| pod.state().is_ready && pod.state().deadline.is_none();
    pods.living(app).into_iter().filter(is_ready).map(|pod| pod.node.v4).collect()
}

fn assert_no_connection_breaks(mode: ProxyMode, advertising: Advertising, steps: &[(&str, Change)]) {
    let mut cluster = Cluster::start(mode);
    cluster.install(advertising, "");
    create_workload(&cluster);
    let mut site = LoadedCluster::new(cluster, NAMESPACE, "phalanx");
    assert_eq!(site.run(steps), vec![0; steps.len()], "broken connections in each step");
    assert_members_had_no_faults(&site.cluster);
}

fn create_workload(cluster: &Cluster) {
    deploy(cluster, "web", "web", REPLICAS, None);
    for (name, policy, ..) in LOADS {
        workloads::create_service(cluster, name, &json!({}), &json!({"externalTrafficPolicy": policy}));
    }
}

struct LoadedCluster {
    cluster: Cluster,
    /// The namespace and name of the load balancer's DaemonSet.
    namespace: &'static str,
    balancer: &'static str,
    /// The addresses of [`LOADS`].
    vips: [IpAddr; 2],
}

impl LoadedCluster {
    fn new(cluster: Cluster, namespace: &'static str, balancer: &'static str) -> Self {
        let vips = LOADS.map(|(name, ..)| workloads::await_address(&cluster, name));
        Self { cluster, namespace, balancer, vips }
    }

    /// Runs the steps, prints their results, and returns how many connections to living pods broke in each.
    fn run(&mut self, steps: &[(&str, Change)]) -> Vec<usize> {
        self.await_balancer();
        let network = self.cluster.network.clone();
        let results = steps.iter().zip(0..).map(|((step, change), number)| {
            // A client whose FIN came after its pod had gone repeats that FIN for 100 s. For another 30 s, the node's
            // conntrack sends a SYN from that port to the dead pod, as it would without any load balancer.
            let ports =
                format!("{} {}", 10_000 + number * PORTS_PER_STEP, 9_999 + (number + 1) * PORTS_PER_STEP);
            network.client.netns.sysctl(&[("net/ipv4/ip_local_port_range", &ports)]).unwrap();
            let loads = LOADS.into_iter().zip(self.vips).map(|((_, _, connections, short_rate), vip)| {
                let pods = self.cluster.pods().living("web").len();
                eventually("all pods get connections", || spread(&network.client, vip, 30).len() == pods);
                start_traffic(&self.cluster, vip, connections, short_rate)
            });
            let loads: Vec<_> = loads.collect();
            change(self);
            sleep(Duration::from_secs(3));
            loads.iter().for_each(LabTraffic::stop);
            let results = LOADS.into_iter().zip(loads);
            results
                .map(|((_, policy, ..), load)| {
                    finish(load, self.cluster.pods(), &format!("{step}, {policy}"))
                })
                .sum()
        });
        results.collect()
    }

    fn daemon_set(&self) -> String {
        format!("-n {} daemonset/{}", self.namespace, self.balancer)
    }

    fn await_balancer(&self) {
        self.cluster.await_rollout(&self.daemon_set());
    }
}

/// Returns once the long connections are open. One of them uploads full-size segments.
pub(crate) fn start_traffic(cluster: &Cluster, vip: IpAddr, connections: u32, short_rate: u32) -> LabTraffic {
    let mut traffic = LabTraffic::new(Vec::new()).unwrap();
    let options = TrafficOptions {
        target: (vip, TRAFFIC).into(),
        connections: connections - 1,
        uploads: 1,
        idle: 0,
        half_closed: 0,
        short_rate,
        interval: Duration::from_secs(1),
        ramp: 250,
        addresses: 0,
        reopens: false,
    };
    traffic.start_clients(&cluster.network.client.netns, options).unwrap();
    eventually("the connections are open", || {
        assert_eq!(traffic.ledger().counts().broken, 0, "before the change: {:?}", traffic.ledger().broken());
        traffic.ledger().counts().long_live == u64::from(connections)
    });
    // The last ones are replicated by then.
    sleep(Duration::from_secs(1));
    traffic
}

/// Closes the connections, prints what became of them, and returns how many broke while their pod was alive.
pub(crate) fn finish(traffic: LabTraffic, pods: &Pods, what: &str) -> usize {
    /// A request may be under way for this long when its pod ends. A failure at the pod's deletion is earlier.
    const IN_FLIGHT: Duration = Duration::from_secs(GRACE_SECONDS / 3);
    let ledger = traffic.join().unwrap();
    let pods = pods.all();
    let ended_with_its_pod = |connection: &Broken| {
        let pod = pods.iter().find(|pod| connection.backend == Some(pod.number));
        let ended = pod.and_then(|pod| pod.state().deadline);
        ended.zip(connection.since).is_some_and(|(ended, failed)| failed + IN_FLIGHT >= ended)
    };
    let (ended, broken): (Vec<_>, Vec<_>) = ledger.broken().into_iter().partition(ended_with_its_pod);
    let long = broken.iter().filter(|one| one.live.is_some_and(|live| live.kind.is_long_lived())).count();
    let mut causes = BTreeMap::<_, usize>::new();
    for connection in &broken {
        *causes.entry(&connection.cause).or_default() += 1;
    }
    println!(
        "{what}: {} of {} connections broke, {long} of them long; {} ended with their pod; longest stall {:.2?} {causes:?}",
        broken.len(),
        ledger.counts().attempted,
        ended.len(),
        ledger.windows()[0].stalls.last().expect("requests"),
    );
    broken.len()
}

fn update_pods(site: &mut LoadedCluster) {
    site.cluster.kubectl("rollout restart deployment/web");
    site.cluster.await_rollout("deployment/web");
}

fn drain_node(site: &mut LoadedCluster) {
    let node = site.cluster.pods().living("web")[0].node.clone();
    site.cluster.kubectl(&format!("drain {} --ignore-daemonsets --timeout 2m", node.name));
    site.cluster.await_rollout("deployment/web");
}

/// The node gets a member, and the Deployment's next pod.
fn add_node(site: &mut LoadedCluster) {
    site.cluster.add_nodes([INITIAL_NODES]);
    let node = site.cluster.network.nodes[INITIAL_NODES].clone();
    let runs = |site: &LoadedCluster, app| nodes_with_ready(site.cluster.pods(), app).contains(&node.v4);
    eventually("the new node has a member", || runs(site, site.balancer));
    site.cluster.kubectl(&format!("scale deployment/web --replicas {}", REPLICAS + 1));
    site.cluster.await_rollout("deployment/web");
    assert!(runs(site, "web"));
}

fn kill_member(site: &mut LoadedCluster) {
    let member = kill_busy_member(site);
    eventually("the member is back", || member.state().is_ready);
}

fn update_members(site: &mut LoadedCluster) {
    let old = site.cluster.pods().living(site.balancer);
    site.cluster.kubectl(&format!("rollout restart {}", site.daemon_set()));
    site.await_balancer();
    assert!(old.iter().all(|pod| pod.state().ended.is_some()));
}

fn stop_api_server(site: &mut LoadedCluster) {
    site.cluster.control_plane.kill_api_server();
    sleep(Duration::from_secs(60));
    site.cluster.control_plane.restart_api_server();
}

fn kill_member_without_api_server(site: &mut LoadedCluster) {
    site.cluster.control_plane.kill_api_server();
    let member = kill_busy_member(site);
    // The member restarts meanwhile.
    sleep(Duration::from_secs(15));
    site.cluster.control_plane.restart_api_server();
    eventually("the member is back", || member.state().is_ready);
}

/// The new pool is reloaded, and the new setting restarts the members.
fn upgrade_chart(site: &mut LoadedCluster) {
    let old = site.cluster.pods().living(site.balancer);
    site.cluster
        .upgrade(&json!({"config": {"forwarder": {"max_flows": 500_000}}, "extraConfig": reserve_pool()}));
    assert!(old.iter().all(|pod| pod.state().ended.is_some()));
}

/// The node has no pod, so no connection passes through it with either policy.
fn shut_drained_node_down(site: &mut LoadedCluster) {
    let name = site
        .cluster
        .kubectl("get nodes --field-selector spec.unschedulable=true -o jsonpath={.items[0].metadata.name}");
    site.cluster.shut_down(&name);
}

/// Kills the member that answers ARP for the first VIP, or with routes one that shares its node with a pod.
fn kill_busy_member(site: &LoadedCluster) -> Arc<Pod> {
    let LoadedCluster { cluster, balancer, .. } = site;
    let neighbours = ip(&cluster.network.router.netns, &format!("neighbour show {}", site.vips[0]));
    let answers_arp = |node: &&Arc<Host>| {
        neighbours.contains(&node.netns.netlink().unwrap().link("eth0").unwrap().mac.unwrap().to_string())
    };
    let beside_a_pod = cluster.pods().living("web")[0].node.clone();
    let node = cluster.network.nodes.iter().find(answers_arp).unwrap_or(&beside_a_pod);
    let member = cluster.pods().living(balancer).into_iter().find(|pod| pod.node.name == node.name).unwrap();
    member.kill();
    member
}
