//! An allocator that backs the flow table with transparent huge pages.
//!
//! With 4 kB pages the TLB (about 2,000 entries) covers only 8 MB. In a larger table the page walk costs more than
//! loading the entry, and twice as much in a virtual machine. A shard's table is often smaller than a huge page, so
//! several share one.

use std::alloc::Layout;
use std::ptr::NonNull;
use std::sync::{Arc, Mutex};

use allocator_api2::alloc::{AllocError, Allocator, Global};

use super::lock;

/// The size of a huge page on x86-64, and on arm64 with 4 kB pages.
const HUGE_PAGE: usize = 2 << 20;

/// Smaller tables use the global allocator, because those of all shards together fit the TLB.
const MIN_BLOCK: usize = 32 << 10;

/// Blocks are aligned to cache lines.
const BLOCK_ALIGN: usize = 64;

/// Allocates blocks from huge pages. Clones share their pages.
#[derive(Clone, Debug, Default)]
pub(super) struct Pages(Arc<Mutex<Vec<Page>>>);

/// A huge page divided into blocks of one size. Shards grow at about the same time, so a page empties soon after its
/// first block is freed.
#[derive(Debug)]
struct Page {
    start: NonNull<u8>,
    block: usize,
    free: Vec<usize>,
}

// SAFETY: the page owns its memory exclusively, and holds no thread-local state.
unsafe impl Send for Page {}

impl Page {
    /// The layout of `bytes` rounded up to whole huge pages.
    fn layout(bytes: usize) -> Result<Layout, AllocError> {
        let bytes = bytes.checked_next_multiple_of(HUGE_PAGE).ok_or(AllocError)?;
        Layout::from_size_align(bytes, HUGE_PAGE).map_err(|_| AllocError)
    }

    fn allocate(bytes: usize) -> Result<NonNull<u8>, AllocError> {
        let memory = Global.allocate(Self::layout(bytes)?)?;
        // A kernel without huge pages refuses the advice, and uses small pages.
        // SAFETY: the pointer and length describe the new allocation, and the advice does not change its content.
        unsafe { libc::madvise(memory.as_ptr().cast(), memory.len(), libc::MADV_HUGEPAGE) };
        // A hash table touches all of its pages from the start. Populating them now keeps page faults out of the
        // inserts. Kernels before Linux 5.14 refuse this advice.
        // SAFETY: the pointer and length describe the new allocation, which holds no data yet.
        unsafe { libc::madvise(memory.as_ptr().cast(), memory.len(), libc::MADV_POPULATE_WRITE) };
        Ok(memory.cast())
    }

    fn blocks(block: usize) -> usize {
        HUGE_PAGE / block
    }
}

/// The source of the memory for a hash table.
enum Placement {
    Heap,
    Block(usize),
    OwnPages,
}

fn placement(layout: Layout) -> Placement {
    if layout.size() < MIN_BLOCK || layout.align() > BLOCK_ALIGN {
        Placement::Heap
    } else if layout.size() > HUGE_PAGE / 2 {
        Placement::OwnPages
    } else {
        Placement::Block(layout.size().next_multiple_of(BLOCK_ALIGN))
    }
}

// SAFETY: a block has at least the requested size, and is not handed out again until it is freed. It stays valid when
// the allocator is cloned or dropped, because a page is freed only after all of its blocks are.
unsafe impl Allocator for Pages {
    fn allocate(&self, layout: Layout) -> Result<NonNull<[u8]>, AllocError> {
        let start = match placement(layout) {
            Placement::Heap => return Global.allocate(layout),
            Placement::OwnPages => Page::allocate(layout.size())?,
            Placement::Block(block) => {
                let mut pages = lock(&self.0);
                let mut found = pages.iter().position(|page| page.block == block && !page.free.is_empty());
                if found.is_none() {
                    let free = (0..Page::blocks(block)).rev().collect();
                    pages.push(Page { start: Page::allocate(HUGE_PAGE)?, block, free });
                    found = pages.len().checked_sub(1);
                }
                let page = found.and_then(|at| pages.get_mut(at)).ok_or(AllocError)?;
                let index = page.free.pop().ok_or(AllocError)?;
                // SAFETY: `index` is below `Page::blocks(block)`, so the block lies within the page.
                unsafe { page.start.add(index * block) }
            }
        };
        Ok(NonNull::slice_from_raw_parts(start, layout.size()))
    }

    unsafe fn deallocate(&self, start: NonNull<u8>, layout: Layout) {
        match placement(layout) {
            // SAFETY: the caller guarantees that `allocate` returned this memory, and for this layout it used `Global`.
            Placement::Heap => unsafe { Global.deallocate(start, layout) },
            Placement::OwnPages => {
                if let Ok(layout) = Page::layout(layout.size()) {
                    // SAFETY: `Page::allocate` took this memory from `Global` with the same layout.
                    unsafe { Global.deallocate(start, layout) };
                }
            }
            Placement::Block(block) => {
                let mut pages = lock(&self.0);
                let within = |page: &Page| start.addr().get().checked_sub(page.start.addr().get());
                let found = pages.iter().position(|page| within(page).is_some_and(|at| at < HUGE_PAGE));
                let Some(at) = found else { return };
                let page = &mut pages[at];
                page.free.extend(within(page).map(|offset| offset / block));
                if page.free.len() == Page::blocks(block) {
                    let page = pages.swap_remove(at);
                    if let Ok(layout) = Page::layout(HUGE_PAGE) {
                        // SAFETY: `Global` allocated the page with this layout, and none of its blocks is in use.
                        unsafe { Global.deallocate(page.start, layout) };
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(bytes: usize) -> Layout {
        Layout::from_size_align(bytes, 16).expect("a layout")
    }

    #[test]
    fn blocks_do_not_overlap_and_empty_pages_are_freed() {
        let pages = Pages::default();
        let clone = pages.clone();
        let mut blocks = Vec::new();
        for (round, bytes) in
            [MIN_BLOCK, 182_288, MIN_BLOCK - 16, HUGE_PAGE / 2, HUGE_PAGE / 2 + 16, 3 * HUGE_PAGE]
                .into_iter()
                .cycle()
                .take(120)
                .enumerate()
        {
            let memory = pages.allocate(layout(bytes)).expect("memory");
            // SAFETY: the new block has `bytes` bytes and is not aliased.
            unsafe { memory.cast::<u8>().write_bytes(round as u8, bytes) };
            blocks.push((memory.cast::<u8>(), bytes, round as u8));
        }
        assert_eq!(
            lock(&pages.0).iter().filter(|page| page.block == MIN_BLOCK).count(),
            1,
            "small blocks share a page"
        );
        for (start, bytes, filling) in blocks {
            // SAFETY: the block is still allocated, and the first loop initialised it.
            let whole = unsafe { std::slice::from_raw_parts(start.as_ptr(), bytes) };
            assert!(whole.iter().all(|byte| *byte == filling), "{bytes} bytes were overwritten");
            // SAFETY: the block came from a clone of this allocator, with the same layout.
            unsafe { clone.deallocate(start, layout(bytes)) };
        }
        assert!(lock(&pages.0).is_empty());
    }
}
