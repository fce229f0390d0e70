//! Source NAT: backends with sockets for the translated tuples, and the replies' way through the members.
//!
//! A backend knows only a packet's source, as a real one does. Its segments name the flow whose bytes they carry, so a
//! checker sees when another client gets them.

use std::time::Duration;

use phalanx_flow::key::TCP;
use phalanx_flow::nat::Endpoint;
use phalanx_flow::packet::{PacketKind, tcp_flags};
use phalanx_flow::{Arrival, BackendIndex, FlowKey, Verdict};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::World;
use super::event::{Event, Kind, Packet, Reply};
use super::node::backend_id;
use super::router::mix;

/// The interval at which a server sends on an open connection without being asked.
const PUSH_EVERY: Duration = Duration::from_secs(4);

/// A source's address and port, in a form that can be sorted.
pub type Source = ([u8; 16], [u8; 2]);

/// A backend's socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Socket {
    flow: usize,
    life: u32,
    /// The end of SYN_RECV or TIME_WAIT, or `None` while the connection is open.
    until: Option<Duration>,
}

/// A backend's segment to a source address.
#[derive(Clone, Copy, Debug)]
pub struct Segment {
    /// The flow whose bytes it carries.
    pub flow: usize,
    /// The number of the connection on that flow's tuple.
    pub life: u32,
    /// The backend that sent it.
    pub backend: usize,
    pub(super) to: Source,
    /// The sequence number that it answers.
    pub(super) sequence: u32,
    /// `None` for data and challenge ACKs, which answer nothing.
    pub(super) reply: Option<Reply>,
}

impl World {
    /// The initial sequence number of a connection.
    pub(super) fn initial_sequence(&self, flow: usize, life: u32) -> u32 {
        mix(&self.flows[flow].key, life.into()) as u32
    }

    /// Matches a packet with the backend's sockets. Returns false if that has dealt with it.
    pub(super) fn at_socket(&mut self, backend: usize, source: Source, packet: &Packet) -> bool {
        let (now, &Packet { flow, life, sequence, .. }) = (self.now, packet);
        let is_current = self.flows[flow].life == life;
        // Half of the RSTs have a wrong sequence number, which only the server notices.
        let is_forged = packet.kind == Kind::Rst && self.extras.random_bool(0.5);
        let sockets = &mut self.backends[backend].sockets;
        let socket =
            sockets.get(&source).copied().filter(|socket| socket.until.is_none_or(|until| now < until));
        let is_own = socket.is_some_and(|socket| (socket.flow, socket.life) == (flow, life));
        match (packet.kind, socket) {
            (_, Some(other)) if other.flow != flow => {
                let Socket { flow, life, .. } = other;
                self.send_segment(Segment { flow, life, backend, to: source, sequence: 0, reply: None });
                return false;
            }
            (Kind::Syn, _) if is_current && !is_own => {
                sockets.insert(source, Socket { flow, life, until: Some(now + Duration::from_secs(63)) });
            }
            (Kind::Rst, _) if is_forged => return false,
            (Kind::Rst, _) if is_own => drop(sockets.remove(&source)),
            (Kind::Syn | Kind::Rst, _) => {}
            _ if !is_own => {
                self.send_segment(Segment {
                    flow,
                    life,
                    backend,
                    to: source,
                    sequence,
                    reply: Some(Reply::Reset),
                });
                return false;
            }
            _ if is_current && self.flows[flow].established.is_none() => {
                sockets.insert(source, Socket { flow, life, until: None });
                self.push_in(PUSH_EVERY, Event::ServerSends { backend, source, flow, life });
            }
            _ => {}
        }
        true
    }

    /// Whether the backend has this connection's socket.
    pub(super) fn has_socket(&self, backend: usize, source: Source, flow: usize, life: u32) -> bool {
        self.backends[backend].sockets.get(&source).is_some_and(|one| (one.flow, one.life) == (flow, life))
    }

    /// Moves a closed connection's socket to TIME_WAIT, which outlasts its record.
    pub(super) fn close_socket(&mut self, flow: usize) {
        let entry = &self.flows[flow];
        let Some((backend, source)) = entry.backend.zip(entry.source) else { return };
        if let Some(socket) = self.backends[backend].sockets.get_mut(&source).filter(|one| one.flow == flow) {
            socket.until = Some(self.now + self.settings.linger * 2);
        }
    }

