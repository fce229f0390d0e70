//! Simulated clients and backends. They have the true state of each connection, which the checkers compare against.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use phalanx_flow::cache_fill::FRESH_MS;
use phalanx_flow::encap::BareSegment;
use phalanx_flow::packet::{PacketKind, tcp_flags};
use phalanx_flow::source_nat::MAX_POOL_SIZE;
use phalanx_flow::{Arrival, FlowKey};
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::World;
use super::byte_streams::{ByteStreams, Numbers, PAYLOAD};
use super::event::{Event, Kind, Packet, Reply};
use super::node::{TCP_PORT, UDP_PORT, VIP_V4, VIP_V6};
use super::server_behaviour::{AcceptQueue, FORGED, LAST_ACK};
use super::source_nat::{Segment, Socket, Source};
use crate::forwarder::Sent;
use crate::settings::pick;

/// The initial and maximum retransmission timeout for data. As in Linux, it starts at 200 ms and doubles.
const RETRANSMIT: [Duration; 2] = [Duration::from_millis(200), Duration::from_millis(1_600)];

/// The initial retransmission timeout for a SYN, which doubles.
const SYN_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of SYNs that a client sends before it gives up.
const SYNS: u32 = 6;

/// The number of SYN-ACK retransmissions (Linux: `tcp_synack_retries`). Their timeout doubles from [`SYN_TIMEOUT`].
const SYN_ACKS: u32 = 5;

/// The interval between a downloading client's ACKs.
const DOWNLOAD_ACK_INTERVAL: Duration = Duration::from_millis(200);

/// The data packets of an [uploading](Profile::Uploading) client.
const UPLOAD: u32 = 8;

/// With affinity, the number of clients. A flow's client is its index modulo this number.
pub(crate) const AFFINITY_CLIENTS: usize = 16;

/// The backend that sends a reply, and with source NAT the source that it sends it to.
type Sender = (usize, Option<Source>);

/// A client's traffic pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// Sends data at this interval until the round ends.
    Steady(Duration),
    /// Sends a few data packets, then a FIN.
    Short(u32),
    /// Sends an early FIN, then bare ACKs at this interval, as in a half-closed download.
    HalfClosed(Duration),
    /// Sends this many ACKs after an early FIN, then repeats on the same tuple.
    Downloading(u32),
    /// Sends a few packets, then a RST.
    Resetting(u32),
    /// Sends a few data packets and a FIN, then repeats on the same tuple.
    Reusing(u32),
    /// Sends three data packets at this interval, a FIN, and the ACK of the server's FIN.
    Brief(Duration),
    /// Sends a request and its FIN at once, and then acknowledges a slow reply at this interval.
    Waiting(Duration),
    /// Sends a few data packets and is reset by its server, which no member sees. It then repeats on the same tuple.
    Vanishing(u32),
    /// Goes idle soon after the handshake, so that its record expires.
    Silent,
    /// Sends nothing after the handshake, while its server pushes data, as to a subscriber.
    Listening,
    /// Uploads a few bursts, and then only listens behind a firewall that drops the members' probes.
    Uploading,
    /// Sends a line and its FIN right after the handshake, without waiting for the server.
    Submitting,
    /// Sends UDP datagrams at this interval.
    Datagrams(Duration),
    /// Sends two UDP datagrams, as a DNS client does.
    Lookup,
}

/// The state of a client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The connection is not open yet.
    Opening,
    /// The connection is open.
    Open,
    /// The client has sent a FIN and keeps sending ACKs.
    HalfClosed,
    /// The client is waiting for the reply to its last packet.
    Closing,
    /// The client sends nothing more on this connection.
    Over,
}

