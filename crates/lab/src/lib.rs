//! `phalanx lab`: runs a cluster with real members and real connections in network namespaces, and injects faults.
//!
//! ```text
//!   run ─► Lab ─┬─► World      namespaces, links, addresses           (world, netns, wan)
//!               ├─► Member     processes `phalanx run`                (member)
//!               ├─► Routers    multipath route, "BFD"                 (router)
//!               ├─► Birds      or BIRD, which installs that route     (bird)
//!               ├─► Daemons    or FRR, on two routers for each site   (frr)
//!               ├─► Scraper    admin API, on a thread of its own      (metrics)
//!               ├─► Traffic    clients and servers, a thread each     (traffic)
//!               ├─► Observer   the members' problems, a thread each   (environment)
//!               ├─► ResetLog   who sent each reset, in a chaos run    (resets)
//!               └─► Report                                            (report)
//! ```
//! Namespaces are held only by file descriptors, child processes die with the thread that started them, and all files
//! are in one temporary directory. Nothing keeps running after the lab exits, however it exits.

pub mod action;
pub mod admin_socket;
pub mod affinity;
pub mod bird;
pub mod bpffs;
pub mod chaos;
pub mod chaos_report;
pub mod chart;
mod command;
pub mod draw;
pub mod environment;
mod event_report;
mod failover_report;
pub mod fault_injection;
mod frr;
pub mod hashed_backend;
pub mod limits;
pub mod member;
pub mod metrics;
pub mod netns;
pub mod network;
mod options;
pub mod privilege;
pub mod report;
mod resets;
pub mod router;
mod runner;
pub mod scenario;
pub mod services;
mod signal_setup;
pub mod svg;
mod topology;
pub mod traffic;
pub mod wan;

use std::io::Write as _;

use anyhow::Result;

pub use action::{LabAction, Mistake, ScheduledAction};
pub use command::{LabArgs, LabOutcome, command};
pub use options::LabOptions;
pub use report::Report;
pub use runner::Lab;
pub use services::ServiceUpdate;
pub use topology::{OwnerSite, Topology};

/// Builds the network, runs the scenario and returns the report.
///
/// Needs root, or an earlier call to [`privilege::become_root`]. Member processes die with the calling thread.
pub fn run(options: LabOptions) -> Result<Report> {
    Lab::new(options)?.run()
}

/// Writes a line to stderr in a single write, ignoring errors.
fn print_error(line: &str) {
    let _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
}
