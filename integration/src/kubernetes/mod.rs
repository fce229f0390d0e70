//! A Kubernetes cluster in network namespaces, with Phalanx installed from `packaging`.
//!
//! The control plane, the kubelets, containerd, kube-proxy, kubectl and Helm are the real programs, and must be on `PATH`.
//! Every function panics if it fails.

mod api;
mod control_plane;
mod flavour;
mod images;
mod install;
mod kubeadm;
mod network;
mod node;
mod outside;
mod pods;
mod routing;
mod vip_cluster;
mod worker;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use phalanx_lab::netns::Netns;
use serde_json::Value;
use tempfile::TempDir;

pub use self::api::{Api, items, text};
pub use self::control_plane::{API_PORT, ControlPlane};
pub use self::flavour::Flavour;
pub use self::images::POD_IMAGE;
pub use self::kubeadm::KubeadmNodes;
pub use self::network::{Host, Network, REMOTE_NODE};
use self::node::Node;
pub use self::node::ProxyMode;
pub use self::pods::{ECHO_PORT, Pod, Pods, State, TRAFFIC_PORT, pod_number};
pub use self::routing::{Routes, Routing};
pub use self::vip_cluster::{VipCluster, Watch};
use self::worker::Worker;
use crate::{KillOnDrop, PrintLogsOnPanic, ip, kept_directory, within};

/// The namespace of the manifests.
pub const NAMESPACE: &str = "phalanx-system";
/// The label that the manifests give the members' pods.
pub const APP_LABEL: &str = "app.kubernetes.io/name";
/// The number of nodes with which a cluster starts. The LAN has one more.
pub const INITIAL_NODES: usize = 3;

/// How the members advertise their VIPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advertising {
    /// By ARP and NDP, as the manifests do.
    Arp,
    /// By routes, which the router combines with ECMP.
    Routes,
}

impl Advertising {
    /// The IPv4 and the IPv6 addresses of the default pool.
    pub const fn pool(self) -> [&'static str; 2] {
        match self {
            Self::Arp => ["192.0.2.240-192.0.2.250", "2001:db8::f0-2001:db8::fa"],
            Self::Routes => ["198.51.100.0/24", "2001:db8:100::/120"],
        }
    }
}

/// A running cluster. Its processes die with the thread that started it.
#[derive(Debug)]
pub struct Cluster {
    // The fields are dropped in this order.
    _logs: PrintLogsOnPanic,
    routing: Option<Routing>,
    _follower: Worker,
    pods: Pods,
    nodes: Vec<Node>,
    proxy_mode: ProxyMode,
    flavour: Flavour,
    /// The processes of Kubernetes.
    pub control_plane: ControlPlane,
    /// An administrator's client.
    pub api: Api,
    /// The hosts.
    pub network: Arc<Network>,
    directory: PathBuf,
    scratch: TempDir,
}

impl Cluster {
    /// Starts a cluster of [`INITIAL_NODES`] nodes, without Phalanx.
    pub fn start(mode: ProxyMode) -> Self {
        Self::with_nodes(mode, 0..INITIAL_NODES)
    }

    /// Starts a cluster of `count` nodes of a flavour, without Phalanx.
    pub fn imitating(flavour: Flavour, count: usize) -> Self {
        let mut cluster = Self::with_nodes(ProxyMode::Iptables, []);
        cluster.flavour = flavour;
        cluster.add_nodes(0..count);
        cluster
    }

    /// Starts a cluster without Phalanx, whose nodes have these indexes in [`Network::nodes`].
    pub fn with_nodes(proxy_mode: ProxyMode, nodes: impl IntoIterator<Item = usize>) -> Self {
        let scratch = crate::directory();
        let directory = kept_directory().unwrap_or_else(|| scratch.path().to_owned());
        fs::create_dir_all(&directory).unwrap();
        let _logs = PrintLogsOnPanic(directory.clone());
        let (network, pods) = (Arc::new(Network::build()), Pods::default());
        let api = Api::new(network.control.clone());
        images::build(&scratch.path().join("images"));
        let control_plane = ControlPlane::start(&network.control, &api, &directory, scratch.path());
        let _follower = pods.follow(&api, &network, &directory, scratch.path());
        let mut cluster = Self {
            _logs,
            routing: None,
            _follower,
            pods,
            nodes: Vec::new(),
            proxy_mode,
            flavour: Flavour::Plain,
            control_plane,
            api,
            network,
            directory,
            scratch,
        };
        cluster.add_nodes(nodes);
        cluster
    }

