//! Flow keys, the events that the program reports, and the changes that the daemon requests.

#[cfg(not(target_arch = "bpf"))]
use phalanx_flow::key::{mapped, unmapped};
use phalanx_flow::source_nat::SourceKey;
use phalanx_flow::{FlowEntry, FlowKey};

/// The key of the IPv4 flow table: a [`FlowKey`] without the bytes that all IPv4 flows share. The kernel hashes and
/// compares whole keys, which is most of the cost of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C, align(8))]
pub struct Key4 {
    /// The client's address.
    pub source: [u8; 4],
    /// The VIP.
    pub destination: [u8; 4],
    /// The client's port, in network byte order.
    pub source_port: [u8; 2],
    /// The service's port, in network byte order.
    pub destination_port: [u8; 2],
    /// The IP protocol number.
    pub protocol: u8,
    /// Padding, always zero.
    pub reserved: [u8; 3],
}

const _: () = assert!(size_of::<Key4>() == 16);

#[cfg(not(target_arch = "bpf"))]
impl Key4 {
    /// Shortens the key of an IPv4 flow.
    pub fn of(key: &FlowKey) -> Self {
        Self {
            source: unmapped(key.source),
            destination: unmapped(key.destination),
            source_port: key.source_port,
            destination_port: key.destination_port,
            protocol: key.protocol,
            reserved: [0; 3],
        }
    }

    /// Returns the full key.
    pub fn flow(&self) -> FlowKey {
        FlowKey {
            source: mapped(self.source),
            destination: mapped(self.destination),
            source_port: self.source_port,
            destination_port: self.destination_port,
            protocol: self.protocol,
            family: 4,
            reserved: [0; 2],
        }
    }
}

/// The ports of a fragmented packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct FragmentPorts {
    /// The expiry time, in milliseconds of the program's clock.
    pub until_ms: u64,
    /// The source and destination port, in network byte order.
    pub ports: [[u8; 2]; 2],
    /// Padding, always zero.
    pub reserved: [u8; 4],
}

/// How long a fragmented packet's ports are remembered.
pub const FRAGMENT_LIFE_MS: u64 = 2_000;

/// An event in the `EVENTS` ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct RawEvent {
    /// The flow.
    pub key: FlowKey,
    /// The flow's entry after the event. For an echo reply, `created_at` holds the token.
    pub entry: FlowEntry,
    /// A `FlowEventKind`, or [`EVENT_ECHO`].
    pub kind: u8,
    /// 1 if the daemon must replicate the record immediately.
    pub urgent: u8,
    /// The cache fill token of the [`Requester`](phalanx_flow::Requester).
    pub token: u16,
    /// The id of the member that requested the cache fill.
    pub requester: u32,
}

const _: () = assert!(size_of::<RawEvent>() == 104);

/// A value of [`RawEvent::kind`]: the reply to one of this member's echoes has arrived.
pub const EVENT_ECHO: u8 = 255;

#[cfg(not(target_arch = "bpf"))]
impl RawEvent {
    /// Reads an event. Returns `None` if `bytes` is too short.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..size_of::<Self>())?;
        // SAFETY: `bytes` has the size of `Self`, which consists of integers and is valid for any bit pattern.
        Some(unsafe { core::ptr::read_unaligned(bytes.as_ptr().cast()) })
    }
}

/// A change to one flow that the daemon requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct FlowChange {
    /// The flow.
    pub key: FlowKey,
    /// The operation, one of the constants in [`change`].
    pub what: u32,
    /// The record's update counter, or the flag's new value for STALE.
    pub update: u32,
    /// The record's creation time.
    pub created_at: u64,
    /// The time of the last packet in milliseconds of the program's clock.
    pub seen_ms: u64,
    /// The entry's `last_reported_ms`, for PUT and MERGE.
    pub reported_ms: u32,
    /// The entry's `last_passed_ms`, for PUT and MERGE.
    pub passed_ms: u32,
    /// The entry's backend, for PUT and MERGE.
    pub backend: u32,
    /// The entry's flags, for PUT and MERGE.
    pub flags: u8,
    /// The entry's state, for MERGE.
    pub state: u8,
    /// The entry's block, for PUT and MERGE.
    pub block: u16,
}

const _: () = assert!(size_of::<FlowChange>() == 80);

impl FlowChange {
    /// The position of the source in a change of the source index. It takes the place of the four times.
    const SOURCE_AT: usize = core::mem::offset_of!(Self, created_at);

