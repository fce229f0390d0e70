//! The layout of the half-open table, which is set-associative: a flow's hash selects a set of eight entries
//! (docs/contributing/design/xdp.md). A layout change requires a new `abi::VERSION`.

use phalanx_flow::{FlowEntry, FlowKey};

/// The number of flows in a set.
pub const SET_FLOWS: usize = 8;

/// A flow in the half-open table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct HalfOpenFlow {
    /// The flow's key.
    pub key: FlowKey,
    /// The flow's state.
    pub entry: FlowEntry,
}

const _: () = assert!(size_of::<HalfOpenFlow>() == 96);

/// The half-open flows whose hashes select one set. All zeros is an empty set.
///
/// Only the XDP program writes to a set. It holds the lock to do so, except when it updates a flow's timestamps,
/// stale flag or sequence numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct HalfOpenSet {
    /// 1 while a CPU is changing the set.
    pub lock: u32,
    /// The [`ReuseOrder`] of the positions, XORed with [`ReuseOrder::FIRST`].
    pub order: u32,
    /// The number of insertions into this set. It skips 0 when it wraps around.
    pub count: u32,
    /// Padding, always zero.
    pub reserved: u32,
    /// The sequence number of each position: the value of `count` when its flow was inserted, or 0 while it is empty or
    /// being written. A read is valid only if the number is the same before and after it.
    pub numbers: [u32; SET_FLOWS],
    /// 16 bits of each flow's hash, so that a lookup need not read the other flows.
    pub tags: [u16; SET_FLOWS],
    /// The flow at each position.
    pub flows: [HalfOpenFlow; SET_FLOWS],
}

// A set has thirteen cache lines. A lookup reads only the first one to rule out the other flows.
const _: () = assert!(size_of::<HalfOpenSet>() == 13 * 64);
const _: () = assert!(core::mem::offset_of!(HalfOpenSet, flows) == 64);

/// Returns the set for a hash, out of `sets`. It uses other bits than those that select the owner and the backend,
/// since a member's flows share those.
#[inline(always)]
pub const fn set_of(hash: u64, sets: u32) -> u32 {
    (((hash >> 32) * sets as u64) >> 32) as u32
}

/// Returns the tag for a hash.
#[inline(always)]
pub const fn tag_of(hash: u64) -> u16 {
    (hash >> 16) as u16
}

/// The positions in a set whose tag matches, with an occasional false positive. They are computed without branches,
/// because the verifier would follow each branch to the end of the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidates(u64);

impl Candidates {
    /// Compares `tag` with a set's tags, which are packed four to a word with the first in the lowest bits.
    #[inline(always)]
    pub const fn new([first, second]: [u64; 2], tag: u16) -> Self {
        const ONES: u64 = 0x0001_0001_0001_0001;
        const fn zeroes(word: u64) -> u64 {
            // Subtracting one from a 16-bit lane sets its highest bit if the lane was zero.
            word.wrapping_sub(ONES) & !word & (ONES << 15)
        }
        let all = (tag as u64).wrapping_mul(ONES);
        Self(zeroes(first ^ all) >> 15 | zeroes(second ^ all) >> 7)
    }

    /// Returns true if there are no candidates.
    #[inline(always)]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the position of one candidate, or an arbitrary position if there is none.
    #[inline(always)]
    pub const fn first(self) -> usize {
        // Position `i` has bit 16 `i`, and position 4 + `i` has bit 16 `i` + 8. Shifted left by that bit number, this
        // constant has the position in its highest three bits.
        const POSITIONS: u64 = {
            let (mut positions, mut position) = (0, 0);
            while position < 4 {
                positions |= (position << 61 | (position + 4) << 53) >> (16 * position);
                position += 1;
            }
            positions
        };
        ((self.0 & self.0.wrapping_neg()).wrapping_mul(POSITIONS) >> 61) as usize
    }

    /// Returns the candidates without [`Self::first`].
    #[inline(always)]
    #[must_use]
    pub const fn rest(self) -> Self {
        Self(self.0 & self.0.wrapping_sub(1))
    }
}

