//! Computes slot tables with the vector instructions of x86-64, one SipHash in each lane.
//!
//! The hash uses intrinsics, because whether LLVM vectorises the portable loop depends on the build profile.

/// Defines the functions that are the same for every instruction set, from the vector operations of the calling module.
macro_rules! with_vectors {
    ($feature:literal) => {
        use phalanx_flow::BackendList;
        use phalanx_flow::backend_slots::{WholeTable, Winners};

        type Lanes = [u64; size_of::<Vector>() / size_of::<u64>()];
        /// The slots that are hashed together.
        type Group = [Lanes; INTERLEAVED];
        /// SipHash's `v0` to `v3`.
        type State = [Vector; 4];

        /// [`BackendList::whole_table`] with this instruction set.
        #[target_feature(enable = $feature)]
        pub(in super::super) fn whole_table(
            list: &BackendList,
            base: Option<(&BackendList, &[u16])>,
        ) -> Option<WholeTable> {
            list.whole_table(base, &|key, slots, backends| winners(key, slots, backends))
        }

        /// [`Winners::among`] with this instruction set.
        #[target_feature(enable = $feature)]
        pub(super) fn winners([k0, k1]: [u64; 2], slots: &[u16], backends: &[(u64, u16)]) -> Winners {
            // The last word of a message holds the slot, and the message's length in its highest byte.
            let mut words = Winners::NONE.hashes;
            for (word, slot) in words.iter_mut().zip(slots) {
                *word = 12 << 56 | u64::from(*slot);
            }
            let count = slots.len().div_ceil(size_of::<Group>() / size_of::<u64>());
            let words = &groups(&mut words)[..count];
            let keyed = [
                splat(k0 ^ 0x736f_6d65_7073_6575),
                splat(k1 ^ 0x646f_7261_6e64_6f6d),
                splat(k0 ^ 0x6c79_6765_6e65_7261),
                splat(k1 ^ 0x7465_6462_7974_6573),
            ];
            let mut winners = Winners::NONE;
            let (hashes, positions) = (groups(&mut winners.hashes), groups(&mut winners.positions));
            for &(name, position) in backends {
                let (named, position) = (absorb(keyed, splat(name)), splat(position.into()));
                for group in 0..count {
                    let mut states = [named; INTERLEAVED];
                    for at in 0..INTERLEAVED {
                        states[at] = absorb(named, load(words[group][at]));
                        states[at][2] = xor(states[at][2], splat(0xff));
                    }
                    for _ in 0..4 {
                        for state in &mut states {
                            *state = round(*state);
                        }
                    }
                    for at in 0..INTERLEAVED {
                        let [v0, v1, v2, v3] = states[at];
                        let (best, winner) = (&mut hashes[group][at], &mut positions[group][at]);
                        let leader =
                            better([xor(xor(v0, v1), xor(v2, v3)), position], [load(*best), load(*winner)]);
                        (*best, *winner) = (store(leader[0]), store(leader[1]));
                    }
                }
            }
            winners
        }

        #[inline]
        #[target_feature(enable = $feature)]
        fn absorb([v0, v1, v2, v3]: State, word: Vector) -> State {
            let [v0, v1, v2, v3] = round(round([v0, v1, v2, xor(v3, word)]));
            [xor(v0, word), v1, v2, v3]
        }

        #[inline]
        #[target_feature(enable = $feature)]
        fn round([v0, v1, v2, v3]: State) -> State {
            let (v0, v2) = (add(v0, v1), add(v2, v3));
            let (v1, v3) = (xor(rotate!(v1, 13), v0), xor(rotate!(v3, 16), v2));
            let (v0, v2) = (add(swap_halves(v0), v3), add(v2, v1));
            [v0, xor(rotate!(v1, 17), v2), swap_halves(v2), xor(rotate!(v3, 21), v0)]
        }

        const fn groups(values: &mut [u64]) -> &mut [Group] {
            values.as_chunks_mut().0.as_chunks_mut().0
        }

        #[inline]
        const fn load(lanes: Lanes) -> Vector {
            // SAFETY: both types have the same size, and any bits are valid for both.
            unsafe { std::mem::transmute::<Lanes, Vector>(lanes) }
        }

        #[inline]
        const fn store(vector: Vector) -> Lanes {
            // SAFETY: both types have the same size, and any bits are valid for both.
            unsafe { std::mem::transmute::<Vector, Lanes>(vector) }
        }

        #[inline]
        const fn splat(value: u64) -> Vector {
            load([value; _])
        }
    };
}

