//! The half-open table. A flow's hash selects a set of eight entries, in which a new flow evicts the oldest. It also
//! holds the [young](phalanx_flow::FlowFlags::YOUNG) flows.
//!
//! Writers take the set's lock. Readers take none, and detect a torn read by the entry's sequence number
//! (docs/contributing/design/xdp.md).

use core::arch::asm;

use phalanx_flow::{FlowEntry, FlowKey, FlowSeed, FlowState, flow_hash};

use crate::abi::half_open_set::{
    Candidates, HalfOpenFlow, HalfOpenSet, ReuseOrder, SET_FLOWS, set_of, tag_of,
};
use crate::abi::{CpuCounters, Header, written};
use crate::flow_keys::in_map;
use crate::flow_tables::count_written;
use crate::maps::HALF_OPEN;
use crate::stages::below;

/// The number of attempts to take a lock. They last a few microseconds, while a change takes less than a tenth of one.
/// The limit avoids waiting for a descheduled virtual CPU, and the verifier follows each attempt to the end of the
/// program.
const TRIES: u32 = 32;

/// The result of inserting a flow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Put {
    /// The flow was inserted.
    Done,
    /// The flow was already in the half-open table.
    Known,
    /// Another CPU held the set's lock for too long.
    Busy,
}

/// The result of changing an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Changed {
    No,
    Yes,
    /// The flow must be removed.
    Remove,
    /// The flow must be inserted with this entry, as the newest in its set.
    Insert(FlowEntry),
}

/// A set, together with the tag and key of the flow to look for.
struct Set {
    at: *mut HalfOpenSet,
    tag: u16,
    words: [u64; 5],
}

/// Atomically swaps a word, with a full compiler and CPU barrier. It uses assembly because Rust has only 64-bit atomics
/// for this target.
///
/// # Safety
/// The pointer must be valid for writes.
#[inline(always)]
unsafe fn exchange(ptr: *mut u32, value: u32) -> u32 {
    let mut value = value;
    // SAFETY: the caller guarantees that the word is writable.
    unsafe { asm!("{0} = xchg32_32({1} + 0, {0})", inout(wreg) value, in(reg) ptr, options(nostack)) };
    value
}

/// Reads a word, with a full compiler and CPU barrier.
///
/// # Safety
/// The pointer must be valid for reads and writes.
#[inline(always)]
unsafe fn read(ptr: *mut u32) -> u32 {
    let mut value = 0;
    // SAFETY: the caller guarantees that the word is writable. Adding zero leaves it unchanged.
    unsafe {
        asm!("{0} = atomic_fetch_add((u32 *)({1} + 0), {0})", inout(wreg) value, in(reg) ptr, options(nostack));
    }
    value
}

/// The words of a key and of an entry.
const KEY_WORDS: usize = size_of::<FlowKey>() / 8;
const ENTRY_WORDS: usize = size_of::<FlowEntry>() / 8;

/// Reads an entry or a key word by word.
///
/// # Safety
/// The pointer must be valid for reads.
#[inline(always)]
unsafe fn load<T, const WORDS: usize>(from: *const T) -> [u64; WORDS] {
    const { assert!(size_of::<T>() == 8 * WORDS && align_of::<T>() == 8) };
    let mut words = [0; WORDS];
    for (index, word) in words.iter_mut().enumerate() {
        // SAFETY: the caller guarantees that the words are readable.
        *word = unsafe { from.cast::<u64>().add(index).read_volatile() };
    }
    words
}

/// Writes an entry or a key word by word.
///
/// # Safety
/// The pointer must be valid for writes.
#[inline(always)]
unsafe fn store<T, const WORDS: usize>(to: *mut T, words: [u64; WORDS]) {
    const { assert!(size_of::<T>() == 8 * WORDS && align_of::<T>() == 8) };
    for (index, word) in words.into_iter().enumerate() {
        // SAFETY: the caller guarantees that the words are writable.
        unsafe { to.cast::<u64>().add(index).write_volatile(word) };
    }
}

impl Set {
    #[inline(always)]
    fn of(header: &Header, hash: u64, words: [u64; 5]) -> Option<Self> {
        let at = HALF_OPEN.get_ptr_mut(set_of(hash, header.half_open_sets))?;
        Some(Self { at, tag: tag_of(hash), words })
    }

    /// Takes the lock. Returns false if another CPU holds it for too long.
    #[inline(always)]
    fn lock(&self) -> bool {
        let mut tries = 0;
        while tries < TRIES {
            // SAFETY: `self.at` comes from a map lookup, which the verifier checks.
            if unsafe { exchange(&raw mut (*self.at).lock, 1) } == 0 {
                return true;
            }
            tries += 1;
        }
        false
    }

