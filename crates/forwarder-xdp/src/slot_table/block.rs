//! Reads and writes whole blocks of the slot table.
//!
//! A batch of `bpf(2)` handles each slot separately and takes over 10 ms for a block, so blocks are memory-mapped. The batch remains for
//! tables that cannot be mapped: those adopted from release 0.1 or 0.2, until they are replaced.

use std::io;
use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::abi::SLOTS;
use crate::map_syscalls::Map;

/// An array pads each value to eight bytes (`array_map_alloc` in kernel/bpf/arraymap.c).
type Element = [AtomicU32; 2];
/// A multiple of every page size.
const BYTES: usize = SLOTS as usize * size_of::<Element>();

pub(super) fn is_mappable(table: &Map<u32, u32>) -> bool {
    Mapping::open(table, 0).is_some()
}

/// Copies a block to the same place in another table.
pub(crate) fn copy(from: &Map<u32, u32>, to: &Map<u32, u32>, block: usize) -> io::Result<()> {
    write(to, block, &read(from, block)?)
}

fn read(table: &Map<u32, u32>, block: usize) -> io::Result<Vec<u32>> {
    match Mapping::open(table, block) {
        Some(mapping) => {
            Ok(mapping.elements().iter().map(|[value, _]| value.load(Ordering::Relaxed)).collect())
        }
        // An ordinary array reads like a per-CPU one with a single CPU.
        None => table.per_cpu_range(block as u32 * SLOTS, SLOTS as usize, 1),
    }
}

pub(crate) fn write(table: &Map<u32, u32>, block: usize, values: &[u32]) -> io::Result<()> {
    let Some(mapping) = Mapping::open(table, block) else {
        let keys: Vec<u32> = (block as u32 * SLOTS..).take(values.len()).collect();
        return table.put_all(&keys, values);
    };
    for ([element, _], value) in mapping.elements().iter().zip(values) {
        element.store(*value, Ordering::Relaxed);
    }
    Ok(())
}

/// One block in this process's memory. Mapping the whole table would add gigabytes to the daemon's resident size.
struct Mapping(*mut libc::c_void);

impl Mapping {
    fn open(table: &Map<u32, u32>, block: usize) -> Option<Self> {
        let offset = libc::off_t::try_from(block * BYTES).ok()?;
        let (access, fd) = (libc::PROT_READ | libc::PROT_WRITE, table.fd().as_raw_fd());
        // SAFETY: the kernel chooses an unused address, and refuses a range that lies beyond the map.
        let start = unsafe { libc::mmap(std::ptr::null_mut(), BYTES, access, libc::MAP_SHARED, fd, offset) };
        (start != libc::MAP_FAILED).then(|| Self(start))
    }

    fn elements(&self) -> &[Element] {
        // SAFETY: the mapping is page-aligned, has this length and lives as long as `self`. Any bits are a valid atomic.
        unsafe { std::slice::from_raw_parts(self.0.cast(), SLOTS as usize) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is the mapping from `open`, and no reference to it outlives `self`.
        unsafe { libc::munmap(self.0, BYTES) };
    }
}
