//! What the kernel's program and its loader share: maps' names, keys and values. Both compile this file and those in `abi/`.
//!
//! Everything is `#[repr(C)]` with explicit padding and without `bool`, `enum` or `Option`; sizes are asserted.
//! A change of anything here is a change of [`VERSION`]: pinned maps of another version are not adopted.

// The paths are said because one crate has this file as its module, and the other one by its path.
#[path = "abi/counts.rs"]
mod counts;
#[path = "abi/flows.rs"]
mod flows;
#[path = "abi/programs.rs"]
mod programs;
#[path = "abi/punts.rs"]
mod punts;

pub use counts::*;
pub use flows::*;
pub use programs::*;
pub use punts::*;

/// Version of these layouts.
pub const VERSION: u32 = 7;

/// Plans that exist at once: the one in force and the one being written.
pub const PLANS: u32 = 2;
/// Members of a plan at most.
pub const MAX_MEMBERS: u32 = 1024;
/// Backends of a plan at most.
pub const MAX_BACKENDS: u32 = 8192;
/// Rows in a block of the table of rows.
pub const ROWS: u32 = 65_536;
/// Blocks of rows: the current and previous table of two plans.
pub const ROW_BLOCKS: u32 = 4;
/// Slots in a block of the table of slots.
pub const SLOTS: u32 = 65_536;
/// No block of that kind.
pub const NO_BLOCK: u32 = u32::MAX;
/// In [`Header::row_mask`]: rows are found by the CRC of the tuple.
pub const CRC8_ROWS: u32 = u32::MAX;
/// Where [`Header::row_mask`] says which bits of a row name a site.
pub const SITES_FROM: u32 = 16;
/// And where which number ours has.
pub const SITE_FROM: u32 = 24;
/// In [`Header::flags`]: what becomes of packets that are handed off is learned.
pub const LEARNS: u8 = 1;
/// In [`Header::flags`]: a suspicion is new.
pub const NEW_SUSPECT: u8 = 2;
/// In a slot's value: the slot is unsettled. The other bits are the backend's index, all of them set for none.
pub const REMAPPED: u32 = 1 << 31;

/// MAC addresses of ours at most: one for each interface that is received on.
pub const MAX_MACS: usize = 8;
/// No address, where there are fewer.
pub const NO_MAC: u64 = u64::MAX;
/// The bits of a frame's first eight bytes, read as a little-endian number, that are its destination address.
pub const MAC_BITS: u64 = 0xffff_ffff_ffff;
/// The bit of such a number that says that the address is a group's: broadcast or multicast.
pub const MAC_GROUP: u64 = 1;

/// A plan's single values. What every packet reads comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct Header {
    /// Seed of the flow hash.
    pub seed: [u64; 2],
    /// Our end of the hand-off tunnels, IPv4 as mapped.
    pub local_address: [u8; 16],
    /// Block of the current rows.
    pub rows: u32,
    /// Block of the previous rows, or [`NO_BLOCK`].
    pub previous: u32,
    /// Number of rows less one, with [`SITES_FROM`] and [`SITE_FROM`]; or [`CRC8_ROWS`].
    pub row_mask: u32,
    /// Our slot.
    pub local_slot: u16,
    /// UDP port of hand-offs.
    pub handoff_port_be: [u8; 2],
    /// Family of `local_address`: 4 or 6.
    pub local_family: u8,
    /// 1: there may be something in the cache.
    pub caching: u8,
    /// [`LEARNS`] and [`NEW_SUSPECT`].
    pub flags: u8,
    /// The index has `1 << index_bits` lines.
    pub index_bits: u8,
    /// Sets in the table of half-open flows.
    pub half_open_sets: u32,
    /// Our interfaces' addresses, little-endian, [`NO_MAC`] behind the last: frames for others are not ours to forward.
    pub macs: [u64; MAX_MACS],
    /// The time of day when the program's clock stood at 0, in milliseconds: connections are born by it. Version 0.1 has another number
    /// here, which nobody reads.
    pub wall_ms: u64,
    /// Cookies that hand-offs are accepted with; the first is the one we send.
    pub cookies: [u64; 2],
}

const _: () = assert!(size_of::<Header>() == 144);

/// How to get somewhere.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Hop {
    /// Egress interface; 0: not known. With [`BY_DAEMON`] one that takes no frames of XDP programs.
    pub interface: u32,
    /// MAC of the next hop.
    pub destination_mac: [u8; 6],
    /// MAC of the egress interface: it follows the other one as in a frame.
    pub source_mac: [u8; 6],
    /// Largest IP packet, in bytes.
    pub mtu: u16,
    /// Zero.
    pub reserved: [u8; 2],
}

const _: () = assert!(size_of::<Hop>() == 20 && core::mem::offset_of!(Hop, destination_mac) == 4);

/// The bit of [`Hop::interface`] that says that the daemon sends what leaves there.
pub const BY_DAEMON: u32 = 1 << 31;
/// Where frames come in that the daemon has the program process (`LOOPBACK_IFINDEX`, include/net/flow.h): it sends them itself.
pub const LOOPBACK: u32 = 1;

