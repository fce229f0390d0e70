//! The layout of `SLOT_BLOCKS`, whose *blocks* each map 65,536 hash slots to their backends.
//!
//! ```text
//!  a page    | 8 parts | palette: 256 values | 16 KiB of codes |
//!  a part    | bits per code | index of the first word of 8,192 codes |
//! ```
//! A slot's *code* is the position of its value in the palette, and has 2, 4 or 8 bits. With 16 bits it is the value itself.
//! A block therefore takes 1, 2, 4 or 8 pages, which need not be adjacent. Its number is that of the page with its parts and
//! its palette.

/// The number of hash slots in a block.
pub const SLOTS: u32 = 65_536;
/// The number of parts of a block, which is the most pages that it has.
pub const PARTS: u32 = 8;
/// The number of hash slots in a part.
pub const PART_SLOTS: u32 = SLOTS / PARTS;
/// The number of values in a word of the palette.
pub const VALUES_PER_WORD: u32 = u64::BITS / u16::BITS;
/// The number of words that precede the codes of a page.
pub const HEAD_WORDS: u32 = PARTS + 256 / VALUES_PER_WORD;
/// The number of words of a page.
pub const PAGE_WORDS: u32 = HEAD_WORDS + PART_SLOTS / VALUES_PER_WORD;
/// The bit that marks a hash slot whose backend has just changed, in the 32-bit form that [`pack_slot`] takes. The other
/// bits hold the backend's index, or are all set if the slot has none.
pub const REMAPPED: u32 = 1 << 31;
/// The index in a slot's value that stands for no backend. It also masks the index; the remaining bit is [`REMAPPED`].
pub const NO_BACKEND: u16 = 0x7fff;

/// Converts a hash slot to its value.
#[inline(always)]
pub const fn pack_slot(slot: u32) -> u16 {
    slot as u16 & NO_BACKEND | ((slot & REMAPPED) >> 16) as u16
}

/// Returns the value of a hash slot. `word` reads an element of the map.
#[inline(always)]
pub fn read_slot(block: u32, slot: u16, word: impl Fn(u32) -> Option<u64>) -> Option<u16> {
    let (head, slot) = (block.wrapping_mul(PAGE_WORDS), u32::from(slot));
    let part = word(head.wrapping_add(slot / PART_SLOTS))?;
    let bits = (part >> u32::BITS) as u32 % u32::BITS;
    let position = (slot % PART_SLOTS).wrapping_mul(bits);
    let codes = word((part as u32).wrapping_add(position / u64::BITS))?;
    let code = (codes >> (position % u64::BITS)) as u32 & !(u32::MAX << bits);
    if bits == u16::BITS {
        return Some(code as u16);
    }
    let values = word(head.wrapping_add(PARTS + code / VALUES_PER_WORD))?;
    Some((values >> (code % VALUES_PER_WORD * u16::BITS)) as u16)
}
