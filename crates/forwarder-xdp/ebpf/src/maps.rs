//! The BPF maps. The loader overrides the sizes that depend on the configuration.

use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, HashMap, LruHashMap, PerCpuArray, PerCpuHashMap, ProgramArray, RingBuf};
use phalanx_flow::decide::Decision;
use phalanx_flow::microflow_cache::Line;
use phalanx_flow::packet::Packet;
use phalanx_flow::rules::PacketContext;
use phalanx_flow::source_nat::{Claim, SYN_COPIES, SourceKey, SourcePool};
use phalanx_flow::syn_flood::SynMeter;
use phalanx_flow::{FlowEntry, FlowKey, Row};

use crate::abi::backend_stats::{BackendStats, MAX_PAIRS, Pair, RowStarts};
use crate::abi::half_open_set::HalfOpenSet;
use crate::abi::{
    AnswersKey, BACKEND_KEYS, Backend, BackendName, ClientRoute, CpuCounters, CpuSyns, ECMP_ENTRIES, FRONT,
    FRONT_REPLY_ENTRIES, FailedKey, FirewallAnswers, FragmentPorts, FrontReply, FrontService, Header,
    HeaderExtension, Key4, MAX_ANSWERS, MAX_CLIENT_ROUTES, MAX_HOST_ADDRESSES, MAX_INTERFACE_MACS,
    MAX_MEMBERS, MAX_PEER_MACS, MAX_PREFIXES, MAX_REMOTE_VIPS, MemberEntry, MemberKey, NamedKey, PAGE_WORDS,
    PLANS, Picks, ROW_BLOCKS, ROWS, ReplySource, ResolvedHop, SERVICE_KEYS, ServiceMapKey, ServiceValue,
    SynCopy, Written, stage,
};
use crate::flow_keys::store_words;
use crate::lookup_results::Lookups;
use crate::prefix_tries::Trie;
use crate::route_cache;
use crate::syn_flood_guard::Word;

/// The number of forwarding plans activated so far. Its lowest bit selects the active plan.
#[map]
pub(crate) static ACTIVE: Array<u32> = Array::with_max_entries(1, 0);
/// The end of this member's lease, in milliseconds of the program's clock.
#[map]
pub(crate) static LEASE: Array<u64> = Array::with_max_entries(1, 0);
/// The time until which the program acts without a lease if no other member can decide, since the daemon may only be
/// late (rule 10). Not pinned.
#[map]
pub(crate) static STANDS_IN: Array<u64> = Array::with_max_entries(1, 0);
/// The age in milliseconds up to which connections may stay young. Not pinned.
#[map]
pub(crate) static REPLICATE_AFTER: Array<u32> = Array::with_max_entries(1, 0);

