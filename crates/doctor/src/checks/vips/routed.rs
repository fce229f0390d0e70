//! Pings each routed VIP through the router. The reply shows whether a forwarder or some host's kernel has the VIP.

use std::collections::BTreeMap;
use std::net::IpAddr;

use phalanx_admin::Subject;
use phalanx_linux::ResolvedRoute;
use phalanx_linux::ping::{Ping, PingSocket};

use super::NOT_ADVERTISING;
use crate::Facts;
use crate::findings::Findings;
use crate::rounds::{self, MAX_TARGETS, NOT_PROBED, PACKETS_AT_ONCE, Probes};
use crate::routes::Routes;

const BY_HAND: &str = "send a request from a client; if that fails too, check the router's route to the VIP";

struct Target {
    vip: IpAddr,
    hop: ResolvedRoute,
    ping: Ping,
    by_forwarder: bool,
    by_kernel: bool,
}

struct Pings<'a> {
    targets: Vec<Target>,
    indexes: BTreeMap<IpAddr, usize>,
    routes: &'a mut Routes,
    socket: PingSocket,
}

pub(super) fn check(
    facts: &Facts,
    vips: &[IpAddr],
    routes: &mut Routes,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let roles: BTreeMap<_, _> = facts.vips.iter().map(|vip| (vip.address, vip.role())).collect();
    let name = |address: IpAddr| roles[&address].name_exactly(address);
    let mut targets = Vec::new();
    for &vip in vips.iter().take(MAX_TARGETS) {
        let path = routes.router_to(vip, &facts.config.forwarder.interfaces).and_then(|hop| {
            // A host that has the VIP prefers it as the source, and a forwarder does not answer that.
            Some((
                hop,
                hop.source.filter(|source| *source != vip).or_else(|| routes.own_address(hop.index, vip))?,
            ))
        });
        if let Some((hop, source)) = path {
            targets.push(Target {
                vip,
                hop,
                ping: Ping::new(source, vip),
                by_forwarder: false,
                by_kernel: false,
            });
        } else {
            findings.untested(
                Subject::vip(vip),
                format!("this host has no router through which to ping {}", name(vip)),
                BY_HAND,
            );
        }
    }
    for &vip in vips.iter().skip(MAX_TARGETS) {
        findings.untested(Subject::vip(vip), format!("{} was not probed", name(vip)), NOT_PROBED);
    }
    if targets.is_empty() {
        return Ok(());
    }
    let (count, indexes) =
        (targets.len(), targets.iter().zip(0..).map(|(target, at)| (target.vip, at)).collect());
    let mut pings = Pings { targets, indexes, routes, socket: PingSocket::open()? };
    rounds::run(&mut pings, count);
    for Target { vip, by_forwarder, by_kernel, .. } in pings.targets {
        let subject = Subject::vip(vip);
        let name = name(vip);
        let stranger = format!("a host's kernel answers pings to {name}");
        if by_kernel && !facts.advertises {
            findings.untested(subject, format!("{stranger}, which is not advertised"), NOT_ADVERTISING);
        } else if by_kernel {
            let remedy = "route the address only to running members, and remove it from routers and former load balancers";
            findings.fail(subject, format!("{stranger}, so clients may bypass the cluster"), remedy);
        } else if by_forwarder {
            findings.pass(subject, format!("the router leads {name} to a forwarder"));
        } else {
            let detail =
                format!("nobody answers pings to {name}: its route is missing, or the network filters them");
            findings.untested(subject, detail, BY_HAND);
        }
    }
    Ok(())
}

impl Probes for Pings<'_> {
    fn send(&mut self, index: usize, _: usize) {
        let Target { vip, hop, ping, .. } = &self.targets[index];
        let from = self.routes.link(hop.index).and_then(|link| link.mac);
        // A ping that cannot be sent is not answered.
        if let Some(to) = self.routes.next_mac(hop, *vip) {
            if let Some(from) = from {
                let _ = self.socket.send(ping, hop.index, from, to);
            }
        } else {
            let _ = hop.gateway.map(|router| self.routes.netlink.resolve_neighbour(hop.index, router));
        }
    }

    fn receive(&mut self) {
        for frame in self.socket.receive(PACKETS_AT_ONCE).iter().flatten() {
            if let Some(target) =
                Ping::sender(frame).and_then(|vip| self.targets.get_mut(*self.indexes.get(&vip)?))
                && target.ping.is_answered_in(frame)
            {
                let is_reflected = target.ping.is_reflected_in(frame);
                target.by_forwarder |= is_reflected;
                target.by_kernel |= !is_reflected;
            }
        }
    }

    fn is_settled(&self, index: usize) -> bool {
        self.targets[index].by_forwarder || self.targets[index].by_kernel
    }
}
