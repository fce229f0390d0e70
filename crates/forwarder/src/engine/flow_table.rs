//! The user-space flow table, sharded by flow hash. Flows are bounded in number, and only the daemon evicts
//! them. Half-open and young flows have a table of their own.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use lru::LruCache;
use phalanx_flow::{FlowEntry, FlowKey, FlowState};

use super::entry::awaits_room;
use super::huge_pages::Pages;
use crate::eviction_threshold;

/// Frames per prefetch group: enough loads to keep memory busy, and few enough entries to stay in the CPU caches until they are
/// used.
pub const GROUP: usize = 16;

/// The number of shards: a power of two, and far more than there are forwarding threads, to keep lock contention low.
const SHARDS: usize = 64;

/// Preallocating for fewer flows than this takes only milliseconds, so the caller's thread does it.
const BACKGROUND_THRESHOLD: usize = 1 << 16;

/// A shard compacts its queue of half-open flows when that is longer than twice their number, by this many keys.
const MAX_STALE_KEYS: usize = 64;

/// The capacities of the flow table and the flow cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableLimits {
    /// The most flows, excluding half-open ones.
    pub flows: usize,
    /// The most half-open flows. The oldest are evicted.
    pub half_open: usize,
    /// The most flow cache entries. The least recently used are evicted.
    pub cached: usize,
}

impl Default for TableLimits {
    fn default() -> Self {
        Self { flows: 1 << 20, half_open: 1 << 16, cached: 1 << 18 }
    }
}

/// The size of a CPU cache line, which one prefetch loads.
const CACHE_LINE: usize = 64;

type Slot = (FlowKey, u64, FlowEntry);

/// One shard of the flow table.
#[derive(Debug)]
pub(crate) struct Shard {
    flows: HashTable<Slot, Pages>,
    half_open: HashTable<Slot, Pages>,
    /// Half-open flows in order of creation. Keys that are no longer half-open are skipped.
    half_open_order: VecDeque<(FlowKey, u64)>,
    /// The number of young flows in `half_open`.
    young: usize,
    pub(crate) cache: LruCache<FlowKey, FlowEntry>,
    max_flows: usize,
    /// This shard's part of the table's [`eviction_threshold`].
    eviction_threshold: usize,
    max_half_open: usize,
    /// The time at which the next scan for expired entries is due.
    pub(crate) next_scan_ms: u64,
    /// The dormant flows that the last scan found.
    pub(crate) dormant: usize,
    /// The number of flows to preallocate for before the next upsert.
    pending_reserve: usize,
    /// The last known address of the tags and number of buckets. Used only for prefetching.
    known_tags: (usize, usize),
}

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Put {
    Done,
    /// The entry was written, and an older half-open flow was evicted.
    Evicted,
    /// The flow table is full.
    Full,
}

impl Shard {
    fn new(limits: TableLimits, pages: &Pages) -> Self {
        let share = |total: usize| total.div_ceil(SHARDS).max(1);
        let cached = NonZeroUsize::new(share(limits.cached)).unwrap_or(NonZeroUsize::MIN);
        Self {
            flows: HashTable::new_in(pages.clone()),
            half_open: HashTable::new_in(pages.clone()),
            half_open_order: VecDeque::new(),
            young: 0,
            cache: LruCache::new(cached),
            // Shards fill unevenly. An extra eighth lets the whole flow table get close to its limit.
            max_flows: share(limits.flows) + share(limits.flows) / 8,
            eviction_threshold: share(eviction_threshold(limits.flows + limits.flows / 8)),
            max_half_open: share(limits.half_open),
            next_scan_ms: 0,
            dormant: 0,
            pending_reserve: 0,
            known_tags: (0, 0),
        }
    }

    /// Performs the pending preallocation, if any.
    fn preallocate(&mut self) {
        let room =
            std::mem::take(&mut self.pending_reserve).min(self.max_flows.saturating_sub(self.flows.len()));
        self.flows.reserve(room, |slot| slot.1);
    }

    #[inline]
    pub(crate) fn get(&self, hash: u64, key: &FlowKey) -> Option<&FlowEntry> {
        let same = |slot: &Slot| slot.0 == *key;
        self.flows.find(hash, same).or_else(|| self.half_open.find(hash, same)).map(|slot| &slot.2)
    }

    pub(crate) fn get_mut(&mut self, hash: u64, key: &FlowKey) -> Option<&mut FlowEntry> {
        let same = |slot: &Slot| slot.0 == *key;
        if let Some(slot) = self.flows.find_mut(hash, same) {
            return Some(&mut slot.2);
        }
        self.half_open.find_mut(hash, same).map(|slot| &mut slot.2)
    }

