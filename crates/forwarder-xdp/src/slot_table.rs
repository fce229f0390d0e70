//! `SLOT_BLOCKS`: blocks of 65,536 hash slots, each slot with the backend of its new flows.
//!
//! A service reads one block, or two while it remembers earlier backends. The other blocks are a cache, whose contents
//! are found by value: a forwarding plan writes only those that no block has, and never a block that packets may read.
//! Another thread can [reserve](SlotTable::reserve) blocks and fill them ahead of the plan that needs them.

pub(crate) mod block;
mod content;

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use aya::Ebpf;

use crate::abi::BLOCK_WORDS;
use crate::map_syscalls::{self, Map};
use content::Content;
pub(crate) use content::{Wanted, replicates_every_syn};

/// The map, with four hash slots in each element.
pub(crate) type SlotMap = Map<u32, u64>;

/// The map's name in the object, and of its pin.
pub(crate) const NAME: &str = "SLOT_BLOCKS";

/// The slot table blocks that a service may need at once: the active one, the one with its earlier backends, and one
/// for the next forwarding plan.
const BLOCKS_PER_SERVICE: u32 = 3;
/// Spare blocks of the slot table, so that not every added service makes the table grow.
const SPARE_BLOCKS: u32 = 8;

/// Without pins the table cannot grow, so it has room for this many services even if the member starts with none.
pub(crate) const UNPINNED_SERVICES: usize = 64;

/// The number of blocks to allocate for this many services. A block takes 128 KiB.
pub(crate) const fn blocks_for(services: usize) -> u32 {
    services as u32 * BLOCKS_PER_SERVICE + SPARE_BLOCKS
}

/// Creates a table of this many blocks.
pub(crate) fn create(blocks: u32) -> io::Result<SlotMap> {
    Map::create(map_syscalls::ARRAY, NAME, blocks * BLOCK_WORDS, map_syscalls::MMAPABLE)
}

/// The map, and the state of each of its blocks.
#[derive(Debug)]
pub(crate) struct SlotTable {
    map: Arc<SlotMap>,
    blocks: Vec<Block>,
    by_content: HashMap<Content, usize>,
    /// Counts the uses of blocks.
    clock: u64,
    /// The number of blocks that a forwarding plan had to write itself.
    written: u64,
}

#[derive(Debug, Default)]
struct Block {
    /// `None` if the block is free, or was written by an earlier process.
    content: Option<Content>,
    /// The clock when the block was last written, and when it was last wanted.
    written_at: u64,
    wanted_at: u64,
    /// The active forwarding plan reads it.
    is_active: bool,
    /// The previous forwarding plan read it, which packets may still use until the grace period ends.
    is_retired: bool,
    /// The forwarding plan being written will read it.
    is_taken: bool,
    /// Another thread is filling it.
    is_reserved: bool,
}

/// A block that the caller may write without holding a lock. [`SlotTable::release`] must end the reservation.
pub(crate) struct Reserved {
    pub(crate) map: Arc<SlotMap>,
    pub(crate) block: usize,
}

/// The blocks that a copy of the table needs, as they were at one time.
pub(crate) struct Inventory {
    pub(crate) map: Arc<SlotMap>,
    pub(crate) blocks: Vec<usize>,
    clock: u64,
}

impl SlotTable {
    pub(crate) fn open(ebpf: &Ebpf) -> io::Result<Self> {
        let data = map_syscalls::data(ebpf.map(NAME).ok_or(io::ErrorKind::NotFound)?)?;
        let blocks = data.info().map_err(io::Error::other)?.max_entries() / BLOCK_WORDS;
        Ok(Self {
            map: Arc::new(Map::new(data)?),
            blocks: (0..blocks).map(|_| Block::default()).collect(),
            by_content: HashMap::new(),
            clock: 0,
            written: 0,
        })
    }

    pub(crate) const fn blocks(&self) -> usize {
        self.blocks.len()
    }

    /// The number of blocks that forwarding plans had to write because they were not prepared.
    pub(crate) const fn written(&self) -> u64 {
        self.written
    }

    /// A time that is later than every use of a block so far.
    pub(crate) const fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Whether this many services fit, whatever happens to their backends.
    pub(crate) const fn has_room_for(&self, services: usize) -> bool {
        services * BLOCKS_PER_SERVICE as usize <= self.blocks()
    }

    /// Records that the forwarding plan of an earlier process reads this block.
    pub(crate) fn adopt(&mut self, block: u32) {
        if let Some(block) = self.blocks.get_mut(block as usize) {
            block.is_active = true;
        }
    }

