//! The keys, values and constants that the XDP program and its loader share. Both compile this file and those in
//! `abi/`.
//!
//! Every type is `#[repr(C)]`, has explicit padding and contains no `bool`, `enum` or `Option`. Sizes are asserted. A
//! layout change requires a new [`VERSION`], because the loader adopts pinned maps only if their version matches.

// The paths are explicit because the XDP program includes this file through `#[path]`.
#[path = "abi/backend_stats.rs"]
pub mod backend_stats;
#[path = "abi/counters.rs"]
mod counters;
#[path = "abi/firewall.rs"]
mod firewall;
#[path = "abi/flows.rs"]
mod flows;
#[path = "abi/half_open_set.rs"]
pub mod half_open_set;
#[path = "abi/nat.rs"]
mod nat;
#[path = "abi/prefixes.rs"]
mod prefixes;
#[path = "abi/programs.rs"]
mod programs;
#[path = "abi/punted_packets.rs"]
mod punted_packets;
#[path = "abi/slots.rs"]
mod slots;
#[path = "abi/tuple_filter.rs"]
pub mod tuple_filter;

pub use counters::*;
pub use firewall::*;
pub use flows::*;
pub use nat::*;
pub use prefixes::*;
pub use programs::*;
pub use punted_packets::*;
pub use slots::*;

/// The version of these layouts.
pub const VERSION: u32 = 8;

/// The number of forwarding plans in the maps: the active one, and the one being written.
pub const PLANS: u32 = 2;
/// The maximum number of members in a forwarding plan.
pub const MAX_MEMBERS: u32 = 1024;
/// The maximum number of backends that forwarding plans and flows refer to. A hash slot has 15 bits for the index.
pub const MAX_BACKENDS: u32 = NO_BACKEND as u32;
/// The number of one forwarding plan's backends that are adjacent in `BACKENDS`.
pub const BACKEND_RUN: u32 = 8192;
/// The number of entries in the maps that [`backend_key`] indexes.
pub const BACKEND_KEYS: u32 = PLANS * MAX_BACKENDS.next_multiple_of(BACKEND_RUN);
/// The number of rows in a block of `ROW_TABLE`.
pub const ROWS: u32 = 65_536;
/// The number of blocks in `ROW_TABLE`: a current and a previous table for each of the two forwarding plans.
pub const ROW_BLOCKS: u32 = 4;
/// A block number that means "none".
pub const NO_BLOCK: u32 = u32::MAX;
/// The value of [`Header::row_mask`] that selects rows by the CRC of the tuple.
pub const CRC8_ROWS: u32 = u32::MAX;
/// The bit offset in [`Header::row_mask`] of the mask that selects a row number's site bits.
pub const SITE_MASK_SHIFT: u32 = 16;
/// The bit offset in [`Header::row_mask`] of this member's site number.
pub const SITE_SHIFT: u32 = 24;
/// A bit of [`Header::flags`]: cache fill is enabled for flows that this member hands off.
pub const CACHE_FILL: u8 = 1;
/// A bit of [`Header::flags`]: a member has only recently become suspected.
pub const NEW_SUSPECT: u8 = 2;
/// A bit of [`Header::flags`]: the forwarding plan has a service with several ports.
pub const HAS_PORT_RANGES: u8 = 4;
/// A bit of [`Header::flags`]: the forwarding plan has NAT backends whose replies must be translated.
pub const HAS_NAT_REPLIES: u8 = 8;
/// A bit of [`Header::flags`]: `SOURCES` has prefixes that are blocked in all services.
pub const HAS_BLOCKS: u8 = 16;
/// A bit of [`Header::flags`]: the forwarding plan has source addresses, whose packets may be replies.
pub const HAS_SOURCE_POOLS: u8 = 32;
/// A bit of [`Header::flags`]: records with source NAT keep a block, which their replies must fit.
pub const CHECKS_REPLIES: u8 = 64;
/// A bit of [`Header::flags`]: the handover has no records left to deliver.
pub const SETTLED: u8 = 128;
/// A value of `SYNS`: an IP packet, followed by arbitrary bytes.
pub type SynCopy = [u64; phalanx_flow::source_nat::SYN_COPY_BYTES / 8];
/// The most MAC addresses in `PEER_MACS`.
pub const MAX_PEER_MACS: u32 = 4 * MAX_MEMBERS;
/// The most addresses in `REMOTE_VIPS`. While the VIPs change, it has the old and the new ones.
pub const MAX_REMOTE_VIPS: u32 = 4096;
/// Returns the key of a backend in `BACKENDS` and `BACKEND_NAMES`. The runs of the two forwarding plans alternate.
#[inline(always)]
pub const fn backend_key(plan: u32, index: u32) -> u32 {
    index.wrapping_add(index & !(BACKEND_RUN - 1)).wrapping_add(plan.wrapping_mul(BACKEND_RUN))
}

