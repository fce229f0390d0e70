//! Forwarder counters. Every packet is counted in exactly one outcome, and every dropped packet also has a reason.

use std::sync::atomic::{AtomicU64, Ordering};

use phalanx_flow::decide::{DropReason, OUTCOMES, Outcome};

/// The reason why a packet was dropped. Its name is the label of `phalanx_drops_total{reason=..}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Drop {
    /// The packet is for a VIP, but no service has its port and protocol. Or it is for a source address, and no connection has
    /// its port.
    NoService = 0,
    /// The service has no backends, or all are drained or have weight 0. Or source NAT has no free source.
    /// Or the connection has no record, and a suspected member may have chosen its backend.
    /// Or a database's new connections wait for one writer.
    NoBackend,
    /// The packet is for a VIP, but is neither TCP nor UDP.
    Protocol,
    /// The headers are truncated, inconsistent or unsupported.
    Malformed,
    /// The TTL or hop limit expired at this member. The sender gets an ICMP error.
    TtlExpired,
    /// The backend or member is unreachable: no route, no carrier, no ARP or NDP reply yet, or with `l2` a route
    /// through a router.
    NoNextHop,
    /// The packet exceeds the path MTU, with any encapsulation. Its sender gets an ICMP error.
    TooBig,
    /// A hand-off has the cookie of another cluster key.
    BadCookie,
    /// A datagram on the hand-off port is not a valid hand-off.
    BadHandoff,
    /// The first fragment of the packet did not arrive in time, or there was no room to hold this one.
    Fragment,
    /// The egress interface refused the packet, or the host's firewall refused a NAT reply.
    Transmit,
    /// Packets arrived faster than the member could process them, so the receive ring was full.
    RingFull,
    /// The packet was queued while the process was paused for longer than 0.8 s or its lease.
    Stale,
    /// This member has no authority to pick a backend, and cannot hand the packet off. The client retransmits.
    NotJoined,
    /// The client is blocked, is in the service's `denied_sources`, or is not in its `allowed_sources`.
    SourceNotAllowed,
    /// The host has no route to the client, which a NAT reply needs.
    NoRoute,
    /// With source NAT, a reply's sequence numbers do not fit the connection that has its source. It is from an earlier
    /// client's socket, or forged.
    ForeignReply,
    /// With source NAT, the flow table of the owner or the backup has no room for a new connection. The client retransmits.
    NoRoom,
    /// With source NAT, a backend's reply was fragmented. The service's `mss` prevents that.
    FragmentedReply,
    /// The member's input firewall refused the first packet of a flow.
    Firewall,
}

/// Number of [`Drop`] reasons.
pub const DROPS: usize = 20;

impl Drop {
    /// All reasons, in numeric order.
    pub const ALL: [Self; DROPS] = [
        Self::NoService,
        Self::NoBackend,
        Self::Protocol,
        Self::Malformed,
        Self::TtlExpired,
        Self::NoNextHop,
        Self::TooBig,
        Self::BadCookie,
        Self::BadHandoff,
        Self::Fragment,
        Self::Transmit,
        Self::RingFull,
        Self::Stale,
        Self::NotJoined,
        Self::SourceNotAllowed,
        Self::NoRoute,
        Self::ForeignReply,
        Self::NoRoom,
        Self::FragmentedReply,
        Self::Firewall,
    ];

    /// The reason for a packet that the kernel's routing refused.
    pub(crate) fn of_routing_error(error: &std::io::Error) -> Self {
        match error.raw_os_error() {
            // The last two are the errors of a route of type prohibit and blackhole.
            Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL) => Self::NoRoute,
            _ => Self::Transmit,
        }
    }

    /// The name used in metrics and in the manual.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoService => "no_service",
            Self::NoBackend => "no_backend",
            Self::Protocol => "protocol",
            Self::Malformed => "malformed",
            Self::TtlExpired => "ttl_expired",
            Self::NoNextHop => "no_next_hop",
            Self::TooBig => "too_big",
            Self::BadCookie => "bad_cookie",
            Self::BadHandoff => "bad_handoff",
            Self::Fragment => "fragment",
            Self::Transmit => "transmit",
            Self::RingFull => "ring_full",
            Self::Stale => "stale",
            Self::NotJoined => "not_joined",
            Self::SourceNotAllowed => "source_not_allowed",
            Self::NoRoute => "no_route",
            Self::ForeignReply => "foreign_reply",
            Self::NoRoom => "no_room",
            Self::FragmentedReply => "fragmented_reply",
            Self::Firewall => "firewall",
        }
    }
}

impl From<DropReason> for Drop {
    fn from(reason: DropReason) -> Self {
        match reason {
            DropReason::NoService => Self::NoService,
            DropReason::NoBackend => Self::NoBackend,
            DropReason::Protocol => Self::Protocol,
            DropReason::NotJoined => Self::NotJoined,
            DropReason::SourceNotAllowed => Self::SourceNotAllowed,
            DropReason::ForeignReply => Self::ForeignReply,
            DropReason::NoRoom => Self::NoRoom,
            DropReason::FragmentedReply => Self::FragmentedReply,
        }
    }
}

/// The names of the [`Outcome`]s in numeric order, as in `phalanx_packets_total{verdict=..}`.
///
/// `recovered` counts packets that went to the hashed backend because no record was found. `asked` counts hand-offs to
/// a member that may have the record.
pub const OUTCOME_NAMES: [&str; OUTCOMES] = [
    "passed",
    "dropped",
    "echo",
    "new",
    "hit",
    "cache_hit",
    "recovered",
    "handed_off",
    "asked",
    "fragment_handed_off",
    "held",
    "icmp_steered",
    "reset",
    "nat_reply",
];

