//! What the program counts.

use phalanx_flow::decide::OUTCOMES;

/// Counters by outcome; a power of two, so that a mask keeps an index within.
pub const OUTCOME_COUNTERS: usize = 16;
/// The last of them, which no outcome has, counts hand-offs to members of other sites: [`CpuCounters`] is pinned, and cannot grow.
pub const HANDOFFS_ABROAD: usize = OUTCOME_COUNTERS - 1;
const _: () = assert!(OUTCOMES <= HANDOFFS_ABROAD);
/// Counters by reason for a drop, as the loader's `Drop` numbers them.
pub const DROP_REASONS: usize = 16;

/// What one CPU counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct CpuCounters {
    /// By outcome.
    pub outcomes: [u64; OUTCOME_COUNTERS],
    /// By reason.
    pub drops: [u64; DROP_REASONS],
    /// Hand-offs received.
    pub handoffs_in: u64,
    /// Flows not recorded because the table was full.
    pub table_full: u64,
    /// Events that found the ring full.
    pub events_lost: u64,
    /// Packets that were given to user space.
    pub punted: u64,
    /// Packets that found no room on the way to user space.
    pub punts_lost: u64,
    /// A decision named what the plan has not, or a tail call failed: faults of ours.
    pub faults: u64,
    /// Packets whose next hop the plan did not know, so that the kernel's routes were asked.
    pub fib_lookups: u64,
    /// Half-open flows that were pushed out by younger ones.
    pub half_open_evicted: u64,
    /// The tick in which the CPU looked at the clock, and what the clock said, in milliseconds.
    pub tick: u64,
    /// See `tick`.
    pub tick_ms: u64,
    /// Frames for another host's MAC address.
    pub other_host: u64,
}

/// How often one CPU has written into the tables of flows, at the places that [`written`] names. It belongs to one load.
pub type Written = [u64; 4];

/// Places in [`Written`].
pub mod written {
    /// Flows of IPv4.
    pub const FLOWS4: usize = 0;
    /// Flows of IPv6.
    pub const FLOWS6: usize = 1;
    /// Half-open flows.
    pub const HALF_OPEN: usize = 2;
    /// Other members' flows.
    pub const CACHE: usize = 3;
}

/// Reasons for a drop as the program knows them: the numbers of the loader's `Drop`, asserted there.
pub mod drops {
    /// Malformed.
    pub const MALFORMED: usize = 3;
    /// No next hop.
    pub const NO_NEXT_HOP: usize = 5;
    /// A wrong cookie.
    pub const BAD_COOKIE: usize = 7;
    /// A bad hand-off.
    pub const BAD_HANDOFF: usize = 8;
    /// A later fragment without its first.
    pub const FRAGMENT: usize = 9;
    /// No service here. This and the next two have the numbers of `flow`'s reasons.
    pub const NO_SERVICE: usize = 0;
    /// Nobody owns the row.
    pub const NOT_JOINED: usize = 13;
    /// No room in front of the packet, or the path to user space is full.
    pub const TRANSMIT: usize = 10;
}