/// The maximum number of local MAC addresses, and therefore of receiving interfaces.
pub const MAX_MACS: usize = 8;
/// An unused element of [`Header::macs`].
pub const NO_MAC: u64 = u64::MAX;
/// Masks the destination MAC address in a frame's first eight bytes, read as a little-endian number.
pub const MAC_BITS: u64 = 0xffff_ffff_ffff;
/// The group bit of a MAC address in little-endian form. It is set for broadcast and multicast.
pub const MAC_GROUP: u64 = 1;

/// The scalar settings of a forwarding plan. The fields that every packet reads come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct Header {
    /// The seed of the flow hash.
    pub seed: [u64; 2],
    /// The local end of the hand-off tunnels. An IPv4 address is IPv4-mapped.
    pub local_address: [u8; 16],
    /// The block of `ROW_TABLE` that holds the current row table.
    pub rows: u32,
    /// The block of `ROW_TABLE` that holds the previous row table, or [`NO_BLOCK`].
    pub previous: u32,
    /// The number of rows minus one, combined with the fields at [`SITE_MASK_SHIFT`] and [`SITE_SHIFT`];
    /// or [`CRC8_ROWS`].
    pub row_mask: u32,
    /// This member's slot: its index among the forwarding plan's members.
    pub local_slot: u16,
    /// The UDP port for hand-offs.
    pub handoff_port_be: [u8; 2],
    /// The family of `local_address`: 4 or 6.
    pub local_family: u8,
    /// 1 if the flow cache may have entries. Otherwise the program skips the lookup.
    pub caching: u8,
    /// [`CACHE_FILL`], [`NEW_SUSPECT`], [`HAS_PORT_RANGES`], [`HAS_NAT_REPLIES`], [`HAS_BLOCKS`] and
    /// [`HAS_SOURCE_POOLS`].
    pub flags: u8,
    /// The microflow cache has `1 << microflow_bits` lines.
    pub microflow_bits: u8,
    /// The number of sets in the half-open table.
    pub half_open_sets: u32,
    /// The local MAC addresses, little-endian and padded with [`NO_MAC`]. The program does not forward frames for other
    /// addresses.
    pub macs: [u64; MAX_MACS],
    /// The wall-clock time at which the program's clock was 0, in milliseconds. Creation timestamps are derived from
    /// it.
    pub wall_ms: u64,
    /// The cookies accepted in hand-offs. Outgoing hand-offs carry the first.
    pub cookies: [u64; 2],
}

const _: () = assert!(size_of::<Header>() == 144);

/// The settings for which the pinned [`Header`] has no room. They are read only if one of its flags calls for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct HeaderExtension {
    /// A Bloom filter of the VIPs that have a service with several ports: see [`vip_bit`].
    pub range_vips: u64,
    /// The interfaces to which the program can redirect NAT replies, padded with zeros.
    pub egresses: [u32; MAX_MACS],
}

/// Returns a VIP's bit in [`HeaderExtension::range_vips`]. The argument is its two words, in memory order.
#[inline(always)]
pub const fn vip_bit([first, second]: [u64; 2]) -> u64 {
    1 << (mix(first ^ second) >> 58)
}

