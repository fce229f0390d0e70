//! The layout of the tuple filter, a Bloom filter of the keys in `FLOWS4`, `FLOWS6` and `CACHE`.
//!
//! All bits of a key are in one word, so a lookup is one memory access. The hash is not keyed, because a false positive
//! costs only the lookups that the filter would have saved.

/// The index in `FILTER` of the word that holds the filter's size while writers must add their keys, and 0 otherwise.
pub const SIZE_FOR_WRITERS: u32 = 0;
/// The index of the word that holds the size while the filter has every key, and 0 otherwise. A reader computes its
/// address from it, which orders the two loads on every CPU.
pub const SIZE_FOR_READERS: u32 = 1;
/// The index of the filter's first word. The two sizes have a cache line to themselves.
pub const FIRST_WORD: u32 = 8;

/// Returns the index in `FILTER` of a key's word, and its bits there. The arguments are the flow key in memory order and
/// the filter's size in words.
#[inline(always)]
pub const fn position_of([a, b, c, d, tail]: [u64; 5], size: u64) -> (u32, u64) {
    #[inline(always)]
    const fn mix(word: u64) -> u64 {
        let product = word.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        product ^ product >> 32
    }
    let hash = mix(mix(mix(a ^ b.swap_bytes()) ^ c ^ d.swap_bytes()) ^ tail);
    let bits = 1 << (hash & 63) | 1 << (hash >> 6 & 63) | 1 << (hash >> 12 & 63) | 1 << (hash >> 18 & 63);
    ((((hash >> 32).wrapping_mul(size) >> 32) as u32).wrapping_add(FIRST_WORD), bits)
}
