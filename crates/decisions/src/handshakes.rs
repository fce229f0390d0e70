//! The outcomes of TCP handshakes, and what they say about services and backends
//! (docs/contributing/design/handshakes.md).
//!
//! [`Watcher`] finds the handshakes that fail, [`Ledger`] keeps the counts, and [`judge`] draws the conclusion for one
//! service. [`cluster_evidence`] does that with the evidence of all members, and [`ejection`] acts on the result.

pub mod cluster_evidence;
mod diagnosis;
pub mod ejection;
mod ledger;
pub mod unserved_clients;
mod watcher;

pub use diagnosis::{Diagnosis, Evidence, judge, judge_share, working_backends};
pub use ledger::{Ledger, Tally};
pub use watcher::{Failure, PATIENCE, Watcher, is_opening};

#[cfg(test)]
mod tests;
