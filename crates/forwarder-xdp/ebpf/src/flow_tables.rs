//! The main flow tables, one per address family, and the flow cache of other members' flows. Half-open flows are in
//! `half_open_table`.

use core::arch::asm;

use phalanx_flow::{FlowEntry, FlowKey};

use crate::abi::{Key4, room, written};
use crate::flow_keys::{Aligned, in_map};
use crate::maps::{CACHE, FLOWS4, FLOWS6, ROOM, WRITTEN};
use crate::tuple_filter;

/// `BPF_ANY`: insert or overwrite.
pub(crate) const ANY: u64 = 0;
/// `BPF_NOEXIST`: only insert.
pub(crate) const NO_EXIST: u64 = 1;
/// `BPF_EXIST`: only overwrite.
const EXIST: u64 = 2;

/// Builds an IPv4 key from the words of a [`FlowKey`]. Each address is the last four bytes of its IPv4-mapped form.
#[inline(always)]
fn key4(words: [u64; 5]) -> Aligned<[u64; 2]> {
    let [_, source, _, destination, tail] = words;
    Aligned([(source >> 32) | (destination & (u64::MAX << 32)), tail & 0xff_ffff_ffff])
}

#[inline(always)]
fn short(words: &Aligned<[u64; 2]>) -> &Key4 {
    // SAFETY: the words have the size and alignment of a `Key4`, which is valid for any bit pattern.
    unsafe { &*core::ptr::from_ref(words).cast::<Key4>() }
}

/// Looks up a flow whose key is in registers.
#[inline(always)]
pub(crate) fn find(family: u8, words: [u64; 5]) -> Option<*mut FlowEntry> {
    if family == 4 {
        return FLOWS4.get_ptr_mut(short(&key4(words)));
    }
    let aligned = Aligned(words);
    // SAFETY: the words have the size and alignment of a `FlowKey`, which is valid for any bit pattern.
    FLOWS6.get_ptr_mut(unsafe { &*(&raw const aligned).cast::<FlowKey>() })
}

/// Looks up a flow whose key is in a map.
#[inline(always)]
pub(crate) fn find_in_map(key: &FlowKey) -> Option<*mut FlowEntry> {
    if key.family == 4 { FLOWS4.get_ptr_mut(short(&key4(in_map(key)))) } else { FLOWS6.get_ptr_mut(key) }
}

/// Inserts or overwrites a flow whose key is in a map. Returns false if the table is full.
#[inline(always)]
pub(crate) fn insert(key: &FlowKey, entry: &FlowEntry) -> bool {
    insert_new(key, entry) || write(key, entry, EXIST)
}

/// Inserts a flow whose key is in a map. Returns false if it exists, or the table is full.
#[inline(always)]
pub(crate) fn insert_new(key: &FlowKey, entry: &FlowEntry) -> bool {
    let done = write(key, entry, NO_EXIST);
    if done {
        count_growth(key, 1);
    }
    done
}

#[inline(always)]
fn write(key: &FlowKey, entry: &FlowEntry, flags: u64) -> bool {
    let done = if key.family == 4 {
        let done = FLOWS4.insert(short(&key4(in_map(key))), entry, flags).is_ok();
        count_written(written::FLOWS4);
        done
    } else {
        let done = FLOWS6.insert(key, entry, flags).is_ok();
        count_written(written::FLOWS6);
        done
    };
    if done {
        tuple_filter::add(key);
    }
    done
}

/// Keeps the number of flows in the key's table, so that the daemon need not count them.
#[inline(always)]
fn count_growth(key: &FlowKey, by: i64) {
    if key.family == 4 {
        add(written::GROWTH4, by.cast_unsigned());
    } else {
        add(written::GROWTH6, by.cast_unsigned());
    }
}

/// Counts a SYN against the room that the daemon has found in the key's table. Returns false if that is used up.
#[inline(always)]
pub(crate) fn take_room(key: &FlowKey) -> bool {
    let family = u32::from(key.family != 4);
    let (Some(admitted), Some(&limit), Some(refused)) = (
        ROOM.get_ptr_mut(room::ADMITTED | family),
        ROOM.get(room::LIMIT | family),
        ROOM.get_ptr_mut(room::REFUSED),
    ) else {
        return true;
    };
    // SAFETY: the pointers come from map lookups, which the verifier checks.
    unsafe {
        // The subtraction turns "no limit" into the largest one.
        let has_room = admitted.read_volatile() < limit.wrapping_sub(1);
        let count = if has_room { admitted } else { refused };
        asm!("{0} = atomic_fetch_add((u64 *)({1} + 0), {0})", inout(reg) 1_u64 => _, in(reg) count, options(nostack));
        has_room
    }
}

/// Caches another member's flow, whose key is in a map.
#[inline(always)]
pub(crate) fn cache(key: &FlowKey, entry: &FlowEntry) {
    // If the flow cache is full, the kernel evicts a least recently used entry.
    let _ = CACHE.insert(key, entry, ANY);
    count_written(written::CACHE);
    tuple_filter::add(key);
}

/// Counts a write to a flow table. Call it after the write, so that a reader of the count either finds the entry or
/// sees a different count later.
#[inline(always)]
pub(crate) fn count_written(table: usize) {
    add(table, 1);
}

#[inline(always)]
fn add(index: usize, amount: u64) {
    if let Some(counts) = WRITTEN.get_ptr_mut(0) {
        // SAFETY: the pointer comes from a map lookup, which the verifier checks. The atomic addition is a full memory
        // barrier.
        unsafe {
            let count = (&raw mut (*counts)[index]).cast::<u64>();
            asm!("{0} = atomic_fetch_add((u64 *)({1} + 0), {0})", inout(reg) amount => _, in(reg) count, options(nostack));
        }
    }
}

/// Removes a flow whose key is in a map. Returns true if it existed.
#[inline(always)]
pub(crate) fn remove(key: &FlowKey) -> bool {
    let existed = if key.family == 4 {
        FLOWS4.remove(short(&key4(in_map(key)))).is_ok()
    } else {
        FLOWS6.remove(key).is_ok()
    };
    if existed {
        count_growth(key, -1);
    }
    existed
}
