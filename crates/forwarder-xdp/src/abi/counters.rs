//! The program's counters.

use phalanx_flow::decide::OUTCOMES;

/// The number of outcome counters. It is a power of two, so that a mask keeps an index in bounds.
pub const OUTCOME_COUNTERS: usize = 16;
/// The spare outcome counter that counts hand-offs to remote sites. [`CpuCounters`] is pinned and cannot gain a field.
pub const HANDOFFS_REMOTE: usize = OUTCOME_COUNTERS - 1;
const _: () = assert!(OUTCOMES <= HANDOFFS_REMOTE);
/// The number of drop counters. They are indexed by `phalanx_forwarder::Drop`.
pub const DROP_REASONS: usize = 32;

/// The counters of one CPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct CpuCounters {
    /// Packets by outcome.
    pub outcomes: [u64; OUTCOME_COUNTERS],
    /// Drops by reason.
    pub drops: [u64; DROP_REASONS],
    /// Hand-offs received.
    pub handoffs_in: u64,
    /// Flows not recorded because the flow table was full.
    pub table_full: u64,
    /// Events lost because the event ring buffer was full.
    pub events_lost: u64,
    /// Packets punted (passed up) to user space.
    pub punted: u64,
    /// Packets lost because a ring buffer to user space was full.
    pub punts_lost: u64,
    /// Internal errors: tail calls that failed.
    pub faults: u64,
    /// Packets that needed a FIB lookup because the forwarding plan had no next hop.
    pub fib_lookups: u64,
    /// Half-open flows evicted by newer ones.
    pub half_open_evicted: u64,
    /// The jiffy in which this CPU last read the clock.
    pub tick: u64,
    /// The result of that clock reading, in milliseconds.
    pub tick_ms: u64,
    /// Frames for another host's MAC address.
    pub other_host: u64,
}

/// One CPU's part of the SYN flood guard. Each load starts at zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct CpuSyns {
    /// The period ([`phalanx_flow::syn_flood::period_of`]) of this CPU's last SYN.
    pub period: u64,
    /// The SYNs of that period that have not been added to `SYN_METER` yet.
    pub pending: u64,
    /// The first period in which the guard is no longer active, as last read from `SYN_METER`.
    pub active_until: u64,
    /// SYNs forwarded without a record.
    pub unrecorded: u64,
}

/// The number of writes by one CPU to each flow table, and the growth of the main ones, indexed by the constants in
/// [`written`]. Each load starts at zero.
pub type Written = [u64; 6];

/// Indexes into [`Written`].
pub mod written {
    /// IPv4 flows.
    pub const FLOWS4: usize = 0;
    /// IPv6 flows.
    pub const FLOWS6: usize = 1;
    /// Half-open flows.
    pub const HALF_OPEN: usize = 2;
    /// Cached flows of other members.
    pub const CACHE: usize = 3;
    /// Insertions minus removals of IPv4 flows, wrapping.
    pub const GROWTH4: usize = 4;
    /// Insertions minus removals of IPv6 flows, wrapping.
    pub const GROWTH6: usize = 5;
}

/// Indexes into `ROOM`, by which the daemon limits the SYNs with source NAT. Add 1 to the first two for IPv6.
pub mod room {
    /// The SYNs that the program has admitted.
    pub const ADMITTED: u32 = 0;
    /// One more than the highest value that `ADMITTED` may reach, or 0 for no limit.
    pub const LIMIT: u32 = 2;
    /// The SYNs that the program has dropped at the limit.
    pub const REFUSED: u32 = 4;
    /// The number of entries.
    pub const ENTRIES: u32 = 5;
}

/// The program's drop reasons. The loader asserts that they match `phalanx_forwarder::Drop`.
pub mod drops {
    /// The packet is malformed.
    pub const MALFORMED: usize = 3;
    /// There is no next hop.
    pub const NO_NEXT_HOP: usize = 5;
    /// A hand-off has a wrong cookie.
    pub const BAD_COOKIE: usize = 7;
    /// A hand-off is invalid.
    pub const BAD_HANDOFF: usize = 8;
    /// A later fragment arrived without the first one.
    pub const FRAGMENT: usize = 9;
    /// This member has no such service. This number and the next two equal those of `phalanx_flow`'s `DropReason`.
    pub const NO_SERVICE: usize = 0;
    /// No member has the authority to decide in the flow's row.
    pub const NOT_JOINED: usize = 13;
    /// The client is not among the service's allowed sources.
    pub const SOURCE_NOT_ALLOWED: usize = 14;
    /// `Drop::ForeignReply`.
    pub const FOREIGN_REPLY: usize = 16;
    /// `Drop::NoRoom`.
    pub const NO_ROOM: usize = 17;
    /// `Drop::FragmentedReply`.
    pub const FRAGMENTED_REPLY: usize = 18;
    /// The frame has too little headroom for the outer headers.
    pub const TRANSMIT: usize = 10;
}
