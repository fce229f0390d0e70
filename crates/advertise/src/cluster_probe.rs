//! Looks for members that a starting member's gossip does not reach (docs/contributing/design/advertising.md).
//!
//! It listens for the seeds' hello frames, and pings the VIPs. Neither needs the cluster key or UDP, and both use packet
//! sockets, which the host's firewall does not filter.
//!
//! The forwarders of all releases [reflect](Ping) a ping, and kernels do not. A host that has the VIP under keepalived is
//! therefore not taken for a member.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, mpsc};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use phalanx_config::{Config, Seed, ServiceSpec};
use phalanx_flow::decide::Outcome;
use phalanx_forwarder::Forwarder;
use phalanx_linux::ping::{Ping, PingSocket};
use phalanx_linux::{DiscoverySocket, Lookup, Netlink, NetworkLink, ResolvedRoute, RouteKind};
use phalanx_membership::Sign;

use crate::bgp_speaker::has_installed_default_route;
use crate::l2_announcer::hello_frame::{self, Hello};

/// A round resolves the next hops, pings, and collects what has arrived. These are the waits after each of the first two
/// steps. Several rounds fit into the default `cluster.bootstrap_wait`.
const RESOLUTION_TIME: Duration = Duration::from_millis(100);
const REPLY_TIME: Duration = Duration::from_millis(250);

/// A ping that a router returns to this host has been answered and counted within this time.
const OWN_REPLY_TIME: Duration = Duration::from_millis(50);

/// How long a member waits for the default route from BGP. That is several attempts to connect.
const ROUTE_PATIENCE: Duration = Duration::from_secs(30);

/// The most VIPs that are pinged. Any one of a running cluster's VIPs would do.
const MAX_VIPS: usize = 8;
/// The pings to each VIP in a round. They must outnumber the other echoes that this host answers in [`OWN_REPLY_TIME`].
const PINGS_PER_VIP: usize = 4;

/// The most frames read from a socket in a round, so that a flood cannot hold the thread.
const FRAMES_AT_ONCE: usize = 1024;
/// A hello fits into this many bytes.
const FRAME_BYTES: usize = 128;

/// Owns the thread that looks for signs. The thread ends within a round after this is dropped.
pub struct ClusterProbe(mpsc::Receiver<Vec<Sign>>);

impl ClusterProbe {
    /// Starts looking. A member that does not advertise pings no VIP, because another load balancer is meant to have it.
    pub fn start(
        config: &Config,
        services: &[ServiceSpec],
        forwarder: Arc<dyn Forwarder>,
    ) -> anyhow::Result<Self> {
        let vips: BTreeSet<IpAddr> = services.iter().map(|service| service.address).collect();
        let step = vips.len().div_ceil(MAX_VIPS).max(1);
        let hellos = DiscoverySocket::open().context("cannot open the ARP socket")?;
        // The filter passes hellos only if it selects an address.
        hellos.select(&BTreeSet::from([config.member.address]), hello_frame::MAGIC)?;
        let mut worker = Worker {
            cluster: hello_frame::cluster_hash(&config.cluster.name),
            seeds: config.member.seeds.clone(),
            interfaces: config.forwarder.interfaces.clone(),
            vips: vips.into_iter().step_by(step).filter(|_| config.member.advertise).collect(),
            awaits_route_until: config
                .bgp
                .as_ref()
                .filter(|bgp| bgp.install_default_route)
                .map(|_| Instant::now() + ROUTE_PATIENCE),
            forwarder,
            netlink: Netlink::open()?,
            hellos,
            icmp: PingSocket::open().context("cannot open a packet socket")?,
        };
        let (sender, receiver) = mpsc::channel();
        std::thread::Builder::new()
            .name("cluster-probe".to_owned())
            .spawn(move || while sender.send(worker.look()).is_ok() {})?;
        Ok(Self(receiver))
    }

    /// Returns the signs that were seen since the last call.
    pub fn poll_signs(&self) -> impl Iterator<Item = Sign> {
        self.0.try_iter().flatten()
    }
}

struct Worker {
    cluster: u32,
    seeds: Vec<Seed>,
    interfaces: Vec<String>,
    vips: Vec<IpAddr>,
    awaits_route_until: Option<Instant>,
    forwarder: Arc<dyn Forwarder>,
    netlink: Netlink,
    hellos: DiscoverySocket,
    icmp: PingSocket,
}

impl Worker {
    /// Runs one round.
    fn look(&mut self) -> Vec<Sign> {
        let links = self.netlink.links().unwrap_or_default();
        let is_usable = |link: &&NetworkLink| link.up && link.running && self.interfaces.contains(&link.name);
        let usable: Vec<u32> = links.iter().filter(is_usable).map(|link| link.index).collect();
        if usable.is_empty() {
            sleep(RESOLUTION_TIME);
            return vec![Sign::NoCarrier];
        }
        if self.awaits_route_until.is_some_and(|until| Instant::now() < until)
            && !has_installed_default_route(&mut self.netlink)
        {
            sleep(RESOLUTION_TIME);
            return vec![Sign::NoRoute];
        }
        let paths: Vec<_> = self
            .vips
            .clone()
            .into_iter()
            .filter_map(|vip| Some((vip, self.resolve(vip, &usable)?)))
            .collect();
        sleep(RESOLUTION_TIME);

        let answered_before = self.answered_here();
        let pings: Vec<_> =
            paths.iter().filter_map(|(vip, hop)| Some((self.ping(*vip, hop, &links)?, hop))).collect();
        sleep(OWN_REPLY_TIME);
        let own_replies = self.answered_here().wrapping_sub(answered_before);
        sleep(REPLY_TIME - OWN_REPLY_TIME);

        let (mut signs, mut routed) = (self.hello_signs(&links), Vec::new());
        for frame in self.icmp.receive(FRAMES_AT_ONCE).into_iter().flatten() {
            if let Some((ping, hop)) = pings.iter().find(|(ping, _)| ping.is_reflected_in(&frame)) {
                let is_on_link = hop.gateway.is_none();
                let sign = Sign::Answer { vip: ping.target(), is_on_link };
                if is_on_link { &mut signs } else { &mut routed }.push(sign);
            }
        }
        // A static or outdated route may lead back to this host, whose forwarder then answers.
        if routed.len() as u64 > own_replies {
            signs.extend(routed);
        }
        signs
    }