/// The header of each forwarding plan.
#[map]
pub(crate) static HEADERS: Array<Header> = Array::with_max_entries(PLANS, 0);
/// The rest of each header.
#[map]
pub(crate) static EXTENSIONS: Array<HeaderExtension> = Array::with_max_entries(PLANS, 0);
/// The members, by forwarding plan and member slot.
#[map]
pub(crate) static MEMBERS: Array<MemberEntry> = Array::with_max_entries(PLANS * MAX_MEMBERS, 0);
/// The members' slots (indexes into `MEMBERS`), by forwarding plan and id.
#[map]
pub(crate) static MEMBER_SLOTS: HashMap<MemberKey, u32> = HashMap::with_max_entries(PLANS * MAX_MEMBERS, 0);
/// The backends, by forwarding plan and backend index.
#[map]
pub(crate) static BACKENDS: Array<Backend> = Array::with_max_entries(BACKEND_KEYS, 0);
/// The backends' short names and ranks, by forwarding plan and index. Not pinned.
#[map]
pub(crate) static BACKEND_NAMES: Array<BackendName> = Array::with_max_entries(BACKEND_KEYS, 0);
/// The backends' indexes, by forwarding plan and short name. Not pinned.
#[map]
pub(crate) static NAMED: HashMap<NamedKey, u32> = HashMap::with_max_entries(BACKEND_KEYS, NO_PREALLOC);
/// The services and their VIPs.
#[map]
pub(crate) static SERVICES: HashMap<ServiceMapKey, ServiceValue> = HashMap::with_max_entries(1024, 0);
/// A direct-mapped table in front of `SERVICES`, by forwarding plan and position.
#[map]
pub(crate) static FRONT_SERVICES: Array<FrontService> = Array::with_max_entries(PLANS * FRONT, 0);
/// All services of the VIPs that have one with several ports. A range is stored as the prefixes that cover it.
#[map]
pub(crate) static PORT_RANGES: Trie<ServiceValue> = Trie::with_max_entries(MAX_PREFIXES, 0);
/// The sources of each service, with 1 if they are allowed or 0 if denied, and the prefixes blocked in all services.
#[map]
pub(crate) static SOURCES: Trie<u32> = Trie::with_max_entries(MAX_PREFIXES, 0);
/// The NAT backends, each with the source that its replies get.
#[map]
pub(crate) static NAT_REPLIES: Trie<ReplySource> = Trie::with_max_entries(MAX_PREFIXES, 0);
/// A direct-mapped table in front of `NAT_REPLIES`, by forwarding plan and position.
#[map]
pub(crate) static FRONT_REPLIES: Array<FrontReply> = Array::with_max_entries(PLANS * FRONT_REPLY_ENTRIES, 0);
/// The destinations that are exempt from NAT or from the decision: see [`crate::abi::exempt`].
#[map]
pub(crate) static OWN_ADDRESSES: Trie<u32> = Trie::with_max_entries(MAX_PREFIXES, 0);
/// The interfaces of the host's routes, for the tc hook on a host that has IP forwarding off. Not pinned.
#[map]
pub(crate) static CLIENT_ROUTES: Trie<ClientRoute> = Trie::with_max_entries(2 * MAX_CLIENT_ROUTES, 0);
/// The MAC addresses of the forwarder's interfaces by index, little-endian. Only XDP reads them. Not pinned.
#[map]
pub(crate) static INTERFACE_MACS: HashMap<u32, u64> =
    HashMap::with_max_entries(MAX_INTERFACE_MACS, NO_PREALLOC);
/// The MAC addresses of the members that use this host as a backend, little-endian. Only the tc hook reads them.
#[map]
pub(crate) static PEER_MACS: HashMap<u64, u32> = HashMap::with_max_entries(MAX_PEER_MACS, NO_PREALLOC);
/// 1 while `PEER_MACS` may have entries. Not pinned.
#[map]
pub(crate) static HAS_PEER_MACS: Array<u32> = Array::with_max_entries(1, 0);
/// The VIPs without a backend on this host, while `PEER_MACS` has entries. Not pinned.
#[map]
pub(crate) static REMOTE_VIPS: HashMap<[u64; 2], u32> =
    HashMap::with_max_entries(MAX_REMOTE_VIPS, NO_PREALLOC);
