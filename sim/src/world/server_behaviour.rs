//! With source NAT: servers that reset their connections or answer probes, their firewalls, and the segments that others forge.

use std::time::Duration;

use phalanx_flow::packet::tcp_flags::{ACK, FIN, RST, SYN};
use phalanx_flow::{FlowState, Record};
use phalanx_forwarder::FlowTable as _;
use rand::RngExt as _;

use super::World;
use super::event::Kind;
use super::node::backend_number;
use super::source_nat::{Segment, Source, Stray};
use super::traffic::{Flow, Phase};

/// The sequence numbers that mark a client's packet as the ACK of the server's FIN, and as a forgery.
pub(super) const LAST_ACK: u32 = u32::MAX;
pub(super) const FORGED: u32 = u32::MAX - 1;

/// A rule that rejects new connections is on for this many seconds, and then off for as long.
const REJECTS_FOR_SECONDS: u64 = 10;

/// A firewall in front of a server. It answers SYNs without regard to the server's sockets, and passes open connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Firewall {
    /// It answers with a SYN-ACK.
    SynProxy,
    /// It answers with a RST.
    Rejecting,
}

/// The length of a server's accept queue.
const BACKLOG: usize = 4;

/// The connections that a paused server has not accepted yet.
///
/// While the queue is full, the server drops SYNs and the segments that would complete a handshake, as Linux does. It repeats its
/// SYN-ACKs meanwhile.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AcceptQueue {
    paused_until: Duration,
    waiting: usize,
}

impl AcceptQueue {
    pub(super) const fn paused_until(paused_until: Duration) -> Self {
        Self { paused_until, waiting: 0 }
    }

    pub(super) fn is_full(&self, now: Duration) -> bool {
        now < self.paused_until && self.waiting >= BACKLOG
    }

    pub(super) const fn push(&mut self) {
        self.waiting += 1;
    }
}

/// The time in which members learn that a server has closed its socket, and in which a client gets an answer.
const PROMPTLY: Duration = Duration::from_secs(4);

/// What became of refusals and of ended connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceCounts {
    /// Clients that saw a refusal, unless the previous connection of their tuple had ended unseen.
    pub refused: u64,
    /// Connections that opened only after their client had retransmitted its SYN, although a source was free.
    pub late: u64,
    /// Connections that opened as late because the server had a socket for each of their sources.
    pub crowded: u64,
    /// Connections that their server had closed well before the end of the run.
    pub closed: u64,
    /// Those of them whose record was not reset then.
    pub lingering: u64,
    /// Open connections whose clients were still waiting for an answer at the end of the run.
    pub hanging: u64,
    /// Segments that met the record of another client, whether or not they passed.
    pub collisions: u64,
    /// Segments that were dropped because they did not fit the record of their own connection.
    pub dropped_replies: u64,
    /// Open connections whose servers' data were still being dropped at the end of the run.
    pub silenced: u64,
    /// Connections that broke outside a partition or a pause: \[avoidably, unavoidably\].
    pub broken_outside_partitions: [u64; 2],
}

impl World {
    /// The firewall that a backend has at present.
    pub(super) fn firewall(&self, backend: usize) -> Option<Firewall> {
        let is_rule_on = (self.now.as_secs() / REJECTS_FOR_SECONDS).is_multiple_of(2);
        match backend % 3 {
            _ if !self.settings.firewalls => None,
            0 => Some(Firewall::SynProxy),
            1 if is_rule_on => Some(Firewall::Rejecting),
            _ => None,
        }
    }

    /// Whether the segment is from a socket behind a SYN proxy whose connection has ended, or has rightly lost its record.
    pub(super) fn is_hidden_leftover(&self, segment: &Segment) -> bool {
        let flow = &self.flows[segment.flow];
        self.firewall(segment.backend) == Some(Firewall::SynProxy)
            && (flow.life != segment.life || !flow.is_live() || flow.lost || flow.excused)
    }

