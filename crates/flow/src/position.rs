//! Rule 16: tells by its sequence numbers whether a reply belongs to a record's connection.
//!
//! A source has many clients over time, and neither a record nor a server's socket is sure to end with its connection.
//! But each reply acknowledges its own client's sequence number, which that client chose at random. A *block* is the top
//! 16 bits of such a number. docs/contributing/design/source-nat.md has the design.

use crate::FlowEntry;
use crate::entry::low;
use crate::packet::{Packet, PacketKind, tcp_flags};

/// The time between two steps of an upload. Each step costs a hand-off, and overtakes or trails the replies around it.
pub const STEP_INTERVAL_MS: u32 = 100;

/// With losses in both directions, both numbers of a reply jump at once. For this long after a step, a reply therefore
/// also fits if it acknowledges at most [`WIDE_BLOCKS`] more, and begins within [`WIDE_BYTES`] of the last one.
const WIDE_FOR_MS: u32 = 1_000;
/// 8 MiB and 4 MiB, which cover Linux's largest default windows.
const WIDE_BLOCKS: u16 = 128;
const WIDE_BYTES: u32 = 1 << 22;

/// The block of a record that has none. Every reply fits it.
pub const UNKNOWN_BLOCK: u16 = 0;

/// The bits that a record keeps of each of the client's two numbers. A chance match is 768 times rarer than a block's.
const CLIENT_BITS: u32 = 24;
const CLIENT_MASK: u32 = (1 << CLIENT_BITS) - 1;

/// Bits of [`Position::pace`]: the block has moved since the last step, and so has the end of the replies.
const BLOCK_MOVED: u32 = 1;
const END_MOVED: u32 = 2;
/// A bit of [`Position::pace`]: the daemon replicates the record at the end of this interval.
const REPORTED: u32 = 4;
/// A bit of [`Position::pace`]: this interval has had its second step.
const STEPPED_TWICE: u32 = 8;
const PACE_FLAGS: u32 = 15;

/// What a member knows of a connection's sequence numbers. Only the block is replicated.
///
/// Two CPUs may serve the two directions of a connection at once, so each direction has its own fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct Position {
    /// The number that follows the last reply that this member has passed, or 0.
    reply_end: u32,
    /// The beginning of the current interval between steps in [`low`] bits of the clock, with flags in its lowest four.
    pace: u32,
    /// The end and the acknowledgment of the client's last segment at this member, in [`CLIENT_BITS`] each.
    client: [u16; 3],
    /// The block that the server has acknowledged last, or [`UNKNOWN_BLOCK`].
    pub block: u16,
}

/// How the other holder learns of a reply that fits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pacing {
    /// It need not.
    Quiet,
    /// The reply passes it.
    Step,
    /// The daemon replicates the record after [`STEP_INTERVAL_MS`].
    Report,
}

impl Position {
    /// The position of a record that knows no number.
    pub const UNKNOWN: Self = Self::in_block(UNKNOWN_BLOCK);

    /// The position that a peer's record gives.
    #[inline(always)]
    pub const fn in_block(block: u16) -> Self {
        Self { reply_end: 0, pace: 0, client: [0; 3], block }
    }

    /// Whether a sequence number of the client is in the block, or in a neighbouring one.
    #[inline(always)]
    pub(crate) const fn is_near(&self, number: u32) -> bool {
        self.block == UNKNOWN_BLOCK || ((number >> 16) as u16).wrapping_sub(self.block).wrapping_add(1) <= 2
    }

    /// Whether the reply belongs to this connection.
    #[inline(always)]
    pub(crate) const fn fits(&self, reply: &Packet, now_ms: u64) -> bool {
        if matches!(reply.kind, PacketKind::IcmpError) {
            return self.is_near(reply.tcp_sequence);
        }
        // The RST of a server without a socket has neither data nor the numbers of a living connection.
        if reply.tcp_flags() & tcp_flags::ACK == 0 {
            return reply.tcp_flags() & tcp_flags::RST != 0 && reply.payload_length == 0;
        }
        self.is_near(reply.tcp_acknowledgment)
            || self.is_continued_by(reply)
            || self.fits_widely(reply, now_ms)
    }

    /// Whether the reply exactly continues the last one, or answers the client's last segment.
    #[inline(always)]
    const fn is_continued_by(&self, reply: &Packet) -> bool {
        let [first, second, third] = self.client;
        let client = first as u64 | (second as u64) << 16 | (third as u64) << 32;
        let client_end = client as u32 & CLIENT_MASK;
        let client_acknowledgment = (client >> CLIENT_BITS) as u32;
        let acknowledged = reply.tcp_acknowledgment & CLIENT_MASK;
        if acknowledged == client_end || acknowledged == client_acknowledgment {
            return true;
        }
        // Every refusal has the sequence number 0, and so has a field that was never written.
        let sequence = reply.tcp_sequence;
        sequence != 0 && (sequence == self.reply_end || sequence & CLIENT_MASK == client_acknowledgment)
    }

    /// See [`WIDE_FOR_MS`].
    #[inline(always)]
    const fn fits_widely(&self, reply: &Packet, now_ms: u64) -> bool {
        self.interval_age_ms(now_ms) < WIDE_FOR_MS
            && block_of(reply.tcp_acknowledgment).wrapping_sub(self.block) <= WIDE_BLOCKS
            && reply.tcp_sequence.wrapping_sub(self.reply_end).wrapping_add(WIDE_BYTES) < 2 * WIDE_BYTES
    }

