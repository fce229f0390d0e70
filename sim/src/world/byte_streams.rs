//! With source NAT: the TCP sequence numbers of both directions, and the server's retransmission of dropped replies.
//!
//! One data packet of a client stands for a burst, of which the members see only the last segment.

use std::time::Duration;

use phalanx_flow::packet::tcp_flags;

use super::World;
use super::event::{Event, Kind, Reply};
use super::router::mix;
use super::server_behaviour::{FORGED, LAST_ACK};
use super::source_nat::{Segment, Stray};
use super::traffic::Profile;

/// The payload of every segment that has one.
pub(super) const PAYLOAD: u16 = 100;

/// The bursts of uploads: within a block, over several, and over a sixth of the sequence space.
const SMALL_BURST: u32 = 20_000;
const LARGE_BURST: u32 = 300_000;
const HUGE_BURST: u32 = 700_000_000;

/// An upload sends this many bursts within a few milliseconds.
const TRAIN: u32 = 4;

/// The server's first retransmission timeout, which doubles this often.
const RETRANSMIT_AFTER: Duration = Duration::from_millis(200);
const DOUBLINGS: u32 = 6;

/// The salts of a flow's independent random properties.
const SERVER_SEQUENCE: u64 = 1 << 40;
const BURST: u64 = 1 << 41;
const ANSWERS: u64 = 1 << 42;

/// A segment's sequence and acknowledgment numbers.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Numbers {
    pub(super) sequence: u32,
    pub(super) acknowledgment: u32,
}

/// The bytes of one connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ByteStreams {
    /// The bytes that the client has sent, and that the server has received.
    sent: u64,
    received: u64,
    /// The bytes that the client has received.
    delivered: u32,
    has_server_fin: bool,
    /// Since then, the members have dropped the server's data because it did not fit.
    dropped_since: Option<Duration>,
    is_retransmitting: bool,
}

impl World {
    fn streams(&mut self, flow: usize, life: u32) -> &mut ByteStreams {
        self.flows[flow].streams.entry(life).or_default()
    }

    /// The numbers of the first byte of the client, and of the server.
    fn first_bytes(&self, flow: usize, life: u32) -> (u32, u32) {
        let server = mix(&self.flows[flow].key, SERVER_SEQUENCE | u64::from(life)) as u32;
        (self.initial_sequence(flow, life).wrapping_add(1), server)
    }

    /// The bytes for which each data packet of the flow's client stands.
    fn burst(&self, flow: usize) -> u32 {
        let flow = &self.flows[flow];
        match mix(&flow.key, BURST) % 20 {
            _ if !self.settings.snat => PAYLOAD.into(),
            _ if flow.profile == Profile::Uploading => LARGE_BURST,
            0..12 => PAYLOAD.into(),
            12..15 => SMALL_BURST,
            15..18 => LARGE_BURST,
            _ => HUGE_BURST,
        }
    }

    /// Whether the client's packet with this count is followed by the next within a few milliseconds.
    pub(super) fn is_within_train(&self, flow: usize, count: u32) -> bool {
        matches!(self.burst(flow), SMALL_BURST | LARGE_BURST) && !count.is_multiple_of(TRAIN)
    }

    /// Whether the segment is an ACK without data. Half of the servers answer an upload only with those, and the others
    /// send data after each train.
    pub(super) fn is_bare_ack(&self, segment: &Segment) -> bool {
        let sends_data = mix(&self.flows[segment.flow].key, ANSWERS).is_multiple_of(2);
        let is_upload = matches!(self.burst(segment.flow), SMALL_BURST | LARGE_BURST);
        // A client counts its SYN too.
        let ends_train = segment.sequence % TRAIN == 1;
        segment.reply == Some(Reply::Ack) && is_upload && !(sends_data && ends_train)
    }

    /// Appends a new packet to the client's stream.
    pub(super) fn client_writes(&mut self, flow: usize, kind: Kind) {
        let bytes = match kind {
            Kind::Data => self.burst(flow),
            Kind::Fin => 1,
            _ => 0,
        };
        self.streams(flow, self.flows[flow].life).sent += u64::from(bytes);
    }

    /// The numbers of a client's packet, and the bytes that the server has once it arrives. The retransmission of a burst is
    /// its first segment. `mark` is the packet's [`sequence`](super::event::Packet::sequence).
    pub(super) fn client_numbers(
        &mut self,
        flow: usize,
        kind: Kind,
        mark: u32,
        is_repeated: bool,
    ) -> (Numbers, u64) {
        if mark == FORGED {
            let noise = mix(&self.flows[flow].key, self.now.as_micros() as u64);
            return (Numbers { sequence: noise as u32, acknowledgment: (noise >> 32) as u32 }, 0);
        }
        let life = self.flows[flow].life;
        let (client, server) = self.first_bytes(flow, life);
        let ByteStreams { sent, delivered, .. } = *self.streams(flow, life);
        let length = match kind {
            Kind::Syn => return (Numbers { sequence: client.wrapping_sub(1), acknowledgment: 0 }, 0),
            Kind::Data if is_repeated => self.burst(flow),
            Kind::Data => PAYLOAD.into(),
            Kind::Fin => 1,
            _ => 0,
        };
        let sequence = client.wrapping_add(sent as u32).wrapping_sub(length);
        let acknowledgment = server.wrapping_add(delivered).wrapping_add((mark == LAST_ACK).into());
        (Numbers { sequence, acknowledgment }, if length == 0 { 0 } else { sent })
    }

