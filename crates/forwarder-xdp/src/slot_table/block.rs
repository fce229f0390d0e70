//! Writes and copies whole blocks of the slot table. A batch of `bpf(2)` handles each element separately and takes
//! milliseconds for a block, so blocks are memory-mapped.

use std::io;
use std::sync::atomic::Ordering;

use super::SlotMap;
use crate::abi::{BLOCK_WORDS, SLOTS_PER_WORD, pack_slot};
use crate::array_mapping::ArrayMapping;

/// Copies a block to the same place in another table.
pub(crate) fn copy(from: &SlotMap, to: &SlotMap, block: usize) -> io::Result<()> {
    for (from, to) in map(from, block)?.words().iter().zip(map(to, block)?.words()) {
        to.store(from.load(Ordering::Relaxed), Ordering::Relaxed);
    }
    Ok(())
}

/// Writes a block's hash slots, which have the form that [`pack_slot`] takes.
pub(crate) fn write(table: &SlotMap, block: usize, values: &[u32]) -> io::Result<()> {
    let (groups, _) = values.as_chunks::<{ SLOTS_PER_WORD as usize }>();
    for (word, slots) in map(table, block)?.words().iter().zip(groups) {
        let packed = slots.iter().rfold(0, |packed, slot| packed << u16::BITS | u64::from(pack_slot(*slot)));
        word.store(packed, Ordering::Relaxed);
    }
    Ok(())
}

/// Maps one block, whose size is a multiple of every page size. The whole table would add to the daemon's resident size.
fn map(table: &SlotMap, block: usize) -> io::Result<ArrayMapping> {
    ArrayMapping::open(table, block * BLOCK_WORDS as usize, BLOCK_WORDS as usize)
}
