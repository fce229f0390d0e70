//! Tests the path MTUs with pings that must not be fragmented.
//!
//! A small MTU is no fault if this host knows it, from its route or from a router's ICMP error: the forwarder then asks
//! clients for smaller packets. The fault is a path that silently drops what this host takes to fit.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};

use phalanx_admin::Subject;
use phalanx_flow::encap::{hand_off_overhead, overhead};
use phalanx_linux::classic_bpf::{RET, instruction};
use phalanx_linux::{Family, attach_filter, ping, set_send_buffer};
use phalanx_status::named;
use socket2::Socket;

use crate::findings::Findings;
use crate::packets::Label;
use crate::rounds::{self, MAX_TARGETS, NOT_PROBED, Probes};
use crate::routes::Routes;
use crate::tap::PingReplies;
use crate::{CLIENT_MTU, Facts, Peer};

/// The size of the ping that shows whether a host answers pings at all.
const SMALL: u16 = 64;

/// Common MTUs. One round tries them where the full size fails, to tell the operator what passes.
const STEPS: [u16; 4] = [1280, 1400, 1450, 1500];

struct Target<'a> {
    address: IpAddr,
    peer: Option<&'a Peer>,
    /// The size of a client's full-size packet on this path.
    needed: u16,
    /// The largest packet that this host would send on it, up to `needed`. It is 0 without a route.
    sent: u16,
    /// The size of the largest ping that was answered.
    answered: u16,
}

struct Pings<'a> {
    targets: Vec<Target<'a>>,
    routes: Routes,
    /// The raw sockets for IPv4 and IPv6. A host may lack either.
    sockets: [io::Result<Socket>; 2],
    replies: PingReplies,
}

pub(crate) fn check(facts: &Facts, findings: &mut Findings) -> anyhow::Result<()> {
    let routes = Routes::open()?;
    let (targets, unreachable): (Vec<_>, Vec<_>) =
        targets(facts, &routes).into_iter().partition(|target| !facts.unresolved.contains(&target.address));
    let count = targets.len();
    let mut pings =
        Pings { targets, routes, sockets: [Family::V4, Family::V6].map(open), replies: PingReplies::open()? };
    let has_result = rounds::run(&mut pings, count);
    for (target, has_result) in pings.targets.iter().zip(has_result) {
        if has_result {
            judge(target, facts.config.cluster.handoff_fragment != Some(false), findings);
        } else {
            findings.untested(
                target.subject(),
                format!("the path to {} was not probed", target.name()),
                NOT_PROBED,
            );
        }
    }
    for target in unreachable {
        let detail = format!("this member has no next hop to {}", target.name());
        findings.untested(target.subject(), detail, "start that host, or correct the route to it");
    }
    Ok(())
}

fn targets<'a>(facts: &'a Facts, routes: &Routes) -> Vec<Target<'a>> {
    let family = |address: IpAddr| if address.is_ipv4() { 4 } else { 6 };
    let mut backends = BTreeMap::new();
    for (service, backend) in facts.backends() {
        let largest = backends.entry(backend.address).or_insert(0);
        *largest = overhead(service.method, family(backend.address)).max(*largest);
    }
    let peers = facts
        .peers
        .iter()
        .map(|peer| (peer.address(), Some(peer), hand_off_overhead(family(peer.address()))));
    let all = peers.chain(backends.into_iter().map(|(address, overhead)| (address, None, overhead)));
    all.filter(|(address, ..)| !routes.is_own(*address))
        .map(|(address, peer, overhead)| Target {
            address,
            peer,
            needed: CLIENT_MTU + overhead,
            sent: 0,
            answered: 0,
        })
        .collect()
}