/// A client's connection.
#[derive(Clone, Debug)]
pub struct Flow {
    /// Its tuple.
    pub key: FlowKey,
    /// The client's traffic pattern.
    pub profile: Profile,
    /// The state of the connection.
    pub phase: Phase,
    /// The number of earlier connections on this tuple.
    pub life: u32,
    /// The backend that replied first.
    pub backend: Option<usize>,
    /// With source NAT, the source to which that backend replied.
    pub source: Option<Source>,
    /// The time at which the handshake completed at the backend.
    pub established: Option<Duration>,
    /// A packet reached the wrong backend and broke the connection.
    pub broken: bool,
    /// The connection broke for a reason outside the guarantee.
    pub excused: bool,
    /// Its last record was lost unavoidably.
    pub lost: bool,
    /// No member knew the flow at its last packet, which went to the hashed backend. Its record is half-open until the
    /// next packet.
    pub guessed: bool,
    /// The last time a member with a running daemon forwarded one of its packets by a record.
    pub forwarded: Duration,
    /// The last time a member had a state change of this flow to replicate.
    pub changed: Duration,
    /// Activity that partitioned members could not report yet: each node's `life` and the time of the last packet.
    pub unreported: BTreeMap<usize, (u64, Duration)>,
    /// Its backend died.
    pub orphaned: bool,
    /// A member has reset the connection.
    pub was_reset: bool,
    /// With source NAT, the time at which the server closed its socket.
    pub(super) closed_at: Option<Duration>,
    /// The time at which a UDP flow's backend died, if no other backend has replied since.
    pub backend_dead_since: Option<Duration>,
    /// The time since which the client has been waiting for a reply.
    pub waiting_since: Option<Duration>,
    /// The backends that received a SYN or datagram of this connection.
    pub asked: BTreeSet<usize>,
    /// With source NAT, the number of its SYNs that have met another connection's socket.
    pub(super) occupied: u8,
    /// Its packets enter at the next site.
    pub(super) detoured: bool,
    /// The bytes of each connection on its tuple, by its `life`.
    pub(super) streams: BTreeMap<u32, ByteStreams>,
    /// The number of datagrams that reached a backend.
    heard: u32,
    sequence: u32,
    unanswered: Option<(Kind, u32)>,
    tries: u32,
    sent: u32,
    token: u64,
}

impl Flow {
    /// Returns true if the connection is open and still expected to work.
    pub fn is_live(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::HalfClosed) && !self.broken && !self.orphaned
    }

    /// Handles the death of the flow's backend. A UDP client keeps sending and accepts the next backend that replies.
    /// Returns true for such a client.
    pub(super) fn retries_elsewhere(&mut self, now: Duration) -> bool {
        let goes_on = matches!(self.profile, Profile::Datagrams(_)) && self.is_live();
        if goes_on {
            self.phase = Phase::Opening;
            self.backend_dead_since = Some(now);
            (self.backend, self.established, self.heard) = (None, None, 0);
        }
        goes_on
    }

    /// Makes the client stop waiting for a reply.
    pub(super) fn stop_waiting(&mut self) {
        self.unanswered = None;
        self.waiting_since = None;
    }
}

/// A simulated backend.
#[derive(Clone, Debug, Default)]
pub struct Backend {
    /// It serves its connections, but fails the checks of its TCP services.
    pub(super) fails_checks: bool,
    /// It replies to packets.
    pub alive: bool,
    /// It should receive new flows.
    pub usable: bool,
    /// The `life` of its open connection on each tuple.
    pub(super) connections: BTreeMap<FlowKey, u32>,
    /// With source NAT, the reply with which it refuses SYNs, and until when.
    pub(super) refusal: Option<(Reply, Duration)>,
    /// With source NAT, it drops new SYNs until this time.
    pub(super) ignores_until: Duration,
    /// With source NAT, its accept queue.
    pub(super) accept_queue: AcceptQueue,
    /// With source NAT, its sockets by their peer.
    pub(super) sockets: BTreeMap<Source, Socket>,
}

impl World {
    /// Opens `count` connections over the next `spread`.
    pub(super) fn open(&mut self, count: usize, spread: Duration) {
        self.open_with(None, count, spread);
    }

