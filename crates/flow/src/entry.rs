//! What a member remembers of a flow.

use crate::packet::{Packet, PacketKind, tcp_flags};
use crate::{BackendIndex, MemberId};

/// How far a flow has come.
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
/// `Closing` and `Reset` end when nothing was seen for the linger of their kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum FlowState {
    /// A SYN or a first datagram was seen.
    HalfOpen = 0,
    /// The client has answered the server.
    Established = 1,
    /// The client sent a FIN.
    Closing = 2,
    /// The client sent a RST.
    Reset = 3,
}

impl FlowState {
    /// The state with this number.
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

    /// Whether a SYN on this tuple is a retransmission (or a challenge the backend answers) and not a new connection.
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
    /// Nobody knew the flow and its backend is the consistent choice; never overwrites a record made by a SYN.
    pub const RECOVERED: u8 = 1;
    /// The backend is not the one the consistent table gave when the record was made.
    pub const DEVIATES: u8 = 2;
    /// The backup has acknowledged the record in its present version.
    pub const PROTECTED: u8 = 4;
    /// No table gives us the flow any more, so that nobody tells us what becomes of it: it counts only while it is fresh.
    pub const STALE: u8 = 8;
    /// In tables that version 0.1 has left: a guess of its packet path that nobody is told of, and that counts for nothing.
    pub const PRESUMED: u8 = 16;
    /// What says something of one member's entry, not of the flow: it is not sent, and ignored from the wire.
    pub const LOCAL: u8 = Self::PROTECTED | Self::STALE | Self::PRESUMED;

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

/// Above so many bits of a birth its milliseconds begin.
pub const TIMESTAMP_MS_BITS: u32 = 22;

/// The low bits of a birth say at which site the connection entered, 1 to 15, where owners stand there
/// ([`SiteRule::Entry`](crate::SiteRule::Entry)). Elsewhere nobody looks at them.
pub const SITES: u32 = 15;

/// Where the connection of this birth entered.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "four bits are what is wanted")]
pub const fn site_of(created_at: u64) -> u8 {
    created_at as u8 & SITES as u8
}

/// The bits of a clock that are kept where only differences count. They wrap after 49 days.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "the low bits are what is wanted")]
pub const fn low(now_ms: u64) -> u32 {
    now_ms as u32
}

/// A time in [`low`] bits that counts as long past.
#[inline(always)]
pub const fn long_ago(now_ms: u64) -> u32 {
    low(now_ms).wrapping_sub(1 << 31)
}

/// A flow table's value (the LTOC of claims 12 and 13; role and backup follow from the row).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct FlowEntry {
    /// Hybrid logical clock of the record's making, stamped by the daemon; 0: not stamped yet, newer than any stamp.
    pub created_at: u64,
    /// When a packet of the flow was last seen here, in milliseconds of the forwarder's monotonic clock.
    pub last_seen_ms: u64,
    /// When it was last reported to the owner that the flow lives, as [`low`] bits of the same clock; the owner itself brings it up to date as
    /// often.
    pub last_reported_ms: u32,
    /// When a packet of this record last passed here, likewise: unlike `last_seen_ms` it says nothing of what others have seen. The packet
    /// path alone writes it.
    pub last_passed_ms: u32,
    /// Counts changes of state since `created_at`.
    pub update: u32,
    /// The backend that has the connection.
    pub backend: BackendIndex,
    /// A [`FlowState`].
    pub state: u8,
    /// Bits of [`FlowFlags`].
    pub flags: FlowFlags,
    /// In a cache with what the flow's record was last asked for ([`Learner::token`](crate::Learner::token)); in a flow table when others began to hand the flow
    /// off, or were last taught it.
    pub token: u16,
    /// In a flow table who hands the flow off.
    pub learner: MemberId,
}

const _: () = assert!(size_of::<FlowEntry>() == 40);

impl FlowEntry {
    /// How far the flow has come; a damaged number counts as half-open.
    #[inline(always)]
    pub const fn flow_state(&self) -> FlowState {
        match FlowState::from_u8(self.state) {
            Some(state) => state,
            None => FlowState::HalfOpen,
        }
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
    learner: MemberId(0),
};

/// The entry of a flow that is new.
#[inline(always)]
pub(crate) const fn picked(backend: BackendIndex, now_ms: u64) -> FlowEntry {
    let now = low(now_ms);
    FlowEntry { last_seen_ms: now_ms, last_reported_ms: now, last_passed_ms: now, backend, ..NO_ENTRY }
}

/// The state after `packet`, which ends the flow if its backend has `failed`, and whether it differs from the one before (see [`FlowState`]).
#[inline(always)]
pub(crate) fn advance(mut entry: FlowEntry, packet: &Packet, failed: bool) -> (FlowEntry, bool) {
    let before = entry.flow_state();
    let after = match packet.kind {
        _ if failed => FlowState::Reset,
        PacketKind::Tcp { flags } if flags & tcp_flags::RST != 0 => FlowState::Reset,
        PacketKind::Tcp { flags } if flags & tcp_flags::FIN != 0 => FlowState::Closing,
        // Half-closed downloads go on with pure acknowledgements; only data says that the client is not done.
        PacketKind::Tcp { .. } if packet.payload_length > 0 => FlowState::Established,
        PacketKind::Tcp { .. } | PacketKind::Datagram if matches!(before, FlowState::HalfOpen) => {
            FlowState::Established
        }
        _ => before,
    };
    entry.state = after as u8;
    (entry, before != after)
}
