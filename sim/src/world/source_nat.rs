//! Source NAT: backends with sockets for the translated tuples, and the replies' way through the members.
//!
//! A backend knows only a packet's source, as a real one does. Its segments name the flow whose bytes they carry, so a
//! checker sees when another client gets them.

use std::time::Duration;

use phalanx_flow::key::TCP;
use phalanx_flow::nat::Endpoint;
use phalanx_flow::packet::{PacketKind, tcp_flags};
use phalanx_flow::{Arrival, BackendIndex, FlowEventKind, FlowKey, FlowState, Verdict};
use phalanx_forwarder::FlowTable as _;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::World;
use super::byte_streams::{Numbers, PAYLOAD};
use super::event::{Event, Kind, Packet, Reply};
use super::node::backend_id;
use super::router::mix;
use super::server_behaviour::Firewall;
use super::traffic::Profile;
use crate::faults::Fault;

/// The interval at which a server sends on an open connection without being asked.
const PUSH_EVERY: Duration = Duration::from_secs(4);

/// The same for a [listening](Profile::Listening) client.
const PUSH_TO_LISTENER_EVERY: Duration = Duration::from_millis(250);

/// How long a server waits for the end of a handshake.
const SYN_RECEIVED_FOR: Duration = Duration::from_secs(63);

/// A source's address and port, in a form that can be sorted.
pub type Source = ([u8; 16], [u8; 2]);

/// A backend's socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Socket {
    pub(super) flow: usize,
    pub(super) life: u32,
    /// The end of SYN_RECV or TIME_WAIT, or `None` while the connection is open.
    pub(super) until: Option<Duration>,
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
    pub(super) stray: Option<Stray>,
    /// Its TCP numbers, which it gets when it is sent.
    pub(super) numbers: Numbers,
}

impl Segment {
    /// A segment of a backend to a source.
    pub(super) fn new(
        flow: usize,
        life: u32,
        (backend, to): (usize, Source),
        sequence: u32,
        reply: Option<Reply>,
    ) -> Self {
        Self { flow, life, backend, to, sequence, reply, stray: None, numbers: Numbers::default() }
    }
}

