//! Synchronizes two replicas.
//!
//! A replica pulls by sending its version vector, and receives the records that the vector does not cover. If two
//! replicas have then seen the same writes but differ in content, one of them has expired a tombstone that the other
//! never received. A snapshot settles that: a record that its sender has seen but lacks was removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::catalog::Catalog;
use crate::notes::{self, Conflict, NOTE, Transition};
use crate::record::{CatalogRecord, Key, Version};
use crate::service::Service;
use crate::version_vector::VersionVector;

/// A request for a peer's records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull {
    /// The writes that the requester has seen, or `None` to request a snapshot.
    seen: Option<VersionVector>,
}

impl Pull {
    /// Requests all records.
    pub const SNAPSHOT: Self = Self { seen: None };
}

/// The reply to a [`Pull`]. A snapshot is also the form in which the catalog is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delta {
    seen: VersionVector,
    content_digest: u64,
    /// True if `records` has all of the sender's records.
    is_snapshot: bool,
    records: Vec<(Key, CatalogRecord)>,
}

/// The result of [`Catalog::merge`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MergeResult {
    /// The changes that lost to a concurrent one.
    pub conflicts: Vec<Conflict>,
    /// True if the replica must also pull [`Pull::SNAPSHOT`] from the same peer.
    pub needs_snapshot: bool,
}

impl Delta {
    pub(crate) fn is_of_empty_catalog(&self) -> bool {
        self.seen.latest_ms() == 0
    }
}

impl Catalog {
    /// Returns a request for the writes that this replica has not seen.
    pub fn pull(&self) -> Pull {
        Pull { seen: Some(self.seen.clone()) }
    }

    /// Answers a peer's request.
    pub fn answer(&self, pull: &Pull) -> Delta {
        let is_new =
            |record: &CatalogRecord| pull.seen.as_ref().is_none_or(|seen| !seen.covers(record.version));
        // Most requests are from members that are up to date.
        let searched = if pull.seen.as_ref() == Some(&self.seen) { 0 } else { usize::MAX };
        let records = self.records().take(searched).filter(|(_, _, record)| is_new(record)).map(
            |(service, backend, record)| {
                (Key { service: service.clone(), backend: backend.clone() }, record.clone())
            },
        );
        Delta {
            seen: self.seen.clone(),
            content_digest: self.content_digest(),
            is_snapshot: pull.seen.is_none(),
            records: records.collect(),
        }
    }

    /// Returns all records.
    pub fn snapshot(&self) -> Delta {
        self.answer(&Pull::SNAPSHOT)
    }

    /// Merges a snapshot, or the answer to one of this replica's own pulls. Answers may arrive late, repeatedly and in
    /// any order.
    pub fn merge(&mut self, delta: Delta) -> MergeResult {
        let mut changes = if delta.is_snapshot { self.removed_from(&delta) } else { Vec::new() };
        // For each service with new records: ours and those records, if the sender had not seen ours.
        let mut concurrent = BTreeMap::<String, Option<(Arc<Service>, Service)>>::new();
        for (key, theirs) in delta.records {
            let is_new = !self.seen.covers(theirs.version);
            if is_new && !key.service.starts_with(NOTE) {
                let is_unseen =
                    |ours: &&Arc<Service>| ours.latest().is_some_and(|one| !delta.seen.covers(one.version));
                let entry = concurrent.entry(key.service.clone());
                let entry = entry.or_insert_with(|| {
                    Some((Arc::clone(self.service(&key.service).filter(is_unseen)?), Service::default()))
                });
                if let Some((_, new)) = entry {
                    new.records.insert(key.backend.clone(), theirs.clone());
                }
            }
            // A record that we have seen but lack was superseded, or removed by a tombstone that has expired.
            let wins = self.record(&key).map_or(is_new, |ours| theirs.version > ours.version);
            changes.extend(wins.then_some((key, Some(theirs))));
        }
        self.replace(changes);
        self.trim_history();
        self.seen.merge(&delta.seen);
        let conflicts = concurrent.into_iter().filter_map(|(service, both)| {
            both.and_then(|(ours, theirs)| self.conflict(service, &ours, &theirs))
        });
        let differs = self.seen == delta.seen && self.content_digest() != delta.content_digest;
        MergeResult { conflicts: conflicts.collect(), needs_snapshot: differs && !delta.is_snapshot }
    }

