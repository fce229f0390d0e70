//! The flow table's entry, and the state machine of a flow.

use crate::packet::{Packet, PacketKind, tcp_flags};
use crate::position::Position;
use crate::source_nat::{awaits_answer, number_of};
use crate::{BackendIndex, MemberId};

/// The state of a flow.
///
/// ```text
///   SYN, first datagram        ACK without SYN/RST, second datagram
///  ──────────────► HalfOpen ──────────────────────────► Established ◄──┐
///                     │                                  │    │        │ data after
///                     │ RST                          FIN │    │ RST    │ FIN or RST
///                     └────────────► Reset ◄─────────────┼────┘        │
///                                      │                 ▼             │
///                                      └──────────────► Closing ───────┘
/// ```
/// A flow in `Closing` or `Reset` expires after it has been idle for that state's linger time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum FlowState {
    /// A SYN or a first datagram was seen.
    HalfOpen = 0,
    /// The client has answered the server.
    Established = 1,
    /// The client sent a FIN.
    Closing = 2,
    /// The client sent a RST. With source NAT also: both ends have closed, or the server has no socket.
    Reset = 3,
}

impl FlowState {
    /// Decodes the number that [`FlowEntry::state`] stores.
    #[inline(always)]
    pub const fn from_u8(value: u8) -> Option<Self> {
        match value {
            0 => Some(Self::HalfOpen),
            1 => Some(Self::Established),
            2 => Some(Self::Closing),
            3 => Some(Self::Reset),
            _ => None,
        }
    }

    /// Whether the flow is half-open or established. A SYN on its tuple is then a retransmission, or draws a challenge
    /// ACK from the backend, and does not start a new connection.
    #[inline(always)]
    pub const fn is_live(self) -> bool {
        matches!(self, Self::HalfOpen | Self::Established)
    }
}

/// Bits of [`FlowEntry::flags`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(transparent)]
pub struct FlowFlags(pub u8);

impl FlowFlags {
    /// The record is a guess: no member knew the flow, so it went to the hashed backend. A guess never replaces a live
    /// record that a SYN created.
    pub const RECOVERED: u8 = 1;
    /// The backup has acknowledged the current version of the record.
    pub const PROTECTED: u8 = 4;
    /// Replication does not keep this member's record up to date, so the record is used only while it is fresh
    /// (recently used).
    pub const STALE: u8 = 8;
    /// The connection is younger than `replicate_after`, or ended before that. Only its owner has the record, and keeps
    /// it in the half-open table.
    pub const YOUNG: u8 = 32;
    /// The established connection has been idle for its service's idle timeout. It no longer counts as active, and its
    /// record is the first to be evicted. Its next packet clears the flag.
    pub const DORMANT: u8 = 64;
    /// `phalanx rebalance` has evicted the flow: a TCP connection is reset, and a UDP flow moves to its hashed backend.
    pub const EVICTED: u8 = 128;
    /// The flags that describe one member's entry and not the flow. They are never sent, and are ignored when received.
    pub const LOCAL: u8 = Self::PROTECTED | Self::STALE | Self::YOUNG;

    /// Whether every bit of `bits` is set.
    #[inline(always)]
    pub const fn has(self, bits: u8) -> bool {
        self.0 & bits == bits
    }

    /// These flags with `bits` set or cleared.
    #[inline(always)]
    #[must_use]
    pub const fn with(self, bits: u8, on: bool) -> Self {
        if on { Self(self.0 | bits) } else { Self(self.0 & !bits) }
    }
}

/// The bit position at which the milliseconds of a creation timestamp begin.
pub const TIMESTAMP_MS_BITS: u32 = 22;

/// The mask for the low bits of a creation timestamp. With [`SiteRule::Entry`](crate::SiteRule::Entry) they hold the
/// site where the connection entered, 1 to 15. Otherwise they hold the
/// [source number](crate::source_nat::number_of), or 0.
pub const SITES: u32 = 15;

/// The site where the connection with this creation timestamp entered.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "only the low four bits are needed")]
pub const fn site_of(created_at: u64) -> u8 {
    created_at as u8 & SITES as u8
}

/// The low 32 bits of a clock, for fields where only differences matter. They wrap after 49 days.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "only the low bits are needed")]
pub const fn low(now_ms: u64) -> u32 {
    now_ms as u32
}

/// A time in [`low`] bits that is far in the past.
#[inline(always)]
pub const fn long_ago(now_ms: u64) -> u32 {
    low(now_ms).wrapping_sub(1 << 31)
}