/// Multiplicative hashing (Knuth, The Art of Computer Programming, volume 3, §6.4). Use the high bits of the result.
#[inline(always)]
pub const fn mix(word: u64) -> u64 {
    word.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// A resolved next hop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct ResolvedHop {
    /// The egress interface, or 0 if it is unknown. [`BY_DAEMON`] is set if XDP cannot transmit on it.
    pub interface: u32,
    /// The MAC address of the next hop.
    pub destination_mac: [u8; 6],
    /// The MAC address of the egress interface. It follows the destination, as in an Ethernet header.
    pub source_mac: [u8; 6],
    /// The largest IP packet, in bytes.
    pub mtu: u16,
    /// The destination's group in `ECMP_GROUPS`, or 0 if it has no other next hop.
    pub group: u8,
    /// Padding, always zero.
    pub reserved: u8,
}

const _: () =
    assert!(size_of::<ResolvedHop>() == 20 && core::mem::offset_of!(ResolvedHop, destination_mac) == 4);

/// The entries of `ECMP_GROUPS` for one forwarding plan: 32 groups, of which the first is unused.
pub const ECMP_ENTRIES: u32 = 32 * phalanx_flow::encap::ECMP_BUCKETS;

/// Returns the key in `ECMP_GROUPS` of a group's first bucket.
#[inline(always)]
pub const fn ecmp_key(plan: u32, group: u8) -> u32 {
    plan.wrapping_mul(ECMP_ENTRIES).wrapping_add(group as u32 * phalanx_flow::encap::ECMP_BUCKETS)
}

/// A bit of [`ResolvedHop::interface`]: XDP cannot transmit on the interface, and punts its packets. The tc hook ignores it.
pub const BY_DAEMON: u32 = 1 << 31;
/// A bit of the interface in a cached route: the kernel finds the next hop on it. Only the tc hook can send that way.
pub const BY_KERNEL: u32 = 1 << 30;
/// A bit of the interface in a route to a client: the client is a program on this host.
pub const TO_HOST: u32 = 1 << 29;
/// The most interfaces on which XDP delivers to such a client. The daemon does so for any others.
pub const MAX_INTERFACE_MACS: u32 = 64;
/// The ingress interface of frames that the daemon reinjects (`LOOPBACK_IFINDEX`, include/net/flow.h). The program
/// decides these frames and the daemon sends them.
pub const LOOPBACK: u32 = 1;

impl ResolvedHop {
    /// Returns true if XDP can send to this next hop without the daemon.
    #[inline(always)]
    pub const fn is_direct(&self) -> bool {
        self.interface.cast_signed() > 0
    }
}

/// A member. `MEMBERS` is indexed by forwarding plan and member slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct MemberEntry {
    /// The destination address of hand-offs. An IPv4 address is IPv4-mapped.
    pub address: [u8; 16],
    /// The member's id.
    pub id: u32,
    /// The next hop towards the member.
    pub hop: ResolvedHop,
    /// A `Liveness` as a number.
    pub liveness: u8,
    /// The address family: 4 or 6.
    pub family: u8,
    /// 1 if the member is at a remote site.
    pub remote: u8,
    /// Padding.
    pub reserved: u8,
}

const _: () = assert!(size_of::<MemberEntry>() == 44);

/// A backend. `BACKENDS` is indexed by forwarding plan and backend index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Backend {
    /// The backend's address.
    pub address: [u8; 16],
    /// The source address of the outer header.
    pub source: [u8; 16],
    /// The next hop towards the backend.
    pub hop: ResolvedHop,
    /// The UDP port of the decapsulator.
    pub port_be: [u8; 2],
    /// A `Method` as a number.
    pub method: u8,
    /// The address family: 4 or 6.
    pub family: u8,
}

const _: () = assert!(size_of::<Backend>() == 56);

/// The cluster-wide name and rank of a backend. `BACKEND_NAMES` is indexed by forwarding plan and backend index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct BackendName {
    /// The short name that hand-offs carry, or 0 if it collides with another backend's.
    pub name: u32,
    /// The backend's position in the sort order that all members share.
    pub rank: u32,
}

/// The key of `NAMED`, which maps a short name to a backend index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(C)]
pub struct NamedKey {
    /// The backend's short name.
    pub name: u32,
    /// Which of the two forwarding plans in the maps this belongs to: 0 or 1.
    pub plan: u32,
}

