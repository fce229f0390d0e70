//! The Internet checksum (RFC 1071): computed in full, incrementally (RFC 1624), or over part of a frame.
//!
//! Sums are kept unfolded in 64 bits. 65,535 bytes of 32-bit words need at most 46 bits, so nothing overflows before
//! [`fold`].

use crate::packet::Reader;

/// Bytes that [`of_frame`] adds at a time.
const CHUNK: usize = 32;
/// Enough chunks for the longest IP packet. The limit bounds the verifier's work.
const MAX_CHUNKS: usize = 2048;

const _: () = assert!(CHUNK * MAX_CHUNKS > u16::MAX as usize);

/// Folds `sum` to a 16-bit ones' complement sum.
#[inline(always)]
pub const fn fold(sum: u64) -> u16 {
    let sum = (sum & 0xffff_ffff).wrapping_add(sum >> 32);
    let sum = (sum & 0xffff).wrapping_add(sum >> 16 & 0xffff).wrapping_add(sum >> 32);
    let sum = (sum & 0xffff).wrapping_add(sum >> 16);
    (sum & 0xffff).wrapping_add(sum >> 16) as u16
}

/// The checksum of data with this `sum`, in which the checksum field counts as zero.
#[inline(always)]
pub const fn finish(sum: u64) -> u16 {
    !fold(sum)
}

/// [`finish`] for UDP, where 0 means "no checksum" and is sent as the equivalent 0xffff (RFC 768).
#[inline(always)]
pub const fn finish_udp(sum: u64) -> u16 {
    match finish(sum) {
        0 => 0xffff,
        checksum => checksum,
    }
}

/// The sum of `N` bytes. `N` must be even.
#[inline(always)]
pub const fn of<const N: usize>(bytes: &[u8; N]) -> u64 {
    const { assert!(N.is_multiple_of(2), "the length must be even") };
    let mut sum = 0u64;
    let mut i = 0usize;
    while i < N / 2 {
        let at = i.wrapping_mul(2);
        sum = sum.wrapping_add(u16::from_be_bytes([get(bytes, at), get(bytes, at.wrapping_add(1))]) as u64);
        i = i.wrapping_add(1);
    }
    sum
}

/// The byte at `at`, which must be below `N`.
#[inline(always)]
const fn get<const N: usize>(bytes: &[u8; N], at: usize) -> u8 {
    // This is `bytes[at]` in a form that is const and that the indexing lint accepts.
    match bytes.as_slice().split_at_checked(at) {
        Some((_, [first, ..])) => *first,
        _ => 0,
    }
}

/// The sum of `length` bytes of `frame` at `offset`. Returns `None` if the frame is too short or `length` exceeds
/// 65,535.
#[inline(always)]
pub fn of_frame<R: Reader + ?Sized>(frame: &R, offset: usize, length: usize) -> Option<u64> {
    if length > usize::from(u16::MAX) {
        return None;
    }
    let mut sum = 0u64;
    let mut at = offset;
    let mut left = length;
    for _ in 0..MAX_CHUNKS {
        if left < CHUNK {
            break;
        }
        sum = sum.wrapping_add(of(&frame.read::<CHUNK>(at)?));
        at = at.wrapping_add(CHUNK);
        left = left.wrapping_sub(CHUNK);
    }
    for _ in 0..CHUNK / 2 {
        if left < 2 {
            break;
        }
        sum = sum.wrapping_add(of(&frame.read::<2>(at)?));
        at = at.wrapping_add(2);
        left = left.wrapping_sub(2);
    }
    if left == 1 {
        let [last] = frame.read::<1>(at)?;
        sum = sum.wrapping_add(u64::from(last) << 8);
    }
    Some(sum)
}

/// The sum of `bytes`, optimised for user space.
pub fn of_slice(bytes: &[u8]) -> u64 {
    // Adds 64-bit words in host byte order with end-around carry, and swaps the bytes once at the end (RFC 1071 §2).
    // Each addition depends on the previous carry, so four independent lanes keep the CPU busy.
    let (blocks, rest) = bytes.as_chunks::<32>();
    let mut lanes = [0u64; 4];
    for block in blocks {
        let (words, _) = block.as_chunks::<8>();
        for (lane, word) in lanes.iter_mut().zip(words) {
            *lane = add(*lane, u64::from_ne_bytes(*word));
        }
    }
    let mut sum = 0u64;
    for lane in lanes {
        sum = add(sum, lane);
    }
    for part in rest.chunks(8) {
        let mut word = [0u8; 8];
        for (to, from) in word.iter_mut().zip(part) {
            *to = *from;
        }
        sum = add(sum, u64::from_ne_bytes(word));
    }
    u64::from(u16::from_be_bytes(fold(sum).to_ne_bytes()))
}

