//! Maps a part of a BPF array of words into the daemon's memory.

use std::ffi::c_void;
use std::io;
use std::sync::atomic::AtomicU64;

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use crate::maps::syscalls::Map;

/// Words of an array that was created with `BPF_F_MMAPABLE`.
#[derive(Debug)]
pub(crate) struct ArrayMapping {
    start: *mut c_void,
    /// The length of the mapping, and the words before the first that was asked for.
    words: usize,
    skipped: usize,
}

/// A mapping begins at a multiple of the largest page size.
const ALIGNMENT_WORDS: usize = (1 << 16) / size_of::<u64>();

// SAFETY: the mapping is not tied to a thread, and stays valid until `drop`.
unsafe impl Send for ArrayMapping {}
// SAFETY: every access to the mapping is atomic.
unsafe impl Sync for ArrayMapping {}

impl ArrayMapping {
    /// Maps `words` words from the `first` on.
    pub(crate) fn open(array: &Map<u32, u64>, first: usize, words: usize) -> io::Result<Self> {
        let skipped = first % ALIGNMENT_WORDS;
        let words = skipped + words;
        let offset = ((first - skipped) * size_of::<u64>()) as u64;
        let bytes = words * size_of::<u64>();
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // Recent kernels would otherwise fault the pages in one by one.
        let flags = MapFlags::SHARED | MapFlags::POPULATE;
        // SAFETY: the kernel chooses an unused address, and refuses a range that lies beyond the map.
        let start = unsafe { mmap(std::ptr::null_mut(), bytes, access, flags, array.fd(), offset) }?;
        Ok(Self { start, words, skipped })
    }

    pub(crate) fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is page-aligned, has this length and lives as long as `self`. Any bits are a valid atomic.
        let all = unsafe { std::slice::from_raw_parts(self.start.cast(), self.words) };
        &all[self.skipped..]
    }
}

impl Drop for ArrayMapping {
    fn drop(&mut self) {
        // SAFETY: this is the mapping from `open`, and no reference to it outlives `self`.
        let _ = unsafe { munmap(self.start, self.words * size_of::<u64>()) };
    }
}
