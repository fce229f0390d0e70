//! `SLOT_TABLE`: blocks of 65,536 hash slots, each slot with the backend of its new flows.
//!
//! A service reads one block, or two while it remembers earlier backends. A new forwarding plan writes only the blocks
//! that have changed, and never one that the active plan reads.

mod block;

use std::io;
use std::sync::{Arc, Mutex};

use aya::Ebpf;
use phalanx_flow::BackendIndex;
use phalanx_forwarder::{SlotSet, Slots};

use crate::abi::{REMAPPED, SLOTS};
use crate::lock;
use crate::map_syscalls::{self, Map};

/// The map's name in the object, and of its pin.
pub(crate) const NAME: &str = "SLOT_TABLE";

/// The slot table blocks that a service may need at once: the active one, the one with its earlier backends, and one
/// for the next forwarding plan.
const BLOCKS_PER_SERVICE: u32 = 3;
/// Spare blocks of the slot table, so that not every added service makes the table grow.
const SPARE_BLOCKS: u32 = 8;

/// The number of blocks to allocate for this many services. A block takes 512 KiB, since arrays align their values to eight bytes.
pub(crate) const fn blocks_for(services: usize) -> u32 {
    services as u32 * BLOCKS_PER_SERVICE + SPARE_BLOCKS
}

/// The most threads that compute one block. Each slot takes a hash for every backend, and the control task waits for them.
const MAX_THREADS: usize = 8;

/// Creates a table of this many hash slots whose blocks can be memory-mapped.
pub(crate) fn create(entries: u32) -> io::Result<Map<u32, u32>> {
    Map::create(map_syscalls::ARRAY, NAME, entries, map_syscalls::MMAPABLE)
}

/// The map, and the contents of each of its blocks.
#[derive(Debug)]
pub(crate) struct SlotTable {
    map: Map<u32, u32>,
    /// `None` if the block is free, or was written by an earlier process.
    contents: Vec<Option<Content>>,
    /// Blocks that the active forwarding plan reads.
    active: Vec<bool>,
    /// Blocks that the forwarding plan being written will read.
    taken: Vec<bool>,
}

#[derive(Debug)]
enum Content {
    /// Every hash slot has this value. Services with the same single backend share such a block.
    Uniform(u32),
    /// Hash slots and their remapped subset, identified by pointer.
    Ranked(Arc<Slots>, Option<Arc<SlotSet>>),
}

impl PartialEq for Content {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Uniform(a), Self::Uniform(b)) => a == b,
            (Self::Ranked(a, a_set), Self::Ranked(b, b_set)) => {
                Arc::ptr_eq(a, b) && a_set.as_ref().map(Arc::as_ptr) == b_set.as_ref().map(Arc::as_ptr)
            }
            _ => false,
        }
    }
}

impl SlotTable {
    pub(crate) fn open(ebpf: &Ebpf) -> io::Result<Self> {
        let data = map_syscalls::data(ebpf.map(NAME).ok_or(io::ErrorKind::NotFound)?)?;
        let mut table =
            Self { map: Map::new(data)?, contents: Vec::new(), active: Vec::new(), taken: Vec::new() };
        table.resize(data.info().map_err(io::Error::other)?.max_entries() / SLOTS);
        Ok(table)
    }

    pub(crate) const fn blocks(&self) -> usize {
        self.contents.len()
    }

    /// Whether this many services fit, whatever happens to their backends.
    pub(crate) const fn has_room_for(&self, services: usize) -> bool {
        services * BLOCKS_PER_SERVICE as usize <= self.blocks()
    }

    /// Records that the forwarding plan of an earlier process reads this block.
    pub(crate) fn adopt(&mut self, block: u32) {
        if let Some(active) = self.active.get_mut(block as usize) {
            *active = true;
        }
    }

