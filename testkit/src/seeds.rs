//! Selects how many random seeds a test runs.

use std::ops::Range;

/// The environment variable that selects all seeds. `.ci/soak` sets it.
const ALL_SEEDS: &str = "PHALANX_ALL_SEEDS";

/// `cargo test` runs one seed in this many, which keeps it quick for a first-time user.
const SAMPLE_DIVISOR: usize = 20;

fn sample_size(all: usize) -> usize {
    if std::env::var_os(ALL_SEEDS).is_some() { all } else { all.div_ceil(SAMPLE_DIVISOR) }
}

/// Returns the first twentieth of `all`, or all of them if `PHALANX_ALL_SEEDS` is set.
///
/// Do not use it for a seed that exposes a planted fault, which must always run.
pub fn seeds(all: Range<u64>) -> Range<u64> {
    all.start..all.start + sample_size((all.end - all.start) as usize) as u64
}

/// Like [`seeds`], for a list of further variants of one test.
pub fn sample<T, const N: usize>(all: [T; N]) -> impl Iterator<Item = T> {
    all.into_iter().take(sample_size(N))
}
