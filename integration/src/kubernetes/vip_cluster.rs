//! A cluster with three API servers behind the VIP of `phalanx static-pod`, which all its clients use.
//!
//! The kubelets start the static pods. The API servers run beside them as plain processes, and etcd is external.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use phalanx_linux::{prepare_xdp_peer, switch_offloads_off};
use serde_json::json;
use tempfile::TempDir;

use super::node::Node;
use super::{
    API_PORT, Flavour, Host, INITIAL_NODES, Network, ProxyMode, control_plane, images, output, spawn,
};
use crate::{KillOnDrop, PrintLogsOnPanic, ip, kept_directory, program, within};

const TOKEN: &str = "administrator";
const VIP_HOST: u8 = 100;
/// Three API servers take minutes to start on a busy machine.
const PATIENCE: Duration = Duration::from_secs(400);

/// The cluster. Its nodes are the first [`INITIAL_NODES`] of the network.
#[derive(Debug)]
pub struct VipCluster {
    // The fields are dropped in this order.
    _logs: PrintLogsOnPanic,
    nodes: [Option<Node>; INITIAL_NODES],
    api_servers: [Option<KillOnDrop>; INITIAL_NODES],
    others: Vec<KillOnDrop>,
    /// The hosts.
    pub network: Network,
    is_xdp: bool,
    directory: PathBuf,
    scratch: TempDir,
}

/// A watch on the ConfigMaps through the VIP. Its client never reconnects.
#[derive(Debug)]
pub struct Watch {
    /// The index of the node whose API server it has reached.
    pub server: usize,
    file: PathBuf,
    _client: KillOnDrop,
}

impl Watch {
    /// Returns true if the watch has reported the ConfigMap with this name.
    pub fn has_seen(&self, name: &str) -> bool {
        fs::read_to_string(&self.file).unwrap().contains(&format!("\"name\":\"{name}\""))
    }
}

impl VipCluster {
    /// Writes each node's static pod as the manual does, and starts etcd. The members have addresses of one family, and
    /// Kubernetes uses the VIP of that family.
    pub fn prepare(is_xdp: bool, is_ipv6: bool) -> Self {
        let scratch = crate::directory();
        let directory = kept_directory().unwrap_or_else(|| scratch.path().to_owned());
        fs::create_dir_all(&directory).unwrap();
        images::build(&scratch.path().join("images"));
        let mut cluster = Self {
            _logs: PrintLogsOnPanic(directory.clone()),
            nodes: Default::default(),
            api_servers: Default::default(),
            others: Vec::new(),
            network: Network::build(),
            is_xdp,
            directory,
            scratch,
        };
        let endpoint = Self::vips()[usize::from(is_ipv6)];
        cluster.write_credentials(endpoint);
        cluster.write_static_pods(endpoint);
        cluster.start_surroundings();
        cluster
    }

    /// The IPv4 and the IPv6 VIP.
    pub fn vips() -> [IpAddr; 2] {
        Network::lan_addresses(VIP_HOST)
    }

    /// Polls until `done` returns true, and meanwhile restarts API servers that have exited, as a kubelet would.
    pub fn wait(&mut self, what: &str, mut done: impl FnMut(&Self) -> bool) {
        let start = std::time::Instant::now();
        within(PATIENCE, Duration::from_millis(500), what, || {
            for index in 0..INITIAL_NODES {
                if self.api_servers[index]
                    .as_mut()
                    .is_some_and(|server| server.0.try_wait().unwrap().is_some())
                {
                    self.start_api_server(index);
                }
            }
            done(self)
        });
        println!("after {:.1?}: {what}", start.elapsed());
    }

    /// Starts a node's container runtime, kubelet and kube-proxy.
    pub fn start_kubelet(&mut self, index: usize) {
        let (host, scratch) = (&self.network.nodes[index], self.scratch.path());
        self.nodes[index] =
            Some(Node::start(host, index, (ProxyMode::Nftables, Flavour::Plain), &self.directory, scratch));
    }