    /// Collects the hash table slots that may hold this flow. It reads only their tags.
    #[inline]
    fn locate(&self, hash: u64, found: &mut CandidateSlots) {
        let none = self.flows.find(hash, |slot| {
            found.push(slot);
            false
        });
        debug_assert!(none.is_none(), "the predicate never matches");
    }

    /// The address of the table's tags (hashbrown's control bytes), and the bucket mask.
    #[cold]
    fn tags(&self) -> Option<(usize, usize)> {
        Some((self.tags_beside(self.flows.iter().next()?)?, self.flows.num_buckets() - 1))
    }

    /// Derives the address of the tags from one slot. hashbrown stores the slots in reverse order directly before the
    /// tags. If it changes that layout, prefetches become useless but do no harm.
    fn tags_beside(&self, slot: &Slot) -> Option<usize> {
        let index = self.flows.find_bucket_index(slot.1, |other| std::ptr::eq(slot, other))?;
        Some(std::ptr::from_ref(slot).addr() + (index + 1) * size_of::<Slot>())
    }

    /// Prefetches the memory that writing these flows will touch: the tags, and the most likely slots for new entries.
    /// Each write would otherwise take two cache misses in a row.
    pub(crate) fn prefetch_for_writes(&mut self, hashes: impl Iterator<Item = u64>) {
        self.preallocate();
        let buckets = self.flows.num_buckets();
        if buckets != self.known_tags.1 {
            let Some((tags, _)) = self.tags() else { return };
            self.known_tags = (tags, buckets);
        }
        let (tags, buckets) = self.known_tags;
        for hash in hashes {
            let index = hash as usize & (buckets - 1);
            prefetch(tags.wrapping_add(index));
            // Prefetch this slot and the next one, which precedes it in memory.
            let end = tags.wrapping_sub(index * size_of::<Slot>());
            for line in 0..=2 * size_of::<Slot>() / CACHE_LINE {
                prefetch(end.wrapping_sub(1 + line * CACHE_LINE));
            }
        }
    }

    /// Writes an entry to the table for its state, and removes it from the other one.
    pub(crate) fn put(&mut self, hash: u64, key: FlowKey, entry: FlowEntry) -> Put {
        let same = |slot: &Slot| slot.0 == key;
        if let Ok(found) = self.flows.find_entry(hash, same) {
            if !entry.belongs_in_half_open_table() {
                found.into_mut().2 = entry;
                return Put::Done;
            }
            found.remove();
        }
        if !entry.belongs_in_half_open_table() && self.flows.len() < self.max_flows {
            self.remove_half_open(hash, &key);
        }
        self.insert(hash, key, entry)
    }

    /// Writes the entry of a new flow, or of a half-open flow that stays half-open.
    pub(crate) fn insert(&mut self, hash: u64, key: FlowKey, entry: FlowEntry) -> Put {
        if entry.belongs_in_half_open_table() {
            return self.put_half_open(hash, key, entry);
        }
        if self.flows.len() >= self.max_flows {
            // A half-open entry stays as it is. A flow without an entry keeps using the hashed backend.
            return Put::Full;
        }
        self.flows.insert_unique(hash, (key, hash, entry), |slot| slot.1);
        Put::Done
    }

    /// Whether this shard has room for the flow `key`, besides the other flows that [await room](awaits_room).
    pub(crate) fn has_room(&self, key: &FlowKey, now_ms: u64) -> bool {
        let free = self.max_flows.saturating_sub(self.flows.len());
        let pending = self.half_open().filter(|(other, entry)| *other != key && awaits_room(entry, now_ms));
        self.half_open.len() < free || pending.take(free).count() < free
    }

    /// Overwrites the entry that was read under the same lock.
    #[inline]
    pub(crate) fn update(&mut self, hash: u64, key: FlowKey, entry: FlowEntry) -> Put {
        let same = |slot: &Slot| slot.0 == key;
        if !entry.belongs_in_half_open_table()
            && let Some(slot) = self.flows.find_mut(hash, same)
        {
            slot.2 = entry;
            return Put::Done;
        }
        self.put(hash, key, entry)
    }

