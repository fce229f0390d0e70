//! User space access to the half-open table. The daemon reads it through a memory mapping, and only the XDP program
//! writes it.
//!
//! A killed daemon therefore leaves no lock behind, and a lookup needs no system call.

use std::io;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU32, AtomicU64, Ordering, fence};

use aya::maps::MapData;
use phalanx_flow::{FlowEntry, FlowKey, FlowSeed, flow_hash};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use crate::abi::half_open_set::{HalfOpenFlow, HalfOpenSet, SET_FLOWS, set_of, tag_of};
use crate::abi::{FlowChange, change};
use crate::maps::flows::apply::Apply;
use crate::maps::flows::tables::Table;

/// The number of sets in one batch of a scan.
const BATCH: u32 = 512;
/// The number of attempts to read an entry that changes concurrently. A change takes less than a microsecond, and a
/// position is reused only after the seven others.
const TRIES: u32 = 16;

/// The memory-mapped half-open table.
#[derive(Debug)]
pub(crate) struct HalfOpen {
    table: NonNull<HalfOpenSet>,
    sets: u32,
    seed: FlowSeed,
    apply: Arc<Apply>,
}

// SAFETY: the mapping is not tied to a thread, and stays valid until `drop`.
unsafe impl Send for HalfOpen {}
// SAFETY: every access to the mapping is an atomic load.
unsafe impl Sync for HalfOpen {}

impl HalfOpen {
    /// Maps the half-open table into memory. `seed` is the seed of the flow hash.
    pub(crate) fn open(map: &MapData, seed: FlowSeed, apply: Arc<Apply>) -> io::Result<Self> {
        let info = map.info().map_err(io::Error::other)?;
        if info.key_size() != 4 || info.value_size() as usize != size_of::<HalfOpenSet>() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the BPF map has an unexpected key or value size",
            ));
        }
        let sets = info.max_entries();
        let bytes = size_of::<HalfOpenSet>() * sets as usize;
        // SAFETY: the kernel chooses an unused address, so the mapping replaces no existing memory.
        let table =
            unsafe { mmap(std::ptr::null_mut(), bytes, ProtFlags::READ, MapFlags::SHARED, map.fd(), 0) }?;
        let table = NonNull::new(table.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self { table, sets, seed, apply })
    }

    /// Returns the number of sets.
    pub(crate) fn sets(&self) -> u32 {
        self.sets
    }

    fn set(&self, number: u32) -> *mut HalfOpenSet {
        debug_assert!(number < self.sets);
        // SAFETY: callers pass a number below `self.sets`, so the pointer is within the mapping.
        unsafe { self.table.as_ptr().add(number as usize) }
    }

    /// Returns a bit for each position of a set that has a flow.
    fn occupied(set: *mut HalfOpenSet) -> u8 {
        (0..SET_FLOWS).fold(0, |bits, position| {
            // SAFETY: the number is aligned and within the set, and relaxed loads are allowed on read-only memory.
            let number =
                unsafe { AtomicU32::from_ptr((&raw mut (*set).numbers).cast::<u32>().add(position)) };
            bits | u8::from(number.load(Ordering::Relaxed) != 0) << position
        })
    }

    /// Loads both cache lines of the flow at one position of a set.
    fn preload(set: *mut HalfOpenSet, position: usize) {
        for word in [0, 11] {
            // SAFETY: as in `read`.
            let word = unsafe {
                AtomicU64::from_ptr(
                    (&raw mut (*set).flows).cast::<HalfOpenFlow>().add(position).cast::<u64>().add(word),
                )
            };
            std::hint::black_box(word.load(Ordering::Relaxed));
        }
    }

    /// Reads the flow at one position of a set. The read is consistent if its sequence number is the same before and
    /// after.
    fn read(&self, set: *mut HalfOpenSet, position: usize) -> Option<HalfOpenFlow> {
        const { assert!(size_of::<HalfOpenFlow>() == 96 && align_of::<HalfOpenFlow>() == 8) };
        // SAFETY: both pointers are within the set, which the program writes word by word. Relaxed atomic loads are
        // allowed on read-only memory.
        let (number, words) = unsafe {
            let number = AtomicU32::from_ptr((&raw mut (*set).numbers).cast::<u32>().add(position));
            (number, (&raw mut (*set).flows).cast::<HalfOpenFlow>().add(position).cast::<u64>())
        };
        for _ in 0..TRIES {
            let before = number.load(Ordering::Relaxed);
            if before == 0 {
                return None;
            }
            fence(Ordering::Acquire);
            // SAFETY: the twelve words are aligned and within the set, and relaxed loads are allowed on read-only memory.
            let read: [u64; 12] = std::array::from_fn(|word| unsafe {
                AtomicU64::from_ptr(words.add(word)).load(Ordering::Relaxed)
            });
            fence(Ordering::Acquire);
            if number.load(Ordering::Relaxed) == before {
                // SAFETY: `HalfOpenFlow` has the same size, and consists of integers that are valid for any bit
                // pattern.
                return Some(unsafe { std::mem::transmute::<[u64; 12], HalfOpenFlow>(read) });
            }
        }
        None
    }

    /// Looks many flows up. It loads all their sets first, so that the cache misses overlap.
    pub(crate) fn get_all<'a>(
        &self,
        keys: impl Iterator<Item = &'a FlowKey> + Clone,
    ) -> Vec<Option<FlowEntry>> {
        let hashes: Vec<u64> = keys.clone().map(|key| flow_hash(self.seed, key)).collect();
        let sets = || hashes.iter().map(|hash| self.set(set_of(*hash, self.sets)));
        let tagged: Vec<u8> = sets().zip(&hashes).map(|(set, hash)| Self::tagged(set, *hash)).collect();
        for (set, bits) in sets().zip(&tagged) {
            positions(*bits).for_each(|position| Self::preload(set, position));
        }
        sets().zip(&tagged).zip(keys).map(|((set, bits), key)| self.find(set, *bits, key)).collect()
    }

    /// Returns a bit for each position of a set that has the tag of `hash`.
    fn tagged(set: *mut HalfOpenSet, hash: u64) -> u8 {
        (0..SET_FLOWS).fold(0, |bits, position| {
            // SAFETY: the tag is aligned and within the set, and relaxed loads are allowed on read-only memory.
            let tag = unsafe { AtomicU16::from_ptr((&raw mut (*set).tags).cast::<u16>().add(position)) };
            bits | u8::from(tag.load(Ordering::Relaxed) == tag_of(hash)) << position
        })
    }

    /// Returns the entry of `key`, if it is at one of the positions that `bits` selects.
    fn find(&self, set: *mut HalfOpenSet, bits: u8, key: &FlowKey) -> Option<FlowEntry> {
        positions(bits)
            .filter_map(|at| self.read(set, at))
            .find(|flow| flow.key == *key)
            .map(|flow| flow.entry)
    }

    fn make(&self, change: FlowChange) -> bool {
        self.apply.make(&[change]) == [true]
    }
}

