//! Starts the programs of Kubernetes.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use serde_json::json;

use super::api::PROXY_PORT;
use super::{Api, Host, eventually, output, spawn};
use crate::KillOnDrop;

/// The API server's port on the control host.
pub const API_PORT: u16 = 6443;
/// The address of the Service `kubernetes`, at which pods reach the API server.
pub(super) const SERVICE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 96, 0, 1)), 443);
const SERVICE_NETWORKS: &str = "10.96.0.0/16,fd00:96::/108";
const ADMIN_TOKEN: &str = "administrator";
/// The API server creates this self-signed certificate.
const CERTIFICATE: &str = "certificates/apiserver.crt";
/// Without the controller of the nodes' life cycle, no Node becomes unready. Tests thus see only what Phalanx notices.
const CONTROLLERS: &str =
    "daemonset,deployment,endpointslice,garbagecollector,replicaset,root-ca-cert-publisher,serviceaccount";

/// The processes of Kubernetes.
#[derive(Debug)]
pub struct ControlPlane {
    host: Arc<Host>,
    api: Api,
    directory: PathBuf,
    api_server: Option<KillOnDrop>,
    others: Vec<KillOnDrop>,
}

impl ControlPlane {
    /// Starts the processes, with logs and credentials in `directory`, and etcd's data in `scratch`.
    pub(super) fn start(host: &Arc<Host>, api: &Api, directory: &Path, scratch: &Path) -> Self {
        let (host, api) = (host.clone(), api.clone());
        let mut plane =
            Self { host, api, directory: directory.to_owned(), api_server: None, others: Vec::new() };
        fs::write(directory.join("tokens.csv"), format!("{ADMIN_TOKEN},admin,admin,system:masters\n"))
            .unwrap();
        output(
            Command::new("openssl").args(["genrsa", "-out", "accounts.key", "2048"]).current_dir(directory),
        );
        plane.write_kubeconfig("admin.kubeconfig", ADMIN_TOKEN);

        plane.keep(&format!("etcd --data-dir {}", scratch.join("etcd").display()));
        plane.spawn_api_server();
        eventually("the API server listens", || {
            plane.host.netns.connect((plane.host.v4, API_PORT).into(), crate::SOON).is_ok()
        });
        let mut proxy = client("kubectl", directory, &format!("proxy --port {PROXY_PORT}"));
        plane.others.push(spawn(&plane.host.netns, &mut proxy, &directory.join("kubectl-proxy.out")));
        plane.await_api_server();
        // With leader election, these would exit while the API server is down.
        let common = "--kubeconfig admin.kubeconfig --leader-elect=false --secure-port 0";
        plane.keep(&format!(
            "kube-controller-manager {common} --controllers {CONTROLLERS} --root-ca-file {CERTIFICATE}"
        ));
        plane.keep(&format!("kube-scheduler {common}"));
        eventually("the controllers run", || {
            plane.api.find("/api/v1/namespaces/default/serviceaccounts/default").is_some()
        });
        plane
    }

    /// Kills the API server.
    pub fn kill_api_server(&mut self) {
        self.api_server = None;
    }

    /// Starts the API server again, and waits until it is ready.
    pub fn restart_api_server(&mut self) {
        self.spawn_api_server();
        self.await_api_server();
    }

    /// Writes a kubeconfig for a bearer token to the cluster's directory.
    pub fn write_kubeconfig(&self, file: &str, token: &str) {
        let server = format!("https://{}:{API_PORT}", self.host.v4);
        let kubeconfig = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": CERTIFICATE}}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        });
        fs::write(self.directory.join(file), kubeconfig.to_string()).unwrap();
    }

    fn spawn_api_server(&mut self) {
        // No controller would remove the taint that TaintNodesByCondition gives each new Node.
        let command = format!(
            "kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates --advertise-address {} \
             --secure-port {API_PORT} --service-cluster-ip-range {SERVICE_NETWORKS} --authorization-mode RBAC \
             --token-auth-file tokens.csv --service-account-issuer kubernetes --service-account-key-file accounts.key \
             --service-account-signing-key-file accounts.key --disable-admission-plugins TaintNodesByCondition",
            self.host.v4
        );
        self.api_server = Some(self.run(&self.host, &command));
    }

    /// An API server exits if its caches are not current within a minute, and a service manager would start it again.
    fn await_api_server(&mut self) {
        eventually("the API server is ready", || {
            if self.api_server.as_mut().is_some_and(|server| server.0.try_wait().unwrap().is_some()) {
                self.spawn_api_server();
            }
            self.api.find("/readyz").is_some()
        });
    }

    fn keep(&mut self, command: &str) {
        self.others.push(self.run(&self.host, command));
    }

    fn run(&self, host: &Host, line: &str) -> KillOnDrop {
        run_in(&self.directory, host, line)
    }
}

/// Starts an etcd that other hosts can reach.
pub(super) fn external_etcd(host: &Host, directory: &Path, scratch: &Path) -> KillOnDrop {
    let (url, data) = (format!("http://{}:2379", host.v4), scratch.join("etcd"));
    let line = format!(
        "etcd --data-dir {} --listen-client-urls {url} --advertise-client-urls {url}",
        data.display()
    );
    run_in(directory, host, &line)
}

/// Starts a command line on `host`, in `directory`. The output goes to a `.out` file there, because a failing test prints
/// only the members' `.log` files.
pub(super) fn run_in(directory: &Path, host: &Host, line: &str) -> KillOnDrop {
    let (program, arguments) = line.split_once(' ').unwrap();
    let log = directory.join(format!("{program}-{}.out", host.name));
    spawn(&host.netns, Command::new(program).args(arguments.split(' ')).current_dir(directory), &log)
}

/// Returns a command of kubectl or Helm that acts as the administrator.
pub(super) fn client(program: &str, directory: &Path, arguments: &str) -> Command {
    let mut command = Command::new(program);
    command.args(arguments.split(' ')).current_dir(directory);
    // Only the test's kubeconfig counts, and the cache stays with it.
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command.env("KUBECONFIG", "admin.kubeconfig").env("HOME", directory);
    command
}