    /// The directory with the logs, and with the administrator's `admin.kubeconfig`.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The pods that the kubelets have started.
    pub const fn pods(&self) -> &Pods {
        &self.pods
    }

    /// Starts the hosts with these indexes in [`Network::nodes`] as nodes, and waits until they are ready.
    pub fn add_nodes(&mut self, indexes: impl IntoIterator<Item = usize>) {
        let start = |index| {
            self.flavour.prepare(&self.network, index);
            Node::start(
                &self.network.nodes[index],
                index,
                (self.proxy_mode, self.flavour),
                &self.directory,
                self.scratch.path(),
            )
        };
        let nodes: Vec<Node> = indexes.into_iter().map(start).collect();
        for Host { name, netns, .. } in nodes.iter().map(|node| &*node.host) {
            eventually(&format!("{name} is ready, and its kube-proxy works"), || {
                let node = self.api.find(&format!("/api/v1/nodes/{name}")).unwrap_or_default();
                items(&node["status"]["conditions"])
                    .iter()
                    .any(|one| one["type"] == "Ready" && one["status"] == "True")
                    && netns.connect(control_plane::SERVICE_ADDRESS, Duration::from_millis(200)).is_ok()
            });
        }
        self.nodes.extend(nodes);
    }

    /// Shuts a node down: its member leaves, and then it loses its power. Kubernetes goes on to report it as ready.
    pub fn shut_down(&mut self, name: &str) {
        let node = self.nodes.remove(self.nodes.iter().position(|node| node.host.name == name).unwrap());
        // The kubelet would restart the member.
        node.processes("kubelet").into_iter().for_each(|kubelet| pods::signal(kubelet, libc::SIGKILL));
        let member = self.member(name);
        member.signal(libc::SIGTERM);
        eventually("the member has left", || member.pid().is_none());
        ip(&self.network.router.netns, &format!("link set {name} down"));
        self.pods.all().iter().filter(|pod| pod.node.name == name).for_each(|pod| pod.end());
    }

    /// Runs kubectl as the administrator in [`Cluster::directory`], and returns its output.
    pub fn kubectl(&self, arguments: &str) -> String {
        self.kubectl_on(&self.network.control, arguments)
    }

    /// Like [`Cluster::kubectl`], on another host.
    pub fn kubectl_on(&self, host: &Host, arguments: &str) -> String {
        let mut command = control_plane::client("kubectl", &self.directory, arguments);
        host.netns.enter(|| output(&mut command)).unwrap()
    }

    /// Waits until a Deployment or DaemonSet, named as for kubectl, is up to date and no pod is terminating.
    pub fn await_rollout(&self, workload: &str) {
        self.kubectl(&format!("rollout status --timeout {}s {workload}", PATIENCE.as_secs()));
        eventually("no pod is terminating", || {
            let is_terminating = |pod: &Value| pod["metadata"]["deletionTimestamp"].is_string();
            !items(&self.api.get("/api/v1/pods")["items"]).iter().any(is_terminating)
        });
        self.pods.refresh(&self.api, &self.network);
    }

    /// Returns the pod of the member on a node.
    pub fn member(&self, node: &str) -> Arc<Pod> {
        let pod = self.pods().living("phalanx").into_iter().find(|pod| pod.node.name == node);
        pod.unwrap_or_else(|| panic!("{node} has no member"))
    }

    /// Returns the process ID of the member on a node.
    pub fn member_pid(&self, node: &str) -> u32 {
        self.member(node).pid().expect("the member is running")
    }
}

/// The time limit for anything that involves the control plane, which is slow on a busy machine.
const PATIENCE: Duration = Duration::from_secs(150);

/// Polls until `done` returns true, at a pace that the API server can bear.
pub fn eventually(what: &str, done: impl FnMut() -> bool) {
    within(PATIENCE, Duration::from_millis(100), what, done);
}

/// Starts a process in a namespace, and appends its output to `log`.
pub fn spawn(netns: &Netns, command: &mut Command, log: &Path) -> KillOnDrop {
    let log = File::options().create(true).append(true).open(log).unwrap();
    let child = netns.spawn(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log));
    KillOnDrop(
        child.unwrap_or_else(|error| panic!("{error:#}; `.ci/release kubernetes` installs the programs")),
    )
}

/// Runs a command that must succeed, and returns its trimmed output.
fn output(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{command:?}: {stdout}{stderr}");
    stdout.trim().to_owned()
}