    /// Releases the lock without a barrier. Use it only if nothing was written, or after [`Self::put`], whose final
    /// [`exchange`] has already published its writes.
    #[inline(always)]
    fn unlock(&self) {
        // SAFETY: `self.at` comes from a map lookup, which the verifier checks.
        unsafe { (&raw mut (*self.at).lock).write_volatile(0) };
    }

    /// Releases the lock with a barrier, which publishes all earlier writes.
    #[inline(always)]
    fn unlock_changed(&self) {
        // SAFETY: `self.at` comes from a map lookup, which the verifier checks.
        unsafe { exchange(&raw mut (*self.at).lock, 0) };
    }

    #[inline(always)]
    fn number(&self, position: usize) -> *mut u32 {
        // SAFETY: callers pass a position below `SET_FLOWS`, so the pointer is within the set.
        unsafe { (&raw mut (*self.at).numbers).cast::<u32>().add(position) }
    }

    #[inline(always)]
    fn flow(&self, position: usize) -> *mut HalfOpenFlow {
        // LLVM may compute the pointer before it has tested whether there is a position.
        // SAFETY: the mask keeps the pointer within the set.
        unsafe { (&raw mut (*self.at).flows).cast::<HalfOpenFlow>().add(below::<SET_FLOWS>(position)) }
    }

    #[inline(always)]
    fn order(&self) -> ReuseOrder {
        // SAFETY: `self.at` comes from a map lookup, which the verifier checks.
        ReuseOrder(unsafe { (*self.at).order } ^ ReuseOrder::FIRST)
    }

    #[inline(always)]
    fn set_order(&self, order: ReuseOrder) {
        // SAFETY: `self.at` comes from a map lookup, which the verifier checks.
        unsafe { (*self.at).order = order.0 ^ ReuseOrder::FIRST };
    }

    /// Returns the positions whose tag matches the flow's.
    #[inline(always)]
    fn candidates(&self) -> Candidates {
        // SAFETY: `self.at` comes from a map lookup, and the tags are aligned to eight bytes.
        Candidates::new(unsafe { (&raw const (*self.at).tags).cast::<[u64; 2]>().read_volatile() }, self.tag)
    }

    #[inline(always)]
    fn has_key(&self, position: usize) -> bool {
        // SAFETY: `flow` returns a pointer into the set.
        let stored: [u64; KEY_WORDS] = unsafe { load(&raw const (*self.flow(position)).key) };
        // Compare in a loop, because for arrays LLVM would call a function that compares bytes.
        let mut word = 0;
        while word < stored.len() {
            if stored[word] != self.words[word] {
                return false;
            }
            word += 1;
        }
        true
    }

    /// Returns the flow's position. The caller must hold the lock.
    #[inline(always)]
    fn position(&self) -> Option<usize> {
        let mut candidates = self.candidates();
        let mut tried = 0;
        while !candidates.is_empty() && tried < SET_FLOWS {
            let position = candidates.first();
            // SAFETY: `number` returns a pointer into the set.
            if unsafe { *self.number(position) } != 0 && self.has_key(position) {
                return Some(position);
            }
            candidates = candidates.rest();
            tried += 1;
        }
        None
    }

    /// Frees a position. The caller must hold the lock.
    #[inline(always)]
    fn free(&self, position: usize) {
        self.set_order(self.order().freed(position));
        // SAFETY: `number` returns a pointer into the set.
        unsafe { exchange(self.number(position), 0) };
    }

    /// Inserts the flow at a free position, or in place of the oldest flow. The caller must hold the lock.
    ///
    /// An open young flow has no other record, so if that is the oldest, the new flow is evicted instead.
    #[inline(always)]
    fn put(&self, counters: &mut CpuCounters, entry: &FlowEntry) {
        let order = self.order();
        let position = order.next();
        self.set_order(order.taken());
        let number = self.number(position);
        // SAFETY: all pointers are within the set, and the lock excludes other writers.
        unsafe {
            if *number != 0 {
                let oldest = (*self.flow(position)).entry.flow_state();
                counters.half_open_evicted = counters.half_open_evicted.wrapping_add(oldest.is_live().into());
                if oldest == FlowState::Established {
                    return;
                }
                // Invalidate the entry before overwriting any of it.
                exchange(number, 0);
            }
            (&raw mut (*self.at).tags).cast::<u16>().add(position).write_volatile(self.tag);
            let flow = self.flow(position);
            store(&raw mut (*flow).key, self.words);
            store::<_, ENTRY_WORDS>(&raw mut (*flow).entry, load(entry));
            let count = match (*self.at).count.wrapping_add(1) {
                0 => 1,
                count => count,
            };
            (*self.at).count = count;
            // Publish the entry after all of it is written.
            exchange(number, count);
        }
        count_written(written::HALF_OPEN);
    }
}

