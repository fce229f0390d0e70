//! The service catalog: the services that operators apply through the API, replicated to every member.
//!
//! Any member accepts an edit, without a leader or a quorum, and the others pull what they have not seen. Members that
//! reach each other take turns. After a partition, the later edit of a service wins whole.
//! `docs/contributing/design/catalog.md` gives the reasons.
//!
//! This crate is sans-io, and treats identities and values as opaque text.

mod catalog;
mod clocks;
mod coordinator;
mod notes;
mod origin;
mod pull_schedule;
mod record;
mod service;
mod statement;
mod sync;
#[cfg(test)]
mod tests;
mod version_vector;

pub use catalog::{Catalog, TOMBSTONE_LIFETIME};
pub use clocks::{CLOCK_TOLERANCE, WrongClock};
pub use coordinator::{Answer, Coordinator, CoordinatorHost, Denied, Peer, Presence, Pulled, Ticket, Turn};
pub use notes::{Conflict, MAX_REVISIONS, Revision, Transition};
pub use origin::{Origin, Stamp};
pub use record::{Author, CatalogRecord, ReplicaId, Version};
pub use service::{Definition, Service};
pub use statement::Statement;
pub use sync::{Delta, MergeResult, Pull};