fn judge(target: &Target<'_>, may_fragment: bool, findings: &mut Findings) {
    let (subject, name, Target { needed, sent, address, .. }) = (target.subject(), target.name(), target);
    // QUIC's own discovery covers members that do not answer pings. It stops a little short, so it proves no limit.
    let passes = target
        .answered
        .max(target.peer.and_then(|peer| peer.quic_mtu).filter(|_| target.answered == 0).unwrap_or(0));
    if *sent == 0 || passes < *sent && target.answered == 0 {
        let remedy = format!("let ICMP echo pass to {address}, at least while the command runs");
        findings.untested(subject, format!("{name} does not answer pings"), &remedy);
    } else if passes < *sent {
        let smaller = if passes > SMALL { format!("{passes} bytes") } else { "small ones".to_owned() };
        findings.fail(
            subject,
            format!("the path to {name} or back drops packets of {sent} bytes without an ICMP error, but passes {smaller}"),
            &format!(
                "raise the MTU of that host and of every port on the path to {needed} or more, or set the real MTU on \
                 this member's route to {address}"
            ),
        );
    } else if sent == needed {
        findings.pass(
            subject,
            format!("the path to {name} carries full-size packets, which have {needed} bytes there"),
        );
    } else if target.peer.is_some() && !may_fragment {
        findings.fail(
            subject,
            format!(
                "the path MTU to {name} is {sent} bytes, but hand-offs of full-size packets need {needed}"
            ),
            "set the MTU between members to 1600, or remove cluster.handoff_fragment",
        );
    } else {
        let effect = if target.peer.is_some() {
            "hand-offs are fragmented"
        } else {
            "packets need path MTU discovery"
        };
        findings.pass(subject, format!("the path MTU to {name} is {sent} bytes, so full-size {effect}"));
    }
}

impl Target<'_> {
    fn name(&self) -> String {
        self.peer.map_or_else(
            || format!("backend {}", self.address),
            |peer| format!("member {}", named(peer.member.id)),
        )
    }

    fn subject(&self) -> Subject {
        let backend = || Subject { backend: Some(self.address.to_string()), ..Subject::default() };
        self.peer.map_or_else(backend, |peer| Subject::member(peer.member.id.0))
    }
}

impl Probes for Pings<'_> {
    fn send(&mut self, index: usize, round: usize) {
        const _: () = assert!(MAX_TARGETS <= u16::MAX as usize);
        let target = &mut self.targets[index];
        let Ok(socket) = &self.sockets[usize::from(target.address.is_ipv6())] else { return };
        // A router's ICMP error about the previous round has lowered the route's MTU.
        target.sent = self.routes.mtu(target.address).map_or(0, |mtu| mtu.min(target.needed));
        let steps = STEPS.into_iter().filter(|_| round == 1 && target.answered > 0);
        let sizes = [SMALL, target.sent].into_iter().chain(steps);
        for size in sizes.filter(|size| *size > target.answered && *size <= target.sent) {
            let request =
                Label { token: self.replies.token, target: index as u16, size }.request(target.address);
            // A ping that cannot be sent is not answered.
            let _ = socket.send_to(&request, &SocketAddr::new(target.address, 0).into());
        }
    }

    fn receive(&mut self) {
        for Label { target, size, .. } in self.replies.receive() {
            if let Some(target) = self.targets.get_mut(usize::from(target)) {
                target.answered = target.answered.max(size);
            }
        }
    }

    fn is_settled(&self, index: usize) -> bool {
        let Target { sent, answered, .. } = self.targets[index];
        sent > 0 && answered >= sent
    }
}

/// Opens a raw ICMP socket that never fragments, and receives nothing.
fn open(family: Family) -> io::Result<Socket> {
    /// Pings wait in the buffer while the kernel resolves a neighbour, and must not block those to other hosts.
    const SEND_BUFFER: libc::c_int = 16 << 20;
    let socket = ping::routed_socket(family)?;
    attach_filter(&socket, &[instruction(RET, 0, 0, 0)])?;
    set_send_buffer(&socket, SEND_BUFFER)?;
    Ok(socket)
}
