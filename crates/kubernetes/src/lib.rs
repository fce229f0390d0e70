//! The Kubernetes controller: serves Services of type LoadBalancer, with the cluster's nodes as their backends.
//!
//! ```text
//!  API server ─ watch ─► Cluster ─► Reconciler ─► Desired ─► daemon
//!      ▲                                │
//!      └─ status_writer, events ◄───────┘ only while this member holds the Lease
//! ```
//!
//! `reconciler` and the modules that it calls do no I/O. `docs/contributing/design/kubernetes.md` explains their rules.

mod allocation;
mod backends;
mod client;
mod cluster;
mod controller;
mod discovery;
mod election;
mod events;
#[cfg(test)]
mod fixtures;
mod lease;
mod node_health;
mod objects;
mod observations;
mod pools;
mod reconciler;
mod report;
mod reserved;
mod status;
mod status_writer;
mod translation;
mod watch;

pub use client::Error;
pub use controller::{ConfigMapKey, Controller, Desired, NodeAddresses};
pub use discovery::{NodeIdentity, discover};
pub use observations::{Advertisement, Observations, VipProblem};
pub use reserved::Reserved;
