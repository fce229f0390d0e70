//! One member's replica of the catalog, and local writes to it.

use std::collections::BTreeMap;
use std::hash::Hasher as _;
use std::sync::Arc;
use std::time::Duration;

use siphasher::sip::SipHasher13;

use crate::record::{Author, CatalogRecord, Key, ReplicaId, Update, Version};
use crate::service::{Service, hash_version};
use crate::version_vector::VersionVector;

/// How long a tombstone is kept. During this time a removal wins over earlier writes from the other side of a
/// partition.
pub const TOMBSTONE_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// One member's replica of the catalog. A clone shares the unchanged services.
///
/// - **Commands**: [`state`](Self::state) services, and call [`expire`](Self::expire) now and then.
/// - **Synchronization**: send [`pull`](Self::pull) to a peer whose [`digest`](Self::digest) differs, and
///   [`merge`](Self::merge) its [`answer`](Self::answer).
/// - **Storage**: save the [`snapshot`](Self::snapshot), and merge it into a new replica at the next start.
#[derive(Clone, Debug)]
pub struct Catalog {
    replica: ReplicaId,
    pub(crate) services: BTreeMap<String, Arc<Service>>,
    pub(crate) seen: VersionVector,
    /// The sum of the services' digests.
    content: u64,
}

impl Catalog {
    /// Creates an empty replica.
    pub fn new(replica: ReplicaId) -> Self {
        Self { replica, services: BTreeMap::new(), seen: VersionVector::default(), content: 0 }
    }

    /// Iterates over the services that were not removed, by identity. A service keeps its `Arc` until it changes.
    pub fn services(&self) -> impl Iterator<Item = (&str, &Arc<Service>)> {
        let services = self.services.iter().map(|(identity, service)| (identity.as_str(), service));
        services.filter(|(_, service)| service.settings().is_some())
    }

    /// Returns the service with this identity, even if it was removed and its tombstone has not expired.
    pub fn service(&self, identity: &str) -> Option<&Arc<Service>> {
        self.services.get(identity)
    }

    /// Returns the record with this key, which may be a tombstone.
    pub(crate) fn record(&self, key: &Key) -> Option<&CatalogRecord> {
        self.services.get(&key.service)?.records.get(&key.backend)
    }

    /// A digest of the services and backends that were not removed.
    pub const fn content_digest(&self) -> u64 {
        self.content
    }

    /// A digest of the content and of the writes seen. Replicas with equal digests have nothing to exchange.
    pub fn digest(&self) -> u64 {
        let mut hasher = SipHasher13::new();
        hasher.write(&self.content.to_le_bytes());
        self.seen.entries().for_each(|version| hash_version(&mut hasher, version));
        hasher.finish()
    }

    /// The time of the latest write that this replica has seen, or 0 if there was none.
    pub fn latest_ms(&self) -> u64 {
        self.seen.latest_ms()
    }

    /// Returns the version that a write at the Unix time `wall_ms` gets.
    pub(crate) fn next_version(&self, wall_ms: u64) -> Version {
        Version { at_ms: wall_ms.max(self.seen.latest_ms().saturating_add(1)), replica: self.replica }
    }

    /// Writes one change, and returns its version. `wall_ms` is the Unix time. No updates make no change.
    pub(crate) fn write(&mut self, wall_ms: u64, author: &Author, updates: Vec<Update>) -> Option<Version> {
        if updates.is_empty() {
            return None;
        }
        let version = self.next_version(wall_ms);
        let record = |value| Some(CatalogRecord { version, author: author.clone(), value });
        self.replace(updates.into_iter().map(|Update { key, value }| (key, record(value))).collect());
        self.seen.add(version);
        Some(version)
    }

    /// Drops the tombstones that are older than [`TOMBSTONE_LIFETIME`]. This changes neither digest.
    pub fn expire(&mut self, wall_ms: u64) {
        let before_ms = wall_ms.saturating_sub(TOMBSTONE_LIFETIME.as_millis() as u64);
        let expired = self.services.iter().flat_map(|(identity, service)| {
            let key = |backend: &Option<String>| Key { service: identity.clone(), backend: backend.clone() };
            service.expired(before_ms).map(move |backend| (key(backend), None))
        });
        self.replace(expired.collect());
    }

    /// Iterates over all records, including tombstones.
    pub(crate) fn records(&self) -> impl Iterator<Item = (&String, &Option<String>, &CatalogRecord)> {
        self.services.iter().flat_map(|(identity, service)| {
            service.records.iter().map(move |(backend, record)| (identity, backend, record))
        })
    }

    /// Sets records, or drops those that are `None`.
    pub(crate) fn replace(&mut self, records: Vec<(Key, Option<CatalogRecord>)>) {
        let mut by_service: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for (Key { service, backend }, record) in records {
            by_service.entry(service).or_default().push((backend, record));
        }
        for (identity, records) in by_service {
            let mut service = self.services.remove(&identity).map(Arc::unwrap_or_clone).unwrap_or_default();
            self.content = self.content.wrapping_sub(service.digest());
            for (backend, record) in records {
                match record {
                    Some(record) => service.records.insert(backend, record),
                    None => service.records.remove(&backend),
                };
            }
            service.drop_superseded();
            self.content = self.content.wrapping_add(service.digest());
            if !service.records.is_empty() {
                self.services.insert(identity, Arc::new(service));
            }
        }
    }
}