    /// Starts a node's API server.
    pub fn start_api_server(&mut self, index: usize) {
        let host = &self.network.nodes[index];
        let line = format!(
            "kube-apiserver --etcd-servers http://{}:2379 --advertise-address {} --tls-cert-file server.crt \
             --tls-private-key-file server.key --service-cluster-ip-range 10.96.0.0/16,fd00:96::/108 \
             --authorization-mode RBAC --token-auth-file tokens.csv --service-account-issuer kubernetes \
             --service-account-key-file server.key --service-account-signing-key-file server.key \
             --disable-admission-plugins TaintNodesByCondition",
            self.network.control.v4, host.v4
        );
        self.api_servers[index] = Some(self.run(host, &line));
    }

    /// Kills a node's API server.
    pub fn kill_api_server(&mut self, index: usize) {
        self.api_servers[index] = None;
    }

    /// Cuts a node's power. Nothing that its processes send as they die reaches the LAN.
    pub fn kill_machine(&mut self, index: usize) {
        ip(&self.network.router.netns, &format!("link set {} down", self.network.nodes[index].name));
        (self.nodes[index], self.api_servers[index]) = (None, None);
    }

    /// Cuts the power of all hosts, and starts them again. They keep their files, but no state of their kernels.
    pub fn cycle_power(&mut self) {
        (0..INITIAL_NODES).for_each(|index| self.kill_machine(index));
        self.others.clear();
        self.network = Network::build();
        self.start_surroundings();
        for index in 0..INITIAL_NODES {
            self.start_kubelet(index);
            self.start_api_server(index);
        }
    }

    /// Starts the controllers and the scheduler, and installs the chart.
    pub fn install_daemon_set(&mut self, pool: &str) {
        let common = "--kubeconfig admin.kubeconfig --leader-elect=false --secure-port 0";
        let controllers =
            "--controllers daemonset,endpointslice,garbagecollector,root-ca-cert-publisher,serviceaccount";
        for line in [
            format!("kube-controller-manager {common} {controllers} --root-ca-file server.crt"),
            format!("kube-scheduler {common}"),
        ] {
            self.others.push(self.run(&self.network.control, &line));
        }
        let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/helm");
        let chart = std::env::var("PHALANX_CHART").unwrap_or_else(|_| chart.to_owned());
        self.helm(&format!("install phalanx {chart} --set pools[0].addresses={{{pool}}}"));
    }

    /// Runs Helm, which must succeed.
    pub fn helm(&self, arguments: &str) {
        let mut command = control_plane::client("helm", &self.directory, arguments);
        self.network.client.netns.enter(|| output(&mut command)).unwrap();
    }

    /// Runs kubectl on a host, and returns its output if it succeeds.
    pub fn kubectl(&self, host: &Host, arguments: &str) -> Option<String> {
        let arguments = format!("--request-timeout 20s {arguments}");
        succeeds(host, &mut control_plane::client("kubectl", &self.directory, &arguments))
    }

    /// Runs a program on a host, and returns its output if it succeeds.
    pub fn command(&self, host: &Host, line: &str) -> Option<String> {
        let (name, arguments) = line.split_once(' ').unwrap();
        succeeds(host, Command::new(name).args(arguments.split(' ')).current_dir(&self.directory))
    }

    /// The directory in which commands run.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Starts a watch from a port of `host`. Returns `None` if it does not reach an API server.
    pub fn watch(&self, host: &Host, vip: IpAddr, port: u16) -> Option<Watch> {
        let file = self.directory.join(format!("watch-{port}.out"));
        let url =
            format!("https://{}/api/v1/configmaps?watch=1&resourceVersion=0", SocketAddr::new(vip, API_PORT));
        let mut curl = Command::new("curl");
        curl.args(["-qsNg", "--noproxy", "*", "--connect-timeout", "20", "--cacert", "server.crt"]);
        curl.args(["--oauth2-bearer", TOKEN, "--local-port", &port.to_string(), &url]);
        let mut client = spawn(&host.netns, curl.current_dir(&self.directory), &file);
        // The watch starts with the API servers' own ConfigMaps.
        let has_begun = || fs::read_to_string(&file).unwrap().contains("ADDED");
        within(PATIENCE, Duration::from_millis(50), "the watch begins or fails", || {
            has_begun() || client.0.try_wait().unwrap().is_some()
        });
        let sockets = format!("ss -Htn state established sport = :{API_PORT} and dport = :{port}");
        let is_server = |index: &usize| {
            self.command(&self.network.nodes[*index], &sockets).is_some_and(|found| !found.is_empty())
        };
        let server = (0..INITIAL_NODES).find(is_server).filter(|_| has_begun())?;
        Some(Watch { server, file, _client: client })
    }

