//! The score of a member for a row, and the order of scores.
//!
//! The configuration selects one of two scorings, which must be the same on all members. All arithmetic is on integers,
//! so that every platform computes exactly the same ranking.
//!
//! # Checking against published vectors
//!
//! With equal weights a row is ordered by the members' SipHash-2-4 values, largest first, and the logarithm plays no
//! part. A table published for another system can therefore be checked by hashing that system's inputs with
//! [`siphash`](crate::siphash::siphash). GLB, for example, hashes `row seed ‖ address`, reads the digest as a
//! big-endian number and puts the smallest first. The tests complement its digests and get the same order.

use core::cmp::Ordering;
use core::fmt;

use crate::crc8;
use crate::hash::RowFunction;
use crate::member::MemberId;
use crate::siphash::{siphash_8, siphash_12};

/// The maximum number of rows, and the default for [`Scoring::Rendezvous`].
pub const MAX_ROWS: usize = 65_536;

/// Rows of [`Scoring::Crc8`]: one for each value of the tuple's CRC.
pub const CRC8_ROWS: usize = 256;

/// Selects whether the highest or the lowest CRC wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Best {
    /// The highest value wins (claim 8). Weights multiply scores.
    Highest,
    /// The lowest value wins (claim 9). Weights divide scores, so that a higher weight still wins more rows.
    Lowest,
}

/// The method that ranks the members in a row (claims 3 and 7 to 11). The higher id always wins a tie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Scoring {
    /// Keyed SipHash-2-4 of `row u32 ‖ member id u32` (little-endian), weighted by the logarithmic method: the member
    /// with the lowest `-log2(h / 2^64) / weight` wins. Shares are proportional to weights, and changing one weight
    /// moves as few rows as possible. Between equal weights the larger hash wins.
    Rendezvous {
        /// The hash key from the configuration, equal on all members.
        key: [u64; 2],
    },
    /// The patent's example: a CRC of degree 8 over member id ‖ 12-byte tuple (claim 10, [`crc8`]). Its shares are
    /// uneven: one of three equal members gets half of all flows.
    Crc8 {
        /// Selects whether the highest or the lowest CRC wins.
        best: Best,
    },
}

impl Scoring {
    /// The row function for a table of `rows` rows, or `None` if the scoring does not support that
    /// number. Rendezvous takes a power of two of at most 65,536, and `crc8` exactly 256.
    pub const fn row_function(&self, rows: usize) -> Option<RowFunction> {
        match self {
            Self::Rendezvous { .. } if rows.is_power_of_two() && rows <= MAX_ROWS => {
                Some(RowFunction::Rendezvous { mask: (rows as u32).saturating_sub(1), sites: 0 })
            }
            Self::Crc8 { .. } if rows == CRC8_ROWS => Some(RowFunction::Crc8),
            _ => None,
        }
    }

    /// The score of `member` for `row`; `None` for weight 0, which is left out of every ranking.
    pub fn score(&self, row: u32, member: MemberId, weight: u32) -> Option<Score> {
        if weight == 0 {
            return None;
        }
        let scorer = Scorer::of(*self);
        Some(Score { scorer, value: scorer.value(row, scorer.member_name(member)), weight })
    }
}

/// A member's score for one row. A greater score is better.
///
/// Scores of different scorings are not comparable.
#[derive(Clone, Copy, Debug)]
pub struct Score {
    scorer: Scorer,
    value: u64,
    weight: u32,
}

impl Score {
    /// The hash or CRC, before weighting.
    pub const fn value(&self) -> u64 {
        self.value
    }

    /// The member's weight.
    pub const fn weight(&self) -> u32 {
        self.weight
    }
}

impl PartialEq for Score {
    fn eq(&self, other: &Self) -> bool {
        self.partial_cmp(other) == Some(Ordering::Equal)
    }
}

impl PartialOrd for Score {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        (self.scorer == other.scorer)
            .then(|| self.scorer.compare((self.value, self.weight), (other.value, other.weight)))
    }
}

