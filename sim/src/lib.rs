//! A deterministic simulator of a whole cluster: members, router, clients and backends in virtual time.
//!
//! All decisions are made by the real code: `membership`, `control`, `replication`, `catalog`, the forwarder engine and
//! `flow::decide`. Clocks, datagrams, streams, the router, clients and backends are simulated. Checkers verify
//! invariants, and a failing run can be replayed and shrunk from its seed.
//!
//! ```text
//!  Settings, Schedule (from a seed) ──► World ──► Report: violations, connections broken by kind of change
//!                                        │ calls them after every decision, change and sample
//!                                        ▼
//!                                     Checkers
//! ```
//!
//! Invariants:
//! - There is one thread and one queue, and all randomness derives from the seed, so the same seed gives the same run.
//! - Members see the world only through the core crates' inputs. Checkers see all of it and change nothing.

pub mod aimed_trials;
pub mod catalog_schedule;
mod chaos;
pub mod checks;
pub mod consistency_comparison;
pub mod coordination_schedule;
pub mod databases;
pub mod double_failure;
pub mod fault_detection;
pub mod faults;
pub mod forwarder;
mod member;
mod microflow_cache;
pub mod runner;
pub mod schedule;
pub mod settings;
pub mod shrink_schedule;
pub mod site_incidents;
pub mod surroundings;
pub mod world;