    /// Returns the block that has this content, and counts it as recently used.
    pub(crate) fn find(&mut self, wanted: &Wanted<'_>) -> Option<usize> {
        let block = *self.by_content.get(&wanted.content)?;
        self.blocks[block].wanted_at = self.tick();
        Some(block)
    }

    /// Returns the block for this content in the forwarding plan being written, or `None` if the table is full. No
    /// packet may still use the previous plan. [`Self::commit`] or [`Self::abort`] must end the plan.
    pub(crate) fn place(&mut self, wanted: Wanted<'_>) -> io::Result<Option<u32>> {
        let block = match self.find(&wanted) {
            Some(block) => block,
            None => {
                let Some(block) = self.evict(u64::MAX, true) else { return Ok(None) };
                block::write(&self.map, block, &wanted.values())?;
                self.written += 1;
                self.record(block, wanted.content);
                block
            }
        };
        self.blocks[block].is_taken = true;
        Ok(Some(block as u32))
    }

    /// Reserves a block that has not been wanted since `since`. `is_grace_over` says that no packet uses the previous
    /// forwarding plan any more.
    pub(crate) fn reserve(&mut self, since: u64, is_grace_over: bool) -> Option<Reserved> {
        let block = self.evict(since, is_grace_over)?;
        self.blocks[block].is_reserved = true;
        Some(Reserved { map: Arc::clone(&self.map), block })
    }

    /// Ends a reservation. `written` is what the block now holds, or `None` if the write failed.
    pub(crate) fn release(&mut self, reserved: &Reserved, written: Option<Wanted<'_>>) {
        self.blocks[reserved.block].is_reserved = false;
        // Meanwhile the table may have been replaced, or a forwarding plan may have written the same content.
        let is_current = Arc::ptr_eq(&reserved.map, &self.map);
        if let Some(written) = written.filter(|written| is_current && self.find(written).is_none()) {
            self.record(reserved.block, written.content);
        }
    }

    /// Records that the forwarding plan being written has become active.
    pub(crate) fn commit(&mut self) {
        for block in &mut self.blocks {
            block.is_retired = block.is_active;
            block.is_active = std::mem::take(&mut block.is_taken);
            // A set of remapped slots never returns, so its block is the first to be reused.
            if block.is_retired
                && !block.is_active
                && block.content.as_ref().is_some_and(Content::has_remapped)
            {
                block.wanted_at = 0;
            }
        }
    }

    /// Abandons the forwarding plan being written.
    pub(crate) fn abort(&mut self) {
        self.blocks.iter_mut().for_each(|block| block.is_taken = false);
    }

    /// Lists the blocks to copy to a new table, which the caller can do without holding a lock.
    pub(crate) fn inventory(&self) -> Inventory {
        let is_needed = |block: &Block| block.is_active || block.is_retired || block.content.is_some();
        let blocks = (0..self.blocks()).filter(|index| is_needed(&self.blocks[*index])).collect();
        Inventory { map: Arc::clone(&self.map), blocks, clock: self.clock }
    }

    /// Replaces the map with `new`, which has `blocks` blocks and a copy of those in `copied`, if `switch` succeeds in
    /// making the programs read it.
    pub(crate) fn replace(
        &mut self,
        new: SlotMap,
        blocks: u32,
        copied: &Inventory,
        switch: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        for index in (0..self.blocks()).filter(|index| self.blocks[*index].written_at > copied.clock) {
            block::copy(&self.map, &new, index)?;
        }
        switch()?;
        self.map = Arc::new(new);
        self.blocks.resize_with(blocks as usize, Block::default);
        Ok(())
    }

    /// Empties the least recently wanted block that nothing reads, unless it has been wanted since `since`.
    fn evict(&mut self, since: u64, is_grace_over: bool) -> Option<usize> {
        let is_unread = |block: &Block| {
            !block.is_active && !block.is_taken && !block.is_reserved && (is_grace_over || !block.is_retired)
        };
        let candidates = self.blocks.iter_mut().enumerate().filter(|(_, block)| is_unread(block));
        let (index, block) = candidates.min_by_key(|(_, block)| block.wanted_at)?;
        if block.wanted_at >= since {
            return None;
        }
        if let Some(content) = block.content.take() {
            self.by_content.remove(&content);
        }
        block.wanted_at = 0;
        Some(index)
    }

    fn record(&mut self, index: usize, content: Content) {
        let now = self.tick();
        self.by_content.insert(content.clone(), index);
        let block = &mut self.blocks[index];
        (block.content, block.written_at, block.wanted_at) = (Some(content), now, now);
    }
}