    /// Notes that the server has this many bytes of the connection.
    pub(super) fn server_reads(&mut self, flow: usize, life: u32, bytes: u64) {
        let streams = self.streams(flow, life);
        streams.received = streams.received.max(bytes);
    }

    /// The numbers of a segment that the server sends now.
    pub(super) fn server_numbers(&mut self, segment: &Segment) -> Numbers {
        let (client, server) = self.first_bytes(segment.flow, segment.life);
        let streams = self.streams(segment.flow, segment.life);
        streams.has_server_fin |= segment.reply == Some(Reply::Fin);
        let next = server.wrapping_add(streams.delivered);
        let expected = client.wrapping_add(streams.received as u32);
        let (sequence, acknowledgment) = match (segment.reply, segment.stray) {
            (Some(Reply::SynAck), _) => (next.wrapping_sub(1), expected),
            (Some(Reply::Refusal), _) => (0, client),
            (Some(Reply::Rejection), _) => (client.wrapping_sub(1), 0),
            // In half of the cases the forger knows the client's block. With the exact number, it could refuse a SYN.
            (_, Some(Stray::Forged(_))) if segment.sequence.is_multiple_of(2) => {
                (segment.sequence, expected.wrapping_sub(1))
            }
            (_, Some(Stray::Forged(_))) => (segment.sequence, segment.sequence.wrapping_mul(0x9e37_79b9)),
            (_, Some(Stray::ProbeAnswer(flags))) if flags != tcp_flags::ACK => {
                (segment.sequence, segment.sequence.wrapping_add(1))
            }
            _ => (next, expected),
        };
        Numbers { sequence, acknowledgment }
    }

    /// Notes that a segment has reached its own client.
    pub(super) fn segment_delivered(&mut self, segment: &Segment) {
        let (_, server) = self.first_bytes(segment.flow, segment.life);
        let has_data = matches!(segment.reply, None | Some(Reply::Ack)) && !self.is_bare_ack(segment);
        let streams = self.streams(segment.flow, segment.life);
        let is_next = segment.numbers.sequence == server.wrapping_add(streams.delivered);
        if has_data && is_next && !streams.has_server_fin {
            streams.delivered += u32::from(PAYLOAD);
        }
        streams.dropped_since = None;
    }

    /// Whether the segment belongs to a connection that both ends still have.
    fn is_awaited(&self, segment: &Segment) -> bool {
        let flow = &self.flows[segment.flow];
        flow.life == segment.life
            && flow.is_live()
            && !flow.was_reset
            && (flow.backend, flow.source) == (Some(segment.backend), Some(segment.to))
            && self.has_socket(segment.backend, segment.to, segment.flow, segment.life)
    }

    /// Notes that a segment did not fit the record of its own connection. The server retransmits its data.
    pub(super) fn segment_dropped(&mut self, segment: Segment) {
        if !self.is_awaited(&segment) {
            return;
        }
        self.source_counts.dropped_replies += 1;
        self.log(|| format!("the members drop {segment:?}"));
        if self.is_bare_ack(&segment) {
            return;
        }
        let now = self.now;
        let streams = self.streams(segment.flow, segment.life);
        streams.dropped_since.get_or_insert(now);
        if !std::mem::replace(&mut streams.is_retransmitting, true) {
            self.push_in(RETRANSMIT_AFTER, Event::ServerRetransmits { segment, tries: 1 });
        }
    }

    pub(super) fn server_retransmits(&mut self, segment: Segment, tries: u32) {
        let is_awaited = self.is_awaited(&segment);
        let streams = self.streams(segment.flow, segment.life);
        if !is_awaited || streams.dropped_since.is_none() {
            (streams.is_retransmitting, streams.dropped_since) = (false, None);
            return;
        }
        self.send_segment(Segment { reply: None, ..segment });
        let pause = RETRANSMIT_AFTER * 2_u32.pow(tries.min(DOUBLINGS));
        self.push_in(pause, Event::ServerRetransmits { segment, tries: tries + 1 });
    }

    /// The time since which the members have dropped all data of the flow's server.
    pub(crate) fn silenced_since(&self, flow: usize) -> Option<Duration> {
        let flow = &self.flows[flow];
        flow.streams.get(&flow.life).filter(|_| flow.is_live())?.dropped_since
    }
}
