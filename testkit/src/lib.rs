//! Test support that several crates share.
//!
//! Invariant: product crates list this crate only under `[dev-dependencies]`, so the program never contains it.

pub mod admin;
mod closed_port;
pub mod config;
pub mod conformance;
pub mod cpu;
pub mod detection_trial;
pub mod harness;
pub mod in_memory;
pub mod members;
pub mod released;
mod seeds;

pub use closed_port::ClosedPort;
pub use seeds::{sample, seeds};