/// A segment that has no client's bytes, and that clients ignore. Each kind has its TCP flags.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stray {
    Forged(u8),
    /// The RST of a server that ends its connection.
    Abort(u8),
    ProbeAnswer(u8),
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
        if packet.kind == Kind::Syn && now < self.forged_until {
            self.forge_replies_to(backend, source, flow);
        }
        let refusal =
            self.backends[backend].refusal.filter(|(_, until)| now < *until).map(|(reply, _)| reply);
        let firewall = self.firewall(backend);
        let is_queue_full = self.backends[backend].accept_queue.is_full(now);
        let is_ignoring = is_queue_full || now < self.backends[backend].ignores_until;
        let sockets = &mut self.backends[backend].sockets;
        let socket =
            sockets.get(&source).copied().filter(|socket| socket.until.is_none_or(|until| now < until));
        let is_own = socket.is_some_and(|socket| (socket.flow, socket.life) == (flow, life));
        match (packet.kind, socket) {
            (Kind::Syn, _) if is_ignoring && !is_own => return false,
            (Kind::Syn, _) if firewall == Some(Firewall::Rejecting) => {
                let reply = Some(Reply::Refusal);
                self.send_segment(Segment::new(flow, life, (backend, source), sequence, reply));
                return false;
            }
            // The proxy answers, and only its own handshake with the server then meets an open socket.
            (Kind::Syn, Some(other)) if firewall == Some(Firewall::SynProxy) && other.flow != flow => {
                let is_closed = other.until.is_some();
                if is_current && is_closed {
                    sockets.insert(source, Socket { flow, life, until: Some(now + SYN_RECEIVED_FOR) });
                }
            }
            (_, Some(other)) if other.flow != flow => {
                let occupied = &mut self.flows[flow].occupied;
                *occupied = occupied.saturating_add(u8::from(packet.kind == Kind::Syn));
                let Socket { flow, life, .. } = other;
                self.send_segment(Segment::new(flow, life, (backend, source), 0, None));
                return false;
            }
            (Kind::Syn, _) if refusal.is_some() && !is_own => {
                self.send_segment(Segment::new(flow, life, (backend, source), sequence, refusal));
                return false;
            }
            (Kind::Syn, _) if is_current && !is_own => {
                sockets.insert(source, Socket { flow, life, until: Some(now + SYN_RECEIVED_FOR) });
            }
            (Kind::Rst, _) if is_forged => return false,
            (Kind::Rst, _) if is_own => drop(sockets.remove(&source)),
            (Kind::Syn | Kind::Rst, _) => {}
            _ if !is_own => {
                self.send_segment(Segment::new(flow, life, (backend, source), sequence, Some(Reply::Reset)));
                return false;
            }
            _ if is_current && self.flows[flow].established.is_none() => {
                if is_queue_full {
                    return false;
                }
                sockets.insert(source, Socket { flow, life, until: None });
                self.backends[backend].accept_queue.push();
                self.schedule_push(backend, source, flow, life);
            }
            _ => {}
        }
        true
    }

    /// Whether the backend has this connection's socket.
    pub(super) fn has_socket(&self, backend: usize, source: Source, flow: usize, life: u32) -> bool {
        self.backends[backend].sockets.get(&source).is_some_and(|one| (one.flow, one.life) == (flow, life))
    }

    /// Moves a closed connection's socket to TIME_WAIT, which outlasts its record. A listener has closed first, so its
    /// server keeps none.
    pub(super) fn close_socket(&mut self, flow: usize) {
        let entry = &mut self.flows[flow];
        let Some((backend, source)) = entry.backend.zip(entry.source) else { return };
        // A client that vanishes sends no FIN.
        if !matches!(entry.profile, Profile::Vanishing(_)) {
            entry.closed_at = Some(self.now);
        }
        let time_wait =
            if entry.profile == Profile::Listening { Duration::ZERO } else { self.settings.linger * 2 };
        if let Some(socket) = self.backends[backend].sockets.get_mut(&source).filter(|one| one.flow == flow) {
            socket.until = Some(self.now + time_wait);
        }
    }

    /// Has the server of an open socket send data, even if its client has gone.
    pub(super) fn server_sends(&mut self, backend: usize, source: Source, flow: usize, life: u32) {
        if !self.ending
            && self.backends[backend].sockets.get(&source) == Some(&Socket { flow, life, until: None })
        {
            self.send_segment(Segment::new(flow, life, (backend, source), 0, None));
            self.schedule_push(backend, source, flow, life);
        }
    }

    fn schedule_push(&mut self, backend: usize, source: Source, flow: usize, life: u32) {
        let is_listener = self.flows[flow].profile == Profile::Listening;
        let pause = if is_listener { PUSH_TO_LISTENER_EVERY } else { PUSH_EVERY };
        self.push_in(pause, Event::ServerSends { backend, source, flow, life });
    }

    /// Routes a backend's segment to an arbitrary member.
    pub(super) fn send_segment(&mut self, segment: Segment) {
        let segment = Segment { numbers: self.server_numbers(&segment), ..segment };
        let node = self.next_hops.choose(&mut self.extras).copied();
        if let Some(node) = node.filter(|node| !self.nodes[*node].is_unplugged) {
            let late = self.latency();
            self.push_in(late, Event::SegmentAtMember { node, segment, arrival: Arrival::WIRE });
        }
    }

    pub(super) fn segment_at_member(&mut self, node: usize, segment: Segment, arrival: &Arrival) {
        let Some(forwarder) = self.nodes[node].forwarder.clone() else { return };
        let Segment { flow, life, backend, to, sequence, reply, stray, .. } = segment;
        let mut decision = forwarder.decide(&self.parsed_segment(&segment), arrival);
        if self.settings.fault == Some(Fault::LateSynAckReset)
            && (reply, decision.verdict) == (Some(Reply::SynAck), Verdict::ToClient)
            && forwarder.get(&decision.key).is_some_and(|record| record.state == FlowState::Closing)
        {
            decision.verdict = Verdict::Reset(BackendIndex::NONE);
        }
        if decision.event.is_some() {
            self.tick_soon(node);
        }
        self.packets += 1;
        if self.watched == Some(flow) {
            self.log(|| {
                format!("m{} has {segment:?}: {:?}, {:?}", node + 1, decision.verdict, decision.action)
            });
        }
        if decision.event == Some(FlowEventKind::Misfit) && stray.is_none() {
            match self.by_key[&decision.key] {
                client if client == flow => self.segment_dropped(segment),
                client => self.note_collision(&segment, client),
            }
        }
        match decision.verdict {
            Verdict::ToClient | Verdict::Reset(_) if stray.is_some() => {}
            Verdict::ToClient => match self.by_key[&decision.key] {
                // A bare RST has neither data nor the numbers of a living connection.
                client if client != flow && reply == Some(Reply::Reset) => {}
                client if client != flow => {
                    self.foreign_segments += 1;
                    self.note_collision(&segment, client);
                    self.log(|| format!("m{} gives flow {client} a foreign {segment:?}", node + 1));
                    self.check(|checker, world, findings| {
                        checker.on_foreign_segment(world, &segment, client, findings);
                    });
                }
                _ => {
                    self.segment_delivered(&segment);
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
                    let packet = Packet::new(flow, life, Kind::Ack, sequence, Numbers::default());
                    self.lose_source(&Packet { path: vec![node as u16], ..packet });
                }
            }
            _ => {}
        }
    }

    /// Notes that a segment has met the record of another client.
    fn note_collision(&mut self, segment: &Segment, client: usize) {
        self.source_counts.collisions += 1;
        // The client's own connection never reaches the server.
        self.flows[client].lost |= self.is_hidden_leftover(segment);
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
        let Numbers { sequence: tcp_sequence, acknowledgment: tcp_acknowledgment } = segment.numbers;
        let (flags, payload_length) = match segment.reply {
            Some(Reply::Rejection) => {
                let error = phalanx_flow::packet::Packet::bare(key, PacketKind::IcmpError);
                return phalanx_flow::packet::Packet { tcp_sequence, is_rejection: true, ..error };
            }
            Some(Reply::SynAck) => (tcp_flags::SYN | tcp_flags::ACK, 0),
            Some(Reply::Reset) => (tcp_flags::RST, 0),
            Some(Reply::Refusal) => (tcp_flags::RST | tcp_flags::ACK, 0),
            Some(Reply::Fin) => (tcp_flags::FIN | tcp_flags::ACK, 0),
            Some(Reply::Ack) | None => match segment.stray {
                Some(Stray::Forged(flags) | Stray::Abort(flags) | Stray::ProbeAnswer(flags)) => (flags, 0),
                None if self.is_bare_ack(segment) => (tcp_flags::ACK, 0),
                None => (tcp_flags::ACK, PAYLOAD),
            },
        };
        phalanx_flow::packet::Packet {
            tcp_sequence,
            tcp_acknowledgment,
            payload_length,
            ..phalanx_flow::packet::Packet::bare(key, PacketKind::Tcp { flags })
        }
    }
}

/// Converts a source to its sortable form.
pub(super) const fn source_of(endpoint: Endpoint) -> Source {
    (endpoint.address, endpoint.port)
}