/// The values of a forwarder's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Packets by [`Outcome`].
    pub outcomes: [u64; OUTCOMES],
    /// Packets by [`Drop`].
    pub drops: [u64; DROPS],
    /// Hand-offs received.
    pub handoffs_in: u64,
    /// Packets handed off to members of other sites.
    pub handoffs_cross_site: u64,
    /// Flows that were not recorded because the flow table was full.
    pub table_full: u64,
    /// Half-open flows evicted by newer ones.
    pub half_open_evicted: u64,
    /// SYNs that the SYN flood guard forwarded without a record.
    pub syns_unrecorded: u64,
    /// Events dropped because the queue was full. The daemon finds their flows by scanning the flow table.
    pub events_lost: u64,
    /// [Unserved clients](crate::UnservedClient) that were not reported, because too many were waiting.
    pub unserved_lost: u64,
    /// Merged frames (GRO, TSO) that the forwarder segmented.
    pub segmented: u64,
    /// Packets sent in fragments, to backends and to members.
    pub fragmented: u64,
    /// The hand-offs among the [`fragmented`](Self::fragmented) packets.
    pub fragmented_handoffs: u64,
    /// Packets that needed a lookup in the kernel's routing table (FIB), because their next hop was unknown.
    pub fib_lookups: u64,
    /// Packets that the XDP program passed to the daemon: too big, TTL expired, early fragments, or without a next hop.
    pub punted: u64,
    /// Frames for another host's MAC address, as a switch floods them, that the XDP program ignored. They are not
    /// counted in any outcome.
    pub other_host: u64,
    /// Flows in the flow table, excluding half-open and dormant ones. A gauge.
    pub flows: u64,
    /// Dormant flows, as the last scan for expired flows found them. A gauge.
    pub dormant: u64,
    /// The records that count against the flow table's capacity. With a table for each address family, those of the fuller
    /// one. A gauge.
    pub occupied: u64,
    /// Half-open flows. A gauge.
    pub half_open: u64,
    /// Entries in the flow cache. A gauge.
    pub cached: u64,
}

impl Counters {
    /// Packets with this outcome.
    pub fn outcome(&self, outcome: Outcome) -> u64 {
        self.outcomes[outcome as usize]
    }

    /// Packets dropped for this reason.
    pub fn dropped(&self, reason: Drop) -> u64 {
        self.drops[reason as usize]
    }
}

/// Counters shared between threads. They use relaxed ordering, so a read is not a consistent snapshot across counters.
#[derive(Debug, Default)]
pub struct SharedCounters {
    outcomes: [AtomicU64; OUTCOMES],
    drops: [AtomicU64; DROPS],
    /// Hand-offs received. See [`Counters::handoffs_in`].
    pub handoffs_in: AtomicU64,
    /// Packets handed off to members of other sites. See [`Counters::handoffs_cross_site`].
    pub handoffs_cross_site: AtomicU64,
    /// Flows that were not recorded because the flow table was full. See [`Counters::table_full`].
    pub table_full: AtomicU64,
    /// Half-open flows evicted by newer ones. See [`Counters::half_open_evicted`].
    pub half_open_evicted: AtomicU64,
    /// SYNs that the SYN flood guard forwarded without a record. See [`Counters::syns_unrecorded`].
    pub syns_unrecorded: AtomicU64,
    /// Events dropped because the queue was full. See [`Counters::events_lost`].
    pub events_lost: AtomicU64,
    /// Unserved clients that were not reported. See [`Counters::unserved_lost`].
    pub unserved_lost: AtomicU64,
    /// Merged frames (GRO, TSO) that the forwarder segmented. See [`Counters::segmented`].
    pub segmented: AtomicU64,
    /// Packets sent in fragments, to backends and to members. See [`Counters::fragmented`].
    pub fragmented: AtomicU64,
    /// The hand-offs among the `fragmented` packets. See [`Counters::fragmented_handoffs`].
    pub fragmented_handoffs: AtomicU64,
}

impl SharedCounters {
    /// Counts a packet's outcome.
    pub fn count(&self, outcome: Outcome) {
        self.outcomes[outcome as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Adds `packets` to the outcome with this number.
    pub(crate) fn add_outcomes(&self, outcome: usize, packets: u64) {
        if let Some(counter) = self.outcomes.get(outcome) {
            counter.fetch_add(packets, Ordering::Relaxed);
        }
    }

    /// Counts one dropped packet.
    pub fn count_drop(&self, reason: Drop) {
        self.add_drops(reason, 1);
    }

    /// Counts several dropped packets.
    pub fn add_drops(&self, reason: Drop, packets: u64) {
        self.drops[reason as usize].fetch_add(packets, Ordering::Relaxed);
    }

    /// Reads the counters. The gauges are left at zero.
    pub fn read(&self) -> Counters {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Counters {
            outcomes: self.outcomes.each_ref().map(load),
            drops: self.drops.each_ref().map(load),
            handoffs_in: load(&self.handoffs_in),
            handoffs_cross_site: load(&self.handoffs_cross_site),
            table_full: load(&self.table_full),
            half_open_evicted: load(&self.half_open_evicted),
            syns_unrecorded: load(&self.syns_unrecorded),
            events_lost: load(&self.events_lost),
            unserved_lost: load(&self.unserved_lost),
            segmented: load(&self.segmented),
            fragmented: load(&self.fragmented),
            fragmented_handoffs: load(&self.fragmented_handoffs),
            ..Counters::default()
        }
    }
}
