//! The records of one service.

use std::collections::BTreeMap;
use std::hash::Hasher as _;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::notes::NOTE;
use crate::record::{CatalogRecord, Version};

/// The key of a tombstone that marks the latest write of the whole service. No backend has this identity.
pub(crate) const STATED: &str = "";

/// The desired state of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// The service's settings, without its backends.
    pub settings: String,
    /// The settings of each backend, by its identity.
    pub backends: BTreeMap<String, String>,
}

/// The records of a service and its backends.
///
/// An edit writes all of them, and supersedes every older one. Removing a service writes only its own tombstone, and hides
/// the backends. A stored catalog may have single records, as version 0.3 wrote them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    /// The service's own record has the key `None`.
    pub(crate) records: BTreeMap<Option<String>, CatalogRecord>,
}

impl Service {
    /// The service's settings, or `None` if it was removed.
    pub fn settings(&self) -> Option<&str> {
        self.records.get(&None)?.value.as_deref()
    }

    /// Iterates over the identities and settings of the backends that were not removed.
    pub fn backends(&self) -> impl Iterator<Item = (&str, &str)> {
        let records = self.records.iter();
        records.filter_map(|(backend, record)| Some((backend.as_deref()?, record.value.as_deref()?)))
    }

    /// The service's current state, or `None` if it was removed.
    pub fn definition(&self) -> Option<Definition> {
        Some(Definition {
            settings: self.settings()?.to_owned(),
            backends: self.backends().map(|(id, value)| (id.to_owned(), value.to_owned())).collect(),
        })
    }

    /// The version of the service's own record.
    pub fn version(&self) -> Option<Version> {
        self.records.get(&None).map(|record| record.version)
    }

    /// The record that was written last.
    pub fn latest(&self) -> Option<&CatalogRecord> {
        self.records.values().max_by_key(|record| record.version)
    }

    /// A digest of the records that are neither tombstones nor hidden, so that expiry does not change it. It is 0 for a
    /// removed service, and equal on all members, platforms and releases.
    pub fn digest(&self) -> u64 {
        if self.settings().is_none() {
            return 0;
        }
        let mut hasher = SipHasher13::new();
        for record in self.records.values() {
            let Some(value) = &record.value else { continue };
            hash_version(&mut hasher, record.version);
            hasher.write(value.as_bytes());
        }
        hasher.finish()
    }

    /// Returns true if the latest write stated or removed the whole service.
    pub(crate) fn is_whole(&self) -> bool {
        let whole = if self.settings().is_some() { self.stated() } else { self.version() };
        whole == self.latest().map(|record| record.version)
    }

    fn stated(&self) -> Option<Version> {
        self.records.get(&Some(STATED.to_owned())).map(|record| record.version)
    }

    /// Drops the backends that are older than the latest write of the whole service.
    pub(crate) fn drop_superseded(&mut self) {
        let stated = self.stated();
        self.records.retain(|backend, record| backend.is_none() || Some(record.version) >= stated);
    }

    /// Iterates over the keys of the records that have expired, given the time before which removals are forgotten.
    pub(crate) fn expired(&self, before_ms: u64) -> impl Iterator<Item = &Option<String>> {
        let is_old = move |record: &CatalogRecord| record.version.at_ms < before_ms;
        let is_note = self.records.keys().flatten().next().is_some_and(|key| key == NOTE);
        let is_gone = !is_note && self.settings().is_none() && self.latest().is_some_and(is_old);
        let is_expired = move |key: &Option<String>, record: &CatalogRecord| {
            is_gone
                || (key.as_ref().is_some_and(|key| key != STATED) && record.value.is_none() && is_old(record))
        };
        self.records.iter().filter(move |(key, record)| is_expired(key, record)).map(|(key, _)| key)
    }
}

pub(crate) fn hash_version(hasher: &mut SipHasher13, version: Version) {
    hasher.write(&version.at_ms.to_le_bytes());
    hasher.write(&version.replica.0.to_le_bytes());
}