/// The shuffle of 32-bit elements that rotates each 64-bit lane by 32 bits.
const SWAP_HALVES: i32 = 0b10_11_00_01;

pub(super) mod avx512 {
    use std::arch::x86_64::{
        __m512i as Vector, _mm512_add_epi64 as add, _mm512_cmpge_epu64_mask, _mm512_mask_blend_epi64,
        _mm512_rol_epi64, _mm512_shuffle_epi32, _mm512_xor_si512 as xor,
    };

    /// The independent hashes that hide the instructions' latency. Their states fit in the 32 registers.
    const INTERLEAVED: usize = 4;

    macro_rules! rotate {
        ($vector:expr, $bits:literal) => {
            _mm512_rol_epi64::<$bits>($vector)
        };
    }

    with_vectors!("avx512f");

    #[inline]
    #[target_feature(enable = "avx512f")]
    fn swap_halves(vector: Vector) -> Vector {
        _mm512_shuffle_epi32::<{ super::SWAP_HALVES }>(vector)
    }

    /// In each lane, the hash and position with the greater hash. `new` wins a tie.
    #[inline]
    #[target_feature(enable = "avx512f")]
    fn better(new: [Vector; 2], old: [Vector; 2]) -> [Vector; 2] {
        let wins = _mm512_cmpge_epu64_mask(new[0], old[0]);
        [_mm512_mask_blend_epi64(wins, old[0], new[0]), _mm512_mask_blend_epi64(wins, old[1], new[1])]
    }
}

pub(super) mod avx2 {
    use std::arch::x86_64::{
        __m256i as Vector, _mm256_add_epi64 as add, _mm256_blendv_epi8, _mm256_cmpgt_epi64, _mm256_or_si256,
        _mm256_shuffle_epi32, _mm256_slli_epi64, _mm256_srli_epi64, _mm256_xor_si256 as xor,
    };

    /// The independent hashes that hide the instructions' latency. Their states fit in the 16 registers.
    const INTERLEAVED: usize = 2;

    macro_rules! rotate {
        ($vector:expr, $bits:literal) => {
            _mm256_or_si256(_mm256_slli_epi64::<$bits>($vector), _mm256_srli_epi64::<{ 64 - $bits }>($vector))
        };
    }

    with_vectors!("avx2");

    #[inline]
    #[target_feature(enable = "avx2")]
    fn swap_halves(vector: Vector) -> Vector {
        _mm256_shuffle_epi32::<{ super::SWAP_HALVES }>(vector)
    }

    /// In each lane, the hash and position with the greater hash. `new` wins a tie.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn better(new: [Vector; 2], old: [Vector; 2]) -> [Vector; 2] {
        // AVX2 compares only signed numbers.
        let sign = splat(1 << 63);
        let loses = _mm256_cmpgt_epi64(xor(old[0], sign), xor(new[0], sign));
        [_mm256_blendv_epi8(new[0], old[0], loses), _mm256_blendv_epi8(new[1], old[1], loses)]
    }
}

#[cfg(test)]
mod tests {
    use phalanx_flow::backend_slots::Winners;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Some names repeat, so that there are ties.
        #[test]
        fn every_supported_instruction_set_equals_the_portable_loop(
            key: [u64; 2],
            slots in vec(any::<u16>(), 0..=256),
            names in vec(prop_oneof![0..3_u64, any::<u64>()], 1..12),
        ) {
            let backends: Vec<(u64, u16)> = names.into_iter().zip(0..).collect();
            let used = |winners: Winners| [winners.hashes, winners.positions].map(|all| all[..slots.len()].to_vec());
            let expected = used(Winners::among(key, &slots, &backends));
            if is_x86_feature_detected!("avx512f") {
                // SAFETY: the CPU has the feature that the function is compiled for.
                prop_assert_eq!(&used(unsafe { avx512::winners(key, &slots, &backends) }), &expected);
            }
            if is_x86_feature_detected!("avx2") {
                // SAFETY: the CPU has the feature that the function is compiled for.
                prop_assert_eq!(&used(unsafe { avx2::winners(key, &slots, &backends) }), &expected);
            }
        }
    }
}
