//! The networks that a cluster is compared with.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use phalanx_lab::network::{INTERFACE, SERVICE_PORT, World};
use phalanx_linux::{NextHop, Route};

use super::frames::CLIENTS;
use super::generator::Generator;
use super::http::Http;
use super::layout::{Clients, Layout};

/// A network without Phalanx, and its clients. It has a single site, whatever the layout of the cluster.
#[derive(Debug)]
pub struct Reference {
    /// Sends through this network.
    pub clients: Clients,
    _world: World,
}

impl Reference {
    /// No load balancer: packets cross only the bridge. Every other figure includes this cost.
    pub fn wires(layout: Layout) -> Result<Self> {
        let world = single_site(layout).build(1, false)?;
        let clients = match layout {
            Layout::Http => {
                Clients::Http(Http::start(&world, SocketAddr::new(world.backends[0].v4, SERVICE_PORT))?)
            }
            _ => Clients::Synthetic(Generator::direct(&world)?),
        };
        Ok(Self { clients, _world: world })
    }

    /// One host that balances with nftables DNAT and conntrack. The servers' replies pass back through it.
    pub fn dnat(layout: Layout) -> Result<Self> {
        let layout = single_site(layout);
        let world = layout.build(1, false)?;
        let host = &world.members[0].netns;
        install_dnat(
            &world,
            world.service(),
            &[SERVICE_PORT],
            layout.backends(&world).into_iter().map(|(address, _)| address),
        )?;
        let balancer = &world.members[0];
        if layout == Layout::Http {
            world.router.netlink()?.add_route(&Route::new(
                world.service(),
                32,
                vec![balancer.next_hop(false)],
            ))?;
            for server in &world.backends {
                let mut netlink = server.netns.netlink()?;
                let index = netlink.link(INTERFACE)?.index;
                netlink.replace_route(&Route::default_via(index, balancer.v4))?;
            }
        } else {
            let mut netlink = host.netlink()?;
            let to_sink = NextHop::via(netlink.link(INTERFACE)?.index, world.backends[0].v4);
            netlink.add_route(&Route::new(CLIENTS.0.into(), CLIENTS.1, vec![to_sink]))?;
        }
        Ok(Self { clients: layout.clients(&world, true)?, _world: world })
    }
}

/// Makes the first member's host balance the VIP's `ports` over `backends`, with nftables DNAT and conntrack.
pub(super) fn install_dnat(
    world: &World,
    vip: IpAddr,
    ports: &[u16],
    backends: impl Iterator<Item = IpAddr>,
) -> Result<()> {
    let host = &world.members[0].netns;
    let map: Vec<_> = backends.enumerate().map(|(at, address)| format!("{at} : {address}")).collect();
    let ports: Vec<_> = ports.iter().map(u16::to_string).collect();
    let family = if vip.is_ipv4() { "ip" } else { "ip6" };
    let rules = format!(
        "table {family} balancer {{ chain prerouting {{ type nat hook prerouting priority dstnat; \
             {family} daddr {vip} meta l4proto {{ tcp, udp }} th dport {{ {} }} \
             dnat to numgen inc mod {} map {{ {} }}; }}; }}",
        ports.join(", "),
        map.len(),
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
    Ok(())
}

const fn single_site(layout: Layout) -> Layout {
    match layout {
        Layout::Sites { .. } => Layout::Lan,
        other => other,
    }
}