impl Hop {
    /// Whether the program can send there by itself.
    #[inline(always)]
    pub const fn is_direct(&self) -> bool {
        self.interface.cast_signed() > 0
    }
}

/// A member, by plan and slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Member {
    /// Where hand-offs go to, IPv4 as mapped.
    pub address: [u8; 16],
    /// Its id.
    pub id: u32,
    /// How to get there.
    pub hop: Hop,
    /// A `Liveness`.
    pub liveness: u8,
    /// 4 or 6.
    pub family: u8,
    /// 1: in another site than we.
    pub abroad: u8,
    /// Zero.
    pub reserved: u8,
}

const _: () = assert!(size_of::<Member>() == 44);

/// A backend, by plan and index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Backend {
    /// Where packets are sent.
    pub address: [u8; 16],
    /// Our address in the outer header.
    pub source: [u8; 16],
    /// How to get there.
    pub hop: Hop,
    /// UDP port of the decapsulator.
    pub port_be: [u8; 2],
    /// A `Method`.
    pub method: u8,
    /// 4 or 6.
    pub family: u8,
}

const _: () = assert!(size_of::<Backend>() == 56);

/// How a backend stands among all that the program knows, by plan and index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct BackendName {
    /// As hand-offs call it; 0: another one is called the same.
    pub name: u32,
    /// Its place in the order that all members have.
    pub rank: u32,
}

/// Key of the index of the backend that hand-offs call so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct NamedKey {
    /// What they call it.
    pub name: u32,
    /// Which of the two plans.
    pub plan: u32,
}

/// Key of a service, or with port and protocol zero of a service's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct ServiceKey {
    /// Virtual address, IPv4 as mapped.
    pub address: [u8; 16],
    /// Port.
    pub port_be: [u8; 2],
    /// Protocol.
    pub protocol: u8,
    /// Which of the two plans.
    pub plan: u8,
}

const _: () = assert!(size_of::<ServiceKey>() == 20);

/// A service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct ServiceValue {
    /// Block of its slots.
    pub block: u32,
    /// Block of its slots as they were when a member was last heard that may have been lost since; the same if they have not changed.
    pub earlier: u32,
    /// Idle timeout in milliseconds.
    pub idle_ms: u32,
    /// How long a closing flow is kept after its last packet, in milliseconds.
    pub linger_ms: u32,
    /// Its position in the plan.
    pub index: u32,
    /// 1: replicate on the first packet.
    pub replicate_syn: u32,
    /// 1: flows at backends that are in the map of failed ones are reset.
    pub resets: u32,
}

/// A place in the table in front of the map of services, which does without the map's hash: each service has one place by
/// [`front_place`], and is found in the map alone where another has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct FrontService {
    /// Virtual address, IPv4 as mapped.
    pub address: [u8; 16],
    /// [`ServiceKey`]'s port, protocol and plan.
    pub rest: [u8; 4],
    /// The service.
    pub value: ServiceValue,
}

const _: () = assert!(size_of::<FrontService>() == 48);

impl FrontService {
    /// Nobody's: there are two plans only.
    pub const EMPTY: Self = Self {
        address: [0; 16],
        rest: [0, 0, 0, u8::MAX],
        value: ServiceValue {
            block: 0,
            earlier: 0,
            idle_ms: 0,
            linger_ms: 0,
            index: 0,
            replicate_syn: 0,
            resets: 0,
        },
    };
}

/// Places of a plan.
pub const FRONT: u32 = 256;

/// Where a service stands among [`FRONT`] places; of its address, in words, and its port, as they stand in memory.
#[inline(always)]
pub fn front_place(first: u64, second: u64, port: u16) -> u32 {
    let mixed = (first ^ second ^ port as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> 56) as u32
}

/// Key of a backend of a service whose flows are reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct FailedKey {
    /// The service's position in the plan.
    pub service: u32,
    /// The backend's number.
    pub backend: u32,
    /// Which of the two plans.
    pub plan: u32,
}

/// Key of a member's slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct MemberKey {
    /// Its id.
    pub id: u32,
    /// Which of the two plans.
    pub plan: u32,
}

/// What `bpf_fib_lookup` is asked and answers: `struct bpf_fib_lookup` (`include/uapi/linux/bpf.h`).
#[derive(Clone, Copy)]
#[repr(C)]
pub struct FibLookup {
    /// `AF_INET` or `AF_INET6`.
    pub family: u8,
    /// Protocol; it does not count here.
    pub protocol: u8,
    /// Ports; they do not count here.
    pub ports: [u16; 2],
    /// In: length of the packet; out: largest packet the path takes.
    pub length_mtu: u16,
    /// In: interface the packet came in on; out: the one to send on.
    pub interface: u32,
    /// In: type of service; out: the route's metric.
    pub tos_metric: u32,
    /// Source address; an IPv4 address in its first four bytes.
    pub source: [u8; 16],
    /// Destination address, likewise; out: the neighbour's.
    pub destination: [u8; 16],
    /// Out: VLAN.
    pub vlan: u32,
    /// Out: our MAC.
    pub source_mac: [u8; 6],
    /// Out: the neighbour's MAC.
    pub destination_mac: [u8; 6],
}

const _: () = assert!(size_of::<FibLookup>() == 64);
