//! The outcomes of TCP handshakes, and what they say about services and backends
//! (docs/contributing/design/handshakes.md).
//!
//! [`Watcher`] finds the handshakes that fail, [`Ledger`] keeps the counts, and [`judge`] draws the conclusion. All are
//! sans-io: times are arguments.

mod ledger;
mod verdict;
mod watcher;

pub use ledger::{Ledger, Tally};
pub use verdict::{Evidence, Verdict, judge, judge_share, working_backends};
pub use watcher::{Failure, PATIENCE, Watcher, is_opening};

#[cfg(test)]
mod tests;
