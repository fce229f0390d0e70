//! Runs a member outside the cluster, with a kubeconfig.

use std::fs;
use std::process::Command;

use phalanx_lab::member::write_key;

use super::{Advertising, Cluster, NAMESPACE, spawn};
use crate::{KillOnDrop, program};

impl Cluster {
    /// Starts a member on [`Network::outside`](super::Network::outside), which advertises by ARP and NDP. `forwarder` is
    /// the content of that inline table, and `more` is appended to the configuration.
    pub fn start_outside_member(&self, forwarder: &str, more: &str) -> KillOnDrop {
        let (outside, directory) = (&self.network.outside, self.directory());
        // The manifests without the DaemonSet.
        let manifests = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/kubernetes");
        fs::write(directory.join("rbac.yaml"), self.kubectl(&format!("kustomize {manifests}"))).unwrap();
        self.kubectl("apply -f rbac.yaml -l app.kubernetes.io/component!=member");
        let token = self.kubectl(&format!("-n {NAMESPACE} create token phalanx"));
        self.control_plane.write_kubeconfig("member.kubeconfig", &token);
        let key = directory.join("cluster.key");
        if !key.exists() {
            write_key(&key).unwrap();
        }
        let configuration = format!(
            r#"
            member = {{ address = "{}", answer_arp = true, state_dir = "" }}
            cluster = {{ name = "outside", key_file = "cluster.key", hash_seed = "5f1c0e9a7b3d48e2a6c4917d03b8f52e" }}
            forwarder = {{ {forwarder} }}
            admin = {{ socket = "" }}
            [kubernetes]
            kubeconfig = "member.kubeconfig"
            namespace = "{NAMESPACE}"
            [[kubernetes.pool]]
            name = "lan"
            addresses = {:?}
            {more}
            "#,
            outside.v4,
            Advertising::Arp.pool()
        );
        fs::write(directory.join("outside.toml"), configuration).unwrap();
        let mut command = Command::new(program());
        command.args(["run", "--config"]).arg(directory.join("outside.toml"));
        spawn(&outside.netns, &mut command, &directory.join("outside.log"))
    }
}
