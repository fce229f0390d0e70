//! The networks in which a load balancer is measured, and the clients that each has.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use phalanx_integration::hosts;
use phalanx_lab::network::{Topology, World, WorldOptions};

use super::generator::{self, Generator, Load, Tally};
use super::http::Http;

/// The number of nginx servers.
const SERVERS: u32 = 2;

/// The shape of a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// One segment with a sink for synthetic traffic.
    Lan,
    /// Routed sites with a sink each, between which a thread of this process relays the packets.
    Sites {
        /// The number of sites. Members and backends are assigned to them round-robin.
        count: u32,
        /// The one-way delay between sites.
        delay: Duration,
        /// Whether the backends name their site, so that members prefer those of their own.
        local_backends: bool,
    },
    /// One segment with nginx servers, and wrk behind the router.
    Http,
}

impl Layout {
    pub(super) fn build(self, members: u32, xdp: bool) -> Result<World> {
        // With RPS a packet would cost the sender an IPI or not, depending on its CPU, and the backend's work would be
        // charged to whichever thread it interrupts.
        let lan = WorldOptions { xdp, backend_rps: false, ..hosts(members, 1) };
        let world = World::build(match self {
            Self::Lan => lan,
            Self::Sites { count, delay, .. } => WorldOptions {
                topology: Topology::Routed,
                sites: count,
                site_delay: delay,
                backends: count,
                ..lan
            },
            Self::Http => WorldOptions { backends: SERVERS, ..lan },
        })?;
        // The bridge stands for a switch, which has no firewall. The setting exists only with the br_netfilter module.
        let _ = world.router.sysctl(&[("net/bridge/bridge-nf-call-iptables", "0")]);
        if self != Self::Http {
            generator::prepare_sinks(&world)?;
        }
        Ok(world)
    }

    /// The backends' addresses, each with the index of its site.
    pub(super) fn backends(self, world: &World) -> Vec<(IpAddr, usize)> {
        match self {
            Self::Http => world.backends.iter().map(|host| (host.v4, host.site)).collect(),
            _ => generator::backends(world).map(|(address, sink)| (address, sink.site)).collect(),
        }
    }

    /// Creates clients that send through the member hosts. `replies` is as for [`Generator::through_members`].
    pub(super) fn clients(self, world: &World, replies: bool) -> Result<Clients> {
        Ok(match self {
            Self::Http => Clients::Http(Http::start(world, world.target())?),
            _ => Clients::Synthetic(Generator::through_members(world, replies)?),
        })
    }
}

/// The source of a network's traffic.
#[derive(Debug)]
pub enum Clients {
    /// Scripted packets.
    Synthetic(Generator),
    /// wrk and nginx.
    Http(Http),
}

impl Clients {
    /// Like [`Generator::run_together`]. wrk takes only the rate and the duration of the first load.
    pub fn run(&mut self, loads: &[(Duration, Load)]) -> Result<Tally> {
        match self {
            Self::Synthetic(generator) => generator.run_together(loads),
            Self::Http(http) => http.run(&loads[0].1),
        }
    }
}