    /// Finds the route to a VIP, and has the kernel resolve its next hop.
    fn resolve(&mut self, vip: IpAddr, interfaces: &[u32]) -> Option<ResolvedRoute> {
        // A member that is also a backend has the VIP itself. A lookup for an interface passes over that local route.
        let hop = [0].iter().chain(interfaces).find_map(|&index| {
            let hop = self.netlink.lookup(&Lookup { index, ..Lookup::to(vip) }).ok()?;
            (hop.kind == RouteKind::Unicast).then_some(hop)
        })?;
        let next_hop = hop.gateway.unwrap_or(vip);
        let known = self.netlink.neighbour(hop.index, next_hop).ok()?;
        if !known.is_some_and(|entry| entry.is_fixed()) {
            // The VIP's entry may name a member that has restarted since. Its forwarder would answer while it is joining.
            if known.is_some() && hop.gateway.is_none() {
                self.netlink.delete_neighbour(hop.index, vip).ok()?;
            }
            self.netlink.resolve_neighbour(hop.index, next_hop).ok()?;
        }
        Some(hop)
    }

    /// Pings a VIP, unless its next hop has not replied.
    fn ping(&mut self, vip: IpAddr, hop: &ResolvedRoute, links: &[NetworkLink]) -> Option<Ping> {
        let to = self.netlink.neighbour(hop.index, hop.gateway.unwrap_or(vip)).ok()??.usable_mac()?;
        let from = links.iter().find(|link| link.index == hop.index)?.mac?;
        // A host that has the VIP prefers it as the source, and a forwarder does not answer that.
        let source = hop.source.filter(|source| *source != vip).or_else(|| {
            let own = self.netlink.addresses().ok()?.into_iter().filter(|own| own.index == hop.index);
            own.map(|own| own.address).find(|own| own.is_ipv6() == vip.is_ipv6() && *own != vip)
        })?;
        let ping = Ping::new(source, vip);
        for _ in 0..PINGS_PER_VIP {
            self.icmp.send(&ping, hop.index, from, to).ok()?;
        }
        Some(ping)
    }

    /// The number of pings and hand-off echoes that this host's forwarder has answered.
    fn answered_here(&self) -> u64 {
        self.forwarder.counters().outcome(Outcome::Echo)
    }

    /// Only the seeds' hellos count, because other clusters on the LAN may have the same name.
    fn hello_signs(&self, links: &[NetworkLink]) -> Vec<Sign> {
        let mut buffer = [0; FRAME_BYTES];
        let mut signs = Vec::new();
        for _ in 0..FRAMES_AT_ONCE {
            let Some(received) = self.hellos.receive(&mut buffer) else { break };
            let packet = &buffer[..received.length.min(FRAME_BYTES)];
            let Some(hello) = Hello::parse(packet).filter(|hello| hello.cluster == self.cluster) else {
                continue;
            };
            let is_sender = |seed: &Seed| {
                seed.member_id() == hello.member || Some(seed.address.ip()) == hello_frame::sender(packet)
            };
            if let Some(link) = links.iter().find(|link| link.index == received.index)
                && self.seeds.iter().any(is_sender)
            {
                let Hello { member, is_starting, .. } = hello;
                signs.push(Sign::Hello { member, interface: link.name.clone(), is_starting });
            }
        }
        signs
    }
}

#[cfg(test)]
mod tests {
    use phalanx_flow::encap::echo_reply;
    use phalanx_flow::packet::{FrameBuf, Link, parse};
    use phalanx_linux::Mac;

    use super::*;

    const ETHERNET_BYTES: usize = 14;

    #[test]
    fn only_a_forwarders_reply_is_recognized() {
        for (source, vip, mark_at) in [("192.0.2.11", "192.0.2.100", 4), ("2001:db8::b", "2001:db8::64", 2)] {
            let ping = Ping::new(source.parse().unwrap(), vip.parse().unwrap());
            let request = ping.frame(Mac([2; 6]), Mac([4; 6])).unwrap();
            assert!(!ping.is_reflected_in(&request), "a request that a router returns");

            let mut reply = request.clone();
            let packet = parse(&request[..], Link::Ethernet).unwrap();
            echo_reply(&mut FrameBuf::new(&mut reply, 0, request.len()).unwrap(), &packet, None).unwrap();
            assert!(ping.is_reflected_in(&reply), "{vip}");
            assert!(!ping.is_reflected_in(&reply[..reply.len() - 4]));

            reply[ETHERNET_BYTES + mark_at..][..2].fill(0);
            assert!(!ping.is_reflected_in(&reply), "a kernel's reply");
        }
    }
}