    /// Delivers a member's probe. A socket in any state answers with an ACK, unless a firewall answers first.
    pub(super) fn answer_probe(&mut self, node: usize, record: &Record, sequence: u32) {
        let source = self.nodes[node].forwarder.as_ref().and_then(|one| one.plan().source_socket(record));
        let backend = backend_number(&record.backend);
        let Some(source) = source.filter(|_| self.backends[backend].alive) else { return };
        let to = (phalanx_flow::key::octets(source.ip()).0, source.port().to_be_bytes());
        let socket = self.backends[backend].sockets.get(&to);
        let has_socket = socket.is_some_and(|socket| socket.until.is_none_or(|until| self.now < until));
        let flags = match self.firewall(backend) {
            Some(Firewall::Rejecting) => RST | ACK,
            None if has_socket => ACK,
            None | Some(Firewall::SynProxy) => SYN | ACK,
        };
        let stray = Stray::ProbeAnswer(flags);
        self.send_stray(backend, to, self.by_key[&record.key], stray, sequence);
    }

    /// Ends every other established connection at its server. The RST passes the members.
    pub(super) fn reset_at_servers(&mut self) {
        for number in (0..self.flows.len()).step_by(2) {
            let flow = &mut self.flows[number];
            let Some((backend, source)) = flow.backend.zip(flow.source) else { continue };
            if !flow.is_live() || flow.established.is_none() {
                continue;
            }
            flow.phase = Phase::Over;
            flow.closed_at = Some(self.now);
            flow.stop_waiting();
            self.backends[backend].connections.remove(&flow.key);
            self.backends[backend].sockets.remove(&source);
            self.send_stray(backend, source, number, Stray::Abort(RST | ACK), 0);
        }
    }

    pub(super) fn forge_replies(&mut self) {
        self.forged_until = self.now + Duration::from_secs(1);
        for backend in 0..self.backends.len() {
            for (source, socket) in self.backends[backend].sockets.clone() {
                self.forge_replies_to(backend, source, socket.flow);
            }
        }
    }

    pub(super) fn forge_replies_to(&mut self, backend: usize, source: Source, flow: usize) {
        for flags in [ACK, FIN | ACK, RST, RST | ACK] {
            let sequence = self.extras.random();
            self.send_stray(backend, source, flow, Stray::Forged(flags), sequence);
        }
    }

    pub(super) fn forge_requests(&mut self) {
        for flow in 0..self.flows.len() {
            if self.flows[flow].is_live() {
                self.send(flow, Kind::Ack, FORGED);
                self.send(flow, Kind::Rst, FORGED);
            }
        }
    }

    fn send_stray(&mut self, backend: usize, to: Source, flow: usize, stray: Stray, sequence: u32) {
        let life = self.flows[flow].life;
        self.send_segment(Segment {
            stray: Some(stray),
            ..Segment::new(flow, life, (backend, to), sequence, None)
        });
    }

    /// Completes the counts at the end of a run.
    pub(super) fn count_sources(&self) -> SourceCounts {
        let is_long_ago = |at: Option<Duration>| at.is_some_and(|at| at + PROMPTLY < self.now);
        let lingers = |flow: &&Flow| {
            let mut records = self.nodes.iter().filter_map(|node| node.forwarder.as_ref()?.get(&flow.key));
            records.any(|record| record.state != FlowState::Reset)
        };
        let closed = || self.flows.iter().filter(|flow| is_long_ago(flow.closed_at));
        let hanging = self.flows.iter().filter(|flow| flow.is_live() && is_long_ago(flow.waiting_since));
        SourceCounts {
            closed: closed().count() as u64,
            lingering: closed().filter(lingers).count() as u64,
            hanging: hanging.count() as u64,
            silenced: (0..self.flows.len()).filter(|flow| is_long_ago(self.silenced_since(*flow))).count()
                as u64,
            ..self.source_counts
        }
    }
}
