//! `SLOT_BLOCKS`: blocks of 65,536 hash slots, each slot with the backend of its new flows. A block takes
//! [up to eight pages](crate::abi::read_slot), any of which will do, so the table never fragments.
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
use content::Content;
use phalanx_forwarder::{Plan, PlanService, SLOT_BYTES_PER_PAGE, slot_pages};

use crate::abi::{PAGE_WORDS, PARTS};
use crate::maps::syscalls;
use crate::maps::syscalls::Map;
pub(crate) use content::{Wanted, replicates_every_syn};

/// The map, as an array of words.
pub(crate) type SlotMap = Map<u32, u64>;

/// The map's name in the object, and of its pin.
pub(crate) const NAME: &str = "SLOT_BLOCKS";

/// The slot table blocks that a service may need at once: the active one, the one with its earlier backends, and one
/// for the next forwarding plan.
const BLOCKS_PER_SERVICE: u32 = 3;
const _: () = assert!((BLOCKS_PER_SERVICE * PAGE_WORDS * 8) as u64 == SLOT_BYTES_PER_PAGE);
/// Spare pages of the slot table, so that not every added service makes the table grow.
const SPARE_PAGES: u32 = 32;

/// Without pins the table cannot grow, so it has room for 64 services of any size even if the member starts with none.
pub(crate) const UNPINNED_PAGES: u32 = 64 * PARTS;

/// The number of pages for one block of each service, whichever of its backends are usable.
pub(crate) fn pages_of(plan: &Plan) -> u32 {
    let pages = |service: &PlanService| {
        let earlier = service.earlier.as_ref().map_or(0, |slots| slots.backends().len());
        // A backend's slots have two values, because some may be remapped.
        slot_pages(2 * service.backend_count.max(service.slots.backends().len()).max(earlier))
    };
    plan.services.iter().map(pages).sum()
}

/// The number of pages to allocate for services that have these [`pages_of`].
pub(crate) const fn size_for(pages: u32) -> u32 {
    pages * BLOCKS_PER_SERVICE + SPARE_PAGES
}

/// Creates a table of this many pages.
pub(crate) fn create(pages: u32) -> io::Result<SlotMap> {
    Map::create(syscalls::ARRAY, NAME, pages * PAGE_WORDS, syscalls::MMAPABLE)
}

/// The map, and the state of each of its blocks.
#[derive(Debug)]
pub(crate) struct SlotTable {
    map: Arc<SlotMap>,
    /// For each page, the block that has its number.
    blocks: Vec<Block>,
    /// The pages that no block has.
    free: Vec<u32>,
    by_content: HashMap<Content, usize>,
    /// Counts the uses of blocks.
    clock: u64,
    /// The number of blocks that a forwarding plan had to write itself.
    written: u64,
}

#[derive(Debug, Default)]
struct Block {
    /// Empty if no block has this number.
    pages: Vec<u32>,
    /// `None` if the block is being filled, or was written by an earlier process.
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
    pub(crate) pages: Vec<u32>,
}

/// The pages that a copy of the table needs, as they were at one time.
pub(crate) struct Inventory {
    pub(crate) map: Arc<SlotMap>,
    pub(crate) pages: Vec<u32>,
    clock: u64,
}

impl SlotTable {
    pub(crate) fn open(ebpf: &Ebpf) -> io::Result<Self> {
        let data = syscalls::data(ebpf.map(NAME).ok_or(io::ErrorKind::NotFound)?)?;
        let pages = data.info().map_err(io::Error::other)?.max_entries() / PAGE_WORDS;
        Ok(Self {
            map: Arc::new(Map::new(data)?),
            blocks: (0..pages).map(|_| Block::default()).collect(),
            free: (0..pages).collect(),
            by_content: HashMap::new(),
            clock: 0,
            written: 0,
        })
    }

