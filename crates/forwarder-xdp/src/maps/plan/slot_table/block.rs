//! Encodes, writes and copies blocks of the slot table. A batch of `bpf(2)` handles each element separately and takes
//! milliseconds for a block, so pages are memory-mapped.

use std::io;
use std::sync::atomic::Ordering;

use phalanx_forwarder::slot_pages;

use super::SlotMap;
use crate::abi::{HEAD_WORDS, PAGE_WORDS, PART_SLOTS, PARTS, VALUES_PER_WORD};
use crate::maps::array_mapping::ArrayMapping;

/// The hash slots of a block, in as few bits as their values allow.
pub(crate) struct Encoded {
    bits: u32,
    palette: Vec<u16>,
    codes: Vec<u16>,
}

impl Encoded {
    /// Encodes the values of all hash slots.
    pub(crate) fn new(values: Vec<u16>) -> Self {
        let mut palette = Vec::new();
        let mut code_of = vec![None; 1 << u16::BITS];
        let mut codes = Vec::with_capacity(values.len());
        for &value in &values {
            codes.push(*code_of[usize::from(value)].get_or_insert_with(|| {
                palette.push(value);
                (palette.len() - 1) as u16
            }));
        }
        match 2 * slot_pages(palette.len()) {
            u16::BITS => Self { bits: u16::BITS, palette: Vec::new(), codes: values },
            bits => Self { bits, palette, codes },
        }
    }

    pub(crate) const fn pages(&self) -> usize {
        self.bits as usize / 2
    }

    /// Writes the block to [that many](Self::pages) pages, of which the first gives it its number.
    pub(crate) fn write(&self, table: &SlotMap, pages: &[u32]) -> io::Result<()> {
        for (&page, words) in pages.iter().zip(self.words(pages)) {
            for (to, word) in map(table, page)?.words().iter().zip(words) {
                to.store(word, Ordering::Relaxed);
            }
        }
        Ok(())
    }

    /// Returns the content of each of these pages.
    fn words(&self, pages: &[u32]) -> impl Iterator<Item = Vec<u64>> {
        let part_words = PART_SLOTS * self.bits / u64::BITS;
        let parts_per_page = PARTS / pages.len() as u32;
        let mut head = Vec::with_capacity(HEAD_WORDS as usize);
        for page in pages {
            let starts = (0..parts_per_page).map(|part| page * PAGE_WORDS + HEAD_WORDS + part * part_words);
            head.extend(starts.map(|start| u64::from(self.bits) << u32::BITS | u64::from(start)));
        }
        head.extend(self.palette.chunks(VALUES_PER_WORD as usize).map(|values| pack(values, u16::BITS)));
        head.resize(HEAD_WORDS as usize, 0);
        self.codes.chunks(self.codes.len() / pages.len()).map(move |codes| {
            let words = codes.chunks((u64::BITS / self.bits) as usize).map(|codes| pack(codes, self.bits));
            head.iter().copied().chain(words).collect()
        })
    }
}

/// Returns the pages of a block that is in the table.
pub(crate) fn pages(table: &SlotMap, block: u32) -> io::Result<Vec<u32>> {
    let head = map(table, block)?;
    let parts = head.words().iter().take(PARTS as usize);
    let mut pages: Vec<u32> = parts.map(|part| part.load(Ordering::Relaxed) as u32 / PAGE_WORDS).collect();
    pages.dedup();
    Ok(pages)
}

/// Copies a page to the same place in another table.
pub(crate) fn copy(from: &SlotMap, to: &SlotMap, page: u32) -> io::Result<()> {
    for (from, to) in map(from, page)?.words().iter().zip(map(to, page)?.words()) {
        to.store(from.load(Ordering::Relaxed), Ordering::Relaxed);
    }
    Ok(())
}

/// Joins numbers of this many bits to a word, whose lowest bits have the first.
fn pack(numbers: &[u16], bits: u32) -> u64 {
    numbers.iter().rfold(0, |word, number| word << bits | u64::from(*number))
}

/// Maps one page. The whole table would add to the daemon's resident size.
fn map(table: &SlotMap, page: u32) -> io::Result<ArrayMapping> {
    ArrayMapping::open(table, page as usize * PAGE_WORDS as usize, PAGE_WORDS as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::abi::{NO_BLOCK, SLOTS, mix, read_slot};

    #[test]
    fn program_reads_each_slot_of_a_block_in_scattered_pages() {
        const PAGES: [u32; PARTS as usize] = [5, 0, 9, 2, 3, 7, 1, 8];
        for (different, pages) in [(1, 1), (4, 1), (5, 2), (16, 2), (17, 4), (256, 4), (257, 8), (40_000, 8)]
        {
            let value = |slot: u32| u16::MAX - ((mix(slot.into()) >> 32) % different) as u16;
            let encoded = Encoded::new((0..SLOTS).map(value).collect());
            assert_eq!(encoded.pages(), pages, "{different} values");
            let mut table = vec![vec![u64::MAX; PAGE_WORDS as usize]; 10];
            for (page, words) in PAGES.into_iter().zip(encoded.words(&PAGES[..pages])) {
                table[page as usize] = words;
            }
            let table = table.concat();
            let word = |index: u32| table.get(index as usize).copied();
            assert!(
                (0..=u16::MAX).all(|slot| read_slot(PAGES[0], slot, word) == Some(value(slot.into()))),
                "{different}"
            );
            assert_eq!(read_slot(NO_BLOCK, 0, word), None);
        }
    }
}
