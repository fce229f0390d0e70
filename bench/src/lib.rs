//! Synthetic traffic for the benchmarks in `examples/`: many connections at little CPU cost, without TCP stacks at either end.
//!
//! ```text
//!   Generator ── frames ──► member 1..N ──► bridge ──► sink, with all backends' addresses
//!       ▲                   or DNAT host      │          │
//!       │                        ▲─ hand-offs ┘          │
//!       └──────────────── receive ring ──────────────────┘
//! ```
//! The generator plays the clients and the ECMP router: it hashes each connection to a member's link. It sees every
//! packet that reaches the sink, and checks that each connection stays on one backend. [`Layout`] has the other
//! networks: several sites, and real HTTP.

mod cluster;
pub mod cpu;
mod frames;
mod generator;
mod http;
mod layout;
pub mod memory;
mod overload;
pub mod pair;
mod references;
mod snmp;
mod sockets;
pub mod streams;
mod throttle;

pub use cluster::{Cluster, ClusterOptions, Metrics, Setting, Usage};
pub use cpu::SoftirqThreads;
pub use frames::{SOURCE_PREFIX, Script};
pub use generator::{Generator, Load, Tally};
pub use http::Http;
pub use layout::{Clients, Layout};
pub use overload::{BacklogReports, Broken, OpenConnections};
pub use references::Reference;