/// The order in which a set's positions are reused: free ones first, then the oldest. Each position takes four bits,
/// and the next one is in the lowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReuseOrder(pub(crate) u32);

impl ReuseOrder {
    /// The order of an empty set.
    pub const FIRST: u32 = 0x7654_3210;

    /// Returns the position to use next.
    #[inline(always)]
    pub const fn next(self) -> usize {
        (self.0 & 7) as usize
    }

    /// Returns the order after [`Self::next`] has been used.
    #[inline(always)]
    pub const fn taken(self) -> Self {
        Self(self.0.rotate_right(4))
    }

    /// Returns the order after `position` has been freed.
    #[inline(always)]
    pub const fn freed(self, position: usize) -> Self {
        const ONES: u32 = 0x1111_1111;
        // Find the position as the lowest nibble that becomes zero. This avoids a loop, which the verifier would have
        // to follow.
        let others = self.0 ^ (position as u32).wrapping_mul(ONES);
        let found = others.wrapping_sub(ONES) & !others & (ONES << 3);
        let unit = ((found & found.wrapping_neg()) >> 3) as u64;
        let order = self.0 as u64;
        let before = order & unit.wrapping_sub(1);
        let after = order & !(unit << 4).wrapping_sub(1);
        Self((after | before << 4 | position as u64) as u32)
    }
}

#[cfg(all(test, not(target_arch = "bpf")))]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Compares `ReuseOrder` with a queue, over a pseudo-random sequence of insertions and removals.
    #[test]
    fn order_matches_queue_with_free_positions_first() {
        let mut order = ReuseOrder(ReuseOrder::FIRST);
        let mut queue: VecDeque<usize> = (0..SET_FLOWS).collect();
        let mut state = 1_u64;
        for _ in 0..10_000 {
            state = state.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1);
            let drawn = (state >> 40) as usize;
            assert_eq!(order.next(), queue[0]);
            if drawn & 8 == 0 {
                order = order.taken();
                queue.rotate_left(1);
            } else {
                let position = drawn & 7;
                order = order.freed(position);
                queue.retain(|other| *other != position);
                queue.push_front(position);
            }
        }
        let positions = (0..SET_FLOWS).scan(order, |order, _| {
            let next = order.next();
            *order = order.taken();
            Some(next)
        });
        assert_eq!(positions.collect::<VecDeque<_>>(), queue);
    }

    #[test]
    fn candidates_include_all_matching_tags() {
        let mut state = 1_u64;
        for _ in 0..10_000 {
            state = state.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1);
            // Use tags that are often equal or differ by one, since a borrow can then turn a neighbour into a
            // candidate.
            let tags: [u16; SET_FLOWS] = std::array::from_fn(|position| {
                0xfffe_u16.wrapping_add(((state >> (20 + 2 * position)) & 3) as u16)
            });
            let words = tags.as_chunks::<4>().0;
            let word = |tags: &[u16; 4]| tags.iter().rev().fold(0, |word, tag| word << 16 | u64::from(*tag));
            let mut candidates = Candidates::new([word(&words[0]), word(&words[1])], 0xffff);
            let mut found = Vec::new();
            while !candidates.is_empty() {
                found.push(candidates.first());
                candidates = candidates.rest();
            }
            for (position, tag) in tags.into_iter().enumerate() {
                let times = found.iter().filter(|other| **other == position).count();
                assert!(times == 1 || times == 0 && tag != 0xffff, "{position} of {tags:x?}: {found:?}");
                assert!(times == 0 || tag == 0xffff || tag == 0xfffe, "{position} of {tags:x?}: {found:?}");
            }
        }
        assert!(Candidates::new([0, 0], 1).is_empty());
    }

    #[test]
    fn hashes_spread_evenly_over_sets() {
        for sets in [1, 3, 128, 8192] {
            let chosen = |part: u64| set_of(part << 32, sets);
            assert_eq!((chosen(0), chosen(u64::from(u32::MAX))), (0, sets - 1));
            let first = (1_u64 << 32).div_ceil(u64::from(sets));
            assert_eq!((chosen(first - 1), chosen(first)), (0, u32::from(sets > 1)), "{sets}");
        }
    }
}