    fn put_half_open(&mut self, hash: u64, key: FlowKey, entry: FlowEntry) -> Put {
        self.young += usize::from(entry.is_young());
        match self.half_open.entry(hash, |slot| slot.0 == key, |slot| slot.1) {
            Entry::Occupied(mut found) => {
                self.young -= usize::from(found.get().2.is_young());
                found.get_mut().2 = entry;
                return Put::Done;
            }
            Entry::Vacant(free) => {
                free.insert((key, hash, entry));
            }
        }
        if self.half_open_order.len() > 2 * self.half_open.len() + MAX_STALE_KEYS {
            // The queue may still have this key from earlier connections.
            let is_live = |(other, hash): &(FlowKey, u64)| {
                *other != key && self.half_open.find(*hash, |slot| slot.0 == *other).is_some()
            };
            self.half_open_order.retain(is_live);
        }
        self.half_open_order.push_back((key, hash));
        let mut evicted = false;
        while self.half_open.len() > self.max_half_open {
            let Some((oldest, hash)) = self.half_open_order.pop_front() else { break };
            let found = self.half_open.find(hash, |slot| slot.0 == oldest);
            // An open young flow has no other record. The new flow is behind it in the queue, so the loop ends.
            if found.is_some_and(|slot| slot.2.flow_state() == FlowState::Established) && oldest != key {
                self.half_open_order.push_back((oldest, hash));
            } else if let Some(removed) = self.remove_half_open(hash, &oldest) {
                evicted |= !removed.has_ended_young();
            }
        }
        if evicted { Put::Evicted } else { Put::Done }
    }

    pub(crate) fn remove(&mut self, hash: u64, key: &FlowKey) -> Option<FlowEntry> {
        match self.flows.find_entry(hash, |slot| slot.0 == *key) {
            Ok(found) => Some(found.remove().0.2),
            Err(_) => self.remove_half_open(hash, key),
        }
    }

    fn remove_half_open(&mut self, hash: u64, key: &FlowKey) -> Option<FlowEntry> {
        let entry = self.half_open.find_entry(hash, |slot| slot.0 == *key).ok()?.remove().0.2;
        self.young -= usize::from(entry.is_young());
        Some(entry)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&FlowKey, u64, &FlowEntry)> {
        self.flows.iter().chain(self.half_open.iter()).map(|(key, hash, entry)| (key, *hash, entry))
    }

    pub(crate) fn half_open(&self) -> impl Iterator<Item = (&FlowKey, &FlowEntry)> {
        self.half_open.iter().map(|(key, _, entry)| (key, entry))
    }

    /// The numbers of flows, which include young ones, of half-open flows, and of flow cache entries.
    pub(crate) fn len(&self) -> (usize, usize, usize) {
        (self.flows.len() + self.young, self.half_open.len() - self.young, self.cache.len())
    }
}

/// A flow's position in a list, and its hash.
type Position = (usize, u64);

/// The positions of a list of flows, grouped by shard and in list order within each group.
#[derive(Debug)]
pub(crate) struct ByShard {
    positions: Vec<Position>,
    /// The end of each shard's group.
    ends: [usize; SHARDS],
    next: usize,
}

impl ByShard {
    /// Groups flows by shard with a counting sort.
    pub(crate) fn new(hashes: impl ExactSizeIterator<Item = u64>) -> Self {
        let hashes: Vec<u64> = hashes.collect();
        let mut counts = [0; SHARDS];
        for hash in &hashes {
            counts[shard_of(*hash)] += 1;
        }
        let mut ends = [0; SHARDS];
        let mut total = 0;
        for (end, count) in ends.iter_mut().zip(counts) {
            // This is the group's start for now. The next loop advances it to the end.
            *end = total;
            total += count;
        }
        let mut positions = vec![(0, 0); hashes.len()];
        for (position, hash) in hashes.into_iter().enumerate() {
            let end = &mut ends[shard_of(hash)];
            positions[*end] = (position, hash);
            *end += 1;
        }
        Self { positions, ends, next: 0 }
    }

    /// Locks the next shard that has flows, and returns it with their positions.
    pub(crate) fn next_shard<'t>(
        &mut self,
        table: &'t FlowTable,
    ) -> Option<(MutexGuard<'t, Shard>, &[Position])> {
        let start = self.next.checked_sub(1).map_or(0, |before| self.ends[before]);
        self.next += 1 + self.ends[self.next..].iter().position(|end| *end > start)?;
        let positions = &self.positions[start..self.ends[self.next - 1]];
        Some((table.shard(positions.first()?.1), positions))
    }
}

/// The lowest and the highest 16 bits of the hash select the owner and the backend, so the shard uses others.
#[inline]
fn shard_of(hash: u64) -> usize {
    (hash >> 24) as usize % SHARDS
}

/// The hash table slots that may hold the entries of upcoming packets.
#[derive(Debug)]
pub(crate) struct CandidateSlots {
    slots: [*const Slot; 2 * GROUP],
    count: usize,
}

