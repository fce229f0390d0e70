//! Records which host sent each TCP reset that a client receives.
//!
//! Packet sockets capture the resets that leave the backends and the members, and those that reach the clients. No forwarding
//! method changes a segment's sequence and acknowledgement numbers, so they identify a reset although NAT changes its addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Context as _, Result};
use phalanx_linux::classic_bpf::{JEQ, JGE, JSET, LD_B_ABS, LD_W_ABS, PACKET_TYPE, RET, instruction};
use phalanx_linux::{Framing, PacketSocket, attach_filter};

use crate::netns::Netns;
use crate::network::{Host, World};

/// The interval between two reads of the sockets, and thus the precision of a reset's time.
const READ_EVERY: Duration = Duration::from_millis(50);

/// The longest time from a reset's sender to its client. A paused member holds it for some seconds.
const IN_FLIGHT: Duration = Duration::from_secs(15);

/// The lengths of the IP headers. The lab's hosts send no options or extension headers.
const IPV4_HEADER: usize = 20;
const IPV6_HEADER: usize = 40;
/// The offset of the flags in a TCP header.
const TCP_FLAGS: usize = 13;
const RST: u32 = phalanx_flow::packet::tcp_flags::RST as u32;

/// The host that has sent a reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Sender {
    Backend(u32),
    /// The daemon of a member, or the kernel of its host.
    Member(u32),
    /// No capture has seen it leave. A router has sent it, or an XDP program.
    Unseen,
}

impl fmt::Display for Sender {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Backend(number) => write!(formatter, "backend {number}"),
            Self::Member(id) => write!(formatter, "member {id}"),
            Self::Unseen => formatter.write_str("a router or an XDP program"),
        }
    }
}

/// Captures until it is dropped.
#[derive(Debug)]
pub(crate) struct ResetLog(Arc<Mutex<Captures>>);

#[derive(Debug)]
struct Captures {
    clients: Vec<PacketSocket>,
    hosts: Vec<(Sender, PacketSocket)>,
    /// The resets that have left a host within [`IN_FLIGHT`].
    sent: Vec<(Instant, Sender, Numbers)>,
    received: Vec<Received>,
}

/// The sequence number and the acknowledgement number of a segment.
type Numbers = [u8; 8];

#[derive(Debug, PartialEq, Eq)]
struct Reset {
    from: SocketAddr,
    to: SocketAddr,
    numbers: Numbers,
}

#[derive(Debug)]
struct Received {
    at: Instant,
    reset: Reset,
    senders: BTreeSet<Sender>,
}

impl ResetLog {
    /// Starts to capture on all hosts of `world`.
    pub(crate) fn start(world: &World) -> Result<Self> {
        let is_own_host = |netns| !world.members.iter().any(|member| Arc::ptr_eq(&member.netns, netns));
        let backends = world.backends.iter().filter(|host| is_own_host(&host.netns));
        let backends = backends.map(|host| (Sender::Backend(host.number), host));
        let members = world.members.iter().map(|host| (Sender::Member(host.number), host));
        let open = |(sender, host): (_, &Host)| Ok((sender, capture(&host.netns, libc::PACKET_OUTGOING)?));
        let captures = Arc::new(Mutex::new(Captures {
            clients: world.clients().map(|netns| capture(netns, libc::PACKET_HOST)).collect::<Result<_>>()?,
            hosts: backends.chain(members).map(open).collect::<Result<_>>()?,
            sent: Vec::new(),
            received: Vec::new(),
        }));
        let owner = Arc::downgrade(&captures);
        thread::Builder::new().name("lab-resets".to_owned()).spawn(move || {
            while let Some(captures) = owner.upgrade() {
                lock(&captures).read();
                thread::sleep(READ_EVERY);
            }
        })?;
        Ok(Self(captures))
    }

    /// Returns the senders of the first reset that `client` has received from `service` during `time`, or none if it has
    /// received no reset. There are several if one member has forwarded another's reset.
    pub(crate) fn senders(
        &self,
        client: SocketAddr,
        service: SocketAddr,
        time: &Range<Instant>,
    ) -> BTreeSet<Sender> {
        let mut captures = lock(&self.0);
        captures.read();
        // A reset's time is that of the next read, which a busy machine delays.
        let time = time.start..time.end + 20 * READ_EVERY;
        let is_match =
            |one: &&Received| (one.reset.from, one.reset.to) == (service, client) && time.contains(&one.at);
        captures.received.iter().find(is_match).map(|one| one.senders.clone()).unwrap_or_default()
    }
}

