//! The networks that a cluster is compared with.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use phalanx::lab::network::{INTERFACE, SERVICE_PORT, World};
use phalanx_netlink::{NextHop, Route};

use super::frames::CLIENTS;
use super::generator::{BACKENDS, Generator, backends, network};

/// A network without Phalanx, and its generator.
#[derive(Debug)]
pub struct Reference {
    /// Sends through this network.
    pub generator: Generator,
    _world: World,
}

impl Reference {
    /// No load balancer: packets cross only the bridge. Every other figure includes this cost.
    pub fn wires() -> Result<Self> {
        let world = network(1, false)?;
        Ok(Self { generator: Generator::direct(&world)?, _world: world })
    }

    /// One host that balances with nftables DNAT and conntrack. The servers' replies pass back through it.
    pub fn dnat() -> Result<Self> {
        let world = network(1, false)?;
        let host = &world.members[0].netns;
        let map: Vec<_> =
            backends(&world).enumerate().map(|(at, address)| format!("{at} : {address}")).collect();
        let rules = format!(
            "table ip balancer {{ chain prerouting {{ type nat hook prerouting priority dstnat; \
             ip daddr {} meta l4proto {{ tcp, udp }} th dport {SERVICE_PORT} \
             dnat to numgen inc mod {BACKENDS} map {{ {} }}; }}; }}",
            world.service(),
            map.join(", ")
        );
        let status = host.spawn(Command::new("nft").arg(rules)).context("DNAT needs nftables")?.wait()?;
        ensure!(status.success(), "nft refused the DNAT rule: {status}");
        host.sysctl(&[
            ("net/ipv4/ip_forward", "1"),
            ("net/ipv4/conf/all/send_redirects", "0"),
            (&format!("net/ipv4/conf/{INTERFACE}/send_redirects"), "0"),
            // Ended flows are kept as briefly as in the cluster.
            ("net/netfilter/nf_conntrack_tcp_timeout_time_wait", "1"),
            ("net/netfilter/nf_conntrack_udp_timeout", "1"),
        ])?;
        let mut netlink = host.netlink()?;
        let to_sink = NextHop::via(netlink.link(INTERFACE)?.index, world.backends[0].v4);
        netlink.add_route(&Route::new(CLIENTS.0.into(), CLIENTS.1, vec![to_sink]))?;
        Ok(Self { generator: Generator::through_members(&world, true)?, _world: world })
    }
}
