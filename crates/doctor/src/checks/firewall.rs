//! Finds out whether this host's firewall is why gossip or QUIC fails, and whether it treats the clients as its peers' do.
//! No test reads rules, so any kind of firewall is covered.
//!
//! For inbound gossip and QUIC, it compares what arrives on the interfaces with what reaches local sockets. Outbound, the kernel reports a drop
//! as `EPERM`.

mod bridge;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_admin::{Code, Subject};
use phalanx_membership::GossipPath;
use socket2::{Domain, Protocol, Socket, Type};

use super::channels::NOT_JOINED;
use crate::findings::Findings;
use crate::tap::{Selector, Tap};
use crate::{Facts, FirewallDisagreement, Quic};

/// The longest wait for a peer's datagram. A member that cannot connect sends one at least this often.
const WATCH_TIME: Duration = Duration::from_millis(4500);
/// A datagram that has arrived has passed the firewall within this time.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The most addresses that are watched for one port. A firewall that blocks more of them blocks these too.
const MAX_WATCHED: usize = 8;

/// A port of this member, and the addresses with which it fails.
struct Channel {
    name: &'static str,
    setting: &'static str,
    port: u16,
    failing: Vec<SocketAddr>,
}

pub(crate) fn check(facts: &Facts, findings: &mut Findings) -> anyhow::Result<()> {
    check_services(facts, findings);
    let (local, channels) = (facts.config.member.address, channels(facts));
    let mut taps = Vec::new();
    for channel in &channels {
        let open = |peer: &SocketAddr| {
            let selector = Selector::udp(local.is_ipv6(), channel.port).sent_by(peer.ip());
            // In this order, every datagram that the second tap receives can also reach the first.
            io::Result::Ok((peer.ip(), Tap::after_firewall(&selector)?, Tap::before_firewall(&selector)?))
        };
        taps.push(channel.failing.iter().take(MAX_WATCHED).map(open).collect::<io::Result<Vec<_>>>()?);
    }
    let started = Instant::now();
    while started.elapsed() < WATCH_TIME && !taps.iter().flatten().all(|(_, _, before)| before.has_packet()) {
        sleep(POLL_INTERVAL);
    }
    let arrived: Vec<Vec<_>> =
        taps.iter().map(|taps| taps.iter().filter(|(_, _, before)| before.has_packet()).collect()).collect();
    sleep(POLL_INTERVAL);

    for (Channel { name, setting, port, failing }, arrived) in channels.iter().zip(arrived) {
        let inbound: Vec<IpAddr> =
            arrived.iter().filter(|(_, after, _)| !after.has_packet()).map(|(peer, ..)| *peer).collect();
        let mut outbound = Vec::new();
        for peer in failing.iter().take(MAX_WATCHED) {
            outbound.extend(is_refused(SocketAddr::new(local, *port), *peer)?.then_some(peer.ip()));
        }
        if !inbound.is_empty() {
            findings.fail(
                Subject::default(),
                format!("{name} from {} arrives at this host, which drops it", list(&inbound)),
                &format!(
                    "accept UDP port {port} ({setting}) from the members in this host's firewall; if they arrive on \
                     another interface than the route to them, set rp_filter = 2"
                ),
            );
        }
        if !outbound.is_empty() {
            findings.fail(
                Subject::default(),
                format!("this host's firewall drops {name} to {}", list(&outbound)),
                &format!("let this host send to UDP port {port} ({setting}) of the members"),
            );
        }
        if !inbound.is_empty() || !outbound.is_empty() {
            continue;
        }
        if arrived.len() < failing.len() {
            let silent =
                failing.iter().map(SocketAddr::ip).filter(|peer| arrived.iter().all(|one| one.0 != *peer));
            findings.untested(
                Subject::default(),
                format!(
                    "no {name} from {} arrived for this host's firewall to pass",
                    list(&silent.collect::<Vec<_>>())
                ),
                "look for the fault on that host, or in the network",
            );
        } else if !facts.peers.is_empty() || !failing.is_empty() {
            findings.pass(Subject::default(), format!("this host's firewall passes {name}"));
        }
    }
    // Watching a failing channel may have taken all the time that a check has.
    if channels.iter().all(|channel| channel.failing.is_empty()) {
        bridge::check(facts, findings)?;
    }
    Ok(())
}

/// Fails for the services whose clients a failover to this member would shut out.
fn check_services(facts: &Facts, findings: &mut Findings) {
    for problem in facts.problems(&[Code::FirewallClosed, Code::FirewallRefusesClients]) {
        findings.fail_by(problem);
    }
    for FirewallDisagreement { service, client, admitted_by } in &facts.firewall_disagreements {
        let detail = format!(
            "this host's firewall refuses {client} as a client of service {service}, but member {} admits it",
            phalanx_status::named(*admitted_by)
        );
        let remedy = "give all members the same rules, and the same forwarder.bypass_firewall";
        findings.fail(Subject::service(service), detail, remedy);
    }
}

fn channels(facts: &Facts) -> [Channel; 2] {
    let (member, cluster) = (&facts.config.member, &facts.config.cluster);
    let peers = || facts.peers.iter();
    let unanswered =
        peers().filter(|peer| peer.channels.is_none_or(|seen| seen.gossip != GossipPath::BothWays));
    let mut gossip: Vec<SocketAddr> = unanswered.map(|peer| peer.member.address).collect();
    gossip.extend(
        facts.lost.iter().filter_map(|(_, address)| Some(SocketAddr::new((*address)?, cluster.gossip_port))),
    );
    if facts.problems(NOT_JOINED).next().is_some() {
        let seeds = member.seeds.iter().map(|seed| seed.address);
        gossip.extend(
            seeds.filter(|seed| {
                seed.ip() != member.address && peers().all(|peer| peer.address() != seed.ip())
            }),
        );
    }
    gossip.retain(|peer| peer.is_ipv6() == member.address.is_ipv6());
    gossip.sort_unstable();
    gossip.dedup();
    let silent = peers().filter(|peer| matches!(peer.quic, Quic::Silent));
    let quic = silent.filter_map(|peer| peer.member.metadata.transfer_address).collect();
    [
        Channel {
            name: "gossip",
            setting: "cluster.gossip_port",
            port: cluster.gossip_port,
            failing: gossip,
        },
        Channel {
            name: "QUIC",
            setting: "cluster.transfer_port",
            port: cluster.transfer_port,
            failing: quic,
        },
    ]
}

/// Returns true if the firewall drops a datagram between these ports.
fn is_refused(from: SocketAddr, to: SocketAddr) -> io::Result<bool> {
    let socket = Socket::new(Domain::for_address(from), Type::RAW.nonblocking(), Some(Protocol::UDP))?;
    socket.bind(&SocketAddr::new(from.ip(), 0).into())?;
    // The checksum is arbitrary, so the peer's kernel discards the datagram.
    let header = [from.port(), to.port(), 8, 1].map(u16::to_be_bytes).concat();
    let sent = socket.send_to(&header, &SocketAddr::new(to.ip(), 0).into());
    Ok(sent.is_err_and(|error| error.raw_os_error() == Some(libc::EPERM)))
}

fn list(addresses: &[IpAddr]) -> String {
    addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(", ")
}