/// The key of a service. With port and protocol zero, it is the key of a VIP, a NAT gateway or a source address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(C)]
pub struct ServiceMapKey {
    /// The VIP. An IPv4 address is IPv4-mapped.
    pub address: [u8; 16],
    /// The port, or the first of a range.
    pub port_be: [u8; 2],
    /// The IP protocol number.
    pub protocol: u8,
    /// Which of the two forwarding plans in the maps this belongs to: 0 or 1.
    pub plan: u8,
}

const _: () = assert!(size_of::<ServiceMapKey>() == 20);

/// A service's settings: the value of `SERVICES` and `PORT_RANGES`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct ServiceValue {
    /// The service's block in `SLOT_BLOCKS`.
    pub block: u32,
    /// The block with the service's hash slots as they were when a possibly lost member was last reachable. It equals
    /// `block` if they have not changed since.
    pub earlier: u32,
    /// The idle timeout in milliseconds.
    pub idle_ms: u32,
    /// How long a closing flow is kept after its last packet, in milliseconds.
    pub linger_ms: u32,
    /// The service's position in the forwarding plan. Under the key of a source address: the size of its pool.
    pub index: u32,
    /// [`REPLICATES_SYN`], [`HAS_PICKS`], [`HAS_SOURCE`] and [`ASKS_FIREWALL`].
    pub syn_flags: u8,
    /// An `Affinity` as a number.
    pub affinity: u8,
    /// 1 if `SOURCES` decides which clients are allowed.
    pub filters_sources: u8,
    /// 1 if new flows are refused while the service has no backend.
    pub refuses: u8,
    /// 1 if the service has backends in `FAILED`, whose flows must be reset or moved.
    pub resets: u8,
    /// 1 if the service keeps no records.
    pub is_stateless: u8,
    /// The port of the service's [`ServiceMapKey`].
    pub port_be: [u8; 2],
}

/// A bit of [`ServiceValue::syn_flags`]: flows are replicated at their first packet.
pub const REPLICATES_SYN: u8 = 1;
/// A bit of [`ServiceValue::syn_flags`]: new connections take their backend from `PICKS`.
pub const HAS_PICKS: u8 = 2;
/// A bit of [`ServiceValue::syn_flags`]: the service has a pool in `SOURCE_POOLS`.
pub const HAS_SOURCE: u8 = 4;
/// A bit of [`ServiceValue::syn_flags`]: the host's firewall applies to the service. Under the key of a VIP: to one of its services.
pub const ASKS_FIREWALL: u8 = 8;

/// The capacity of [`Picks`].
pub const PICKS_PER_LIST: usize = 256;

/// The backends of a service's next new connections: the value of `PICKS`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct Picks {
    /// The number of SYNs that have asked for a pick. It may exceed `count`.
    pub taken: u64,
    /// The number of valid elements in `backends`.
    pub count: u64,
    /// Indexes of `BACKENDS`.
    pub backends: [u16; PICKS_PER_LIST],
}

/// The number of values that [`picks_key`] returns.
pub const SERVICE_KEYS: u32 = PLANS * 2048;

/// Returns the key in `PICKS` and `SOURCE_POOLS` of the service at this position of a forwarding plan.
#[inline(always)]
pub const fn picks_key(plan: u32, service: u32) -> u32 {
    service << 1 | plan
}

impl ServiceValue {
    /// The value for the key of a VIP.
    pub const ADDRESS_ONLY: Self = Self {
        block: NO_BLOCK,
        earlier: NO_BLOCK,
        idle_ms: 0,
        linger_ms: 0,
        index: 0,
        syn_flags: 0,
        affinity: 0,
        filters_sources: 0,
        refuses: 0,
        resets: 0,
        is_stateless: 0,
        port_be: [0; 2],
    };
}

/// An entry of the direct-mapped table in front of `SERVICES`, which saves the hash map lookup. [`front_index`] gives
/// each service one entry. If two services collide, the second is found only in `SERVICES`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct FrontService {
    /// The VIP. An IPv4 address is IPv4-mapped.
    pub address: [u8; 16],
    /// The port, protocol and forwarding plan of the [`ServiceMapKey`].
    pub rest: [u8; 4],
    /// The service.
    pub value: ServiceValue,
}

