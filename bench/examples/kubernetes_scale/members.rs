//! The members under test, and what can be measured of them.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use phalanx_bench::{cpu, memory};
use phalanx_integration::kubernetes::{Advertising, Cluster, INITIAL_NODES, NAMESPACE, eventually, items};
use phalanx_integration::{KillOnDrop, SOON};
use phalanx_lab::metrics;
use phalanx_lab::netns::Netns;
use serde_json::Value;

use crate::objects::{self, PORT};

/// A cluster with the DaemonSet's members, or with one XDP member outside.
pub(crate) struct Deployment {
    outside: Option<Outside>,
    pub(crate) cluster: Cluster,
}

struct Outside {
    process: KillOnDrop,
    forwarder: String,
    pool: String,
}

impl Deployment {
    /// Starts the members. With a pin directory they use XDP.
    pub(crate) fn start(mut cluster: Cluster, pins: Option<PathBuf>) -> Self {
        let pool = objects::add_pool(&cluster.network);
        let Some(pins) = pins else {
            cluster.install(Advertising::Arp, &pool);
            return Self { outside: None, cluster };
        };
        let forwarder = format!("kind = \"xdp\", pin_dir = \"{}\"", pins.display());
        let process = cluster.start_outside_member(&forwarder, &pool);
        let site = Self { outside: Some(Outside { process, forwarder, pool }), cluster };
        site.await_services(0);
        site
    }

    /// Replaces the members' processes, which then list all objects at once.
    pub(crate) fn restart(&mut self) -> Result<()> {
        if let Some(Outside { process, forwarder, pool }) = &mut self.outside {
            process.0.kill()?;
            process.0.wait()?;
            *process = self.cluster.start_outside_member(forwarder, pool);
        } else {
            let daemon_set = format!("-n {NAMESPACE} daemonset/phalanx");
            self.cluster.kubectl(&format!("rollout restart {daemon_set}"));
            self.cluster.await_rollout(&daemon_set);
        }
        Ok(())
    }

    /// Waits until all members are ready, and have `count` services in force.
    pub(crate) fn await_services(&self, count: usize) {
        eventually(&format!("the members have {count} services"), || {
            self.ask_all("/healthz").all(|health| health["ready"] == true)
                && self.ask_all("/v1/services").all(|reply| items(&reply["services"]).len() == count)
        });
    }

    /// Returns the backend that each member would pick for the same new connection to `vip`.
    pub(crate) fn picks(&self, vip: IpAddr) -> Vec<Option<IpAddr>> {
        let path = format!("/v1/explain?src={}:1234&dst={vip}:{PORT}", self.cluster.network.client.v4);
        self.ask_all(&path).map(|reply| reply["consistent_backend"].as_str()?.parse().ok()).collect()
    }

    /// The members' mean CPU time so far.
    pub(crate) fn cpu(&self) -> Result<Duration> {
        let pids = self.pids();
        Ok(pids.iter().copied().map(cpu::of_process).sum::<Result<Duration>>()? / pids.len() as u32)
    }

    /// The largest peak resident set size of any member, and the largest size of its BPF maps, in bytes.
    pub(crate) fn memory(&self) -> Result<[u64; 2]> {
        self.pids().into_iter().try_fold([0, 0], |[resident, maps], pid| {
            Ok([resident.max(memory::peak_resident(pid)?), maps.max(memory::bpf_maps(pid)?)])
        })
    }

    fn pids(&self) -> Vec<u32> {
        if let Some(outside) = &self.outside {
            return vec![outside.process.0.id()];
        }
        let nodes = &self.cluster.network.nodes[..INITIAL_NODES];
        nodes.iter().map(|node| self.cluster.member_pid(&node.name)).collect()
    }

    fn ask_all(&self, path: &str) -> impl Iterator<Item = Value> {
        let network = &self.cluster.network;
        let namespaces: Vec<&Netns> = match self.outside {
            Some(_) => vec![&network.outside.netns],
            None => network.nodes[..INITIAL_NODES].iter().map(|node| &node.netns).collect(),
        };
        namespaces.into_iter().map(move |netns| metrics::ask_within(netns, path, SOON).unwrap_or_default())
    }
}