/// The ones' complement sum of two 64-bit words.
#[inline(always)]
const fn add(a: u64, b: u64) -> u64 {
    let (sum, carry) = a.overflowing_add(b);
    sum.wrapping_add(carry as u64)
}

/// The checksum of an IPv4 header without options, in network byte order. `words` is the header read in host byte
/// order, with a zero checksum field.
#[inline(always)]
pub const fn ipv4_header(words: [u32; 5]) -> [u8; 2] {
    // The sum is independent of byte order and word size (RFC 1071 §2).
    let [a, b, c, d, e] = words;
    let sum = (a as u64)
        .wrapping_add(b as u64)
        .wrapping_add(c as u64)
        .wrapping_add(d as u64)
        .wrapping_add(e as u64);
    // A shorter `fold`: five words carry at most 4 beyond 32 bits, so three steps are enough.
    let sum = (sum & 0xffff_ffff).wrapping_add(sum >> 32);
    let sum = (sum & 0xffff).wrapping_add(sum >> 16);
    let sum = (sum & 0xffff).wrapping_add(sum >> 16);
    (!(sum as u16)).to_ne_bytes()
}

/// `checksum` after a 16-bit word it covers changed from `old` to `new` (RFC 1624 §3, equation 3).
#[inline(always)]
pub const fn update(checksum: u16, old: u16, new: u16) -> u16 {
    let sum = (!checksum as u32).wrapping_add(!old as u32).wrapping_add(new as u32);
    // Two folds are enough for three 16-bit words.
    let sum = (sum & 0xffff).wrapping_add(sum >> 16);
    let sum = (sum & 0xffff).wrapping_add(sum >> 16);
    !(sum as u16)
}

/// Updates an IPv4 header checksum, in network byte order, for a TTL that was decremented by one. This is [`update`]
/// with a constant difference, and needs no byte swap.
#[inline(always)]
pub const fn with_lower_ttl(checksum: [u8; 2]) -> [u8; 2] {
    // The value of `!old + new`, which does not depend on the protocol byte in the same word.
    const TTL_DELTA: u16 = 0xfeff_u16.to_be();
    let sum = (!u16::from_ne_bytes(checksum) as u32).wrapping_add(TTL_DELTA as u32);
    // One fold is enough for two 16-bit words.
    let sum = (sum & 0xffff).wrapping_add(sum >> 16);
    (!(sum as u16)).to_ne_bytes()
}

/// The sum of a pseudo-header (RFC 9293 §3.1, RFC 8200 §8.1). IPv4 addresses are passed IPv4-mapped.
#[inline(always)]
pub const fn pseudo_header(
    family: u8,
    source: &[u8; 16],
    destination: &[u8; 16],
    protocol: u8,
    length: u32,
) -> u64 {
    let mut sum = of(source).wrapping_add(of(destination));
    if family == 4 {
        // Remove the ::ffff prefix of both mapped addresses.
        sum = sum.wrapping_sub(2 * 0xffff);
    }
    sum.wrapping_add(protocol as u64)
        .wrapping_add((length >> 16) as u64)
        .wrapping_add((length & 0xffff) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_header_checksum_is_correct_for_all_carries() {
        // The words with the most and the fewest carries, and those around each carry boundary.
        let words = [0, 1, 0xffff, 0x1_0000, 0x7fff_ffff, 0xfffe_ffff, 0xffff_0000, 0xffff_fffe, u32::MAX];
        for a in words {
            for b in words {
                for c in words {
                    for d in words {
                        let header = [a, b, c, d, u32::MAX ^ c];
                        let bytes = header.map(u32::to_ne_bytes).concat();
                        let expected = finish(of_slice(&bytes)).to_be_bytes();
                        assert_eq!(ipv4_header(header), expected, "{header:x?}");
                    }
                }
            }
        }
    }
}
