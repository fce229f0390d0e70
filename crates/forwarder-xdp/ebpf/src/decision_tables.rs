//! The [`Tables`] implementation over the BPF maps, through which the packet decision reads them.

use core::arch::asm;
use core::cell::Cell;
use core::cmp::Ordering;

use aya_ebpf::helpers::generated::{bpf_jiffies64, bpf_ktime_get_coarse_ns};
use phalanx_flow::decide::{Admission, Began, Choice, Local, Service, ServiceMatch, Tables};
use phalanx_flow::entry::low;
use phalanx_flow::hash::RowFunction;
use phalanx_flow::member::Liveness;
use phalanx_flow::{
    Affinity, BackendIndex, FlowEntry, FlowKey, FlowSeed, MemberId, MemberSlot, Row, TIMESTAMP_MS_BITS,
    flow_hash,
};

use crate::abi::{
    BackendName, CACHE_FILL, CHECKS_REPLIES, CRC8_ROWS, CpuCounters, FailedKey, HAS_PICKS, HAS_SOURCE,
    Header, MAX_BACKENDS, MAX_MEMBERS, MemberKey, NEW_SUSPECT, NO_BACKEND, NO_BLOCK, NamedKey,
    PICKS_PER_LIST, REPLICATES_SYN, ROWS, SETTLED, SITE_MASK_SHIFT, SITE_SHIFT, ServiceValue, backend_key,
    picks_key, read_slot,
};
use crate::entry_lookup;
use crate::flow_keys::{Aligned, in_map, of_words, opaque};
use crate::flow_tables;
use crate::half_open_table;
use crate::lookup_results::{FoundIn, Lookups};
use crate::maps::{
    BACKEND_NAMES, CACHE, FAILED, FRAGMENTS, LEASE, MEMBER_SLOTS, MEMBERS, NAMED, PICKS, REPLICATE_AFTER,
    ROW_TABLE, SLOT_BLOCKS, STANDS_IN,
};
use crate::services::{self, is_service_address};
use crate::tuple_filter;

/// The maps as one packet sees them. `FAST` is for the fast paths, whose flow table leaves out half-open flows.
pub(crate) struct View<'a, const FAST: bool> {
    pub(crate) header: &'static Header,
    pub(crate) plan: u32,
    pub(crate) now_ms: u64,
    /// With `FAST`, the packet's key. Otherwise keys are read from the map that holds them.
    words: [u64; 5],
    /// With `FAST`, the entry that was found, so that it can be updated in place.
    found: Cell<Option<*mut FlowEntry>>,
    /// With `FAST`, the tuple filter has ruled out an entry in the main flow tables and the flow cache.
    is_ruled_out: bool,
    lookups: &'a Lookups,
}

/// Returns the program's clock, `CLOCK_MONOTONIC_COARSE`, in milliseconds. Each CPU reads it once per tick, because
/// reading and dividing it costs more than checking the jiffies. The result may therefore be two ticks old.
#[inline(always)]
pub(crate) fn coarse_ms(counters: &mut CpuCounters) -> u64 {
    // SAFETY: the helper takes no arguments.
    let tick = unsafe { bpf_jiffies64() };
    if counters.tick != tick {
        counters.tick = tick;
        // SAFETY: the helper takes no arguments.
        counters.tick_ms = unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000;
    }
    counters.tick_ms
}

impl<'a, const FAST: bool> View<'a, FAST> {
    #[inline(always)]
    pub(crate) fn new(
        header: &'static Header,
        plan: u32,
        now_ms: u64,
        words: [u64; 5],
        lookups: &'a Lookups,
    ) -> Self {
        Self { header, plan, now_ms, words, found: Cell::new(None), is_ruled_out: false, lookups }
    }

    /// Consults the tuple filter, for a fast path that expects no entry.
    #[inline(always)]
    pub(crate) fn filtered(self) -> Self {
        Self { is_ruled_out: tuple_filter::rules_out(self.words), ..self }
    }

    #[inline(always)]
    fn is_ruled_out(&self, key: &FlowKey) -> bool {
        if FAST { self.is_ruled_out } else { tuple_filter::rules_out(in_map(key)) }
    }

