//! A node with a real kubelet, containerd, kube-proxy and a CNI plugin. `node.sh` isolates it from the machine.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use serde_json::{Value, json};

use super::images::SANDBOX_IMAGE;
use super::network::POD_NETWORKS;
use super::{Flavour, Host, output, spawn};
use crate::{KillOnDrop, SOON};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/kubernetes/node.sh");

/// How kube-proxy programs its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyMode {
    /// `--proxy-mode nftables`
    Nftables,
    /// `--proxy-mode iptables`
    Iptables,
}

/// A running node. Dropping it kills all its processes at once.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) host: Arc<Host>,
    process: Option<KillOnDrop>,
    cgroups: Vec<PathBuf>,
}

impl Node {
    /// Starts the node with this `index`. Its files are below `scratch`, and `directory` has the kubeconfig.
    pub(super) fn start(
        host: &Arc<Host>,
        index: usize,
        (mode, flavour): (ProxyMode, Flavour),
        directory: &Path,
        scratch: &Path,
    ) -> Self {
        let home = scratch.join(&host.name);
        let manifests = home.join("kubernetes/manifests");
        fs::create_dir_all(&manifests).unwrap();
        let write = |file: &str, text: String| fs::write(home.join(file), text).unwrap();
        write("kubelet.json", kubelet_settings(&manifests).to_string());
        let common = format!("--kubeconfig {}", directory.join("admin.kubeconfig").display());
        write(
            "kubelet.arguments",
            format!("{common} --config kubelet.json --node-ip {},{}", host.v4, host.v6),
        );
        // Without the zeros, kube-proxy would try to change settings of the whole machine.
        let mode = format!("{mode:?}").to_lowercase();
        write(
            "kube-proxy.arguments",
            format!(
                "{common} --proxy-mode {mode} --cluster-cidr {POD_NETWORKS} --oom-score-adj 0 --conntrack-max-per-core 0 \
                 --healthz-bind-address {}",
                flavour.health_address()
            ),
        );
        Self::boot(host, &flavour.plugin(index), directory, scratch)
    }

    /// Starts a node with this CNI plugin. Unless [`Node::start`] has written their arguments, it runs no kube-proxy, and
    /// leaves the kubelet to kubeadm.
    pub(super) fn boot(host: &Arc<Host>, plugin: &Value, directory: &Path, scratch: &Path) -> Self {
        let home = scratch.join(&host.name);
        fs::create_dir_all(home.join("cni")).unwrap();
        let plugins = json!({"cniVersion": "1.0.0", "name": "pods", "plugins": [plugin]});
        fs::write(home.join("cni/pods.conflist"), plugins.to_string()).unwrap();
        fs::write(home.join("containerd.toml"), containerd_settings(&home)).unwrap();
        let name = format!("{}-{}", scratch.file_name().unwrap().display(), host.name);
        let mut node = Self { host: host.clone(), process: None, cgroups: Vec::new() };
        for parent in own_cgroups() {
            let cgroup = parent.join(name.trim_start_matches('.'));
            fs::create_dir(&cgroup).unwrap();
            // A new cpuset of version 1 has neither CPUs nor memory.
            for file in ["cpuset.cpus", "cpuset.mems"] {
                let _ = fs::read(parent.join(file)).and_then(|value| fs::write(cgroup.join(file), value));
            }
            node.cgroups.push(cgroup);
        }
        let mut command = Command::new("bash");
        command.args([SCRIPT, &host.name]).args(&node.cgroups).current_dir(&home);
        node.process = Some(spawn(&host.netns, &mut command, &directory.join(format!("{}.log", host.name))));
        node
    }

    /// Returns the IDs of the node's processes whose command line starts with these words.
    pub(super) fn processes(&self, words: &str) -> Vec<u32> {
        let mut found = Vec::new();
        for cgroup in below(&self.cgroups[0]) {
            let listed = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
            found
                .extend(listed.lines().filter_map(|id| id.parse::<u32>().ok()).filter(|id| runs(*id, words)));
        }
        found
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.process = None;
        // A cgroup can be removed once its last process has exited.
        let start = Instant::now();
        while self.cgroups.iter().any(|cgroup| cgroup.exists()) && start.elapsed() < SOON {
            self.cgroups
                .iter()
                .flat_map(|cgroup| below(cgroup))
                .for_each(|cgroup| drop(fs::remove_dir(cgroup)));
            thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Returns true if the command line of a process starts with these words.
pub(super) fn runs(process: u32, words: &str) -> bool {
    fs::read_to_string(format!("/proc/{process}/cmdline"))
        .is_ok_and(|line| line.replace('\0', " ").starts_with(words))
}

/// Returns a cgroup and its descendants, each after its children.
fn below(cgroup: &Path) -> Vec<PathBuf> {
    let children = fs::read_dir(cgroup).into_iter().flatten().flatten().map(|entry| entry.path());
    children.filter(|path| path.is_dir()).flat_map(|child| below(&child)).chain([cgroup.to_owned()]).collect()
}

/// Returns this process's cgroup in each mounted hierarchy.
fn own_cgroups() -> Vec<PathBuf> {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap();
    let mounts =
        output(Command::new("findmnt").args("-rn -t cgroup,cgroup2 -o TARGET,FSTYPE,FS-OPTIONS".split(' ')));
    let cgroup = |mount: &str| {
        let [target, kind, options] = mount.split(' ').collect::<Vec<_>>()[..] else { return None };
        own.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let is_here = match controllers.split(',').next()? {
                "" => kind == "cgroup2",
                first => options.split(',').any(|option| option == first),
            };
            is_here.then(|| Path::new(target).join(path.trim_start_matches('/')))
        })
    };
    mounts.lines().filter_map(cgroup).collect()
}

fn containerd_settings(home: &Path) -> String {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut beside_programs = env::split_paths(&path).map(|directory| directory.join("../lib/cni"));
    let plugins = beside_programs.find(|directory| directory.join("bridge").exists());
    let plugins = plugins.expect("the CNI plugins, which `.ci/release kubernetes` installs");
    let cni = json!({"bin_dir": plugins, "conf_dir": home.join("cni")});
    let cri = json!({"sandbox_image": SANDBOX_IMAGE, "disable_apparmor": true, "restrict_oom_score_adj": true, "cni": cni});
    // The first would write to /opt, and the second would load a kernel module.
    let disabled = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"];
    toml::to_string(
        &json!({"version": 2, "disabled_plugins": disabled, "plugins": {"io.containerd.grpc.v1.cri": cri}}),
    )
    .unwrap()
}

/// The kubelet takes the machine as it is: with its swap, its cgroups, its limits and its full disks.
pub(super) fn kubelet_settings(manifests: &Path) -> Value {
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "enableServer": false,
        "staticPodPath": manifests,
        "authentication": {"webhook": {"enabled": false}},
        "authorization": {"mode": "AlwaysAllow"},
        "protectKernelDefaults": true,
        "failSwapOn": false,
        "failCgroupV1": false,
        "maxOpenFiles": output(Command::new("sh").args(["-c", "ulimit -Hn"])).parse::<u64>().unwrap(),
        "oomScoreAdj": 0,
        "evictionHard": {"memory.available": "0%"},
        "imageGCHighThresholdPercent": 100,
        "resolvConf": "",
        "volumePluginDir": "/var/lib/volume-plugins",
        // A test may kill a member several times.
        "featureGates": {"KubeletCrashLoopBackOffMax": true},
        "crashLoopBackOff": {"maxContainerRestartPeriod": "5s"},
        "cgroupDriver": "cgroupfs",
    })
}