    fn write_credentials(&self, endpoint: IpAddr) {
        let [v4, v6] = Self::vips();
        let request = format!(
            "req -x509 -newkey rsa:2048 -nodes -subj /CN=kubernetes -keyout server.key -out server.crt \
             -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{v4},IP:{v6},IP:10.96.0.1"
        );
        output(Command::new("openssl").args(request.split(' ')).current_dir(&self.directory));
        fs::write(self.directory.join("tokens.csv"), format!("{TOKEN},admin,admin,system:masters\n"))
            .unwrap();
        let server = format!("https://{}", SocketAddr::new(endpoint, API_PORT));
        let kubeconfig = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": "server.crt"}}],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        });
        fs::write(self.directory.join("admin.kubeconfig"), kubeconfig.to_string()).unwrap();
    }

    fn write_static_pods(&self, endpoint: IpAddr) {
        let nodes = &self.network.nodes[..INITIAL_NODES];
        let seeds: Vec<String> = nodes.iter().map(|node| node.address_like(endpoint).to_string()).collect();
        let ([v4, v6], forwarder) = (Self::vips(), if self.is_xdp { "xdp" } else { "rawsock" });
        let common =
            format!("static-pod --vip {v4},{v6} --seeds {} --forwarder {forwarder}", seeds.join(","));
        // The nodes share a file system, so each has its own directory, and needs its own manifest.
        let root = |node: &Host| self.scratch.path().join(&node.name).join("kubernetes");
        for (index, node) in nodes.iter().enumerate() {
            let mut command = Command::new(program());
            command.args(common.split(' ')).arg("--kubernetes-dir").arg(root(node));
            if index == 0 {
                command.arg("--first");
            } else {
                fs::create_dir_all(root(node)).unwrap();
                output(Command::new("cp").arg("-rp").arg(root(&nodes[0]).join("phalanx")).arg(root(node)));
            }
            node.netns.enter(|| output(&mut command)).unwrap();
        }
    }

    /// Prepares the network for XDP if necessary, and starts etcd.
    fn start_surroundings(&mut self) {
        let Network { router, control, nodes, .. } = &self.network;
        if self.is_xdp {
            // XDP needs packets as a wire carries them: with checksums, and no larger than the MTU.
            for host in nodes[..INITIAL_NODES].iter().chain([control]) {
                host.netns.enter(|| switch_offloads_off("eth0")).unwrap().unwrap();
                router.netns.enter(|| prepare_xdp_peer(&host.name)).unwrap().unwrap();
            }
        }
        self.others.push(control_plane::external_etcd(control, &self.directory, self.scratch.path()));
    }

    fn run(&self, host: &Host, line: &str) -> KillOnDrop {
        control_plane::run_in(&self.directory, host, line)
    }
}

impl Drop for VipCluster {
    /// Collects the members' logs, which the kubelets keep.
    fn drop(&mut self) {
        let script =
            r#"for node in node?; do cat "$node"/log/pods/*phalanx*/*/*.log >"$0/$node-members.log"; done"#;
        let _ =
            Command::new("sh").args(["-c", script]).arg(&self.directory).current_dir(&self.scratch).output();
    }
}

fn succeeds(host: &Host, command: &mut Command) -> Option<String> {
    let output = host.netns.enter(|| command.output()).unwrap().unwrap();
    output.status.success().then(|| crate::text(&output.stdout).trim().to_owned())
}
