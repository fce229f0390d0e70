//! The kernel side of the tuple filter ([`crate::abi::tuple_filter`]), which the daemon turns on during a SYN flood.

use core::arch::asm;

use phalanx_flow::FlowKey;

use crate::abi::tuple_filter::{SIZE_FOR_READERS, SIZE_FOR_WRITERS, position_of};
use crate::flow_keys::in_map;
use crate::maps::FILTER;

/// Returns true if the main flow tables and the flow cache certainly lack the flow whose key is `words`.
#[inline(always)]
pub(crate) fn rules_out(words: [u64; 5]) -> bool {
    let Some(size @ 1..) = load(SIZE_FOR_READERS) else { return false };
    let (index, bits) = position_of(words, size);
    load(index).is_some_and(|word| word & bits != bits)
}

/// Adds a key that is in memory. Call it after the write to the table and a full barrier, so that either the daemon's
/// scan finds the entry, or this function finds the filter on.
#[inline(always)]
pub(crate) fn add(key: &FlowKey) {
    let Some(size @ 1..) = load(SIZE_FOR_WRITERS) else { return };
    let (index, bits) = position_of(in_map(key), size);
    if let Some(word) = FILTER.get_ptr_mut(index) {
        // SAFETY: the pointer comes from a map lookup, which the verifier checks.
        unsafe {
            asm!("{0} = atomic_fetch_or((u64 *)({1} + 0), {0})", inout(reg) bits => _, in(reg) word, options(nostack));
        }
    }
}

#[inline(always)]
fn load(index: u32) -> Option<u64> {
    // SAFETY: the pointer comes from a map lookup, and the word is only written as a whole.
    FILTER.get_ptr(index).map(|word| unsafe { word.read_volatile() })
}
