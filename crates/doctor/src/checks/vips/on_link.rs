//! Asks for each on-link address by ARP or NDP, and identifies the hosts that reply.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_admin::{Subject, VipStatus};
use phalanx_advertise::{ArpBudget, VipQuery};
use phalanx_linux::{DiscoverySocket, FrameSender, Mac, Neighbour};
use phalanx_status::named;

use super::NOT_ADVERTISING;
use crate::findings::Findings;
use crate::rounds::{self, NOT_PROBED, PACKETS_AT_ONCE, Probes};
use crate::routes::Routes;
use crate::{Facts, Quic};

/// The longest reply is an advertisement with options.
const PACKET_BYTES: usize = 512;
/// The most hosts remembered for one address, because any host can send replies.
const MAX_HOSTS: usize = 8;
/// No request waits for `member.arp_rate_limit` after this time, so that the check ends with the others.
const PACING_TIME: Duration = Duration::from_millis(4400);
/// The check `source_prefix` makes each backend ask for each source address. The replies use up the limit for this long.
const SOURCE_CHECK_TIME: Duration = Duration::from_millis(1100);
/// Under that limit, at most this many addresses can be asked for in every round.
const FEW_ADDRESSES: usize = 3;

struct Target<'a> {
    vip: &'a VipStatus,
    query: VipQuery,
    /// The number of requests that were sent.
    requests: usize,
    replies: BTreeSet<Mac>,
}

struct Requests<'a> {
    targets: Vec<Target<'a>>,
    indexes: BTreeMap<IpAddr, usize>,
    sender: FrameSender,
    socket: DiscoverySocket,
    budget: &'a ArpBudget,
    deadline: Instant,
    /// This member's ID, if the limit of ARP packets allows only the necessary requests.
    sparing_as: Option<u32>,
}

pub(super) fn check(
    facts: &Facts,
    mut vips: Vec<(&VipStatus, VipQuery)>,
    routes: &mut Routes,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    // Requests are broadcasts, so only two members ask: the elected one, which cannot hear itself, and the next one.
    let (local, askers) = (facts.config.member.id.0, askers(facts, routes));
    let next = |elected: u32| askers.range(elected.saturating_add(1)..).chain(&askers).next().copied();
    vips.retain(|(vip, _)| {
        vip.answered_by.is_none_or(|elected| elected == local || next(elected) == Some(local))
    });
    if vips.is_empty() {
        return Ok(());
    }
    let indexes: BTreeMap<IpAddr, usize> =
        vips.iter().zip(0..).map(|((vip, _), at)| (vip.address, at)).collect();
    let socket = DiscoverySocket::open()?;
    // No packet that matters has this trailer, and others are ignored.
    socket.select(&indexes.keys().copied().collect(), [0xff; 4])?;
    let targets =
        vips.into_iter().map(|(vip, query)| Target { vip, query, requests: 0, replies: BTreeSet::new() });
    let is_sparing = facts.arp_budget.is_limited()
        && indexes.keys().filter(|address| address.is_ipv4()).count() > FEW_ADDRESSES;
    if is_sparing && facts.vips.iter().any(|vip| vip.source_prefix.is_some()) {
        std::thread::sleep(SOURCE_CHECK_TIME);
    }
    let mut requests = Requests {
        targets: targets.collect(),
        indexes,
        sender: FrameSender::open()?,
        socket,
        budget: &facts.arp_budget,
        deadline: Instant::now() + PACING_TIME,
        sparing_as: is_sparing.then_some(local),
    };
    let count = requests.targets.len();
    let has_result = rounds::run(&mut requests, count);
    let neighbours = routes.netlink.neighbours()?;
    for (mut target, has_result) in requests.targets.into_iter().zip(has_result) {
        target.replies.retain(|mac| !routes.is_own_mac(*mac));
        if has_result && target.requests > 0 {
            judge(facts, &target, &neighbours, findings);
        } else {
            let address = target.vip.address;
            let remedy = if target.query.frame.is_some() && is_sparing {
                "run `phalanx doctor` again; member.arp_rate_limit left no room for the request"
            } else if target.query.frame.is_some() {
                NOT_PROBED
            } else {
                "give this host an address in its subnet"
            };
            findings.untested(Subject::vip(address), format!("no request for {address} was sent"), remedy);
        }
    }
    Ok(())
}

/// The IDs of this member and of the peers on its LANs that run the check too.
fn askers(facts: &Facts, routes: &mut Routes) -> BTreeSet<u32> {
    let peers = facts.peers.iter().filter(|peer| matches!(peer.quic, Quic::Replied { .. }));
    let near = peers.filter(|peer| routes.hop(peer.address()).is_some_and(|hop| hop.gateway.is_none()));
    near.map(|peer| peer.member.id.0).chain([facts.config.member.id.0]).collect()
}

