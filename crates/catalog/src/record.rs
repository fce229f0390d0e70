//! The unit of replication: the latest write to one service or backend.

use serde::{Deserialize, Serialize};

/// Identifies one process that writes to the catalog. It must be random and never reused, not even after a restart:
/// a store that was lost or restored from a backup lacks writes that its member made earlier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReplicaId(pub u64);

/// Orders the writes to one record, identically on every member. All records of one change share a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Version {
    /// A hybrid clock: the writer's Unix time, or one more than the latest version that it had seen.
    pub at_ms: u64,
    /// The writer, which breaks ties.
    pub replica: ReplicaId,
}

/// Who made a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The name of the operator or token.
    pub name: String,
    /// The member that accepted the change.
    pub member: u32,
}

/// Names a record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Key {
    /// The service's identity.
    pub(crate) service: String,
    /// The backend's identity within the service, or `None` for the service's own settings.
    pub(crate) backend: Option<String>,
}

/// The latest write to a service's settings, or to one of its backends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogRecord {
    /// Of two records with one key, the higher version wins.
    pub version: Version,
    /// Who wrote the record.
    pub author: Author,
    /// The settings, or `None` for a tombstone, which marks a removal.
    pub value: Option<String>,
}

/// One part of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Update {
    /// The record to write.
    pub(crate) key: Key,
    /// The new settings, or `None` to remove the service or backend.
    pub(crate) value: Option<String>,
}
