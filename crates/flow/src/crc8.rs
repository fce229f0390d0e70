//! The patent's example of a score: a CRC of degree 8 (Figure 3 \[310\], \[315\], claim 10).
//!
//! The polynomial is x⁸ + x⁴ + x³ + x² + 1 (0x11d), which is primitive. There is no initial value, final XOR or
//! reflection (CRC-8/GSM-A). Eight bits have 256 values; the patent's "128 possible values (0-127)" is a mistake.
//!
//! With an initial value of zero a CRC is linear: `crc(id ‖ tuple) = crc(id ‖ 0¹²) ⊕ crc(tuple)`. The ranking of the
//! members therefore depends on the tuple only through the 8 bits of `crc(tuple)`, which serve as the row number.

use crate::key::{FlowKey, unmapped};
use crate::member::MemberId;

/// The polynomial without its leading term.
pub const POLYNOMIAL: u8 = 0x1d;

/// The register after eight shifts, for each starting value.
const TABLE: [u8; 256] = table();

/// The length of a connection identifier in bytes (claim 4, Figure 2 \[200\]).
pub const TUPLE_LEN: usize = 12;

/// The CRC of `bytes`, with an initial value of zero.
#[inline(always)]
pub fn crc8<const N: usize>(bytes: [u8; N]) -> u8 {
    let mut crc = 0;
    for byte in bytes {
        crc = step(crc ^ byte);
    }
    crc
}

/// The connection's 12-byte identifier in the order of claim 4: destination port, destination address, source port,
/// source address.
///
/// The patent covers only IPv4. Phalanx folds an IPv6 address to four bytes by XORing its four 32-bit words. That keeps
/// the 256 rows, and addresses that differ in any one bit still differ.
#[inline(always)]
pub const fn tuple(key: &FlowKey) -> [u8; TUPLE_LEN] {
    let (source, destination) = if key.family == 4 {
        (unmapped(key.source), unmapped(key.destination))
    } else {
        (fold(key.source), fold(key.destination))
    };
    let [d0, d1] = key.destination_port;
    let [s0, s1] = key.source_port;
    let [da, db, dc, dd] = destination;
    let [sa, sb, sc, sd] = source;
    [d0, d1, da, db, dc, dd, s0, s1, sa, sb, sc, sd]
}

/// The member's part of its scores: the CRC of its big-endian id followed by twelve zero bytes. Its score in row
/// `r` is this value XOR `r`.
pub fn member_part(id: MemberId) -> u8 {
    let mut crc = crc8(id.0.to_be_bytes());
    for _ in 0..TUPLE_LEN {
        crc = step(crc);
    }
    crc
}

/// Folds an IPv6 address to four bytes.
#[inline(always)]
const fn fold(octets: [u8; 16]) -> [u8; 4] {
    let words = u128::from_be_bytes(octets);
    let halves = (words as u64) ^ ((words >> 64) as u64);
    ((halves as u32) ^ ((halves >> 32) as u32)).to_be_bytes()
}

/// Advances the CRC register by eight bits.
#[inline(always)]
fn step(register: u8) -> u8 {
    // A byte is always a valid index, so the compiler removes the check.
    match TABLE.get(register as usize) {
        Some(crc) => *crc,
        None => 0,
    }
}

#[expect(clippy::indexing_slicing, reason = "evaluated at compile time, where a wrong index is an error")]
const fn table() -> [u8; 256] {
    let mut table = [0; 256];
    let mut index = 0_u8;
    loop {
        let mut register = index;
        let mut shifts = 0_u8;
        while shifts < 8 {
            let carry = register & 0x80 != 0;
            register <<= 1;
            if carry {
                register ^= POLYNOMIAL;
            }
            shifts = shifts.wrapping_add(1);
        }
        table[index as usize] = register;
        index = index.wrapping_add(1);
        if index == 0 {
            return table;
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    /// A reference CRC: treats the message as a polynomial, appends eight zeros and divides bit by bit.
    pub(crate) fn bitwise(message: &[u8]) -> u8 {
        let mut remainder = 0_u16;
        for byte in message.iter().chain(&[0]) {
            for bit in (0..8).rev() {
                remainder = remainder << 1 | u16::from(byte >> bit & 1);
                if remainder & 0x100 != 0 {
                    remainder ^= 0x11d;
                }
            }
        }
        remainder as u8
    }

    /// The score as the patent computes it, for each connection and member (claim 10).
    pub(crate) fn straightforward(id: MemberId, tuple: [u8; TUPLE_LEN]) -> u8 {
        let message: Vec<u8> = id.0.to_be_bytes().into_iter().chain(tuple).collect();
        bitwise(&message)
    }

    #[test]
    fn matches_the_catalogued_check_value() {
        assert_eq!(crc8(*b"123456789"), 0x37);
        assert_eq!(bitwise(b"123456789"), 0x37);
    }

    #[test]
    fn the_polynomial_is_primitive() {
        // x generates all 255 non-zero remainders, none of them twice.
        let mut register = 1_u8;
        let mut order = 0;
        loop {
            let carry = register & 0x80 != 0;
            register <<= 1;
            if carry {
                register ^= POLYNOMIAL;
            }
            order += 1;
            if register == 1 {
                break;
            }
        }
        assert_eq!(order, 255);
    }

    #[test]
    fn the_tuple_is_in_the_order_of_claim_4() {
        let key =
            FlowKey::new(6, ("10.1.2.3".parse().unwrap(), 0x0405), ("192.0.2.9".parse().unwrap(), 0x0607))
                .unwrap();
        assert_eq!(tuple(&key), [6, 7, 192, 0, 2, 9, 4, 5, 10, 1, 2, 3]);
    }

    #[test]
    fn an_ipv6_address_is_folded_by_xor_of_its_words() {
        let key = FlowKey::new(
            6,
            ("2001:db8:0:1::f".parse().unwrap(), 0x0405),
            ("::1:2:3:4".parse().unwrap(), 0x0607),
        )
        .unwrap();
        assert_eq!(tuple(&key), [6, 7, 0, 2, 0, 6, 4, 5, 0x20, 0x01, 0x0d, 0xb6]);
    }

    proptest! {
        #[test]
        fn the_row_and_the_members_part_give_the_straightforward_crc(id: u32, tuple: [u8; TUPLE_LEN]) {
            let id = MemberId(id);
            prop_assert_eq!(member_part(id) ^ crc8(tuple), straightforward(id, tuple));
        }
    }
}