    /// Rebuilds the packet's key. With the original key, LLVM would split it into bytes early, for a use that is rare.
    #[inline(always)]
    pub(crate) fn key(&self, family: u8) -> FlowKey {
        let [a, b, c, d, e] = self.words;
        of_words([a, opaque(b), c, opaque(d), opaque(e)], family)
    }

    /// Changes the entry of the flow that was found, in place.
    #[inline(always)]
    pub(crate) fn change(&self, change: impl FnOnce(&mut FlowEntry)) {
        if let Some(entry) = self.found.get() {
            // SAFETY: the pointer comes from a map lookup, which the verifier checks. Other CPUs write only individual fields.
            change(unsafe { &mut *entry });
        }
    }

    /// Updates the timestamps of the flow that was found. They are written only if the clock has advanced, because
    /// other CPUs may share the cache line.
    #[inline(always)]
    pub(crate) fn touch(&self, reported: bool) {
        self.change(|entry| {
            if entry.last_passed_ms != low(self.now_ms) {
                entry.last_seen_ms = self.now_ms;
                entry.last_passed_ms = low(self.now_ms);
            }
            if reported {
                entry.last_reported_ms = low(self.now_ms);
            }
        });
    }

    #[inline(always)]
    fn found_service(&self, value: &ServiceValue) -> ServiceMatch {
        self.lookups.block.set(value.block);
        self.lookups.earlier.set(value.earlier);
        self.lookups.refuses.set(value.refuses);
        ServiceMatch::Service(Service {
            index: value.index,
            idle_ms: value.idle_ms,
            linger_ms: value.linger_ms,
            replicate_syn: value.syn_flags & REPLICATES_SYN != 0,
            has_picks: value.syn_flags & HAS_PICKS != 0,
            has_source: value.syn_flags & HAS_SOURCE != 0,
            evicts: value.resets != 0,
            is_stateless: value.is_stateless != 0,
            affinity: Affinity(value.affinity),
        })
    }

    /// Remembers in which flow table an entry was found, and returns the entry.
    #[inline(always)]
    fn read(&self, found_in: FoundIn, entry: FlowEntry) -> Option<FlowEntry> {
        if !FAST {
            self.lookups.found_in.set(found_in);
            self.lookups.passed_ms.set(entry.last_passed_ms);
        }
        Some(entry)
    }

    /// Returns a backend's short name and rank. An unknown backend ranks after all others.
    #[inline(always)]
    fn name(&self, backend: BackendIndex) -> BackendName {
        let unknown = BackendName { name: 0, rank: u32::MAX };
        if backend.0 >= MAX_BACKENDS {
            return unknown;
        }
        match BACKEND_NAMES.get(backend_key(self.plan, backend.0)) {
            Some(name) => *name,
            None => unknown,
        }
    }

    #[inline(always)]
    fn read_row(&self, block: u32, row: u32) -> Row {
        match ROW_TABLE.get(block.wrapping_mul(ROWS).wrapping_add(row & (ROWS - 1))) {
            Some(row) => *row,
            None => Row::EMPTY,
        }
    }
}

/// Returns the ports that the first fragment of a packet has left.
#[inline(always)]
pub(crate) fn fragment_ports(key: &FlowKey, now_ms: u64) -> Option<[[u8; 2]; 2]> {
    // SAFETY: the entry may be replaced concurrently, but a torn read only gives one fragment a wrong port.
    let found = unsafe { FRAGMENTS.get(key) }?;
    if now_ms < found.until_ms { Some(found.ports) } else { None }
}