    /// Has the server of an open socket send data, even if its client has gone.
    pub(super) fn server_sends(&mut self, backend: usize, source: Source, flow: usize, life: u32) {
        if !self.ending
            && self.backends[backend].sockets.get(&source) == Some(&Socket { flow, life, until: None })
        {
            self.send_segment(Segment { flow, life, backend, to: source, sequence: 0, reply: None });
            self.push_in(PUSH_EVERY, Event::ServerSends { backend, source, flow, life });
        }
    }

    /// Routes a backend's segment to an arbitrary member.
    pub(super) fn send_segment(&mut self, segment: Segment) {
        let node = self.next_hops.choose(&mut self.extras).copied();
        if let Some(node) = node.filter(|node| !self.nodes[*node].is_unplugged) {
            let late = self.latency();
            self.push_in(late, Event::SegmentAtMember { node, segment, arrival: Arrival::WIRE });
        }
    }

    pub(super) fn segment_at_member(&mut self, node: usize, segment: Segment, arrival: &Arrival) {
        let Some(forwarder) = self.nodes[node].forwarder.clone() else { return };
        let Segment { flow, life, backend, to, sequence, reply } = segment;
        let decision = forwarder.decide(&self.parsed_segment(&segment), arrival);
        self.packets += 1;
        if self.watched == Some(flow) {
            self.log(|| {
                format!("m{} has {segment:?}: {:?}, {:?}", node + 1, decision.verdict, decision.action)
            });
        }
        match decision.verdict {
            Verdict::ToClient => match self.by_key[&decision.key] {
                client if client != flow => {
                    self.foreign_segments += 1;
                    self.check(|checker, world, findings| {
                        checker.on_foreign_segment(world, &segment, client, findings);
                    });
                }
                _ => {
                    if let Some(reply) = reply {
                        let late = self.latency();
                        let source = Some(to);
                        self.push_in(late, Event::AtClient { flow, life, sequence, backend, source, reply });
                    }
                }
            },
            Verdict::HandOff(hand_off) => {
                if let Some((to, arrival, late)) = self.hand_off(node, &forwarder.plan(), hand_off) {
                    self.push_in(late, Event::SegmentAtMember { node: to, segment, arrival });
                }
            }
            Verdict::Reset(BackendIndex::NONE) if self.has_socket(backend, to, flow, life) => {
                // Some servers ignore a RST in TIME_WAIT (RFC 1337), and a firewall may discard any.
                if backend % 2 == 1 {
                    return;
                }
                self.backends[backend].sockets.remove(&to);
                if (self.flows[flow].backend, self.flows[flow].source) == (Some(backend), Some(to)) {
                    let path = vec![node as u16];
                    self.lose_source(&Packet { flow, life, kind: Kind::Ack, sequence, path, source: None });
                }
            }
            _ => {}
        }
    }

    /// Breaks the packet's connection, because the members no longer have its source.
    pub(super) fn lose_source(&mut self, packet: &Packet) {
        let flow = &self.flows[packet.flow];
        if let Some(backend) = flow.backend.filter(|_| flow.life == packet.life && flow.is_live()) {
            self.check(|checker, world, findings| checker.on_misrouted(world, packet, backend, findings));
            self.break_flow(packet.flow, Some(backend));
        }
    }

    fn parsed_segment(&self, segment: &Segment) -> phalanx_flow::packet::Packet {
        let client = self.flows[segment.flow].key;
        let backend = backend_id(&self.settings, client.destination_address(), segment.backend);
        let (destination, destination_port) = segment.to;
        let key = FlowKey {
            source: backend.address,
            source_port: backend.port,
            destination,
            destination_port,
            protocol: TCP,
            ..client
        };
        let (flags, payload_length) = match segment.reply {
            Some(Reply::SynAck) => (tcp_flags::SYN | tcp_flags::ACK, 0),
            Some(Reply::Reset) => (tcp_flags::RST, 0),
            Some(Reply::Ack) | None => (tcp_flags::ACK, 100),
        };
        phalanx_flow::packet::Packet {
            tcp_acknowledgment: self.initial_sequence(segment.flow, segment.life).wrapping_add(1),
            payload_length,
            ..phalanx_flow::packet::Packet::bare(key, PacketKind::Tcp { flags })
        }
    }
}

/// Converts a source to its sortable form.
pub(super) const fn source_of(endpoint: Endpoint) -> Source {
    (endpoint.address, endpoint.port)
}