impl Captures {
    fn read(&mut self) {
        // A reset leaves before it arrives, so in this order its sender has always been read.
        let arrived: Vec<Reset> = self.clients.iter().flat_map(read_resets).collect();
        let now = Instant::now();
        self.sent.retain(|(at, ..)| now < *at + IN_FLIGHT);
        for (sender, socket) in &self.hosts {
            self.sent.extend(read_resets(socket).map(|reset| (now, *sender, reset.numbers)));
        }
        for reset in arrived {
            let hosts = self.sent.iter().filter(|(.., numbers)| *numbers == reset.numbers);
            let senders = origins(hosts.map(|(_, sender, _)| *sender).collect());
            self.received.push(Received { at: now, reset, senders });
        }
    }
}

/// Returns those of the `hosts` that a reset has left which may have created it. Members forward the resets of backends.
fn origins(mut hosts: BTreeSet<Sender>) -> BTreeSet<Sender> {
    let is_backend = |host: &Sender| matches!(host, Sender::Backend(_));
    if hosts.iter().any(is_backend) {
        hosts.retain(is_backend);
    }
    if hosts.is_empty() { [Sender::Unseen].into() } else { hosts }
}

fn lock(captures: &Mutex<Captures>) -> MutexGuard<'_, Captures> {
    captures.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Opens a socket for the resets of one direction, on all interfaces of a host.
fn capture(host: &Netns, packet_type: u8) -> Result<PacketSocket> {
    let socket = host
        .enter(|| PacketSocket::listen(Framing::Payload, libc::ETH_P_ALL as u16))?
        .context("cannot capture resets")?;
    let tcp = libc::IPPROTO_TCP as u32;
    attach_filter(
        &socket,
        &[
            instruction(LD_W_ABS, 0, 0, PACKET_TYPE),
            instruction(JEQ, 0, 11, packet_type.into()),
            // The first byte begins with the IP version.
            instruction(LD_B_ABS, 0, 0, 0),
            instruction(JGE, 4, 0, 0x60),
            instruction(LD_B_ABS, 0, 0, 9),
            instruction(JEQ, 0, 7, tcp),
            instruction(LD_B_ABS, 0, 0, (IPV4_HEADER + TCP_FLAGS) as u32),
            instruction(JSET, 4, 5, RST),
            instruction(LD_B_ABS, 0, 0, 6),
            instruction(JEQ, 0, 3, tcp),
            instruction(LD_B_ABS, 0, 0, (IPV6_HEADER + TCP_FLAGS) as u32),
            instruction(JSET, 0, 1, RST),
            instruction(RET, 0, 0, u32::MAX),
            instruction(RET, 0, 0, 0),
        ],
    )?;
    Ok(socket)
}

/// Returns the resets that wait in a socket.
fn read_resets(socket: &PacketSocket) -> impl Iterator<Item = Reset> {
    let read = move || {
        let mut buffer = [0; IPV6_HEADER + TCP_FLAGS + 1];
        socket.receive(&mut buffer).ok().map(|(_, packet)| parse(packet))
    };
    std::iter::from_fn(read).flatten()
}

/// Parses an IP packet. The socket has also received other packets before it had its filter.
fn parse(packet: &[u8]) -> Option<Reset> {
    fn bytes<const N: usize>(packet: &[u8], at: usize) -> Option<[u8; N]> {
        packet.get(at..at + N)?.try_into().ok()
    }
    let (from, to, tcp): (IpAddr, IpAddr, _) = match packet.first()? >> 4 {
        4 => (bytes::<4>(packet, 12)?.into(), bytes::<4>(packet, 16)?.into(), IPV4_HEADER),
        6 => (bytes::<16>(packet, 8)?.into(), bytes::<16>(packet, 24)?.into(), IPV6_HEADER),
        _ => return None,
    };
    let port = |at| bytes(packet, tcp + at).map(u16::from_be_bytes);
    Some(Reset { from: (from, port(0)?).into(), to: (to, port(2)?).into(), numbers: bytes(packet, tcp + 4)? })
}

#[cfg(test)]
mod tests {
    use super::Sender::{Backend, Member, Unseen};
    use super::*;

    #[test]
    fn member_is_the_sender_only_if_no_backend_has_sent_the_reset() {
        for (hosts, expected) in [
            (&[Backend(2), Member(1)][..], &[Backend(2)][..]),
            (&[Member(1), Member(3)], &[Member(1), Member(3)]),
            (&[], &[Unseen]),
        ] {
            assert_eq!(Vec::from_iter(origins(hosts.iter().copied().collect())), expected);
        }
    }
}