impl Default for CandidateSlots {
    fn default() -> Self {
        Self { slots: [std::ptr::null(); 2 * GROUP], count: 0 }
    }
}

impl CandidateSlots {
    /// Adds a hash table slot, unless the list is full. That is rare, because few flows share their tag with a nearby
    /// entry.
    #[inline]
    fn push(&mut self, slot: &Slot) {
        if let Some(position) = self.slots.get_mut(self.count) {
            *position = slot;
            self.count += 1;
        }
    }

    #[inline]
    fn prefetch(&mut self) {
        for slot in &self.slots[..self.count] {
            // A slot may extend into a third cache line.
            for at in [0, CACHE_LINE, size_of::<Slot>() - 1] {
                prefetch(slot.addr() + at);
            }
        }
        self.count = 0;
    }
}

/// Prefetches the cache line at `address`. Does nothing on architectures without a stable intrinsic.
#[inline(always)]
fn prefetch(address: usize) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a prefetch is only a hint, and cannot fault for any address.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(std::ptr::without_provenance(address)) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}

/// A shard behind its lock, with prefetch hints that can be read without the lock.
#[derive(Debug)]
struct ShardCell {
    /// The address of the tags, and the bucket mask. They may be outdated, and are used only for prefetching.
    tags: AtomicUsize,
    tag_mask: AtomicUsize,
    shard: Mutex<Shard>,
}

impl ShardCell {
    fn lock(&self) -> MutexGuard<'_, Shard> {
        self.shard.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The flow table, half-open table and cache of one member in user space.
#[derive(Debug)]
pub(crate) struct FlowTable {
    shards: Arc<[ShardCell]>,
    /// The number of running preallocation threads.
    preallocating: Arc<AtomicUsize>,
}

impl FlowTable {
    pub(crate) fn new(limits: TableLimits) -> Self {
        let pages = Pages::default();
        let cell = || ShardCell {
            tags: AtomicUsize::new(0),
            tag_mask: AtomicUsize::new(0),
            shard: Mutex::new(Shard::new(limits, &pages)),
        };
        Self { shards: (0..SHARDS).map(|_| cell()).collect(), preallocating: Arc::default() }
    }

    #[inline]
    fn cell(&self, hash: u64) -> &ShardCell {
        &self.shards[shard_of(hash)]
    }

    /// Locks the shard of a flow.
    #[inline]
    pub(crate) fn shard(&self, hash: u64) -> MutexGuard<'_, Shard> {
        self.cell(hash).lock()
    }

    /// Prefetches the tags that a lookup of this flow will read.
    #[inline]
    pub(crate) fn prefetch_tags(&self, hash: u64) {
        let cell = self.cell(hash);
        let mask = cell.tag_mask.load(Ordering::Relaxed);
        prefetch(cell.tags.load(Ordering::Relaxed).wrapping_add(hash as usize & mask));
    }

    /// Prefetches the entries of these flows. Skips shards that are locked.
    #[inline]
    pub(crate) fn prefetch_entries(&self, hashes: &[u64], found: &mut CandidateSlots) {
        for hash in hashes {
            let cell = self.cell(*hash);
            if let Ok(shard) = cell.shard.try_lock() {
                if shard.flows.num_buckets() != cell.tag_mask.load(Ordering::Relaxed) + 1
                    && let Some((tags, mask)) = shard.tags()
                {
                    cell.tags.store(tags, Ordering::Relaxed);
                    cell.tag_mask.store(mask, Ordering::Relaxed);
                }
                shard.locate(*hash, found);
            }
        }
        // Prefetch only after the last lock operation, which would make the CPU wait for outstanding loads.
        found.prefetch();
    }

    /// Preallocates memory for `flows` more flows, across all shards.
    ///
    /// The kernel has to clear about 190 MB for a million flows, which must not block the caller. A large request
    /// therefore runs on another thread, and an upsert that reaches a shard first does that shard's part.
    pub(crate) fn preallocate(&self, flows: usize) {
        let share = flows.div_ceil(SHARDS);
        for mut shard in self.shards() {
            // Flows do not spread evenly, so add a margin.
            shard.pending_reserve = share + share / 16;
        }
        let cells = Arc::clone(&self.shards);
        let make = move || cells.iter().for_each(|cell| cell.lock().preallocate());
        if flows < BACKGROUND_THRESHOLD {
            return make();
        }
        let running = Arc::clone(&self.preallocating);
        running.fetch_add(1, Ordering::Relaxed);
        let thread = std::thread::Builder::new().name("phalanx-reserve".to_owned()).spawn(move || {
            make();
            running.fetch_sub(1, Ordering::Release);
        });
        if thread.is_err() {
            // Each shard then preallocates at its next upsert.
            self.preallocating.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Whether all preallocation threads have finished.
    pub(crate) fn is_preallocated(&self) -> bool {
        self.preallocating.load(Ordering::Acquire) == 0
    }

    /// The number of flows to evict. Evictions spread over all shards, so the fullest one determines their number.
    pub(crate) fn excess(&self) -> usize {
        let over = |shard: MutexGuard<'_, Shard>| shard.flows.len().saturating_sub(shard.eviction_threshold);
        self.shards().map(over).max().unwrap_or_default() * SHARDS
    }

    /// Locks the shard with this index, if there is one.
    pub(crate) fn shard_at(&self, index: usize) -> Option<MutexGuard<'_, Shard>> {
        self.shards.get(index).map(ShardCell::lock)
    }

    pub(crate) fn shards(&self) -> impl Iterator<Item = MutexGuard<'_, Shard>> {
        self.shards.iter().map(ShardCell::lock)
    }
}

