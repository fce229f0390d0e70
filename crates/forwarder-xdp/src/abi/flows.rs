//! Flows: their keys, what the program tells of them, and what the daemon changes.

#[cfg(not(target_arch = "bpf"))]
use phalanx_flow::key::{mapped, unmapped};
use phalanx_flow::{FlowEntry, FlowKey};

/// A flow of IPv4 in the table of such flows: a [`FlowKey`] without what all of them have in common, because the kernel hashes and
/// compares keys whole, and that is the largest part of what a lookup costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C, align(8))]
pub struct Key4 {
    /// The client's address.
    pub source: [u8; 4],
    /// The service's address.
    pub destination: [u8; 4],
    /// The client's port, in network byte order.
    pub source_port: [u8; 2],
    /// The service's port, in network byte order.
    pub destination_port: [u8; 2],
    /// IP protocol number.
    pub protocol: u8,
    /// Zero.
    pub reserved: [u8; 3],
}

const _: () = assert!(size_of::<Key4>() == 16);

#[cfg(not(target_arch = "bpf"))]
impl Key4 {
    /// The key of a flow of family 4.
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

    /// The flow.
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

/// Ports of a fragmented packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct Ports {
    /// Until when they are remembered, in milliseconds of the program's clock.
    pub until_ms: u64,
    /// Source and destination port, network byte order.
    pub ports: [[u8; 2]; 2],
    /// Zero.
    pub reserved: [u8; 4],
}

/// How long a fragmented packet's ports are remembered.
pub const FRAGMENT_LIFE_MS: u64 = 2_000;

/// An event in the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct RawEvent {
    /// The flow.
    pub key: FlowKey,
    /// Its entry, after what happened; of an echo's answer `created_at` is the token.
    pub entry: FlowEntry,
    /// A `FlowEventKind`, or [`EVENT_ECHO`].
    pub kind: u8,
    /// 1: replicate at once.
    pub at_once: u8,
    /// Of the [`Learner`](phalanx_flow::Learner) that is answered.
    pub token: u16,
    /// Its id.
    pub learner: u32,
}

const _: () = assert!(size_of::<RawEvent>() == 88);

/// In [`RawEvent::kind`]: an echo of ours was answered.
pub const EVENT_ECHO: u8 = 255;

#[cfg(not(target_arch = "bpf"))]
impl RawEvent {
    /// Reads one; `None` for a ring that is not ours.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..size_of::<Self>())?;
        // SAFETY: as many bytes as it has, and every bit pattern of numbers is a value.
        Some(unsafe { core::ptr::read_unaligned(bytes.as_ptr().cast()) })
    }
}

/// A change of one flow that the daemon asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct Change {
    /// The flow.
    pub key: FlowKey,
    /// See [`change`].
    pub what: u32,
    /// Of PROTECT and PUT.
    pub update: u32,
    /// Of STAMP, PROTECT, REMOVE and PUT.
    pub created_at: u64,
    /// Of TOUCH, REMOVE and PUT, in milliseconds of the program's clock.
    pub seen_ms: u64,
    /// Of PUT, the entry's.
    pub reported_ms: u32,
    /// Of PUT, the entry's.
    pub passed_ms: u32,
    /// Of PUT.
    pub backend: u32,
    /// Of PUT.
    pub flags: u32,
}

const _: () = assert!(size_of::<Change>() == 80);

#[cfg(not(target_arch = "bpf"))]
impl Change {
    /// A change that says nothing but what it is.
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
        }
    }
}

/// Kinds of [`Change`].
pub mod change {
    /// Give the entry its birth if it has none.
    pub const STAMP: u32 = 1;
    /// Mark it as acknowledged if birth and update are these.
    pub const PROTECT: u32 = 2;
    /// It was seen then.
    pub const TOUCH: u32 = 3;
    /// Remove it if it has this birth (or any for 0) and was not seen since.
    pub const REMOVE: u32 = 4;
    /// Record it as half-open, whatever half-open one is there.
    pub const PUT: u32 = 5;
    /// Take it out of the table of half-open flows.
    pub const TAKE_OUT: u32 = 6;
    /// Whether no table gives us the flow any more: if `update` is not 0.
    pub const STALE: u32 = 7;
    /// Take it out of the index, whose word says what is no more.
    pub const UNINDEX: u32 = 8;
}

/// Changes in one run of [`APPLY`](super::APPLY).
pub const MAX_CHANGES: usize = 16;

#[cfg(not(target_arch = "bpf"))]
impl Change {
    /// As bytes, in the kernel's order.
    pub fn to_bytes(self) -> [u8; size_of::<Self>()] {
        // SAFETY: `#[repr(C)]` of numbers without implicit padding: 40 + 2 × 4 + 3 × 8 + 2 × 4.
        unsafe { core::mem::transmute(self) }
    }
}
