//! Nodes on which the real kubeadm runs. Their etcd is external, and they get no add-ons.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::{env, fs};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::node::{Node, kubelet_settings};
use super::{Flavour, Network, control_plane, eventually, images, output};
use crate::{KillOnDrop, PrintLogsOnPanic, kept_directory, program};

const TOKEN: &str = "abcdef.0123456789abcdef";
const CERTIFICATE_KEY: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// Machines with a container runtime and the images of a control plane.
#[derive(Debug)]
pub struct KubeadmNodes {
    // The fields are dropped in this order.
    _logs: PrintLogsOnPanic,
    nodes: Vec<Node>,
    _etcd: KillOnDrop,
    /// The hosts.
    pub network: Network,
    scratch: TempDir,
}

impl KubeadmNodes {
    /// Starts `count` nodes. Each has `init.yaml` and `join.yaml` in its directory, for a control plane at `endpoint`.
    pub fn start(count: usize, endpoint: &str) -> Self {
        let scratch = crate::directory();
        let directory = kept_directory().unwrap_or_else(|| scratch.path().to_owned());
        fs::create_dir_all(&directory).unwrap();
        let version = output(Command::new("kubeadm").args(["version", "--output", "short"]));
        let archives = scratch.path().join("images");
        images::build(&archives);
        for name in ["kube-apiserver", "kube-controller-manager", "kube-scheduler"] {
            let source = output(Command::new("which").arg(name));
            images::archive(
                &archives,
                &format!("localhost/{name}:{version}"),
                Path::new(&source),
                &format!("/usr/bin/{name}"),
            );
        }
        let network = Network::build();
        let boot = |index| {
            Node::boot(&network.nodes[index], &Flavour::Plain.plugin(index), &directory, scratch.path())
        };
        let cluster = Self {
            nodes: (0..count).map(boot).collect(),
            _etcd: control_plane::external_etcd(&network.control, &directory, scratch.path()),
            _logs: PrintLogsOnPanic(directory),
            network,
            scratch,
        };
        let etcd = format!("http://{}:2379", cluster.network.control.v4);
        for home in (0..count).map(|index| cluster.home(index)) {
            fs::write(home.join("init.yaml"), init_settings(endpoint, &version, &etcd)).unwrap();
            fs::write(home.join("join.yaml"), join_settings(endpoint).to_string()).unwrap();
            eventually("the node has booted", || home.join("booted").exists());
        }
        cluster
    }

    /// The directory of a node. Its `etc` has what the node has written to `/etc`.
    pub fn home(&self, index: usize) -> PathBuf {
        self.scratch.path().join(&self.network.nodes[index].name)
    }

    /// Runs a shell command on a node, in its directory, with the node's files and processes.
    pub fn shell(&self, index: usize, line: &str) -> Output {
        let inside = self.nodes[index].processes("containerd --config")[0].to_string();
        // The program under test may have another name.
        let own = [self.home(index).join("bin")];
        if !own[0].join("phalanx").exists() {
            std::os::unix::fs::symlink(program(), own[0].join("phalanx")).unwrap();
        }
        let path = env::var_os("PATH").unwrap_or_default();
        let mut command = Command::new("nsenter");
        command.args(["--all", "--wd", "--target", &inside, "sh", "-ec", line]).env_clear();
        command.env("PATH", env::join_paths(own.into_iter().chain(env::split_paths(&path))).unwrap());
        command.env("HOME", self.home(index)).output().unwrap()
    }
}

fn document(kind: &str, mut fields: Value) -> Value {
    fields["apiVersion"] = json!("kubeadm.k8s.io/v1beta4");
    fields["kind"] = json!(kind);
    fields
}

/// The preflight checks would pull images, and judge the machine that runs the test.
fn init_settings(endpoint: &str, version: &str, etcd: &str) -> String {
    let init = json!({"certificateKey": CERTIFICATE_KEY, "bootstrapTokens": [{"token": TOKEN}], "skipPhases": ["preflight", "addon"]});
    // The default directory is one that the node shares with the machine.
    let plugins = json!({"name": "flex-volume-plugin-dir", "value": "/var/lib/volume-plugins"});
    let cluster = json!({
        "kubernetesVersion": version,
        "imageRepository": "localhost",
        "controlPlaneEndpoint": endpoint,
        "etcd": {"external": {"endpoints": [etcd]}},
        "controllerManager": {"extraArgs": [plugins]},
    });
    let kubelet = kubelet_settings(Path::new("/etc/kubernetes/manifests"));
    let documents = [document("InitConfiguration", init), document("ClusterConfiguration", cluster), kubelet];
    documents.map(|document| format!("---\n{document}\n")).concat()
}

fn join_settings(endpoint: &str) -> Value {
    let token = json!({"apiServerEndpoint": endpoint, "token": TOKEN, "unsafeSkipCAVerification": true});
    document(
        "JoinConfiguration",
        json!({"discovery": {"bootstrapToken": token}, "controlPlane": {"certificateKey": CERTIFICATE_KEY}, "skipPhases": ["preflight"]}),
    )
}