    /// Returns the block for these hash slots in the forwarding plan being written, or `None` if the table is full.
    /// `numbers` are the kernel's indexes of the plan's backends. [`Self::commit`] or [`Self::abort`] must end the
    /// plan.
    pub(crate) fn place(
        &mut self,
        slots: &Arc<Slots>,
        remapped: Option<&Arc<SlotSet>>,
        numbers: &[u32],
    ) -> io::Result<Option<u32>> {
        let value = |backend: BackendIndex, is_remapped: bool| {
            numbers.get(backend.0 as usize).copied().unwrap_or(!REMAPPED)
                | if is_remapped { REMAPPED } else { 0 }
        };
        let all_remapped = remapped.map_or(Some(false), |set| set.uniform());
        let content = match slots.uniform().zip(all_remapped) {
            Some((backend, is_remapped)) => Content::Uniform(value(backend, is_remapped)),
            None => Content::Ranked(Arc::clone(slots), remapped.cloned()),
        };
        if let Some(block) = self.contents.iter().position(|held| held.as_ref() == Some(&content)) {
            self.taken[block] = true;
            return Ok(Some(block as u32));
        }
        let Some(block) = (0..self.blocks()).find(|block| !self.active[*block] && !self.taken[*block]) else {
            return Ok(None);
        };
        let is_remapped =
            |slot| all_remapped.unwrap_or_else(|| remapped.is_some_and(|set| set.contains(slot)));
        let has_same_slots = |held: &Option<Content>| matches!(held, Some(Content::Ranked(held, _)) if Arc::ptr_eq(held, slots));
        let values = match (&content, self.contents.iter().position(has_same_slots)) {
            (Content::Uniform(value), _) => vec![*value; SLOTS as usize],
            // Only the remapped flags have expired, so nothing has to be hashed again.
            (Content::Ranked(_, None), Some(marked)) => {
                block::read(&self.map, marked)?.into_iter().map(|value| value & !REMAPPED).collect()
            }
            (Content::Ranked(..), _) => compute(&|slot| value(slots.get(slot), is_remapped(slot))),
        };
        self.contents[block] = None;
        block::write(&self.map, block, &values)?;
        self.contents[block] = Some(content);
        self.taken[block] = true;
        Ok(Some(block as u32))
    }

    /// Records that the forwarding plan being written has become active.
    pub(crate) fn commit(&mut self) {
        self.active.copy_from_slice(&self.taken);
        self.taken.fill(false);
    }

    /// Abandons the forwarding plan being written. Its blocks are discarded, because its new backends lose their indexes.
    pub(crate) fn abort(&mut self) {
        self.taken.fill(false);
        self.forget_unused();
    }

    /// Copies the active blocks to a larger map, and keeps that map if `switch` succeeds in making the programs read
    /// it.
    pub(crate) fn grow(
        &mut self,
        blocks: u32,
        switch: impl FnOnce(&Map<u32, u32>) -> io::Result<()>,
    ) -> io::Result<()> {
        let larger = create(blocks * SLOTS)?;
        for index in (0..self.blocks()).filter(|index| self.active[*index]) {
            block::write(&larger, index, &block::read(&self.map, index)?)?;
        }
        switch(&larger)?;
        self.map = larger;
        self.forget_unused();
        self.resize(blocks);
        Ok(())
    }

    fn forget_unused(&mut self) {
        for (content, _) in self.contents.iter_mut().zip(&self.active).filter(|(_, active)| !**active) {
            *content = None;
        }
    }

    fn resize(&mut self, blocks: u32) {
        self.contents.resize_with(blocks as usize, || None);
        self.active.resize(blocks as usize, false);
        self.taken.resize(blocks as usize, false);
    }
}

/// The value of every hash slot, computed on several CPUs.
fn compute(value: &(dyn Fn(u16) -> u32 + Sync)) -> Vec<u32> {
    const CHUNK: usize = 1024;
    let mut values = vec![0; SLOTS as usize];
    let chunks = Mutex::new(values.chunks_mut(CHUNK).enumerate());
    let next = || lock(&chunks).next();
    let work = || {
        while let Some((number, chunk)) = next() {
            for (slot, element) in (number * CHUNK..).zip(chunk) {
                *element = value(slot as u16);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS) {
            // If a thread cannot be started, the others do its share.
            let _ = std::thread::Builder::new().name("phalanx-slots".to_owned()).spawn_scoped(scope, work);
        }
        work();
    });
    values
}