/// A value of the flow table, which the patent calls LTOC (claims 12 and 13). The member's role and the backup follow
/// from the row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct FlowEntry {
    /// The record's creation time, from a hybrid logical clock. 0 means that it has no timestamp yet, and sorts as the
    /// newest.
    pub created_at: u64,
    /// The time when the flow was last seen, in milliseconds of the forwarder's monotonic clock.
    pub last_seen_ms: u64,
    /// The time when the flow was last reported to the owner, in [`low`] bits of the monotonic clock. The owner updates
    /// its own entry at the same interval.
    pub last_reported_ms: u32,
    /// The time when a packet last passed this member, in [`low`] bits of the monotonic clock. Unlike `last_seen_ms` it
    /// does not reflect packets that other members have seen. Only the packet path writes it.
    pub last_passed_ms: u32,
    /// The number of state changes since the record was created.
    pub update: u32,
    /// The backend that has the connection.
    pub backend: BackendIndex,
    /// The [`FlowState`], as a number.
    pub state: u8,
    /// Bits of [`FlowFlags`].
    pub flags: FlowFlags,
    /// In the flow cache: the token of the last cache fill request ([`Requester::token`](crate::Requester::token)). In
    /// the flow table: the time when another member began to hand the flow off, or last received a cache fill.
    pub token: u16,
    /// In the flow table: the member that hands the flow off. With source NAT it may instead hold the
    /// [SYN's sequence number](Self::has_syn_sequence), or the [server's FIN](Self::has_server_fin).
    pub requester: MemberId,
    /// With source NAT, the connection's sequence numbers.
    pub position: Position,
}

// With an IPv4 key, an element of the kernel's hash map still takes 128 bytes.
const _: () = assert!(size_of::<FlowEntry>() == 56);

impl FlowEntry {
    /// The flow's state. An invalid number reads as half-open.
    #[inline(always)]
    pub const fn flow_state(&self) -> FlowState {
        match FlowState::from_u8(self.state) {
            Some(state) => state,
            None => FlowState::HalfOpen,
        }
    }

    /// Whether the flow is [young](FlowFlags::YOUNG).
    #[inline(always)]
    pub const fn is_young(&self) -> bool {
        self.flags.has(FlowFlags::YOUNG)
    }

    /// Whether the connection is [dormant](FlowFlags::DORMANT).
    #[inline(always)]
    pub const fn is_dormant(&self) -> bool {
        self.flags.has(FlowFlags::DORMANT)
    }

    /// In a service with source NAT, whether the flow has a source on which its backend has not answered yet.
    #[inline(always)]
    pub const fn awaits_answer(&self) -> bool {
        number_of(self.created_at) != 0 && awaits_answer(self.flow_state(), self.update)
    }

    /// Whether the connection ended while it was [young](FlowFlags::YOUNG), so that no other member has its record.
    #[inline(always)]
    pub const fn has_ended_young(&self) -> bool {
        self.is_young() && !self.flow_state().is_live()
    }

    /// Whether the flow is [young](FlowFlags::YOUNG), and has this creation time and update counter.
    #[inline(always)]
    pub const fn is_young_version(&self, created_at: u64, update: u32) -> bool {
        self.is_young() && self.created_at == created_at && self.update == update
    }

    /// The entry as it was before its handshake, for a young flow that does not fit into the main flow table.
    #[inline(always)]
    #[must_use]
    pub const fn half_open_again(self) -> Self {
        Self {
            state: FlowState::HalfOpen as u8,
            update: 0,
            flags: self.flags.with(FlowFlags::YOUNG, false),
            ..self
        }
    }

    /// Whether the entry is stored in the half-open table, and not in the main flow table.
    #[inline(always)]
    pub const fn belongs_in_half_open_table(&self) -> bool {
        self.is_young() || matches!(self.flow_state(), FlowState::HalfOpen)
    }
}

pub(crate) const NO_ENTRY: FlowEntry = FlowEntry {
    created_at: 0,
    last_seen_ms: 0,
    last_reported_ms: 0,
    last_passed_ms: 0,
    update: 0,
    backend: BackendIndex::NONE,
    state: FlowState::HalfOpen as u8,
    flags: FlowFlags(0),
    token: 0,
    requester: MemberId(0),
    position: Position::UNKNOWN,
};

/// The entry of a new flow.
#[inline(always)]
pub(crate) const fn picked(backend: BackendIndex, now_ms: u64) -> FlowEntry {
    let now = low(now_ms);
    FlowEntry { last_seen_ms: now_ms, last_reported_ms: now, last_passed_ms: now, backend, ..NO_ENTRY }
}

/// Applies `packet` to the entry's [`FlowState`], and returns the entry and whether the state changed or the flow was
/// dormant. `is_over` resets the flow whatever the packet is.
#[inline(always)]
pub(crate) fn advance(mut entry: FlowEntry, packet: &Packet, is_over: bool) -> (FlowEntry, bool) {
    let before = entry.flow_state();
    let after = match packet.kind {
        _ if is_over => FlowState::Reset,
        PacketKind::Tcp { flags } if flags & tcp_flags::RST != 0 => FlowState::Reset,
        PacketKind::Tcp { flags } if flags & tcp_flags::FIN != 0 => FlowState::Closing,
        // A half-closed download continues with bare ACKs. Only data shows that the client has not finished.
        PacketKind::Tcp { .. } if packet.payload_length > 0 => FlowState::Established,
        PacketKind::Tcp { .. } | PacketKind::Datagram if matches!(before, FlowState::HalfOpen) => {
            FlowState::Established
        }
        _ => before,
    };
    let was_dormant = entry.is_dormant();
    entry.state = after as u8;
    entry.flags = entry.flags.with(FlowFlags::DORMANT, false);
    (entry, before != after || was_dormant)
}