const _: () = assert!(size_of::<FrontService>() == 48);

impl FrontService {
    /// An entry that matches no service, because its forwarding plan number is invalid.
    pub const EMPTY: Self =
        Self { address: [0; 16], rest: [0, 0, 0, u8::MAX], value: ServiceValue::ADDRESS_ONLY };
}

/// The [`FrontService::rest`] of an entry for eight source addresses, whose [`ServiceValue::index`] is the size of their pool.
/// No service has it, because its forwarding plan number is invalid.
pub const SOURCE_ADDRESSES: [u8; 4] = [0, 0, 0, 2];

/// Returns the first of the eight source addresses that share an entry with this one. Both are words in memory order.
#[inline(always)]
pub const fn first_of_eight([first, second]: [u64; 2]) -> [u64; 2] {
    [first, second & !7_u64.to_be()]
}

/// The number of entries per forwarding plan in `FRONT_SERVICES`.
pub const FRONT: u32 = 256;

/// Returns a service's position among the [`FRONT`] entries. The arguments are the two words of its VIP and its port,
/// in memory order.
#[inline(always)]
pub fn front_index(first: u64, second: u64, port: u16) -> u32 {
    (mix(first ^ second ^ port as u64) >> 56) as u32
}

/// The key of `FAILED`: a backend of a service whose flows are evicted, or with [`FailedKey::CLOSED`] one that takes no
/// new connections. The value of the latter is its [`Admission`](phalanx_flow::decide::Admission).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(C)]
pub struct FailedKey {
    /// The service's position in the forwarding plan.
    pub service: u32,
    /// The backend's index in the `BACKENDS` map.
    pub backend: u32,
    /// In the lowest bit, which of the two forwarding plans in the maps this belongs to.
    pub plan: u32,
}

impl FailedKey {
    /// A bit of `plan`.
    pub const CLOSED: u32 = 2;
}

/// The key of `MEMBER_SLOTS`, which maps a member's id to its index in `MEMBERS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct MemberKey {
    /// The member's id.
    pub id: u32,
    /// Which of the two forwarding plans in the maps this belongs to: 0 or 1.
    pub plan: u32,
}

/// The input and output of `bpf_fib_lookup`: `struct bpf_fib_lookup` (`include/uapi/linux/bpf.h`).
#[derive(Clone, Copy)]
#[repr(C)]
pub struct FibLookup {
    /// `AF_INET` or `AF_INET6`.
    pub family: u8,
    /// The IP protocol number. The program leaves it zero.
    pub protocol: u8,
    /// The ports. The program leaves them zero.
    pub ports: [u16; 2],
    /// In: the packet's length. Out: the path's MTU.
    pub length_mtu: u16,
    /// In: the ingress interface. Out: the egress interface.
    pub interface: u32,
    /// In: the type of service. Out: the route's metric.
    pub tos_metric: u32,
    /// The source address. An IPv4 address occupies the first four bytes.
    pub source: [u8; 16],
    /// In: the destination address, in the format of `source`. Out: the next hop's address.
    pub destination: [u8; 16],
    /// Out: the VLAN.
    pub vlan: u32,
    /// Out: the local MAC address.
    pub source_mac: [u8; 6],
    /// Out: the next hop's MAC address.
    pub destination_mac: [u8; 6],
}

const _: () = assert!(size_of::<FibLookup>() == 64);

impl FibLookup {
    /// `AF_INET`.
    pub const IPV4: u8 = 2;
    /// `AF_INET6`.
    pub const IPV6: u8 = 10;

    /// Returns the next hop that a successful lookup found. `is_direct` says that XDP can transmit on its interface.
    #[inline(always)]
    pub const fn hop(&self, is_direct: bool) -> ResolvedHop {
        ResolvedHop {
            interface: if is_direct { self.interface } else { self.interface | BY_DAEMON },
            mtu: self.length_mtu,
            source_mac: self.source_mac,
            destination_mac: self.destination_mac,
            group: 0,
            reserved: 0,
        }
    }
}
