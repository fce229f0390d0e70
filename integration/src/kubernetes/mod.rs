//! A Kubernetes cluster in network namespaces, with Phalanx installed from `packaging/kubernetes`.
//!
//! etcd, kube-apiserver, kube-controller-manager, kube-scheduler, kube-proxy and kubectl are the real programs, and must
//! be on `PATH`. The kubelets are stand-ins, and so are the routing daemons. Every function panics if it fails.

mod api;
mod application;
mod container;
mod control_plane;
mod kubelet;
mod network;
mod outside;
mod pod;
mod routing;
mod volumes;
mod worker;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use phalanx::lab::netns::Netns;
use serde_json::{Value, json};
use tempfile::TempDir;

pub use self::api::{Api, items, text};
pub use self::application::{ECHO_PORT, TRAFFIC_PORT};
pub use self::control_plane::{API_PORT, ControlPlane, ProxyMode};
use self::kubelet::Kubelet;
pub use self::kubelet::Pods;
pub use self::network::{Host, Network};
pub use self::pod::{Pod, State};
pub use self::routing::{Routes, Routing};
use crate::{KillOnDrop, PrintLogsOnPanic, kept_directory, within};

/// The namespace of the manifests.
pub const NAMESPACE: &str = "phalanx-system";
/// The label that the manifests give the members' pods.
pub const APP_LABEL: &str = "app.kubernetes.io/name";
/// The number of nodes with which a cluster starts. The network has one more.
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
    kubelet: Kubelet,
    /// `None` if the nodes run no kube-proxy.
    proxy_mode: Option<ProxyMode>,
    /// The processes of Kubernetes.
    pub control_plane: ControlPlane,
    /// An administrator's client.
    pub api: Api,
    /// The hosts.
    pub network: Arc<Network>,
    directory: PathBuf,
    _temporary: TempDir,
}

impl Cluster {
    /// Starts a cluster without Phalanx.
    pub fn start(mode: ProxyMode) -> Self {
        Self::new(Some(mode))
    }

    /// Starts a cluster whose nodes deliver no packets to pods, for measurements of the controller.
    pub fn without_proxies() -> Self {
        Self::new(None)
    }

    fn new(proxy_mode: Option<ProxyMode>) -> Self {
        let temporary = crate::directory();
        let directory = kept_directory().unwrap_or_else(|| temporary.path().to_owned());
        fs::create_dir_all(&directory).unwrap();
        let _logs = PrintLogsOnPanic(directory.clone());
        let network = Arc::new(Network::build());
        let api = Api::new(network.control.clone());
        let control_plane = ControlPlane::start(&network.control, &api, &directory, temporary.path());
        // Without kube-proxy, the Service `kubernetes` does not work.
        let api_address = match proxy_mode {
            Some(_) => control_plane::SERVICE_ADDRESS,
            None => (network.control.v4, API_PORT).into(),
        };
        let kubelet = Kubelet::start(&api, &network, api_address, &directory, temporary.path());
        let mut cluster = Self {
            _logs,
            routing: None,
            kubelet,
            proxy_mode,
            control_plane,
            api,
            network,
            directory,
            _temporary: temporary,
        };
        (0..INITIAL_NODES).for_each(|index| cluster.add_node(index));
        cluster
    }

    /// The directory with the logs, and with the administrator's `admin.kubeconfig`.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The pods that the kubelets have started.
    pub fn pods(&self) -> &Pods {
        &self.kubelet.pods
    }

    /// Registers the host with this index in [`Network::nodes`] as a Node. It becomes ready once its kube-proxy works,
    /// as with a CNI plugin that reaches the API server through its Service.
    pub fn add_node(&mut self, index: usize) {
        let node = &self.network.nodes[index];
        let resources = json!({"cpu": "8", "memory": "16Gi", "pods": "110"});
        let labels = json!({"kubernetes.io/os": "linux", "kubernetes.io/hostname": node.name});
        let status = json!({
            "addresses": node.addresses().map(|address| json!({"type": "InternalIP", "address": address})),
            "capacity": resources,
            "allocatable": resources,
        });
        let metadata = json!({"name": node.name, "labels": labels});
        self.api.create("/api/v1/nodes", &json!({"metadata": metadata, "status": status}));
        if let Some(mode) = self.proxy_mode {
            self.control_plane.start_proxy(node, mode);
        }
        let ready = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        self.api.patch(&format!("/api/v1/nodes/{}/status", node.name), &ready);
    }

