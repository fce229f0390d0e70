//! Measures the memory that a test's thread allocates.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// What a piece of code has allocated, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    live: isize,
    /// The most at any time.
    pub(super) peak: usize,
    /// The sum of all allocations, which stands for the work done.
    pub(super) total: usize,
}

const NOTHING: Usage = Usage { live: 0, peak: 0, total: 0 };

thread_local! {
    static USAGE: Cell<Usage> = const { Cell::new(NOTHING) };
}

pub(super) fn measure<T>(run: impl FnOnce() -> T) -> (T, Usage) {
    USAGE.set(NOTHING);
    (run(), USAGE.get())
}

fn record(freed: usize, allocated: usize) {
    let Usage { live, peak, total } = USAGE.get();
    let live = live + allocated.cast_signed() - freed.cast_signed();
    USAGE.set(Usage { live, peak: peak.max(live.try_into().unwrap_or(0)), total: total + allocated });
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every method passes its arguments on to the system's allocator, and `record` does not allocate.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record(0, layout.size());
        // SAFETY: the caller meets the same requirements.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        record(layout.size(), 0);
        // SAFETY: the caller meets the same requirements.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        record(layout.size(), size);
        // SAFETY: the caller meets the same requirements.
        unsafe { System.realloc(pointer, layout, size) }
    }
}