/// The next hops of the [`route_cache`]. Not pinned.
#[map]
pub(crate) static NEXT_HOPS: Array<route_cache::Entry> = Array::with_max_entries(route_cache::ENTRIES, 0);
/// The next hop of each bucket of each ECMP group, by forwarding plan. Not pinned, so it starts empty.
#[map]
pub(crate) static ECMP_GROUPS: Array<ResolvedHop> = Array::with_max_entries(PLANS * ECMP_ENTRIES, 0);
/// The failed backends, whose flows are reset or moved.
#[map]
pub(crate) static FAILED: HashMap<FailedKey, u32> = HashMap::with_max_entries(BACKEND_KEYS, NO_PREALLOC);
/// The picks of the services that balance by load: see [`crate::abi::picks_key`]. Not pinned.
#[map]
pub(crate) static PICKS: HashMap<u32, Picks> = HashMap::with_max_entries(SERVICE_KEYS, NO_PREALLOC);
/// The source addresses of the services with source NAT: see [`crate::abi::picks_key`].
#[map]
pub(crate) static SOURCE_POOLS: Array<SourcePool> = Array::with_max_entries(SERVICE_KEYS, 0);
/// The flow that has each source.
#[map]
pub(crate) static SOURCE_INDEX: HashMap<SourceKey, FlowKey> = HashMap::with_max_entries(1024, NO_PREALLOC);
/// The latest SYN of each recent flow with source NAT. Not pinned.
#[map]
pub(crate) static SYNS: LruHashMap<FlowKey, SynCopy> = LruHashMap::with_max_entries(SYN_COPIES, 0);
/// The row tables, by block and row.
#[map]
pub(crate) static ROW_TABLE: Array<Row> = Array::with_max_entries(ROW_BLOCKS * ROWS, 0);
/// The hashed backends, by block and hash slot: see [`crate::abi::read_slot`].
#[map]
pub(crate) static SLOT_BLOCKS: Array<u64> = Array::with_max_entries(PAGE_WORDS, MAPPABLE);
/// `BPF_F_NO_PREALLOC`: entries are allocated on demand. An IPv4 entry then occupies two adjacent cache lines in memory
/// that the kernel maps with huge pages, and a nearly empty table uses little memory.
const NO_PREALLOC: u32 = 1;
/// IPv4 flows that are not half-open.
#[map]
pub(crate) static FLOWS4: HashMap<Key4, FlowEntry> = HashMap::with_max_entries(1024, NO_PREALLOC);
/// IPv6 flows that are not half-open.
#[map]
pub(crate) static FLOWS6: HashMap<FlowKey, FlowEntry> = HashMap::with_max_entries(1024, NO_PREALLOC);
/// `BPF_F_MMAPABLE`: the daemon can map the array into its memory.
const MAPPABLE: u32 = 1 << 10;
/// Half-open flows: see [`crate::half_open_table`].
#[map]
pub(crate) static HALF_OPEN: Array<HalfOpenSet> = Array::with_max_entries(128, MAPPABLE);
/// The [`phalanx_flow::microflow_cache`] in front of the flow tables. It is mappable so that the kernel aligns it to a
/// page, which makes each line one CPU cache line. Not pinned.
#[map]
pub(crate) static INDEX: Array<Line> = Array::with_max_entries(1, MAPPABLE);
/// The [`crate::tuple_filter`]. Not pinned.
#[map]
pub(crate) static FILTER: Array<u64> = Array::with_max_entries(1, MAPPABLE);
/// Cached flows of other members.
#[map]
pub(crate) static CACHE: LruHashMap<FlowKey, FlowEntry> = LruHashMap::with_max_entries(1024, 0);
/// The ports of fragmented packets.
#[map]
pub(crate) static FRAGMENTS: LruHashMap<FlowKey, FragmentPorts> = LruHashMap::with_max_entries(4096, 0);
/// The ring buffer of flow events for the daemon ([`crate::abi::RawEvent`]).
#[map]
pub(crate) static EVENTS: RingBuf = RingBuf::with_byte_size(1 << 22, 0);
/// The room in the flow tables for SYNs with source NAT. Not pinned.
#[map]
pub(crate) static ROOM: Array<u64> = Array::with_max_entries(crate::abi::room::ENTRIES, 0);
/// The kinds of event that the daemon waits for, as a bit for each number. Not pinned.
#[map]
pub(crate) static WAKE_ON: Array<u32> = Array::with_max_entries(1, 0);
/// The ring buffer that wakes the daemon for those. Its size is that of the largest memory page. Not pinned.
#[map]
pub(crate) static WAKE_UPS: RingBuf = RingBuf::with_byte_size(1 << 16, 0);
/// The ring buffer of packets that the daemon must handle ([`crate::abi::Punt`]).
#[map]
pub(crate) static PUNTS: RingBuf = RingBuf::with_byte_size(1 << 21, 0);
/// Punts that are too large for `PUNTS`. Not pinned.
#[map]
pub(crate) static LARGE_PUNTS: RingBuf = RingBuf::with_byte_size(1 << 22, 0);
/// The per-CPU counters.
#[map]
pub(crate) static COUNTERS: PerCpuArray<CpuCounters> = PerCpuArray::with_max_entries(1, 0);
/// The rate of SYNs on all CPUs, and in `CPU_SYNS` each CPU's part: see [`crate::syn_flood_guard`]. Neither is pinned.
#[map]
pub(crate) static SYN_METER: Array<SynMeter<Word>> = Array::with_max_entries(1, 0);
#[map]
pub(crate) static CPU_SYNS: PerCpuArray<CpuSyns> = PerCpuArray::with_max_entries(1, 0);
/// The per-CPU number of writes to each flow table. Not pinned.
#[map]
pub(crate) static WRITTEN: PerCpuArray<Written> = PerCpuArray::with_max_entries(1, 0);
/// The per-CPU traffic counters by service and backend, and in `STARTS` each service's row: see [`crate::abi::backend_stats`].
/// Neither is pinned.
#[map]
pub(crate) static TALLIES: PerCpuArray<BackendStats> = PerCpuArray::with_max_entries(1, 0);
#[map]
pub(crate) static STARTS: Array<RowStarts> = Array::with_max_entries(PLANS, 0);
/// The per-CPU traffic counters of services without a row. Not pinned.
#[map]
pub(crate) static PAIRS: PerCpuHashMap<Pair, BackendStats> =
    PerCpuHashMap::with_max_entries(MAX_PAIRS, NO_PREALLOC);