impl fmt::Display for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scorer, value, weight } = *self;
        match scorer {
            Scorer::Crc8(Best::Highest) => write!(f, "{value} x {weight}"),
            Scorer::Crc8(Best::Lowest) => write!(f, "{value} / {weight}"),
            Scorer::Member(_) | Scorer::Backend(_) => {
                let cost = neg_log2(value);
                let fraction = u128::from(cost & FRACTION_MASK).wrapping_mul(1_000_000_000) >> FRACTION_BITS;
                write!(f, "{}.{fraction:09} / {weight} (hash {value:016x})", cost >> FRACTION_BITS)
            }
        }
    }
}

/// A scoring as the ranking uses it: it computes a value from a row and a name, and compares weighted
/// values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scorer {
    /// Ranks members by rendezvous hashing.
    Member([u64; 2]),
    /// Ranks members by CRC-8.
    Crc8(Best),
    /// Ranks backends by rendezvous hashing.
    Backend([u64; 2]),
}

impl Scorer {
    pub(crate) const fn of(scoring: Scoring) -> Self {
        match scoring {
            Scoring::Rendezvous { key } => Self::Member(key),
            Scoring::Crc8 { best } => Self::Crc8(best),
        }
    }

    /// The member's input to [`Scorer::value`].
    pub(crate) fn member_name(self, member: MemberId) -> u64 {
        match self {
            Self::Crc8(_) => u64::from(crc8::member_part(member)),
            Self::Member(_) | Self::Backend(_) => u64::from(member.0),
        }
    }

    /// The unweighted score of the candidate `name` for `row`.
    #[inline(always)]
    pub(crate) const fn value(self, row: u32, name: u64) -> u64 {
        match self {
            Self::Member(key) => siphash_8(key, row as u64 | name << 32),
            Self::Crc8(_) => row as u64 ^ name,
            Self::Backend(key) => siphash_12(key, name, row),
        }
    }

    /// Compares two (value, weight) pairs, whose weights must be above 0. Greater is better.
    ///
    /// This is a total preorder. For the logarithmic method the sort key is (cost / weight, hash). The cost is
    /// monotonic in the hash, so the hash alone decides between equal weights.
    #[inline(always)]
    pub(crate) fn compare(self, a: (u64, u32), b: (u64, u32)) -> Ordering {
        match self {
            Self::Crc8(Best::Highest) => {
                u128::from(a.0).wrapping_mul(a.1.into()).cmp(&u128::from(b.0).wrapping_mul(b.1.into()))
            }
            Self::Crc8(Best::Lowest) => {
                u128::from(b.0).wrapping_mul(a.1.into()).cmp(&u128::from(a.0).wrapping_mul(b.1.into()))
            }
            Self::Member(_) | Self::Backend(_) => {
                if a.1 == b.1 {
                    return a.0.cmp(&b.0);
                }
                let a_cost = u128::from(neg_log2(a.0)).wrapping_mul(b.1.into());
                let b_cost = u128::from(neg_log2(b.0)).wrapping_mul(a.1.into());
                b_cost.cmp(&a_cost).then(a.0.cmp(&b.0))
            }
        }
    }
}

/// A score that many others are compared with, so its cost is computed only once.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Threshold {
    value: u64,
    cost: u64,
    /// 0 stands for no candidate, and loses against every score.
    weight: u32,
}

impl Threshold {
    /// The threshold for a (value, weight) pair.
    #[inline(always)]
    pub(crate) fn new((value, weight): (u64, u32)) -> Self {
        Self { value, cost: neg_log2(value), weight }
    }
}

impl Scorer {
    /// Whether a greater weight always gives a better score. A CRC of 0 stays 0 whatever the weight, but a cost is
    /// never 0.
    pub(crate) const fn is_strict(self) -> bool {
        matches!(self, Self::Member(_) | Self::Backend(_))
    }

