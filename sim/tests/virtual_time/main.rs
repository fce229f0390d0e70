//! The simulator's tests. One binary links faster than several, and runs all tests in parallel.

mod aimed_trials;
mod balance;
mod catalog;
mod chaos;
mod coordination;
mod databases;
mod random_seeds;
mod service_features;
mod sites;
mod source_nat;
mod stale_records;
mod wrapping_clocks;