/// The mark of the packets that the host's firewall has admitted, or 0 while the host has none to ask. Not pinned.
#[map]
pub(crate) static ADMITTED_MARK: Array<u32> = Array::with_max_entries(1, 0);
/// The UDP flows and fragmented packets that need no answer of the firewall, by their hash. Not pinned.
#[map]
pub(crate) static PERMITS: Array<u64> = Array::with_max_entries(crate::stages::firewall::PERMIT_ENTRIES, 0);
/// The firewall's answers for each service. Not pinned.
#[map]
pub(crate) static ANSWERS: LruHashMap<AnswersKey, FirewallAnswers> =
    LruHashMap::with_max_entries(MAX_ANSWERS, 0);
/// The addresses of this host, while it has a firewall. Not pinned.
#[map]
pub(crate) static HOST_ADDRESSES: HashMap<[u64; 2], u32> =
    HashMap::with_max_entries(MAX_HOST_ADDRESSES, NO_PREALLOC);
/// The tail call tables that lead to the firewall. They are not pinned, so they are empty without a daemon.
#[map]
pub(crate) static TO_FIREWALL: ProgramArray = ProgramArray::with_max_entries(1, 0);
#[map]
pub(crate) static TC_TO_FIREWALL: ProgramArray = ProgramArray::with_max_entries(1, 0);
/// The state that stages pass to each other.
#[map]
pub(crate) static WORK: PerCpuArray<Work> = PerCpuArray::with_max_entries(1, 0);
/// The tail call tables. A table holds programs of one type.
#[map]
pub(crate) static STAGES: ProgramArray = ProgramArray::with_max_entries(stage::COUNT, 0);
#[map]
pub(crate) static TC_STAGES: ProgramArray = ProgramArray::with_max_entries(stage::COUNT, 0);

impl Work {
    /// Saves the packet for the next stage, with `words` as its key.
    #[inline(always)]
    pub(crate) fn keep(&mut self, packet: &Packet, words: [u64; 5]) {
        store_words(&mut self.packet.key, words);
        let kept = &mut self.packet;
        kept.kind = packet.kind;
        kept.fragment = packet.fragment;
        kept.tcp_sequence = packet.tcp_sequence;
        kept.tcp_acknowledgment = packet.tcp_acknowledgment;
        kept.l3_offset = packet.l3_offset;
        kept.l3_length = packet.l3_length;
        kept.l4_offset = packet.l4_offset;
        kept.l4_length = packet.l4_length;
        kept.payload_length = packet.payload_length;
        kept.ttl = packet.ttl;
        kept.tos = packet.tos;
        kept.dont_fragment = packet.dont_fragment;
        kept.is_rejection = packet.is_rejection;
    }
}

/// The per-packet state that stages pass to each other.
#[repr(C)]
pub(crate) struct Work {
    pub(crate) packet: Packet,
    pub(crate) arrival: phalanx_flow::Arrival,
    pub(crate) context: PacketContext,
    pub(crate) decision: Decision,
    pub(crate) lookups: Lookups,
    pub(crate) claim: Claim,
    /// The buffer in which a value of `SYNS` is built.
    pub(crate) syn: SynCopy,
    /// The clock reading that the whole decision uses.
    pub(crate) now_ms: u64,
    /// The forwarding plan that all stages use for this packet: 0 or 1.
    pub(crate) plan: u32,
    /// The value of `ACTIVE` when the packet arrived.
    pub(crate) plans: u32,
    /// 1 if the frame is an opened hand-off, which has no valid Ethernet header.
    pub(crate) bare: u32,
    /// The offset of a hand-off's inner packet or echo token, or 0 for a ping.
    pub(crate) echo: u32,
    /// The reason for a punt: see [`crate::abi::punt`].
    pub(crate) why: u8,
    /// For the NAT stage: 1 if the decision has found that the packet is not for a VIP, and 0 if it has not run.
    pub(crate) is_foreign: u8,
}
