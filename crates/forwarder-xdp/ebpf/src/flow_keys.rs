//! Conversions between flow keys and 64-bit words, which LLVM keeps in registers.

use core::arch::asm;

use phalanx_flow::FlowKey;

/// Aligns a map key. Keys are built from words, because with bytes LLVM would reload values that are already in
/// registers.
#[repr(C, align(8))]
pub(crate) struct Aligned<T>(pub(crate) T);

/// Converts a flow key to five words.
#[inline(always)]
pub(crate) fn words(key: &FlowKey) -> [u64; 5] {
    let [s0, s1] = key.source_port;
    let [d0, d1] = key.destination_port;
    let (a, b) = halves(&key.source);
    let (c, d) = halves(&key.destination);
    [a, b, c, d, u64::from_ne_bytes([s0, s1, d0, d1, key.protocol, key.family, 0, 0])]
}

/// Loads the words of a key that is in memory.
#[inline(always)]
pub(crate) fn in_map(key: &FlowKey) -> [u64; 5] {
    const { assert!(size_of::<FlowKey>() == 40 && align_of::<FlowKey>() == 8) };
    // SAFETY: a key consists of five aligned words, as asserted above.
    unsafe { core::ptr::from_ref(key).cast::<[u64; 5]>().read() }
}

/// Stores the words of a key.
#[inline(always)]
pub(crate) fn store_words(key: &mut FlowKey, words: [u64; 5]) {
    let key = core::ptr::from_mut(key).cast::<u64>();
    for (index, word) in words.into_iter().enumerate() {
        // SAFETY: a key consists of five aligned words.
        unsafe { key.add(index).write_volatile(word) };
    }
}

/// Converts a key to five words that stay in registers. LLVM would otherwise split it into bytes, and spill each to the
/// stack.
#[inline(always)]
pub(crate) fn in_words(key: &FlowKey) -> [u64; 5] {
    let [a, b, c, d, e] = words(key);
    if key.family == 4 {
        // The other two words are constants in IPv4-mapped addresses: see `mapped`.
        return [a, opaque(b), c, opaque(d), opaque(e)];
    }
    [opaque(a), opaque(b), opaque(c), opaque(d), opaque(e)]
}

/// Returns `word` unchanged, but hides its value from the optimiser.
#[inline(always)]
pub(crate) fn opaque(word: u64) -> u64 {
    let mut word = word;
    // SAFETY: the assembly contains no instruction.
    unsafe { asm!("/* {0} */", inout(reg) word, options(pure, nomem, nostack, preserves_flags)) };
    word
}

/// Builds a key from its words. `family` should be a compile-time constant.
#[inline(always)]
pub(crate) fn of_words(words: [u64; 5], family: u8) -> FlowKey {
    let [a, b, c, d, e] = words;
    let [s0, s1, d0, d1, protocol, ..] = e.to_ne_bytes();
    FlowKey {
        source: join(a, b),
        destination: join(c, d),
        source_port: [s0, s1],
        destination_port: [d0, d1],
        protocol,
        family,
        reserved: [0; 2],
    }
}

/// [`of_words`] for one of several uses of a key. LLVM joins the bytes of a word again only if each byte has a single use.
#[inline(always)]
pub(crate) fn for_one_use([a, b, c, d, e]: [u64; 5], family: u8) -> FlowKey {
    #[inline(always)]
    fn copy(mut word: u64) -> u64 {
        // SAFETY: the assembly contains no instruction. It is not `pure`, so LLVM keeps each copy apart.
        unsafe { asm!("/* {0} */", inout(reg) word, options(nomem, nostack, preserves_flags)) };
        word
    }
    let [a, c] = if family == 4 { [0, 0] } else { [copy(a), copy(c)] };
    of_words([a, copy(b), c, copy(d), copy(e)], family)
}

/// Builds an address from its two words.
#[inline(always)]
fn join(first: u64, second: u64) -> [u8; 16] {
    let [a, b, c, d, e, f, g, h] = first.to_ne_bytes();
    let [i, j, k, l, m, n, o, p] = second.to_ne_bytes();
    [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p]
}

/// Splits an address into two words.
#[inline(always)]
pub(crate) fn halves(address: &[u8; 16]) -> (u64, u64) {
    let [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p] = *address;
    (u64::from_ne_bytes([a, b, c, d, e, f, g, h]), u64::from_ne_bytes([i, j, k, l, m, n, o, p]))
}