    /// Installs Phalanx as the manual does, and waits until all members are available. `more` is appended to their
    /// configuration.
    pub fn install(&mut self, advertising: Advertising, more: &str) {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/kubernetes");
        let copy = self.directory.join("manifests");
        fs::create_dir_all(&copy).unwrap();
        for file in fs::read_dir(source).unwrap().flatten() {
            fs::copy(file.path(), copy.join(file.file_name())).unwrap();
        }
        let mut configuration = fs::read_to_string(copy.join("phalanx.toml")).unwrap();
        let mut replace = |from: &str, to: &str| {
            assert!(configuration.contains(from), "the manifests' configuration lacks {from}");
            configuration = configuration.replace(from, to);
        };
        replace(Advertising::Arp.pool()[0], &advertising.pool().join("\", \""));
        if advertising == Advertising::Routes {
            replace("answer_arp = true", &format!("route_table = {}", routing::TABLE));
            self.routing.get_or_insert_with(|| Routing::of_members(&self.network));
        }
        fs::write(copy.join("phalanx.toml"), configuration + more).unwrap();

        self.kubectl("apply -k manifests --validate=strict --warnings-as-errors");
        if self.api.find(&format!("/api/v1/namespaces/{NAMESPACE}/secrets/phalanx")).is_none() {
            let [key, seed] = ["-base64 32", "-hex 16"]
                .map(|form| output(Command::new("openssl").arg("rand").args(form.split(' '))));
            let literals = format!("--from-literal=cluster.key={key} --from-literal=hash-seed={seed}");
            self.kubectl(&format!("-n {NAMESPACE} create secret generic phalanx {literals}"));
        }
        self.await_rollout(&format!("-n {NAMESPACE} daemonset/phalanx"));
    }

    /// Runs kubectl as the administrator in [`Cluster::directory`], and returns its output.
    pub fn kubectl(&self, arguments: &str) -> String {
        self.kubectl_on(&self.network.control, arguments)
    }

    /// Like [`Cluster::kubectl`], on another host.
    pub fn kubectl_on(&self, host: &Host, arguments: &str) -> String {
        let mut command = control_plane::kubectl(&self.directory, arguments);
        host.netns.enter(|| output(&mut command)).unwrap()
    }

    /// Waits until a Deployment or DaemonSet, named as for kubectl, is up to date and no pod is terminating.
    pub fn await_rollout(&self, workload: &str) {
        self.kubectl(&format!("rollout status --timeout {}s {workload}", PATIENCE.as_secs()));
        eventually("no pod is terminating", || {
            let is_terminating = |pod: &Value| pod["metadata"]["deletionTimestamp"].is_string();
            !items(&self.api.get("/api/v1/pods")["items"]).iter().any(is_terminating)
        });
    }

    /// Returns the pod of the member on a node.
    pub fn member(&self, node: &str) -> Arc<Pod> {
        let pod = self.pods().living("phalanx").into_iter().find(|pod| pod.node.name == node);
        pod.unwrap_or_else(|| panic!("{node} has no member"))
    }

    /// Returns the process ID of the member on a node.
    pub fn member_pid(&self, node: &str) -> u32 {
        self.member(node).state().pid.expect("the member is running")
    }
}

/// The time limit for anything that involves the control plane, which is slow on a busy machine.
const PATIENCE: Duration = Duration::from_secs(240);

/// Polls until `done` returns true, at a pace that the API server can bear.
pub fn eventually(what: &str, done: impl FnMut() -> bool) {
    within(PATIENCE, Duration::from_millis(100), what, done);
}

/// Starts a process in a namespace, and appends its output to `log`.
pub fn spawn(netns: &Netns, command: &mut Command, log: &Path) -> KillOnDrop {
    let log = File::options().create(true).append(true).open(log).unwrap();
    let child = netns.spawn(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log));
    KillOnDrop(child.unwrap_or_else(|error| panic!("{error:#}; `.ci/full kubernetes` installs the programs")))
}

/// Runs a command that must succeed, and returns its trimmed output.
fn output(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{command:?}: {stdout}{stderr}");
    stdout.trim().to_owned()
}