    #[inline(always)]
    const fn interval_age_ms(&self, now_ms: u64) -> u32 {
        low(now_ms).wrapping_sub(self.pace & !PACE_FLAGS)
    }

    /// Notes a reply that fits and has an ACK. `is_last` means that the other holder has noted it already.
    ///
    /// The other holder can go on alone if it has the right block or the right `reply_end`. The bare ACKs of an upload
    /// move only the block, so one step in each interval suffices for them. A second one follows if `reply_end` moves too.
    #[inline(always)]
    pub(crate) const fn note_reply(&mut self, reply: &Packet, now_ms: u64, is_last: bool) -> Pacing {
        let block = block_of(reply.tcp_acknowledgment);
        // A reply that was overtaken does not move the block back.
        let is_moved = self.block == UNKNOWN_BLOCK || self.block.wrapping_sub(block) > 1;
        if is_moved {
            self.block = block;
            self.pace |= BLOCK_MOVED;
        }
        if self.reply_end != end_of(reply) {
            self.reply_end = end_of(reply);
            self.pace |= END_MOVED;
        }
        if self.pace & BLOCK_MOVED == 0 {
            return Pacing::Quiet;
        }
        if self.interval_age_ms(now_ms) >= STEP_INTERVAL_MS {
            self.pace = low(now_ms) & !PACE_FLAGS;
            return Pacing::Step;
        }
        if is_last || self.pace & (END_MOVED | STEPPED_TWICE) == END_MOVED {
            self.pace = self.pace & !(BLOCK_MOVED | END_MOVED) | STEPPED_TWICE;
            return Pacing::Step;
        }
        if self.pace & REPORTED != 0 {
            return Pacing::Quiet;
        }
        self.pace |= REPORTED;
        Pacing::Report
    }

    /// Notes a segment of the client. It may be a stray one, so it leaves the block alone.
    #[inline(always)]
    pub const fn note_client(&mut self, packet: &Packet) {
        // A SYN acknowledges nothing. Its answer acknowledges it with or without its data (Fast Open, RFC 7413 §4.2.2).
        let acknowledgment = if matches!(packet.kind, PacketKind::TcpSyn) {
            packet.tcp_sequence.wrapping_add(1)
        } else if packet.tcp_flags() & (tcp_flags::ACK | tcp_flags::RST) == tcp_flags::ACK {
            packet.tcp_acknowledgment
        } else {
            return;
        };
        let client = (end_of(packet) & CLIENT_MASK) as u64 | (acknowledgment as u64) << CLIENT_BITS;
        self.client = [client as u16, (client >> 16) as u16, (client >> 32) as u16];
    }

    /// Takes the block from the segment that has created the record.
    #[inline(always)]
    pub(crate) const fn begin_at(&mut self, packet: &Packet) {
        self.block = block_of(packet.tcp_sequence);
    }

    /// Whether a holder must see this segment of the client, because the server's answer may not fit otherwise. A client
    /// whose replies are dropped soon pauses, so its retransmission or its answer to a probe is such a segment.
    #[inline(always)]
    pub(crate) const fn needs_holder(&self, packet: &Packet, idle_time_ms: u64) -> bool {
        idle_time_ms >= STEP_INTERVAL_MS as u64
            && matches!(packet.kind, PacketKind::Tcp { .. })
            && !self.is_near(end_of(packet))
    }

    /// Takes the block of a peer's record of the same connection, if it is later than a known one.
    #[inline(always)]
    pub const fn advance_to(&mut self, block: u16) {
        let is_later = block.wrapping_sub(self.block).cast_signed() > 0;
        if is_later && block != UNKNOWN_BLOCK && self.block != UNKNOWN_BLOCK {
            self.block = block;
        }
    }
}

/// The copies between two versions of one flow's entry.
impl FlowEntry {
    /// Copies only what a segment of the client has written to `other`.
    #[inline(always)]
    pub const fn store_client_notes(&mut self, other: &Self) {
        self.position.client = other.position.client;
    }

    /// Copies only what a reply has written to `other`, unless the tuple has begun another connection meanwhile.
    #[inline(always)]
    pub const fn store_reply_notes(&mut self, other: &Self) {
        if self.created_at == other.created_at {
            self.keep_server_fin(other);
            self.position.reply_end = other.position.reply_end;
            self.position.pace = other.position.pace;
            self.position.block = other.position.block;
        }
    }

    /// Gives the entry of a peer's record the position of the `replaced` entry. The peer's block counts if it is later, or
    /// belongs to the tuple's next connection. That connection keeps the other numbers, so that the ACK of the previous
    /// one's socket still reaches the client.
    #[inline(always)]
    pub const fn keep_position(&mut self, replaced: &Self) {
        let block = self.position.block;
        self.position = replaced.position;
        if self.created_at == replaced.created_at {
            self.position.advance_to(block);
        } else {
            self.position.block = block;
        }
    }
}

/// The block of a sequence number. The first block counts as the second, because 0 is [`UNKNOWN_BLOCK`].
#[inline(always)]
const fn block_of(number: u32) -> u16 {
    match (number >> 16) as u16 {
        UNKNOWN_BLOCK => 1,
        block => block,
    }
}

/// The sequence number that follows a segment.
#[inline(always)]
const fn end_of(packet: &Packet) -> u32 {
    let has_flag = packet.tcp_flags() & (tcp_flags::SYN | tcp_flags::FIN) != 0;
    packet.tcp_sequence.wrapping_add(packet.payload_length as u32).wrapping_add(has_flag as u32)
}

#[cfg(test)]
mod tests;
