//! Selects how many random seeds a test runs.

use std::ops::Range;

/// The environment variable that selects all seeds. `.ci/full` sets it.
const ALL_SEEDS: &str = "PHALANX_ALL_SEEDS";

/// `cargo test` runs one seed in this many, which keeps it quick for a first-time user.
const SAMPLE_DIVISOR: u64 = 5;

/// Returns the first fifth of `all`, or all of them if `PHALANX_ALL_SEEDS` is set.
///
/// Use it only for seeds that are interchangeable. A regression seed, or one that exposes a planted fault, must always
/// run.
pub fn seeds(all: Range<u64>) -> Range<u64> {
    if std::env::var_os(ALL_SEEDS).is_some() {
        return all;
    }
    all.start..all.start + (all.end - all.start).div_ceil(SAMPLE_DIVISOR)
}