    /// Whether (value, weight) certainly loses against the threshold, without computing its logarithm. `false` is
    /// inconclusive.
    ///
    /// Almost all candidates of a large set lose, so a scan spends most of its time here.
    #[inline(always)]
    pub(crate) fn surely_below(self, a: (u64, u32), threshold: &Threshold) -> bool {
        match self {
            Self::Crc8(_) => false,
            Self::Member(_) | Self::Backend(_) => {
                if a.1 == threshold.weight {
                    return a.0 < threshold.value;
                }
                u128::from(neg_log2_lower_bound(a.0)).wrapping_mul(threshold.weight.into())
                    > u128::from(threshold.cost).wrapping_mul(a.1.into())
            }
        }
    }
}

/// Bits after the binary point of [`neg_log2`].
const FRACTION_BITS: u32 = 48;
const FRACTION_MASK: u64 = (1 << FRACTION_BITS) - 1;
const ONE: u64 = 1 << FRACTION_BITS;

/// log2 of the number of intervals in the logarithm's lookup table. 1,024 intervals keep the error of linear
/// interpolation below 2e-7 ((1/1024)² / 8 / ln 2), and the table small enough for the L1 cache.
const TABLE_BITS: u32 = 10;
const TABLE_LEN: usize = 1 << TABLE_BITS;

/// Start and rise of log2(1 + i / 1024), in units of 2^-48, for each of the intervals.
const LOG2: [(u64, u64); TABLE_LEN] = log2_table();

/// `-log2(h / 2^64)` in units of 2^-48, from 0 to 64, rounded up. An `h` of 0 is treated as 1.
///
/// The result never increases with `h`: the intervals' starts increase, the interpolated part stays below an interval's
/// rise, and each power of two begins where the previous one ends.
#[inline(always)]
pub(crate) fn neg_log2(h: u64) -> u64 {
    let h = h | u64::from(h == 0);
    let zeros = h.leading_zeros();
    let normal = h << (zeros & 63);
    // The highest bit is set. The bits below it select the interval and the offset within it.
    let index = (normal >> (63 - TABLE_BITS)) as usize & (TABLE_LEN - 1);
    let place = normal & ((1 << (63 - TABLE_BITS)) - 1);
    // The index is masked, so the lookup always succeeds.
    let (start, rise) = match LOG2.get(index) {
        Some(interval) => *interval,
        None => (0, 0),
    };
    let within = (u128::from(rise).wrapping_mul(u128::from(place)) >> (63 - TABLE_BITS)) as u64;
    let log2 = start.wrapping_add(within);
    // `zeros` is at most 63, so this cannot overflow.
    (u64::from(zeros).wrapping_add(1) << FRACTION_BITS).wrapping_sub(log2)
}

/// A cheap lower bound for [`neg_log2`], which is within one percent near the best scores.
///
/// With `h = 2^64 - d` the logarithm is at least `d / 2^64 / ln 2`, and 23/16 is slightly less than 1 / ln 2. Linear
/// interpolation stays below a concave function, so the computed cost is never less than the exact one.
#[inline(always)]
const fn neg_log2_lower_bound(h: u64) -> u64 {
    (!h >> (64 - FRACTION_BITS + 4)).wrapping_mul(23)
}

#[expect(clippy::indexing_slicing, reason = "evaluated at compile time, where a wrong index is an error")]
const fn log2_table() -> [(u64, u64); TABLE_LEN] {
    let mut table = [(0, 0); TABLE_LEN];
    let mut index = TABLE_LEN;
    let mut end = ONE;
    while index > 0 {
        index = index.wrapping_sub(1);
        let start = log2_of((1 << 63) | (index as u64) << (63 - TABLE_BITS));
        table[index] = (start, end.wrapping_sub(start));
        end = start;
    }
    table
}

/// log2 of `x / 2^63`, which is in [1, 2), in units of 2^-48 and rounded down. Each squaring yields one bit.
const fn log2_of(x: u64) -> u64 {
    let mut x = x as u128;
    let mut log2 = 0;
    let mut bit = ONE >> 1;
    while bit > 0 {
        x = x.wrapping_mul(x) >> 63;
        if x >> 64 != 0 {
            x >>= 1;
            log2 |= bit;
        }
        bit >>= 1;
    }
    log2
}

#[cfg(test)]
mod tests;