    pub(crate) const fn pages(&self) -> u32 {
        self.blocks.len() as u32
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

    /// Whether services with these [`pages_of`] fit, whatever happens to their backends.
    pub(crate) const fn has_room_for(&self, pages: u32) -> bool {
        pages * BLOCKS_PER_SERVICE <= self.pages()
    }

    /// Records that the forwarding plan of an earlier process reads this block.
    pub(crate) fn adopt(&mut self, number: u32) -> io::Result<()> {
        if let Some(adopted) = self.blocks.get_mut(number as usize).filter(|block| !block.is_active) {
            adopted.pages = block::pages(&self.map, number)?;
            adopted.is_active = true;
            self.free.retain(|page| !adopted.pages.contains(page));
        }
        Ok(())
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
                let encoded = wanted.encode();
                let Some(block) = self.allocate(encoded.pages(), u64::MAX, true) else { return Ok(None) };
                encoded.write(&self.map, &self.blocks[block].pages)?;
                self.written += 1;
                self.record(block, wanted.content);
                block
            }
        };
        self.blocks[block].is_taken = true;
        Ok(Some(block as u32))
    }

    /// Reserves a block of this many pages, in place of those that have not been wanted since `since`. `is_grace_over` says
    /// that no packet uses the previous forwarding plan any more.
    pub(crate) fn reserve(&mut self, pages: usize, since: u64, is_grace_over: bool) -> Option<Reserved> {
        let block = self.allocate(pages, since, is_grace_over)?;
        self.blocks[block].is_reserved = true;
        Some(Reserved { map: Arc::clone(&self.map), pages: self.blocks[block].pages.clone() })
    }

    /// Ends a reservation. `written` is what the block now holds, or `None` if the write failed.
    pub(crate) fn release(&mut self, reserved: &Reserved, written: Option<Wanted<'_>>) {
        let block = reserved.pages[0] as usize;
        self.blocks[block].is_reserved = false;
        // Meanwhile the table may have been replaced, or a forwarding plan may have written the same content.
        let is_current = Arc::ptr_eq(&reserved.map, &self.map);
        if let Some(written) = written.filter(|written| is_current && self.find(written).is_none()) {
            self.record(block, written.content);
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

    /// Lists the pages to copy to a new table, which the caller can do without holding a lock.
    pub(crate) fn inventory(&self) -> Inventory {
        let is_needed = |block: &Block| block.is_active || block.is_retired || block.content.is_some();
        let pages = self
            .blocks
            .iter()
            .filter(|block| is_needed(block))
            .flat_map(|block| &block.pages)
            .copied()
            .collect();
        Inventory { map: Arc::clone(&self.map), pages, clock: self.clock }
    }

    /// Replaces the map with `new`, which has `pages` pages and a copy of those in `copied`, if `switch` succeeds in
    /// making the programs read it.
    pub(crate) fn replace(
        &mut self,
        new: SlotMap,
        pages: u32,
        copied: &Inventory,
        switch: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        for block in self.blocks.iter().filter(|block| block.written_at > copied.clock) {
            block.pages.iter().try_for_each(|page| block::copy(&self.map, &new, *page))?;
        }
        switch()?;
        self.map = Arc::new(new);
        self.free.extend(self.pages()..pages);
        self.blocks.resize_with(pages as usize, Block::default);
        Ok(())
    }

    /// Returns a new block of this many pages, for which it [evicts](Self::evict) others if necessary.
    fn allocate(&mut self, pages: usize, since: u64, is_grace_over: bool) -> Option<usize> {
        while self.free.len() < pages {
            self.evict(since, is_grace_over)?;
        }
        let pages = self.free.split_off(self.free.len() - pages);
        let number = pages[0] as usize;
        self.blocks[number] = Block { pages, ..Block::default() };
        Some(number)
    }

    /// Frees the least recently wanted block that nothing reads, unless it has been wanted since `since`.
    fn evict(&mut self, since: u64, is_grace_over: bool) -> Option<()> {
        let is_unread = |block: &Block| {
            !block.is_active && !block.is_taken && !block.is_reserved && (is_grace_over || !block.is_retired)
        };
        let candidates = self.blocks.iter_mut().filter(|block| !block.pages.is_empty() && is_unread(block));
        let oldest =
            candidates.min_by_key(|block| block.wanted_at).filter(|block| block.wanted_at < since)?;
        let Block { pages, content, .. } = std::mem::take(oldest);
        if let Some(content) = content {
            self.by_content.remove(&content);
        }
        self.free.extend(pages);
        Some(())
    }

    fn record(&mut self, index: usize, content: Content) {
        let now = self.tick();
        self.by_content.insert(content.clone(), index);
        let block = &mut self.blocks[index];
        (block.content, block.written_at, block.wanted_at) = (Some(content), now, now);
    }
}