/// Iterates over the numbers of the bits that are set.
fn positions(bits: u8) -> impl Iterator<Item = usize> {
    let rest = std::iter::successors(Some(bits), |bits| Some(bits & bits.wrapping_sub(1)));
    rest.take_while(|bits| *bits != 0).map(|bits| bits.trailing_zeros() as usize)
}

impl Drop for HalfOpen {
    fn drop(&mut self) {
        // SAFETY: this is the mapping from `open`, and no reference to it outlives `self`.
        let _ = unsafe { munmap(self.table.as_ptr().cast(), size_of::<HalfOpenSet>() * self.sets as usize) };
    }
}

impl Table for HalfOpen {
    fn get(&self, key: &FlowKey) -> io::Result<Option<FlowEntry>> {
        let hash = flow_hash(self.seed, key);
        let set = self.set(set_of(hash, self.sets));
        Ok(self.find(set, Self::tagged(set, hash), key))
    }

    fn put(&self, key: &FlowKey, entry: &FlowEntry) -> io::Result<()> {
        let put = FlowChange::of_entry(change::PUT, key, entry);
        if self.make(put) { Ok(()) } else { Err(io::ErrorKind::ResourceBusy.into()) }
    }

    fn delete(&self, key: &FlowKey) -> io::Result<bool> {
        Ok(self.make(FlowChange::new(change::REMOVE_HALF_OPEN, key)))
    }

    fn batch(
        &self,
        cursor: Option<u32>,
        visitor: &mut dyn FnMut(&FlowKey, &FlowEntry),
    ) -> io::Result<Option<u32>> {
        let first = cursor.unwrap_or(0).min(self.sets);
        let end = first.saturating_add(BATCH).min(self.sets);
        // The table is rarely in the CPU's cache. In the first two passes nothing waits for a load, so they overlap.
        let occupied: Vec<u8> = (first..end).map(|number| Self::occupied(self.set(number))).collect();
        let flows = || {
            (first..end)
                .zip(&occupied)
                .flat_map(|(number, bits)| positions(*bits).map(move |at| (self.set(number), at)))
        };
        flows().for_each(|(set, position)| Self::preload(set, position));
        for flow in flows().filter_map(|(set, position)| self.read(set, position)) {
            visitor(&flow.key, &flow.entry);
        }
        Ok((end < self.sets).then_some(end))
    }
}
