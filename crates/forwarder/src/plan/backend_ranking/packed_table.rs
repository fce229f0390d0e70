//! Stores the position of every hash slot's backend in as few bits as the number of backends allows.

/// The positions of all hash slots. A table of 65,536 takes 16 KiB with 4 backends, 32 KiB with 16, and 64 KiB with 256.
#[derive(Debug)]
pub(in crate::plan) struct PackedTable {
    words: Box<[u16]>,
    /// The width of a position. It is a power of two, so that none spans two words.
    bits: usize,
}

const WORD_BITS: usize = u16::BITS as usize;

impl PackedTable {
    /// Packs `positions`, which are all less than `backends`.
    pub(super) fn new(positions: &[u16], backends: usize) -> Self {
        let bits = (backends.next_power_of_two().ilog2() as usize).next_power_of_two().min(WORD_BITS);
        let pack =
            |group: &[u16]| group.iter().rfold(0, |word: u16, one| word.unbounded_shl(bits as u32) | one);
        Self { words: positions.chunks(WORD_BITS / bits).map(pack).collect(), bits }
    }

    /// The position of one hash slot's backend.
    #[inline]
    pub(super) fn get(&self, slot: u16) -> u16 {
        let offset = usize::from(slot) * self.bits;
        self.words[offset / WORD_BITS] >> (offset % WORD_BITS) & u16::MAX >> (WORD_BITS - self.bits)
    }

    /// The positions, in slot order.
    pub(in crate::plan) fn iter(&self) -> impl Iterator<Item = u16> {
        (0..=u16::MAX).map(|slot| self.get(slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::SLOTS;

    #[test]
    fn positions_survive_packing_at_every_width() {
        let sizes =
            [(2, 8), (3, 16), (4, 16), (5, 32), (16, 32), (17, 64), (256, 64), (257, 128), (SLOTS, 128)];
        for (backends, kibibytes) in sizes {
            let positions: Vec<u16> = (0..SLOTS).map(|slot| ((slot ^ slot >> 3) % backends) as u16).collect();
            let table = PackedTable::new(&positions, backends);
            assert!(table.iter().eq(positions), "{backends} backends");
            assert_eq!(size_of_val(&*table.words), kibibytes * 1024, "{backends} backends");
        }
    }
}
