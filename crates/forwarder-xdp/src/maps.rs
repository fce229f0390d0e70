//! Typed handles for the program's maps.

pub(crate) mod array_mapping;
pub(crate) mod firewall;
pub(crate) mod flows;
pub(crate) mod grace_period;
pub(crate) mod mirror;
pub(crate) mod peer_macs;
pub(crate) mod plan;
pub(crate) mod prefixes;
pub(crate) mod syscalls;
pub(crate) mod traffic_stats;

use std::io;
use std::sync::{Arc, Mutex};

use aya::Ebpf;
use aya::maps::{MapData, RingBuf};
use phalanx_flow::source_nat::{SourceKey, SourcePool};
use phalanx_flow::syn_flood::SynMeter;
use phalanx_flow::{FlowEntry, FlowKey, FlowSeed, Row};
use rustix::time::{ClockId, clock_gettime};

use crate::abi::{
    Backend, BackendName, CpuCounters, CpuSyns, FailedKey, FlowChange, FragmentPorts, FrontReply,
    FrontService, Header, HeaderExtension, Key4, MemberEntry, MemberKey, NamedKey, Picks, Prefix,
    ReplySource, ResolvedHop, ServiceMapKey, ServiceValue, SynCopy, change, written,
};
use crate::maps::flows::apply::Apply;
use crate::maps::flows::half_open_table::HalfOpen;
use crate::maps::flows::tables::{AnyFlows, Flows, Writes};
use crate::maps::flows::tuple_filter::TupleFilter;
use crate::maps::syscalls::{Map, Plain, data};
use crate::maps::traffic_stats::TrafficStats;
use crate::slow_path::wake_ups::WakeUps;

/// The map in [`PINNED_MAPS`] that can be recreated without discarding the others.
pub(crate) const CACHE: &str = "CACHE";

/// The pinned maps, which a restarted daemon adopts. The other maps belong to one load. For example, the layout of
/// `WORK` depends on the programs, and the backends' short names are derived from `BACKENDS`.
pub(crate) const PINNED_MAPS: [&str; 28] = [
    "ACTIVE",
    "LEASE",
    "HEADERS",
    "MEMBERS",
    "MEMBER_SLOTS",
    "BACKENDS",
    "SERVICES",
    "FRONT_SERVICES",
    "FAILED",
    "ROW_TABLE",
    "SLOT_BLOCKS",
    "FLOWS4",
    "FLOWS6",
    "HALF_OPEN",
    CACHE,
    "FRAGMENTS",
    "EVENTS",
    "PUNTS",
    "COUNTERS",
    "EXTENSIONS",
    "PORT_RANGES",
    "SOURCES",
    "NAT_REPLIES",
    "FRONT_REPLIES",
    "OWN_ADDRESSES",
    "SOURCE_POOLS",
    "SOURCE_INDEX",
    "PEER_MACS",
];

/// Opens one of the object's maps.
pub(crate) fn open<K: Plain, V: Plain>(ebpf: &Ebpf, name: &str) -> io::Result<Map<K, V>> {
    Map::new(data(ebpf.map(name).ok_or_else(|| missing(name))?)?)
}

// The sizes that are not asserted beside their types. A change of one needs a new `abi::VERSION`.
const _: () = {
    assert!(
        size_of::<CpuCounters>() == 472
            && size_of::<ServiceValue>() == 28
            && size_of::<FragmentPorts>() == 16
    );
    assert!(size_of::<FailedKey>() == 12 && size_of::<MemberKey>() == 8 && size_of::<Row>() == 8);
};

#[derive(Debug)]
pub(crate) struct Maps {
    pub(crate) active: Map<u32, u32>,
    pub(crate) lease: Map<u32, u64>,
    pub(crate) lease_grace: Map<u32, u64>,
    pub(crate) replicate_after: Map<u32, u32>,
    pub(crate) headers: Map<u32, Header>,
    pub(crate) extensions: Map<u32, HeaderExtension>,
    pub(crate) members: Map<u32, MemberEntry>,
    pub(crate) member_slots: Map<MemberKey, u32>,
    pub(crate) backends: Map<u32, Backend>,
    pub(crate) ecmp_groups: Map<u32, ResolvedHop>,
    pub(crate) backend_names: Map<u32, BackendName>,
    pub(crate) named: Map<NamedKey, u32>,
    pub(crate) services: Map<ServiceMapKey, ServiceValue>,
    pub(crate) front_services: Map<u32, FrontService>,
    pub(crate) port_ranges: Map<Prefix, ServiceValue>,
    pub(crate) sources: Map<Prefix, u32>,
    pub(crate) nat_replies: Map<Prefix, ReplySource>,
    pub(crate) front_replies: Map<u32, FrontReply>,
    pub(crate) own_addresses: Map<Prefix, u32>,
    pub(crate) failed: Map<FailedKey, u32>,
    pub(crate) room: Map<u32, u64>,
    pub(crate) picks: Map<u32, Picks>,
    pub(crate) source_pools: Map<u32, SourcePool>,
    pub(crate) source_index: Map<SourceKey, FlowKey>,
    pub(crate) syns: Map<FlowKey, SynCopy>,
    pub(crate) rows: Map<u32, Row>,
    flows4: Flows<Map<Key4, FlowEntry>>,
    flows6: Flows<Map<FlowKey, FlowEntry>>,
    pub(crate) half_open: Flows<HalfOpen>,
    pub(crate) cache: Flows<Map<FlowKey, FlowEntry>>,
    pub(crate) filter: TupleFilter,
    pub(crate) fragments: Map<FlowKey, FragmentPorts>,
    pub(crate) counters: Map<u32, CpuCounters>,
    pub(crate) syn_meter: Map<u32, SynMeter<u64>>,
    pub(crate) cpu_syns: Map<u32, CpuSyns>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) wake_ups: WakeUps,
    pub(crate) stats: Mutex<TrafficStats>,
    /// The program that changes flows for the daemon.
    pub(crate) apply: Arc<Apply>,
    /// The microflow cache has `1 << microflow_bits` lines, as in [`Header::microflow_bits`].
    pub(crate) microflow_bits: u8,
}

