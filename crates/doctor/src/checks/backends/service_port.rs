//! Sends a SYN to a service's own port on a backend, by the path of its clients' packets.
//!
//! A health check of another port, or a ping, passes even if the server does not listen on the VIP.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::{IpAddr, SocketAddr};

use phalanx_config::source_address;
use phalanx_flow::encap::BareSegment;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::tcp_flags;
use phalanx_flow::{BackendId, FlowKey};
use phalanx_forwarder::Forwarder;
use phalanx_forwarder::rewrite::bare_packet;
use phalanx_linux::classic_bpf::RET;
use phalanx_linux::{Lookup, Netlink, RoutedSender};
use socket2::{Domain, SockFilter, Socket, Type};

use crate::packets::header_bytes;
use crate::rounds::{self, Probes};
use crate::tap::{Selector, Tap};

/// A server's socket on one backend.
#[derive(Clone, Copy, Debug)]
pub(super) struct Port {
    pub(super) backend: BackendId,
    /// The destination of the clients' packets on that backend: the VIP, or with NAT the backend's own address.
    pub(super) socket: SocketAddr,
}

/// What a port does with a SYN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Accepted,
    Refused,
    Silent,
    NotProbed,
}

/// The local end of the probes from one address.
struct Client {
    /// Reserves the port, and keeps the kernel from answering on it: its RST to the VIP would be balanced.
    _listener: Socket,
    socket: SocketAddr,
    replies: Tap,
}

struct Syns<'a> {
    ports: &'a [Port],
    /// The tuple of each port's probes, or `None` if this host has no address for them.
    keys: Vec<Option<FlowKey>>,
    answers: Vec<Answer>,
    clients: BTreeMap<IpAddr, Client>,
    /// The sequence number of the first port's SYN. The others follow it.
    first_sequence: u32,
    forwarder: &'a dyn Forwarder,
    sender: RoutedSender,
}

/// Returns the answer of each port. `member` is this member's address.
pub(super) fn probe(
    ports: &[Port],
    member: IpAddr,
    forwarder: &dyn Forwarder,
) -> anyhow::Result<Vec<Answer>> {
    let netlink = std::cell::RefCell::new(Netlink::open()?);
    let route_source = |to| netlink.borrow_mut().lookup(&Lookup::to(to)).ok()?.source;
    let mut clients = BTreeMap::new();
    let mut keys = Vec::new();
    for Port { backend, socket } in ports {
        let source = if backend.is_translated() {
            route_source(backend.ip())
        } else {
            source_address::for_health_check(member, socket.ip(), backend.ip(), route_source)
        };
        let client = match source.map(|source| clients.entry(source)) {
            Some(Entry::Occupied(entry)) => Some(entry.into_mut()),
            Some(Entry::Vacant(entry)) => {
                let client = Client::open(*entry.key())?;
                Some(entry.insert(client))
            }
            None => None,
        };
        keys.push(client.and_then(|Client { socket: from, .. }| {
            FlowKey::new(TCP, (from.ip(), from.port()), (socket.ip(), socket.port()))
        }));
    }
    let mut syns = Syns {
        ports,
        keys,
        answers: vec![Answer::NotProbed; ports.len()],
        clients,
        first_sequence: rand::random(),
        forwarder,
        sender: RoutedSender::open()?,
    };
    let has_result = rounds::run(&mut syns, ports.len());
    for (index, has_result) in has_result.into_iter().enumerate() {
        // This frees the server's half-open socket, also if its answer was lost.
        if matches!(syns.answers[index], Answer::Accepted | Answer::Silent) {
            syns.transmit(index, 1, tcp_flags::RST);
        }
        if !has_result {
            syns.answers[index] = Answer::NotProbed;
        }
    }
    Ok(syns.answers)
}

impl Client {
    fn open(address: IpAddr) -> io::Result<Self> {
        let any_port = SocketAddr::new(address, 0);
        let listener = Socket::new(Domain::for_address(any_port), Type::STREAM, None)?;
        // The filter runs before the kernel's TCP does (`tcp_filter` in net/ipv4/tcp_ipv4.c).
        listener.attach_filter(&[SockFilter::new(RET, 0, 0, 0)])?;
        listener.bind(&any_port.into())?;
        listener.listen(1)?;
        let socket = listener.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
        let replies = Tap::before_firewall(&Selector::tcp_to(address.is_ipv6(), socket.port()))?;
        Ok(Self { _listener: listener, socket, replies })
    }
}

impl Syns<'_> {
    /// Sends a segment whose sequence number is `offset` after that of the port's SYN. Returns false if it cannot.
    fn transmit(&mut self, index: usize, offset: u32, flags: u8) -> bool {
        let Some(key) = self.keys[index] else { return false };
        let sequence = self.first_sequence.wrapping_add(index as u32).wrapping_add(offset);
        let packet = bare_packet(&BareSegment { key, sequence, acknowledgment: 0, flags });
        let backend = self.ports[index].backend;
        if backend.is_translated() {
            self.sender.send(&packet).is_ok()
        } else {
            self.forwarder.send_probe(&backend, &packet).is_ok()
        }
    }
}

impl Probes for Syns<'_> {
    fn send(&mut self, index: usize, _round: usize) {
        if self.transmit(index, 0, tcp_flags::SYN) {
            self.answers[index] = Answer::Silent;
        }
    }

    fn receive(&mut self) {
        for client in self.clients.values() {
            for packet in client.replies.packets() {
                let segment = packet.get(header_bytes(client.socket.is_ipv6())..).unwrap_or_default();
                if let Some((sequence, answer)) = answer_of(segment)
                    && let Some(known) =
                        self.answers.get_mut(sequence.wrapping_sub(self.first_sequence) as usize)
                    && *known == Answer::Silent
                {
                    *known = answer;
                }
            }
        }
    }

    fn is_settled(&self, index: usize) -> bool {
        matches!(self.answers[index], Answer::Accepted | Answer::Refused)
    }
}

/// Returns the sequence number of the SYN that a TCP segment answers, and the answer.
fn answer_of(segment: &[u8]) -> Option<(u32, Answer)> {
    let &[a, b, c, d, _, flags] = segment.get(8..)?.first_chunk()?;
    let answer = match flags & (tcp_flags::SYN | tcp_flags::RST | tcp_flags::ACK) {
        flags if flags == tcp_flags::SYN | tcp_flags::ACK => Answer::Accepted,
        flags if flags == tcp_flags::RST | tcp_flags::ACK => Answer::Refused,
        _ => return None,
    };
    Some((u32::from_be_bytes([a, b, c, d]).wrapping_sub(1), answer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_acknowledging_syn_or_rst_is_an_answer() {
        let segment = |flags| [0, 80, 4, 0, 0, 0, 0, 9, 0, 0, 1, 0, 0x50, flags];
        assert_eq!(answer_of(&segment(0x12)), Some((255, Answer::Accepted)));
        assert_eq!(answer_of(&segment(0x14)), Some((255, Answer::Refused)));
        assert!([0x02, 0x04, 0x10].iter().all(|flags| answer_of(&segment(*flags)).is_none()));
        assert_eq!(answer_of(&segment(0x12)[..13]), None);
    }
}