impl<const FAST: bool> Tables for View<'_, FAST> {
    #[inline(always)]
    fn local(&self) -> Local {
        let until_ms = LEASE.get(0).copied().unwrap_or(0);
        Local {
            slot: MemberSlot(self.header.local_slot),
            leased: self.now_ms < until_ms,
            site: match self.header.row_mask {
                CRC8_ROWS => 0,
                word => (word >> SITE_SHIFT) as u8,
            },
            seed: FlowSeed(self.header.seed),
            now_ms: self.now_ms,
            uses_cache_fill: self.header.flags & CACHE_FILL != 0,
        }
    }

    #[inline(always)]
    fn has_new_suspect(&self) -> bool {
        self.header.flags & NEW_SUSPECT != 0
    }

    #[inline(always)]
    fn is_settled(&self) -> bool {
        self.header.flags & SETTLED != 0
    }

    #[inline(always)]
    fn checks_replies(&self) -> bool {
        self.header.flags & CHECKS_REPLIES != 0
    }

    #[inline(always)]
    fn cookie(&self) -> u64 {
        self.header.cookies[0]
    }

    #[inline(always)]
    fn replicate_after_ms(&self) -> u32 {
        REPLICATE_AFTER.get(0).copied().unwrap_or(0)
    }

    #[inline(always)]
    fn in_lease_grace(&self) -> bool {
        self.now_ms < STANDS_IN.get(0).copied().unwrap_or(0)
    }

    #[inline(always)]
    fn service(&self, key: &FlowKey) -> ServiceMatch {
        let words = if FAST { self.words } else { in_map(key) };
        // This spares a reply two lookups in the hash map.
        if !FAST && services::pool_size_in_front(self.header, self.plan, [words[2], words[3]]).is_some() {
            return ServiceMatch::AddressOnly;
        }
        if let Some(value) = services::find(self.header, self.plan, words) {
            let is_allowed = services::allows(self.header, value, self.plan, words);
            return if is_allowed { self.found_service(value) } else { ServiceMatch::Refused };
        }
        if !FAST && is_service_address(&key.destination, self.plan) {
            ServiceMatch::AddressOnly
        } else {
            ServiceMatch::Foreign
        }
    }

    #[inline(always)]
    fn row_of(&self, key: &FlowKey, hash: u64, site: u8) -> u32 {
        match self.header.row_mask {
            // Rebuild the key here. Otherwise LLVM would split every packet's key into the bytes that only the CRC
            // needs.
            CRC8_ROWS if FAST => RowFunction::Crc8.row_of(&self.key(key.family), hash, site),
            CRC8_ROWS => RowFunction::Crc8.row_of(key, hash, site),
            word => {
                let (mask, sites) = (word & 0xffff, word >> SITE_MASK_SHIFT & 0xff);
                RowFunction::Rendezvous { mask, sites }.row_of(key, hash, site)
            }
        }
    }

    #[inline(always)]
    fn hashed_row_of(&self, key: &FlowKey, seed: FlowSeed, site: u8) -> u32 {
        let key = if FAST { &self.key(key.family) } else { key };
        self.row_of(key, flow_hash(seed, key), site)
    }

    #[inline(always)]
    fn row(&self, row: u32) -> Row {
        self.read_row(self.header.rows, row)
    }

    #[inline(always)]
    fn previous_row(&self, row: u32) -> Option<Row> {
        match self.header.previous {
            NO_BLOCK => None,
            block => Some(self.read_row(block, row)),
        }
    }

    #[inline(always)]
    fn liveness(&self, slot: MemberSlot) -> Liveness {
        let slot = u32::from(slot.0);
        if slot >= MAX_MEMBERS {
            return Liveness::Down;
        }
        match MEMBERS.get(self.plan.wrapping_mul(MAX_MEMBERS).wrapping_add(slot)) {
            Some(member) if member.liveness == Liveness::Alive as u8 => Liveness::Alive,
            Some(member) if member.liveness == Liveness::Suspect as u8 => Liveness::Suspect,
            _ => Liveness::Down,
        }
    }

    #[inline(always)]
    fn slot_of(&self, id: MemberId) -> MemberSlot {
        // SAFETY: the active plan's entries are never changed.
        match unsafe { MEMBER_SLOTS.get(&MemberKey { id: id.0, plan: self.plan }) } {
            Some(slot) => MemberSlot(*slot as u16),
            None => MemberSlot::NONE,
        }
    }

    #[inline(always)]
    fn flow(&self, key: &FlowKey) -> Option<FlowEntry> {
        if !FAST {
            let (entry, found_in) = entry_lookup::find(
                self.header,
                key,
                #[inline(always)]
                || self.is_ruled_out(key),
            )?;
            return self.read(found_in, entry);
        }
        if self.is_ruled_out(key) {
            return None;
        }
        let found = flow_tables::find(key.family, self.words)?;
        self.found.set(Some(found));
        // SAFETY: the kernel keeps the element's memory valid. Other CPUs may write individual fields concurrently.
        self.read(FoundIn::Flows, unsafe { *found })
    }

    #[inline(always)]
    fn prefetch_half_open(&self, hash: u64) {
        half_open_table::prefetch(self.header, hash);
    }

    #[inline(always)]
    fn cached(&self, key: &FlowKey) -> Option<FlowEntry> {
        if self.header.caching == 0 || self.is_ruled_out(key) {
            return None;
        }
        let words = Aligned(self.words);
        // SAFETY: the words have the size and alignment of a `FlowKey`, which is valid for any bit pattern.
        let key = if FAST { unsafe { &*(&raw const words).cast::<FlowKey>() } } else { key };
        // SAFETY: the pointer comes from a map lookup. Other CPUs may write individual fields concurrently.
        let entry = unsafe { *CACHE.get_ptr_mut(key)? };
        // An entry in a flow table takes precedence, so keep its lookup results.
        if !FAST && self.lookups.found_in.get() != FoundIn::Nowhere {
            return Some(entry);
        }
        self.read(FoundIn::Cache, entry)
    }

    #[inline(always)]
    fn admission(&self, service: u32, backend: BackendIndex) -> Admission {
        let key = FailedKey { service, backend: backend.0, plan: self.plan | FailedKey::CLOSED };
        // SAFETY: the pointer comes from a map lookup.
        match FAILED.get_ptr(&key).map(|value| unsafe { *value }) {
            None => Admission::Open,
            Some(value) if value == Admission::Failed as u32 => Admission::Failed,
            Some(_) => Admission::Draining,
        }
    }

    #[inline(always)]
    fn is_evicted(&self, service: u32, backend: BackendIndex) -> bool {
        FAILED.get_ptr(&FailedKey { service, backend: backend.0, plan: self.plan }).is_some()
    }

    #[inline(always)]
    fn hashed_choice(&self, _service: u32, slot: u16, began: Began) -> Choice {
        // The decision always asks about the service that it looked up last, whose blocks are in `lookups`.
        let block =
            if matches!(began, Began::Now) { self.lookups.block.get() } else { self.lookups.earlier.get() };
        match read_slot(
            block,
            slot,
            #[inline(always)]
            |index| SLOT_BLOCKS.get(index).copied(),
        ) {
            Some(value) if value & NO_BACKEND != NO_BACKEND => {
                Choice { backend: BackendIndex((value & NO_BACKEND).into()), remapped: value > NO_BACKEND }
            }
            _ => Choice { backend: BackendIndex::NONE, remapped: false },
        }
    }

    #[inline(always)]
    fn take_pick(&self, service: u32) -> BackendIndex {
        let Some(list) = PICKS.get_ptr_mut(&picks_key(self.plan, service)) else { return BackendIndex::NONE };
        let mut position = 1_u64;
        // SAFETY: the pointer comes from a map lookup, and only `taken` changes while the list is in the map.
        unsafe {
            asm!("{0} = atomic_fetch_add((u64 *)({1} + 0), {0})", inout(reg) position, in(reg) &raw mut (*list).taken, options(nostack));
            if position >= (*list).count {
                return BackendIndex::NONE;
            }
            BackendIndex((*list).backends[position as usize % PICKS_PER_LIST].into())
        }
    }

    #[inline(always)]
    fn fragment_ports(&self, key: &FlowKey) -> Option<[[u8; 2]; 2]> {
        fragment_ports(key, self.now_ms)
    }

    #[inline(always)]
    fn is_in_handover(&self) -> bool {
        self.header.previous != NO_BLOCK
    }

    #[inline(always)]
    fn timestamp(&self) -> u64 {
        self.header.wall_ms.wrapping_add(self.now_ms) << TIMESTAMP_MS_BITS
    }

    #[inline(always)]
    fn name_of(&self, backend: BackendIndex) -> u32 {
        self.name(backend).name
    }

    #[inline(always)]
    fn backend_by_name(&self, name: u32) -> BackendIndex {
        // SAFETY: the active plan's entries are never changed.
        match unsafe { NAMED.get(&NamedKey { name, plan: self.plan }) } {
            Some(index) => BackendIndex(*index),
            None => BackendIndex::NONE,
        }
    }

    #[inline(always)]
    fn compare(&self, one: BackendIndex, other: BackendIndex) -> Ordering {
        self.name(one).rank.cmp(&self.name(other).rank)
    }
}