    /// Makes conflicts known to all members, until an operator acknowledges them.
    pub(crate) fn record_conflicts(&mut self, conflicts: &[Conflict]) {
        let Some(Conflict { winner: (_, author), .. }) = conflicts.first() else { return };
        let mut updates: Vec<_> = conflicts.iter().map(notes::conflict).collect();
        // An edit that found nothing to change on its side has no revision, but it changes the other side now.
        let unrecorded = conflicts.iter().filter(|conflict| {
            self.service(&conflict.service).is_some_and(|service| service.is_whole())
                && !self.revisions().any(|revision| revision.version() == conflict.winner.0)
        });
        let transition = |Conflict { service, lost, .. }: &Conflict| Transition {
            service: service.clone(),
            before: lost.clone(),
            after: self.service(service).and_then(|service| service.definition()),
        };
        let transitions: Vec<_> = unrecorded.map(transition).filter(|one| one.before != one.after).collect();
        updates
            .extend((!transitions.is_empty()).then(|| notes::revision(self.next_version(0), &transitions)));
        // This member's clock was not compared with its peers', so it stamps nothing.
        self.write(0, author, updates);
        self.trim_history();
    }

    /// Returns true if the sender of `delta` has the same catalog.
    pub(crate) fn is_same_as(&self, delta: &Delta) -> bool {
        self.seen == delta.seen && self.content_digest() == delta.content_digest
    }

    /// Returns true if this catalog and that of the sender of `delta` have a writer in common.
    pub(crate) fn is_related_to(&self, delta: &Delta) -> bool {
        self.seen.entries().any(|version| delta.seen.covers(Version { at_ms: 0, ..version }))
    }

    /// Returns true if this replica has seen all that the sender of `pull` had, so that it can merge the answer.
    pub fn has_seen(&self, pull: &Pull) -> bool {
        pull.seen.iter().flat_map(VersionVector::entries).all(|version| self.seen.covers(version))
    }

    /// After a merge, describes what was lost of two concurrent changes: `ours` is our service before the merge, and
    /// `theirs` has the records that were new to us.
    fn conflict(&self, service: String, ours: &Service, theirs: &Service) -> Option<Conflict> {
        let is_ours_later = ours.latest()?.version > theirs.latest()?.version;
        let (loser, winner) = if is_ours_later { (theirs, ours) } else { (ours, theirs) };
        let (lost, won, result) = (loser.latest()?, winner.latest()?, self.service(&service)?);
        let is_lost = if loser.is_whole() && winner.is_whole() {
            loser.definition() != result.definition()
        } else {
            let in_force = |key| result.settings().and(result.records.get(key)?.value.as_ref());
            loser
                .records
                .iter()
                .any(|(key, record)| record.version == lost.version && record.value.as_ref() != in_force(key))
        };
        is_lost.then(|| Conflict {
            settings: ours.settings().or(theirs.settings()).unwrap_or_default().to_owned(),
            service,
            loser: (lost.version, lost.author.clone()),
            winner: (won.version, won.author.clone()),
            lost: if loser.is_whole() { loser } else { ours }.definition(),
        })
    }

    /// Lists our records that the sender of a snapshot has seen, but no longer has.
    fn removed_from(&self, snapshot: &Delta) -> Vec<(Key, Option<CatalogRecord>)> {
        let theirs: BTreeSet<_> =
            snapshot.records.iter().map(|(key, _)| (&key.service, &key.backend)).collect();
        let removed = self.records().filter(|(service, backend, record)| {
            snapshot.seen.covers(record.version) && !theirs.contains(&(*service, *backend))
        });
        removed
            .map(|(service, backend, _)| (Key { service: service.clone(), backend: backend.clone() }, None))
            .collect()
    }
}
