//! Tracks which writes a replica has seen.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::record::{ReplicaId, Version};

/// For each writer, the time up to which all its writes have been merged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct VersionVector(BTreeMap<ReplicaId, u64>);

impl VersionVector {
    /// Returns true if the write with this version has been merged. Its record may since have been replaced or dropped.
    pub(crate) fn covers(&self, version: Version) -> bool {
        self.0.get(&version.replica).is_some_and(|seen| version.at_ms <= *seen)
    }

    pub(crate) fn add(&mut self, version: Version) {
        let seen = self.0.entry(version.replica).or_default();
        *seen = version.at_ms.max(*seen);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (&replica, &at_ms) in &other.0 {
            self.add(Version { at_ms, replica });
        }
    }

    /// The time of the latest write, or 0 if there was none.
    pub(crate) fn latest_ms(&self) -> u64 {
        self.0.values().copied().max().unwrap_or_default()
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = Version> {
        self.0.iter().map(|(&replica, &at_ms)| Version { at_ms, replica })
    }
}