/// Inserts the flow whose key is `words`, unless it is already in the half-open table.
#[inline(always)]
pub(crate) fn put_new(
    counters: &mut CpuCounters,
    header: &Header,
    hash: u64,
    words: [u64; 5],
    entry: &FlowEntry,
) -> Put {
    let Some(set) = Set::of(header, hash, words) else { return Put::Busy };
    if !set.lock() {
        return Put::Busy;
    }
    let put = if set.position().is_some() {
        Put::Known
    } else {
        set.put(counters, entry);
        Put::Done
    };
    set.unlock();
    put
}

/// Starts loading the first cache line of a flow's set. BPF has no prefetch instruction, so this is an unused read.
#[inline(always)]
pub(crate) fn prefetch(header: &Header, hash: u64) {
    if let Some(set) = Set::of(header, hash, [0; 5]) {
        // SAFETY: `set.at` comes from a map lookup, which the verifier checks.
        unsafe { (&raw const (*set.at).count).read_volatile() };
    }
}

/// Returns false if the table certainly lacks the flow with this hash. It reads one cache line and takes no lock.
#[inline(always)]
pub(crate) fn may_contain(header: &Header, hash: u64) -> bool {
    Set::of(header, hash, [0; 5]).is_none_or(|set| !set.candidates().is_empty())
}

/// Looks up a flow whose key is in a map. Returns a copy of its entry and a pointer to the original.
#[inline(always)]
pub(crate) fn find(header: &Header, key: &FlowKey) -> Option<(FlowEntry, *mut FlowEntry)> {
    let set = Set::of(header, flow_hash(FlowSeed(header.seed), key), in_map(key))?;
    let mut candidates = set.candidates();
    let mut tried = 0;
    while !candidates.is_empty() && tried < SET_FLOWS {
        let position = candidates.first();
        // SAFETY: all pointers are within the set, which comes from a map lookup.
        unsafe {
            let number = read(set.number(position));
            if number != 0 && set.has_key(position) {
                let entry = &raw mut (*set.flow(position)).entry;
                let words = load(entry);
                // The flow was evicted or replaced during the read.
                if read(set.number(position)) != number {
                    return None;
                }
                // SAFETY: `FlowEntry` has the same size, and consists of integers that are valid for any bit pattern.
                return Some((core::mem::transmute::<[u64; ENTRY_WORDS], FlowEntry>(words), entry));
            }
        }
        candidates = candidates.rest();
        tried += 1;
    }
    None
}

/// Calls `change` with the flow's entry, if it has one, while holding the lock so that no other CPU can evict it. The
/// key must be in memory. Returns true if the table was changed.
#[inline(always)]
pub(crate) fn change(
    counters: &mut CpuCounters,
    header: &Header,
    key: &FlowKey,
    change: impl FnOnce(Option<&mut FlowEntry>) -> Changed,
) -> bool {
    let Some(set) = Set::of(header, flow_hash(FlowSeed(header.seed), key), in_map(key)) else { return false };
    if !set.lock() {
        return false;
    }
    let position = set.position();
    // SAFETY: the pointer is within the set. Without the lock, other CPUs write only single fields.
    let known = position.map(|position| unsafe { &mut (*set.flow(position)).entry });
    let seen_ms = known.as_ref().map_or(0, |entry| entry.last_seen_ms);
    let changed = change(known);
    if let Some(position) = position
        && matches!(changed, Changed::Remove | Changed::Insert(_))
    {
        set.free(position);
    }
    if let Changed::Insert(mut entry) = changed {
        entry.last_seen_ms = entry.last_seen_ms.max(seen_ms);
        set.put(counters, &entry);
    }
    set.unlock_changed();
    !matches!(changed, Changed::No)
}

/// Inserts or replaces a flow whose key is in memory. Returns false if another CPU held the set's lock for too long.
#[inline(always)]
pub(crate) fn put(counters: &mut CpuCounters, header: &Header, key: &FlowKey, entry: &FlowEntry) -> bool {
    change(counters, header, key, |_| Changed::Insert(*entry))
}

/// Removes a flow whose key is in memory.
#[inline(always)]
pub(crate) fn remove(counters: &mut CpuCounters, header: &Header, key: &FlowKey) {
    change(counters, header, key, |known| if known.is_some() { Changed::Remove } else { Changed::No });
}
