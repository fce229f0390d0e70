//! Maps a part of a BPF array of words into the daemon's memory.

use std::io;
use std::os::fd::AsRawFd as _;
use std::sync::atomic::AtomicU64;

use crate::map_syscalls::Map;

/// Words of an array that was created with `BPF_F_MMAPABLE`.
#[derive(Debug)]
pub(crate) struct ArrayMapping {
    start: *mut libc::c_void,
    words: usize,
}

// SAFETY: the mapping is not tied to a thread, and stays valid until `drop`.
unsafe impl Send for ArrayMapping {}
// SAFETY: every access to the mapping is atomic.
unsafe impl Sync for ArrayMapping {}

impl ArrayMapping {
    /// Maps `words` words, of which the `first` must begin a page.
    pub(crate) fn open(array: &Map<u32, u64>, first: usize, words: usize) -> io::Result<Self> {
        let offset = libc::off_t::try_from(first * size_of::<u64>()).map_err(io::Error::other)?;
        let (access, fd) = (libc::PROT_READ | libc::PROT_WRITE, array.fd().as_raw_fd());
        let bytes = words * size_of::<u64>();
        // Recent kernels would otherwise fault the pages in one by one.
        let flags = libc::MAP_SHARED | libc::MAP_POPULATE;
        // SAFETY: the kernel chooses an unused address, and refuses a range that lies beyond the map.
        let start = unsafe { libc::mmap(std::ptr::null_mut(), bytes, access, flags, fd, offset) };
        if start == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(Self { start, words }) }
    }

    pub(crate) fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is page-aligned, has this length and lives as long as `self`. Any bits are a valid atomic.
        unsafe { std::slice::from_raw_parts(self.start.cast(), self.words) }
    }
}

impl Drop for ArrayMapping {
    fn drop(&mut self) {
        // SAFETY: this is the mapping from `open`, and no reference to it outlives `self`.
        unsafe { libc::munmap(self.start, self.words * size_of::<u64>()) };
    }
}