fn judge(facts: &Facts, target: &Target<'_>, neighbours: &[Neighbour], findings: &mut Findings) {
    let VipStatus { address, answered_by: elected, gateway, .. } = target.vip;
    let local = facts.config.member.id.0;
    let subject = Subject::vip(*address);
    let name = target.vip.role().name_exactly(*address);
    let addresses_at = |mac: Mac| {
        let entries =
            neighbours.iter().filter(move |entry| entry.mac == Some(mac) && entry.address != *address);
        entries.map(|entry| entry.address)
    };
    let member_at = |mac: Mac| {
        let peer = facts.peers.iter().find(|peer| {
            matches!(&peer.quic, Quic::Replied { host, .. } if host.macs.contains(&mac.0))
                || addresses_at(mac).any(|address| address == peer.address())
        });
        peer.map(|peer| peer.member.id.0)
    };
    let members: BTreeSet<u32> = target.replies.iter().filter_map(|mac| member_at(*mac)).collect();
    let strangers: Vec<String> = (target.replies.iter().filter(|mac| member_at(**mac).is_none()))
        .map(|mac| addresses_at(*mac).min().map_or_else(|| mac.to_string(), |own| format!("{own} ({mac})")))
        .collect();
    // Peers answer the elected member's solicitations, so that its host can use the VIP.
    let has_proxies = address.is_ipv6() && *elected == Some(local);
    let rival = members.iter().find(|id| Some(**id) != *elected && !has_proxies);
    // The elected member may be the one stranger, if its MAC addresses are unknown.
    let may_be_elected = strangers.len() == 1
        && facts.peers.iter().any(|peer| {
            let id = peer.member.id.0;
            Some(id) == *elected && !members.contains(&id) && !matches!(peer.quic, Quic::Replied { .. })
        });
    let lost = facts.lost.iter().find_map(|(id, own)| {
        target.replies.iter().any(|mac| addresses_at(*mac).any(|address| Some(address) == *own)).then_some(id)
    });
    let hosts = strangers.join(" and ");
    match (elected, rival) {
        (None, _) if !facts.advertises && !*gateway => {
            let who = if hosts.is_empty() { "no other host" } else { &hosts };
            findings.untested(subject, format!("{who} answers for {name}, which is not advertised"), NOT_ADVERTISING);
        }
        (Some(id), _) if may_be_elected => findings.untested(
            subject,
            format!("{hosts} answers for {name}, and may be member {id}", id = named(id)),
            "let QUIC pass to that member",
        ),
        _ if let Some(id) = lost => findings.fail(
            subject,
            format!("member {id} answers for {name} although it is taken for dead, so the cluster is partitioned (split brain)", id = named(id)),
            "let gossip pass between the members in both directions",
        ),
        _ if !strangers.is_empty() && target.vip.source_prefix.is_some() => findings.fail(
            subject,
            format!("{hosts} answers for {name} and is no member, so both it and the service lose packets"),
            "give the service a prefix of spare addresses, or that host another address",
        ),
        _ if !strangers.is_empty() => findings.fail(
            subject,
            format!("{hosts} answers for {name} and is no member, so clients may bypass the cluster"),
            "run `phalanx backend-setup` on that host if it is a DSR backend, and otherwise remove the address from it, or give the service another VIP",
        ),
        (_, Some(id)) => findings.fail(
            subject,
            format!("member {id} answers for {name}, although it is not elected to", id = named(id)),
            "if its host has the address, stop keepalived there, or for a DSR server set net.ipv4.conf.all.arp_ignore = 1; otherwise let gossip pass",
        ),
        (Some(id), None) if *id == local => {
            findings.pass(subject, format!("member {id} is elected for {name}, and no other host answers", id = named(id)));
        }
        (Some(id), None) if members.contains(id) => {
            findings.pass(subject, format!("member {id} answers for {name}, and no other host does", id = named(id)));
        }
        (Some(id), None) => findings.fail(
            subject,
            format!("member {id} is elected to answer for {name}, but no reply arrives", id = named(id)),
            "check both members' switch ports: VLAN, port isolation, ARP inspection and source address filters",
        ),
        (None, None) => findings.untested(
            subject,
            format!("nobody answers for {name} on the LAN, so only a static route can lead clients to it"),
            "set member.answer_arp = true, or send a request from a client",
        ),
    }
}

impl Probes for Requests<'_> {
    fn send(&mut self, index: usize, _: usize) {
        let Target { vip, query: VipQuery { index, frame }, requests, .. } = &mut self.targets[index];
        if vip.address.is_ipv4() && !self.budget.wait_to_probe(*index, self.deadline) {
            return;
        }
        *requests += usize::from(frame.as_ref().is_some_and(|frame| self.sender.send(*index, frame).is_ok()));
    }

    fn receive(&mut self) {
        let mut buffer = [0; PACKET_BYTES];
        for _ in 0..PACKETS_AT_ONCE {
            let Some(received) = self.socket.receive(&mut buffer) else { return };
            let address = VipQuery::answered_in(&received, &buffer[..received.length.min(PACKET_BYTES)]);
            if let Some(target) =
                address.and_then(|address| self.targets.get_mut(*self.indexes.get(&address)?))
                && target.query.index == received.index
                && target.replies.len() < MAX_HOSTS
            {
                target.replies.insert(received.from);
            }
        }
    }

    /// If the limit allows, every address is asked for twice, so that one lost packet does not hide a rival.
    fn is_settled(&self, index: usize) -> bool {
        let Target { vip, requests, replies, .. } = &self.targets[index];
        if self.sparing_as.is_some() && vip.address.is_ipv4() {
            return *requests >= 1 && (!replies.is_empty() || vip.answered_by == self.sparing_as);
        }
        *requests >= 2 && !replies.is_empty()
    }

    fn awaits_rivals(&self) -> bool {
        true
    }
}
