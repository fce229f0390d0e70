//! Synchronizes two replicas.
//!
//! A replica pulls by sending its version vector, and receives the records that the vector does not cover. If two
//! replicas have then seen the same writes but differ in content, one of them has expired a tombstone that the other
//! never received. A snapshot settles that: a record that its sender has seen but lacks was removed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::catalog::Catalog;
use crate::record::{Key, Record};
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
    records: Vec<(Key, Record)>,
}

/// The result of [`Catalog::merge`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Merged {
    /// The writes that lost to a concurrent one.
    pub overwritten: Vec<Overwritten>,
    /// True if the replica must also pull [`Pull::SNAPSHOT`] from the same peer.
    pub needs_snapshot: bool,
}

/// Two members wrote different values to one record, or one wrote a backend and the other removed its service. Neither
/// had seen the other's write.
#[derive(Debug, PartialEq, Eq)]
pub struct Overwritten {
    /// The record that lost.
    pub key: Key,
    /// The write that is not in force.
    pub loser: Record,
    /// The write that is in force.
    pub winner: Record,
}

impl Catalog {
    /// Returns a request for the writes that this replica has not seen.
    pub fn pull(&self) -> Pull {
        Pull { seen: Some(self.seen.clone()) }
    }

    /// Answers a peer's request.
    pub fn answer(&self, pull: &Pull) -> Delta {
        let is_new = |record: &Record| pull.seen.as_ref().is_none_or(|seen| !seen.covers(record.version));
        let records =
            self.records().filter(|(_, _, record)| is_new(record)).map(|(service, backend, record)| {
                (Key { service: service.clone(), backend: backend.clone() }, record.clone())
            });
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
    pub fn merge(&mut self, delta: Delta) -> Merged {
        let mut changes = if delta.is_snapshot { self.removed_from(&delta) } else { Vec::new() };
        let (mut overwritten, ours_before) = (Vec::new(), self.seen.clone());
        for (key, theirs) in delta.records {
            let is_new = !self.seen.covers(theirs.version);
            let Some(ours) = self.record(&key) else {
                // A record that we have seen but lack was removed, and its tombstone has expired.
                changes.extend(is_new.then_some((key, Some(theirs))));
                continue;
            };
            let theirs_wins = theirs.version > ours.version;
            if is_new && !delta.seen.covers(ours.version) && ours.value != theirs.value {
                let (loser, winner) = if theirs_wins { (ours, &theirs) } else { (&theirs, ours) };
                overwritten.push(Overwritten {
                    key: key.clone(),
                    loser: loser.clone(),
                    winner: winner.clone(),
                });
            }
            changes.extend(theirs_wins.then_some((key, Some(theirs))));
        }
        self.replace(changes);
        overwritten.extend(self.hidden_by_removal([&ours_before, &delta.seen]));
        self.seen.merge(&delta.seen);
        let differs = self.seen == delta.seen && self.content_digest() != delta.content_digest;
        Merged { overwritten, needs_snapshot: differs && !delta.is_snapshot }
    }

    /// Lists the backends that one side of a merge wrote while the other removed their service. `sides` are the writes
    /// that each had seen before.
    fn hidden_by_removal(&self, sides: [&VersionVector; 2]) -> Vec<Overwritten> {
        let seen_by = |record: &Record| sides.map(|seen| seen.covers(record.version));
        let mut hidden = Vec::new();
        for (identity, service) in &self.services {
            let Some(removal) = service.records.get(&None).filter(|record| record.value.is_none()) else {
                continue;
            };
            let [ours, theirs] = seen_by(removal);
            let concurrent = service.records.iter().filter(|(_, record)| {
                record.value.is_some() && ours != theirs && seen_by(record) == [theirs, ours]
            });
            hidden.extend(concurrent.map(|(backend, record)| Overwritten {
                key: Key { service: identity.clone(), backend: backend.clone() },
                loser: record.clone(),
                winner: removal.clone(),
            }));
        }
        hidden
    }

    /// Lists our records that the sender of a snapshot has seen, but no longer has.
    fn removed_from(&self, snapshot: &Delta) -> Vec<(Key, Option<Record>)> {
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