fn missing(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("the object has no map {name}"))
}

impl Maps {
    /// Opens the maps. `seed` is the seed of the flow hash.
    pub(crate) fn open(ebpf: &Ebpf, seed: FlowSeed) -> io::Result<Self> {
        let map = |name: &'static str| -> io::Result<&MapData> {
            data(ebpf.map(name).ok_or_else(|| missing(name))?)
        };
        let apply = Arc::new(Apply::open(ebpf)?);
        let half_open = HalfOpen::open(map("HALF_OPEN")?, seed, Arc::clone(&apply))?;
        let writes = Arc::new(Writes::new(Map::new(map("WRITTEN")?)?)?);
        let stats = map("TALLIES")?;
        let room = stats.info().map_err(io::Error::other)?.max_entries();
        let stats =
            TrafficStats::new(Map::new(stats)?, room, Map::new(map("STARTS")?)?, Map::new(map("PAIRS")?)?)?;
        let microflow_bits =
            map("INDEX")?.info().map_err(io::Error::other)?.max_entries().max(1).ilog2() as u8;
        Ok(Self {
            active: Map::new(map("ACTIVE")?)?,
            lease: Map::new(map("LEASE")?)?,
            lease_grace: Map::new(map("STANDS_IN")?)?,
            replicate_after: Map::new(map("REPLICATE_AFTER")?)?,
            headers: Map::new(map("HEADERS")?)?,
            extensions: Map::new(map("EXTENSIONS")?)?,
            members: Map::new(map("MEMBERS")?)?,
            member_slots: Map::new(map("MEMBER_SLOTS")?)?,
            backends: Map::new(map("BACKENDS")?)?,
            ecmp_groups: Map::new(map("ECMP_GROUPS")?)?,
            backend_names: Map::new(map("BACKEND_NAMES")?)?,
            named: Map::new(map("NAMED")?)?,
            services: Map::new(map("SERVICES")?)?,
            front_services: Map::new(map("FRONT_SERVICES")?)?,
            port_ranges: Map::new(map("PORT_RANGES")?)?,
            sources: Map::new(map("SOURCES")?)?,
            nat_replies: Map::new(map("NAT_REPLIES")?)?,
            front_replies: Map::new(map("FRONT_REPLIES")?)?,
            own_addresses: Map::new(map("OWN_ADDRESSES")?)?,
            failed: Map::new(map("FAILED")?)?,
            room: Map::new(map("ROOM")?)?,
            picks: Map::new(map("PICKS")?)?,
            source_pools: Map::new(map("SOURCE_POOLS")?)?,
            source_index: Map::new(map("SOURCE_INDEX")?)?,
            syns: Map::new(map("SYNS")?)?,
            rows: Map::new(map("ROW_TABLE")?)?,
            flows4: Flows::new(Map::new(map("FLOWS4")?)?, &writes, written::FLOWS4),
            flows6: Flows::new(Map::new(map("FLOWS6")?)?, &writes, written::FLOWS6),
            half_open: Flows::new(half_open, &writes, written::HALF_OPEN),
            cache: Flows::new(Map::new(map("CACHE")?)?, &writes, written::CACHE),
            filter: TupleFilter::open(map("FILTER")?)?,
            fragments: Map::new(map("FRAGMENTS")?)?,
            counters: Map::new(map("COUNTERS")?)?,
            syn_meter: Map::new(map("SYN_METER")?)?,
            cpu_syns: Map::new(map("CPU_SYNS")?)?,
            writes,
            wake_ups: WakeUps::open(ebpf)?,
            stats: Mutex::new(stats),
            apply,
            microflow_bits,
        })
    }

    /// Returns all flow tables, in the order of the expiry scan.
    pub(crate) fn tables(&self) -> [(Kind, &dyn AnyFlows); 4] {
        [
            (Kind::Established, &self.flows4),
            (Kind::Established, &self.flows6),
            (Kind::HalfOpen, &self.half_open),
            (Kind::Cached, &self.cache),
        ]
    }

    /// Returns the flow table of this kind for the flow's address family.
    fn table(&self, kind: Kind, key: &FlowKey) -> &dyn AnyFlows {
        match (kind, key.family) {
            (Kind::Established, 4) => &self.flows4,
            (Kind::Established, _) => &self.flows6,
            (Kind::HalfOpen, _) => &self.half_open,
            (Kind::Cached, _) => &self.cache,
        }
    }

    /// Returns the entry of a flow that is not merely cached, and the kind of table that has it.
    pub(crate) fn entry(&self, key: &FlowKey) -> Option<(FlowEntry, Kind)> {
        // The program may move the entry to the main table between the first two lookups.
        [Kind::Established, Kind::HalfOpen, Kind::Established]
            .into_iter()
            .find_map(|kind| Some((self.table(kind, key).get(key).ok().flatten()?, kind)))
    }

    /// Returns true if the main flow table has the flow. The half-open table is not consulted.
    pub(crate) fn is_established(&self, key: &FlowKey) -> bool {
        self.table(Kind::Established, key).get(key).is_ok_and(|entry| entry.is_some())
    }

    /// Writes an entry to the flow table for its state, and returns false if that is full. `known` is the table that
    /// has the flow now.
    pub(crate) fn put(&self, key: &FlowKey, entry: &FlowEntry, known: Option<Kind>) -> bool {
        let kind = if entry.belongs_in_half_open_table() { Kind::HalfOpen } else { Kind::Established };
        if self.filter.with_key(key, || self.table(kind, key).put(key, entry)).is_err() {
            return false;
        }
        if known != Some(kind) {
            self.add_to_len(kind, key, 1);
            if let Some(known) = known {
                self.delete(known, key);
            }
        }
        true
    }

    fn add_to_len(&self, kind: Kind, key: &FlowKey, by: i64) {
        match (kind, key.family) {
            (Kind::Established, 4) => self.flows4.add_to_len(by),
            (Kind::Established, _) => self.flows6.add_to_len(by),
            (Kind::HalfOpen | Kind::Cached, _) => {}
        }
    }

    /// Returns the number of IPv4 and of IPv6 flows that are not half-open, without a walk.
    pub(crate) fn flow_counts(&self) -> [usize; 2] {
        [self.flows4.len(written::GROWTH4), self.flows6.len(written::GROWTH6)]
    }

    /// Returns the number of writes to the flow tables, without the flow cache.
    pub(crate) fn flow_writes(&self) -> u64 {
        [self.flows4.writes(), self.flows6.writes(), self.half_open.writes()].into_iter().flatten().sum()
    }

    /// Sets the [`Self::flow_counts`] by a walk. Adopted tables need that, once this load's program is attached.
    pub(crate) fn count_adopted_flows(&self) {
        let count = |table: &dyn AnyFlows| {
            let mut count = 0_i64;
            let _ = table.each(&mut |_, _| count += 1);
            count
        };
        self.flows4.set_len(written::GROWTH4, count(&self.flows4));
        self.flows6.set_len(written::GROWTH6, count(&self.flows6));
    }

    /// Deletes an entry, and returns true if it existed.
    pub(crate) fn delete(&self, kind: Kind, key: &FlowKey) -> bool {
        let existed = self.table(kind, key).delete(key).unwrap_or(false);
        self.add_to_len(kind, key, -i64::from(existed));
        existed
    }

    /// Removes flows from the microflow cache.
    pub(crate) fn invalidate_microflows(&self, keys: &[FlowKey]) {
        let changes: Vec<FlowChange> =
            keys.iter().map(|key| FlowChange::new(change::INVALIDATE_MICROFLOW, key)).collect();
        self.apply.make(&changes);
    }
}

/// The kind of flow that a flow table holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Flows that are neither half-open nor young.
    Established,
    /// Half-open and young flows.
    HalfOpen,
    /// Flows of other members.
    Cached,
}

/// Takes a ring buffer out of the object.
pub(crate) fn ring(ebpf: &mut Ebpf, name: &str) -> io::Result<RingBuf<MapData>> {
    let map = ebpf.take_map(name).ok_or_else(|| missing(name))?;
    RingBuf::try_from(map).map_err(io::Error::other)
}

/// Reads the program's clock, `CLOCK_MONOTONIC_COARSE`, in milliseconds. It continues across restarts of the daemon.
pub(crate) fn now_ms() -> u64 {
    let now = clock_gettime(ClockId::MonotonicCoarse);
    now.tv_sec.unsigned_abs() * 1_000 + now.tv_nsec.unsigned_abs() / 1_000_000
}