#[cfg(test)]
mod tests {
    use phalanx_flow::BackendIndex;
    use phalanx_flow::decide::Decision;

    use super::*;

    #[test]
    fn preallocation_avoids_growth_and_respects_the_limit() {
        let limits = TableLimits { flows: 64_000, ..TableLimits::default() };
        let table = FlowTable::new(limits);
        let room = || table.shards().map(|shard| shard.flows.capacity()).sum::<usize>();
        assert_eq!(room(), 0);
        table.preallocate(40_000);
        let made = room();
        assert!(made >= 40_000, "{made}");
        let entry = FlowEntry { state: FlowState::Established as u8, ..Decision::PASS.entry };
        for number in 0..40_000_u64 {
            let key = FlowKey {
                source_port: (number as u16).to_be_bytes(),
                protocol: (number >> 16) as u8,
                ..Decision::PASS.key
            };
            let hash = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            assert_eq!(table.shard(hash).put(hash, key, entry), Put::Done);
        }
        assert_eq!(room(), made);
        // A flow count reported by peers must not allocate more than the limit can use.
        table.preallocate(1 << 30);
        assert!(room() < 4 * limits.flows, "{}", room());
    }

    #[test]
    fn large_preallocation_runs_in_background_or_on_first_write() {
        let limits = TableLimits { flows: 1 << 20, ..TableLimits::default() };
        let table = FlowTable::new(limits);
        assert!(table.is_preallocated());
        table.preallocate(BACKGROUND_THRESHOLD);
        let (share, hash) = (BACKGROUND_THRESHOLD / SHARDS, 5);
        let mut shard = table.shard(hash);
        shard.prefetch_for_writes(std::iter::once(hash));
        assert!(shard.flows.capacity() >= share, "{}", shard.flows.capacity());
        drop(shard);
        while !table.is_preallocated() {
            std::thread::yield_now();
        }
        assert!(table.shards().all(|shard| shard.flows.capacity() >= share));
    }

    #[test]
    fn queue_of_half_open_flows_does_not_grow_with_the_connections_that_have_ended() {
        let entry = FlowEntry { state: FlowState::HalfOpen as u8, ..Decision::PASS.entry };
        for ports in [1, 2, 1000] {
            let mut shard = Shard::new(TableLimits::default(), &Pages::default());
            for port in (0..1000_u16).map(|number| number % ports) {
                let key = FlowKey { source_port: port.to_be_bytes(), ..Decision::PASS.key };
                shard.put(port.into(), key, entry);
                assert_eq!(shard.half_open_order.back(), Some(&(key, port.into())));
                shard.remove(port.into(), &key);
            }
            assert!(shard.half_open_order.len() < 2 * MAX_STALE_KEYS, "{ports} ports");
        }
    }

    #[test]
    fn all_slots_agree_on_where_the_tags_are() {
        let mut shard = Shard::new(TableLimits::default(), &Pages::default());
        assert_eq!(shard.tags(), None);
        let entry = FlowEntry {
            backend: BackendIndex(1),
            state: FlowState::Established as u8,
            ..Decision::PASS.entry
        };
        for number in 0..3_000_u64 {
            let key = FlowKey { source_port: (number as u16).to_be_bytes(), ..Decision::PASS.key };
            let put = shard.put(number.wrapping_mul(0x9e37_79b9_7f4a_7c15), key, entry);
            assert_eq!(put, Put::Done);
        }
        let (tags, mask) = shard.tags().expect("a table with flows");
        assert_eq!(mask, 4095);
        assert!(shard.flows.iter().all(|slot| shard.tags_beside(slot) == Some(tags)));
    }
}