    /// The source of [`change::IS_INDEXED`] and [`change::PRUNE_SOURCE`].
    #[inline(always)]
    pub const fn source(&self) -> &SourceKey {
        const { assert!(Self::SOURCE_AT + size_of::<SourceKey>() <= size_of::<Self>()) };
        // SAFETY: the bytes are within `self` and aligned to eight, and a `SourceKey` is valid for any bit pattern.
        unsafe { &*core::ptr::from_ref(self).byte_add(Self::SOURCE_AT).cast() }
    }
}

#[cfg(not(target_arch = "bpf"))]
impl FlowChange {
    /// Creates a change whose arguments are all zero.
    pub fn new(what: u32, key: &FlowKey) -> Self {
        Self {
            key: *key,
            what,
            update: 0,
            created_at: 0,
            seen_ms: 0,
            reported_ms: 0,
            passed_ms: 0,
            backend: 0,
            flags: 0,
            state: 0,
            block: 0,
        }
    }

    /// Creates a change of the source index.
    pub fn of_source(what: u32, source: &SourceKey, key: &FlowKey) -> Self {
        let mut change = Self::new(what, key);
        // SAFETY: as in `source`. Neither type has implicit padding.
        unsafe { (&raw mut change).byte_add(Self::SOURCE_AT).cast::<SourceKey>().write(*source) };
        change
    }

    /// Creates a PUT or MERGE of this entry.
    pub fn of_entry(what: u32, key: &FlowKey, entry: &FlowEntry) -> Self {
        Self {
            key: *key,
            what,
            update: entry.update,
            created_at: entry.created_at,
            seen_ms: entry.last_seen_ms,
            reported_ms: entry.last_reported_ms,
            passed_ms: entry.last_passed_ms,
            backend: entry.backend.0,
            flags: entry.flags.0,
            state: entry.state,
            block: entry.position.block,
        }
    }
}

/// The operations of a [`FlowChange`].
pub mod change {
    /// Sets the entry's creation time if it has none.
    pub const STAMP: u32 = 1;
    /// Marks the entry as acknowledged if its creation time and update counter match.
    pub const PROTECT: u32 = 2;
    /// Advances the time of the flow's last packet to `seen_ms`.
    pub const TOUCH: u32 = 3;
    /// Removes the entry if its creation time matches (0 matches any) and it has had no packet after `seen_ms`.
    pub const REMOVE: u32 = 4;
    /// Inserts a half-open entry, replacing any half-open entry of the flow.
    pub const PUT: u32 = 5;
    /// Removes the flow from the half-open table.
    pub const REMOVE_HALF_OPEN: u32 = 6;
    /// Marks the entry as stale if `update` is not 0, and clears the mark otherwise.
    pub const STALE: u32 = 7;
    /// Removes the flow from the microflow cache.
    pub const INVALIDATE_MICROFLOW: u32 = 8;
    /// Like [`REMOVE`], but only if both the creation time and the update counter match.
    pub const REMOVE_VERSION: u32 = 9;
    /// Stores a record that is not half-open, if the flow is new or the record is a later update of its entry. In any
    /// other case at most the block advances, and the daemon compares the two.
    pub const MERGE: u32 = 10;
    /// Moves a young flow to the main flow table and reports it, if its creation time and update counter match.
    pub const RELEASE: u32 = 11;
    /// Like [`REMOVE_VERSION`], for a young flow. It does not look in the main flow table, which costs a cache miss.
    pub const REMOVE_YOUNG: u32 = 12;
    /// Changes nothing, and succeeds if the source index names the flow for the source.
    pub const IS_INDEXED: u32 = 13;
    /// Removes the source from the source index, if that names the flow and the flow's record does not have the source.
    pub const PRUNE_SOURCE: u32 = 14;
    /// Removes the flow from the half-open table if the main flow table has the same connection, whose entry gets the
    /// server's FIN and the position. It follows a [`MERGE`] at once, because the client may acknowledge that FIN at any moment.
    pub const PROMOTE: u32 = 15;
    /// Makes the entry's block unknown.
    pub const FORGET_BLOCK: u32 = 16;
}

/// The maximum number of changes in one run of [`APPLY`](super::APPLY).
pub const MAX_CHANGES: usize = 16;

#[cfg(not(target_arch = "bpf"))]
impl FlowChange {
    /// Returns the change as bytes, in native byte order.
    pub fn to_bytes(self) -> [u8; size_of::<Self>()] {
        // SAFETY: `Self` is `#[repr(C)]` and consists of integers without implicit padding: 40 + 2 × 4 + 2 × 8 + 3 × 4
        // + 2 + 2 bytes.
        unsafe { core::mem::transmute(self) }
    }
}
