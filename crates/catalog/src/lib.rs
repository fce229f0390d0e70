//! The service catalog: the services that operators apply through the API, replicated to every member.
//!
//! There is one last-writer-wins record per service and one per backend. Any member accepts a write, without a leader
//! or a quorum, and the others pull what they have not seen. `docs/contributing/design/catalog.md` gives the reasons.
//!
//! This crate is sans-io, and treats identities and values as opaque text.

mod catalog;
mod pull_schedule;
mod record;
mod service;
mod sync;
#[cfg(test)]
mod tests;
mod version_vector;

pub use catalog::{Catalog, TOMBSTONE_LIFETIME};
pub use pull_schedule::PullSchedule;
pub use record::{Author, Key, Record, ReplicaId, Update, Version};
pub use service::{Definition, Service};
pub use sync::{Delta, Merged, Overwritten, Pull};