    /// Like [`Self::open`]. Without a `profile`, each client draws its own.
    pub(super) fn open_with(&mut self, profile: Option<Profile>, count: usize, spread: Duration) {
        for _ in 0..count {
            let number = self.flows.len() as u32;
            let [_, a, b, c] = number.to_be_bytes();
            let port = self.traffic.random_range(1_024..u16::MAX);
            let ([a, b, c], port) = if self.settings.affinity {
                let host = if self.settings.has_affinity_by_prefix() { c } else { 1 };
                let (client, nth) = (number as usize % AFFINITY_CLIENTS, number as usize / AFFINITY_CLIENTS);
                ([0, client as u8, host], 1_024 + nth as u16)
            } else {
                ([a, b, c], port)
            };
            let is_ipv6 = self.settings.ipv6 > 0.0 && self.extras.random_bool(self.settings.ipv6);
            let [client, address] = if is_ipv6 {
                let [one, other] = [a, b].map(u16::from);
                let host = u16::from_be_bytes([1, c]);
                [Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, one, other, host), VIP_V6].map(IpAddr::V6)
            } else {
                [Ipv4Addr::new(100, a, b, c), VIP_V4].map(IpAddr::V4)
            };
            let profile = match profile.unwrap_or_else(|| self.profile()) {
                Profile::Datagrams(_) if self.settings.snat => Profile::Resetting(2),
                profile => profile,
            };
            let (protocol, service) = match profile {
                Profile::Datagrams(_) | Profile::Lookup => (phalanx_flow::key::UDP, UDP_PORT),
                _ => (phalanx_flow::key::TCP, TCP_PORT),
            };
            let Some(key) = FlowKey::new(protocol, (client, port), (address, service)) else {
                continue;
            };
            let flow = Flow {
                key,
                profile,
                phase: Phase::Opening,
                life: 0,
                backend: None,
                source: None,
                established: None,
                broken: false,
                excused: false,
                lost: false,
                guessed: false,
                forwarded: self.now,
                changed: self.now,
                unreported: BTreeMap::new(),
                orphaned: false,
                was_reset: false,
                closed_at: None,
                backend_dead_since: None,
                waiting_since: None,
                asked: BTreeSet::new(),
                occupied: 0,
                detoured: false,
                streams: BTreeMap::new(),
                heard: 0,
                sequence: 0,
                unanswered: None,
                tries: 0,
                sent: 0,
                token: 0,
            };
            self.by_key.insert(key, self.flows.len());
            self.flows.push(flow);
            let late = self.traffic.random_range(Duration::ZERO..=spread);
            self.client_timer(number as usize, late);
        }
    }

    /// Opens `count` connections of clients that only listen.
    pub(super) fn open_listeners(&mut self, count: usize) {
        let first = self.flows.len();
        self.open(count, Duration::from_secs(1));
        for flow in &mut self.flows[first..] {
            flow.profile = Profile::Listening;
        }
    }

    pub(super) fn close_listeners(&mut self) {
        for number in 0..self.flows.len() {
            let flow = &mut self.flows[number];
            if flow.profile == Profile::Listening && flow.is_live() {
                flow.phase = Phase::Closing;
                self.send_new(number, Kind::Fin);
            }
        }
    }

    fn profile(&mut self) -> Profile {
        let idle = self.settings.idle;
        let sparse = self.settings.sparseness();
        let half_closed = (self.settings.linger.as_secs() / 6) as u32;
        let pause = |milliseconds: u64| Duration::from_millis(milliseconds) * sparse;
        if self.settings.has_steady_clients {
            return Profile::Steady(pause(150));
        }
        let rng = &mut self.traffic;
        if self.settings.is_trial {
            return harsh_profile(rng);
        }
        let seldom = idle.mul_f64(rng.random_range(0.3..0.75));
        // A chaos run needs a steady turnover of connections.
        if self.settings.chaos.is_some() && rng.random_bool(0.6) {
            let count = rng.random_range(1..30);
            return if rng.random() { Profile::Downloading(count) } else { Profile::Reusing(count / 4) };
        }
        if self.settings.reuse > 0.0 && rng.random_bool(self.settings.reuse) {
            return Profile::Reusing(rng.random_range(1..12));
        }
        match rng.random_range(0..100) {
            0..=34 => Profile::Steady(pause(*pick(rng, &[150, 400, 1_000, 2_500]))),
            35..=44 => Profile::Steady(seldom),
            // A pooled connection, whose record is dormant between its requests.
            45..=49 => Profile::Steady(seldom + idle.mul_f64(1.5)),
            50..=57 => Profile::Short(rng.random_range(1..8)),
            58..=67 => Profile::HalfClosed(Duration::from_millis(*pick(rng, &[300, 1_200])) * half_closed),
            68..=72 => Profile::Resetting(rng.random_range(1..8)),
            73..=80 => Profile::Reusing(rng.random_range(1..5)),
            81..=84 => Profile::Silent,
            _ => Profile::Datagrams(pause(*pick(rng, &[100, 700, 2_000]))),
        }
    }

    pub(super) fn client_timer(&mut self, flow: usize, after: Duration) {
        self.flows[flow].token += 1;
        let token = self.flows[flow].token;
        self.push_in(after, Event::Client { flow, token });
    }

    /// Handles a client's timer by retransmitting or sending the next packet.
    pub(super) fn client(&mut self, flow: usize, token: u64) {
        let entry = &mut self.flows[flow];
        if entry.token != token || entry.broken || entry.orphaned {
            return;
        }
        if let Some((kind, sequence)) = entry.unanswered {
            entry.tries += 1;
            if kind == Kind::Syn && entry.tries >= SYNS {
                entry.phase = Phase::Over;
                entry.unanswered = None;
                entry.waiting_since = None;
                return;
            }
            let tries = entry.tries;
            self.send(flow, kind, sequence);
            let pause = match kind {
                Kind::Syn => SYN_TIMEOUT * 2_u32.pow(tries.min(5)),
                _ => (RETRANSMIT[0] * 2_u32.pow(tries.min(5))).min(RETRANSMIT[1]),
            };
            return self.client_timer(flow, pause);
        }
        match (entry.phase, entry.profile) {
            (Phase::Opening, Profile::Datagrams(_) | Profile::Lookup) => {
                if entry.waiting_since.is_some() {
                    self.queries_repeated_at.push(self.now);
                }
                self.send_new(flow, Kind::Datagram)
            }
            (Phase::Opening, _) => self.send_new(flow, Kind::Syn),
            (Phase::Open, Profile::Steady(_) | Profile::Datagrams(_)) if self.ending => {
                self.end_connection(flow)
            }
            (Phase::Open, Profile::Datagrams(_)) => self.send_new(flow, Kind::Datagram),
            (Phase::Open, Profile::Lookup) => {
                entry.phase = Phase::Over;
                let sequence = entry.sequence + 1;
                self.send(flow, Kind::Datagram, sequence);
            }
            (Phase::Open, Profile::Submitting) => {
                entry.phase = Phase::Closing;
                self.send_new(flow, Kind::Fin);
            }
            (Phase::Open, Profile::Short(count) | Profile::Reusing(count)) if entry.sent > count => {
                entry.phase = Phase::Closing;
                self.send_new(flow, Kind::Fin);
            }
            (Phase::Open, Profile::Resetting(count)) if entry.sent > count => {
                entry.phase = Phase::Over;
                self.send_new(flow, Kind::Rst);
                self.flows[flow].unanswered = None;
                self.flows[flow].waiting_since = None;
            }
            (Phase::Open, Profile::HalfClosed(_) | Profile::Downloading(_)) if entry.sent > 3 => {
                self.half_close(flow);
            }
            (Phase::Open, Profile::Brief(_)) if entry.sent >= 3 => self.half_close(flow),
            (Phase::Open, Profile::Waiting(_)) if entry.sent >= 1 => self.half_close(flow),
            (Phase::Open, Profile::Vanishing(count)) if entry.sent > count => self.close(flow),
            (Phase::Open, Profile::Silent) if entry.sent > 2 => entry.phase = Phase::Over,
            (Phase::Open, Profile::Listening) => {}
            (Phase::Open, Profile::Uploading) if entry.sent >= UPLOAD => {}
            (Phase::Open, _) => self.send_new(flow, Kind::Data),
            (Phase::HalfClosed, _) if self.ending => entry.phase = Phase::Over,
            (Phase::HalfClosed, Profile::Brief(_)) => {
                entry.phase = Phase::Over;
                let sequence = entry.sequence;
                self.send(flow, Kind::Ack, sequence);
            }
            (Phase::HalfClosed, Profile::HalfClosed(every) | Profile::Waiting(every)) => {
                let sequence = entry.sequence;
                self.send(flow, Kind::Ack, sequence);
                self.client_timer(flow, every);
            }
            (Phase::HalfClosed, Profile::Downloading(count)) if entry.sent > 4 + count => self.close(flow),
            (Phase::HalfClosed, Profile::Downloading(_)) => {
                entry.sent += 1;
                let sequence = entry.sequence;
                self.send(flow, Kind::Ack, sequence);
                self.client_timer(flow, DOWNLOAD_ACK_INTERVAL);
            }
            (Phase::Over, Profile::Reusing(_) | Profile::Downloading(_) | Profile::Vanishing(_))
                if !self.ending =>
            {
                self.reconnect(flow);
            }
            _ => {}
        }
    }

    /// Opens the next connection on the flow's tuple.
    fn reconnect(&mut self, flow: usize) {
        let entry = &mut self.flows[flow];
        entry.life += 1;
        entry.phase = Phase::Opening;
        (entry.backend, entry.source) = (None, None);
        entry.established = None;
        entry.closed_at = None;
        entry.asked.clear();
        entry.occupied = 0;
        entry.unreported.clear();
        entry.heard = 0;
        entry.sent = 0;
        (entry.broken, entry.excused, entry.lost) = (false, false, false);
        (entry.orphaned, entry.was_reset, entry.guessed) = (false, false, false);
        entry.forwarded = self.now;
        self.send_new(flow, Kind::Syn);
    }

    /// Has half of the TCP clients of a backend that has just died time out, and reconnect from the same port.
    pub(super) fn plan_retries(&mut self, backend: usize) {
        for flow in (0..self.flows.len()).step_by(2) {
            let entry = &self.flows[flow];
            if entry.orphaned && entry.backend == Some(backend) && entry.phase == Phase::Open {
                let life = entry.life;
                let timeout = Duration::from_millis(FRESH_MS + self.extras.random_range(500..4_000));
                self.push_in(timeout, Event::Retry { flow, life });
            }
        }
    }

    pub(super) fn retry(&mut self, flow: usize, life: u32) {
        if self.flows[flow].life == life && !self.ending {
            self.reconnect(flow);
        }
    }

    /// Delivers the packets that a daemon has sent.
    pub(super) fn deliver_sent(&mut self, node: usize) {
        let sent = self.nodes[node].forwarder.as_ref().map(|forwarder| forwarder.take_sent());
        for sent in sent.into_iter().flatten() {
            match sent {
                Sent::ToClient(segment) => self.receive_from_daemon(&segment),
                Sent::ToServer(record, sequence) => self.answer_probe(node, &record, sequence),
                Sent::Syn(key, sequence) => self.repeat_syn(node, &key, sequence),
            }
        }
    }

    /// A RST refuses the client's SYN. The client of an open connection answers a probe with an ACK.
    fn receive_from_daemon(&mut self, segment: &BareSegment) {
        let Some(&flow) = self.by_key.get(&segment.key.reversed()) else { return };
        let entry = &self.flows[flow];
        if segment.flags & tcp_flags::RST != 0 {
            if segment.acknowledgment == self.initial_sequence(flow, entry.life).wrapping_add(1) {
                self.refuse_client(flow);
            }
        } else if entry.profile == Profile::Uploading {
            // Its firewall drops the probe.
        } else if matches!(entry.phase, Phase::Open | Phase::HalfClosed) && !entry.was_reset {
            self.send(flow, Kind::Ack, entry.sequence);
        }
    }

    fn refuse_client(&mut self, flow: usize) {
        let entry = &mut self.flows[flow];
        if entry.phase == Phase::Opening {
            entry.phase = Phase::Over;
            entry.stop_waiting();
            // A SYN on the tuple of an established record is not tried again.
            self.source_counts.refused += u64::from(!matches!(entry.profile, Profile::Vanishing(_)));
            self.log(|| format!("the client of flow {flow} is refused"));
        }
    }

    /// Has a member decide on its copy of a SYN.
    fn repeat_syn(&mut self, node: usize, key: &FlowKey, initial: u32) {
        let flow = self.by_key[key];
        let Flow { life, sequence, .. } = self.flows[flow];
        if self.initial_sequence(flow, life) == initial {
            let packet = Packet::new(
                flow,
                life,
                Kind::Syn,
                sequence,
                Numbers { sequence: initial, acknowledgment: 0 },
            );
            self.push_in(Duration::ZERO, Event::AtMember { node, packet, arrival: Arrival::WIRE });
        }
    }

    fn half_close(&mut self, flow: usize) {
        self.flows[flow].phase = Phase::HalfClosed;
        self.send_new(flow, Kind::Fin);
    }

    /// Sends another SYN on every open TCP connection.
    pub(super) fn send_stray_syns(&mut self) {
        for flow in 0..self.flows.len() {
            let entry = &self.flows[flow];
            if entry.key.protocol == phalanx_flow::key::TCP && entry.phase == Phase::Open && entry.is_live() {
                self.send(flow, Kind::Syn, 0);
            }
        }
    }

    /// Ends a connection: most with a FIN, some with a RST, and some by going idle.
    fn end_connection(&mut self, flow: usize) {
        let choice = self.traffic.random_range(0..10);
        let datagrams = matches!(self.flows[flow].profile, Profile::Datagrams(_));
        match choice {
            0..=5 if !datagrams => {
                self.flows[flow].phase = Phase::Closing;
                self.send_new(flow, Kind::Fin);
            }
            6..=7 if !datagrams => {
                self.flows[flow].phase = Phase::Over;
                let sequence = self.flows[flow].sequence;
                self.send(flow, Kind::Rst, sequence);
            }
            _ => self.flows[flow].phase = Phase::Over,
        }
    }

    /// Sends a new packet that expects a reply.
    fn send_new(&mut self, flow: usize, kind: Kind) {
        self.client_writes(flow, kind);
        let now = self.now;
        let entry = &mut self.flows[flow];
        entry.sequence += 1;
        entry.sent += 1;
        entry.tries = 0;
        entry.unanswered = Some((kind, entry.sequence));
        entry.waiting_since = Some(now);
        let sequence = entry.sequence;
        self.send(flow, kind, sequence);
        let pause = match kind {
            Kind::Syn => SYN_TIMEOUT,
            // Datagrams are not retransmitted.
            Kind::Datagram => match self.flows[flow].profile {
                Profile::Datagrams(every) if self.flows[flow].phase == Phase::Open => {
                    self.flows[flow].unanswered = None;
                    every
                }
                _ => {
                    self.flows[flow].unanswered = None;
                    Duration::from_millis(500)
                }
            },
            _ => RETRANSMIT[0],
        };
        self.client_timer(flow, pause);
    }

    pub(super) fn send(&mut self, flow: usize, kind: Kind, sequence: u32) {
        let Flow { life, tries, .. } = self.flows[flow];
        let (numbers, bytes) = self.client_numbers(flow, kind, sequence, tries > 0);
        let packet = Packet { bytes, ..Packet::new(flow, life, kind, sequence, numbers) };
        let [_, loss] = self.settings.loss;
        if self.network.random_bool(loss) {
            return;
        }
        if self.network.random_bool(self.settings.duplicates) {
            let late = self.latency();
            self.push_in(late, Event::AtRouter(packet.clone()));
        }
        let late = self.latency();
        self.push_in(late, Event::AtRouter(packet));
    }

    /// Sends an ICMP error about a random live connection through the router.
    pub(super) fn icmp_turn(&mut self) {
        let Some([least, most]) = self.settings.icmp.filter(|_| !self.ending) else { return };
        let late = self.extras.random_range(least..=most);
        self.push_in(late, Event::IcmpTurn);
        let live = |flow: &&Flow| flow.is_live() && flow.established.is_some();
        let count = self.flows.iter().filter(live).count();
        if count == 0 {
            return;
        }
        let chosen = self.extras.random_range(0..count);
        let Some(key) = self.flows.iter().filter(live).nth(chosen).map(|flow| flow.key) else { return };
        let Some(flow) = self.by_key.get(&key).copied() else { return };
        let sequence = self.extras.random();
        let numbers = Numbers { sequence, acknowledgment: 0 };
        let packet = Packet::new(flow, self.flows[flow].life, Kind::IcmpError, sequence, numbers);
        let late = self.settings.latency[0];
        self.push_in(late, Event::AtRouter(packet));
    }

    /// Handles a packet at a backend.
    pub(super) fn at_backend(&mut self, backend: usize, packet: Packet) {
        // The server ignores a forged segment, and closes its socket without an answer at the last ACK.
        if packet.kind != Kind::IcmpError && [FORGED, LAST_ACK].contains(&packet.sequence) {
            return;
        }
        self.delivered(backend, &packet);
        if packet.kind == Kind::IcmpError {
            let flow = &self.flows[packet.flow];
            self.errors[usize::from(flow.backend != Some(backend))] += 1;
            return;
        }
        let (now, source) = (self.now, packet.source);
        let is_alive = self.backends.get(backend).is_some_and(|server| server.alive);
        if is_alive && source.is_some_and(|source| !self.at_socket(backend, source, &packet)) {
            return;
        }
        let entry = &self.flows[packet.flow];
        let (key, current) = (entry.key, entry.life == packet.life);
        let Some(server) = self.backends.get_mut(backend) else { return };
        if !server.alive {
            return;
        }
        let known = server.connections.get(&key) == Some(&packet.life);
        let reply = match packet.kind {
            // Ignore a late packet that would open an earlier connection on the tuple.
            Kind::Syn | Kind::Datagram if !current => None,
            Kind::Syn | Kind::Datagram => {
                server.connections.insert(key, packet.life);
                self.flows[packet.flow].asked.insert(backend);
                if packet.kind == Kind::Syn {
                    let Packet { flow, life, sequence, .. } = packet;
                    self.push_in(
                        SYN_TIMEOUT,
                        Event::SynAckRetransmit { flow, life, sequence, backend, source, tries: 1 },
                    );
                }
                Some(if packet.kind == Kind::Syn { Reply::SynAck } else { Reply::Ack })
            }
            Kind::Rst => {
                if known {
                    server.connections.remove(&key);
                }
                None
            }
            Kind::IcmpError => None,
            // A second backend that also got the SYN expects other sequence numbers.
            _ if current && entry.backend.is_some_and(|taken| taken != backend) => Some(Reply::Reset),
            _ if known => {
                self.server_reads(packet.flow, packet.life, packet.bytes);
                let entry = &mut self.flows[packet.flow];
                if current && entry.backend == Some(backend) && entry.established.is_none() {
                    entry.established = Some(now);
                }
                let closes = source.is_some()
                    && packet.kind == Kind::Fin
                    && (entry.phase == Phase::Closing || matches!(entry.profile, Profile::Brief(_)));
                Some(if closes { Reply::Fin } else { Reply::Ack })
            }
            _ => Some(Reply::Reset),
        };
        if packet.kind == Kind::Datagram && current {
            let entry = &mut self.flows[packet.flow];
            entry.heard += 1;
            // Members replicate a UDP flow at its second datagram.
            if entry.backend == Some(backend) && entry.heard > 1 && entry.established.is_none() {
                entry.established = Some(now);
            }
        }
        if let Some(reply) = reply {
            let Packet { flow, life, sequence, .. } = packet;
            self.reply(flow, life, sequence, (backend, source), reply);
        }
    }

    fn reply(&mut self, flow: usize, life: u32, sequence: u32, (backend, source): Sender, reply: Reply) {
        let [_, loss] = self.settings.loss;
        if self.network.random_bool(loss) {
            return;
        }
        if let Some(to) = source {
            self.send_segment(Segment::new(flow, life, (backend, to), sequence, Some(reply)));
        } else if !self.settings.nat || self.translates_reply(flow, life, backend) {
            let late = self.latency();
            self.push_in(late, Event::AtClient { flow, life, sequence, backend, source, reply });
        }
    }

    pub(super) fn retransmit_syn_ack(
        &mut self,
        flow: usize,
        life: u32,
        sequence: u32,
        (backend, source): Sender,
        tries: u32,
    ) {
        let entry = &self.flows[flow];
        let waits = self.backends[backend].alive
            && self.backends[backend].connections.get(&entry.key) == Some(&life)
            && source.is_none_or(|source| self.has_socket(backend, source, flow, life))
            && entry.established.is_none();
        if waits && tries <= SYN_ACKS {
            self.reply(flow, life, sequence, (backend, source), Reply::SynAck);
            let pause = SYN_TIMEOUT * 2_u32.pow(tries);
            self.push_in(
                pause,
                Event::SynAckRetransmit { flow, life, sequence, backend, source, tries: tries + 1 },
            );
        }
    }

    /// Handles a reply at a client.
    pub(super) fn at_client(
        &mut self,
        flow: usize,
        life: u32,
        sequence: u32,
        (backend, source): Sender,
        reply: Reply,
    ) {
        let entry = &mut self.flows[flow];
        if entry.life != life || entry.broken {
            return;
        }
        if self.settings.detours && !std::mem::replace(&mut entry.detoured, true) {
            return;
        }
        let is_dead = self.backends.get(backend).is_some_and(|server| !server.alive);
        if is_dead && matches!(entry.profile, Profile::Datagrams(_)) {
            return;
        }
        let stall = entry.waiting_since.filter(|_| entry.unanswered.is_some()).map(|since| self.now - since);
        if let Some(stall) = stall.filter(|stall| *stall > self.longest_stall) {
            self.longest_stall = stall;
            self.log(|| format!("flow {flow} stalled for {stall:.3?}, the longest stall so far"));
        }
        let entry = &mut self.flows[flow];
        // The backend died after it had replied.
        entry.orphaned |= entry.phase == Phase::Opening && reply != Reply::Reset && is_dead;
        match reply {
            Reply::SynAck => {
                if entry.phase == Phase::Open && (entry.backend, entry.source) == (Some(backend), source) {
                    // The backend has not received the ACK.
                    let sequence = entry.sequence;
                    return self.send(flow, Kind::Ack, sequence);
                }
                if entry.phase != Phase::Opening {
                    return;
                }
                let counts = &mut self.source_counts;
                let count =
                    if entry.occupied < MAX_POOL_SIZE { &mut counts.late } else { &mut counts.crowded };
                *count += u64::from(entry.tries > 0);
                entry.phase = Phase::Open;
                (entry.backend, entry.source) = (Some(backend), source);
                entry.unanswered = None;
                entry.waiting_since = None;
                entry.sent = 0;
                let sequence = entry.sequence;
                self.opened += 1;
                self.send(flow, Kind::Ack, sequence);
                let pause = self.pause(flow);
                self.client_timer(flow, pause);
            }
            Reply::Refusal | Reply::Rejection => self.refuse_client(flow),
            Reply::Fin => {
                if entry.unanswered.is_some_and(|(_, waiting)| waiting == sequence) {
                    entry.stop_waiting();
                    self.send(flow, Kind::Ack, LAST_ACK);
                    self.close(flow);
                }
            }
            Reply::Ack => {
                if entry.phase == Phase::Opening {
                    // This is the first reply to a UDP flow.
                    entry.phase = Phase::Open;
                    entry.backend_dead_since = None;
                    entry.backend = Some(backend);
                    entry.waiting_since = None;
                    self.opened += 1;
                    return;
                }
                if matches!(entry.profile, Profile::Datagrams(_)) {
                    if entry.backend == Some(backend) {
                        entry.waiting_since = None;
                    }
                    return;
                }
                if entry.unanswered.is_none_or(|(_, waiting)| waiting != sequence) {
                    return;
                }
                entry.unanswered = None;
                entry.waiting_since = None;
                if entry.phase == Phase::Closing {
                    return self.close(flow);
                }
                let pause = self.pause(flow);
                self.client_timer(flow, pause);
            }
            Reply::Reset => match entry.phase {
                Phase::Open | Phase::HalfClosed | Phase::Closing => {
                    let backend = self.backends.get(backend).map(|_| backend);
                    self.break_flow(flow, backend);
                }
                Phase::Opening | Phase::Over => {}
            },
        }
    }

    /// Closes a connection at both ends. The client may reuse the tuple later.
    fn close(&mut self, flow: usize) {
        self.close_socket(flow);
        let entry = &mut self.flows[flow];
        entry.phase = Phase::Over;
        if let Some(server) = entry.backend.and_then(|backend| self.backends.get_mut(backend)) {
            server.connections.remove(&entry.key);
        }
        let mut gap = Duration::from_millis(self.traffic.random_range(5..6_000)) * self.settings.sparseness();
        if self.settings.chaos.is_some() {
            // Reuse a tuple only after its record is no longer fresh, and sometimes after the record has expired.
            gap = Duration::from_millis(FRESH_MS) + gap * *pick(&mut self.traffic, &[1, 1, 1, 4, 20]);
        }
        self.client_timer(flow, gap);
    }

    /// Draws the time until a client's next packet.
    fn pause(&mut self, flow: usize) -> Duration {
        let entry = &self.flows[flow];
        if entry.phase == Phase::Open && self.is_within_train(flow, entry.sent) {
            return Duration::from_millis(self.traffic.random_range(1..10));
        }
        match self.flows[flow].profile {
            Profile::Steady(_) if self.settings.pauses && self.traffic.random_ratio(1, 16) => {
                self.settings.idle.mul_f64(self.traffic.random_range(0.75..0.98))
            }
            Profile::Waiting(_) | Profile::Submitting if self.flows[flow].phase == Phase::Open => {
                Duration::ZERO
            }
            Profile::Steady(every)
            | Profile::HalfClosed(every)
            | Profile::Datagrams(every)
            | Profile::Brief(every)
            | Profile::Waiting(every) => every.mul_f64(self.traffic.random_range(0.7..1.05)),
            _ => Duration::from_millis(self.traffic.random_range(5..400)),
        }
    }

    /// Builds the parsed packet that a forwarder would see.
    pub(super) fn parsed(&self, packet: &Packet) -> phalanx_flow::packet::Packet {
        let (kind, payload) = match packet.kind {
            Kind::Syn => (PacketKind::TcpSyn, 0),
            Kind::Ack => (PacketKind::Tcp { flags: tcp_flags::ACK }, 0),
            Kind::Data => (PacketKind::Tcp { flags: tcp_flags::ACK | tcp_flags::PSH }, PAYLOAD),
            Kind::Fin => (PacketKind::Tcp { flags: tcp_flags::ACK | tcp_flags::FIN }, 0),
            Kind::Rst => (PacketKind::Tcp { flags: tcp_flags::RST }, 0),
            Kind::Datagram => (PacketKind::Datagram, 100),
            Kind::IcmpError => (PacketKind::IcmpError, 28),
        };
        phalanx_flow::packet::Packet {
            tcp_sequence: packet.numbers.sequence,
            tcp_acknowledgment: packet.numbers.acknowledgment,
            l3_length: 40 + payload,
            l4_offset: 20,
            l4_length: 20 + payload,
            payload_length: payload,
            ..phalanx_flow::packet::Packet::bare(self.flows[packet.flow].key, kind)
        }
    }

    /// Delivers a packet from the router to `node`.
    pub(super) fn pass_to_member(&mut self, node: usize, packet: Packet) {
        let late = self.latency();
        self.push_in(late, Event::AtMember { node, packet, arrival: Arrival::WIRE });
    }
}

/// Draws a client of an aimed trial. A quarter of them reuse their tuple, and a fifth are silent after the handshake, as
/// pooled connections are.
fn harsh_profile(rng: &mut StdRng) -> Profile {
    let one_of = |rng: &mut StdRng, ms: [u64; 2]| Duration::from_millis(*pick(rng, &ms));
    match rng.random_range(0..20) {
        0..4 => Profile::Reusing(rng.random_range(1..6)),
        4 => Profile::Vanishing(rng.random_range(1..4)),
        5..11 => Profile::Brief(one_of(rng, [10, 70])),
        11..13 => Profile::Steady(one_of(rng, [1_000, 5_000])),
        13..17 => Profile::Steady(one_of(rng, [30_000, 60_000])),
        17 => Profile::Waiting(one_of(rng, [2_000, 18_000])),
        _ => Profile::Datagrams(one_of(rng, [700, 2_000])),
    }
}
