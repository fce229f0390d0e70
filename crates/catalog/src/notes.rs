//! What the catalog records about itself: revisions, open conflicts, and the cluster that wrote it.
//!
//! Each note is the only record of a service that has no settings. That is the form of a removed service, so notes
//! are stored and replicated like any record.

use std::collections::BTreeMap;
use std::hash::Hasher as _;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::catalog::Catalog;
use crate::record::{Author, CatalogRecord, Key, Update, Version};
use crate::service::{Definition, hash_version};

/// The most revisions that are kept.
pub const MAX_REVISIONS: usize = 100;
/// Older revisions are also dropped beyond this size, because every joining member fetches them.
const MAX_HISTORY_BYTES: usize = 32 << 20;

/// The beginnings of the notes' identities. No service's identity starts with `#`.
pub(crate) const NOTE: &str = "#";
const REVISION: &str = "#revision ";
const CONFLICT: &str = "#conflict ";
const CLUSTER: &str = "#cluster";

/// One edit of the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revision<'a>(&'a CatalogRecord);

/// What an edit did to one service. `None` stands for no service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transition {
    /// The service's identity.
    pub service: String,
    /// The service as the edit found it.
    pub before: Option<Definition>,
    /// The service as the edit left it.
    pub after: Option<Definition>,
}

/// Two members changed one service, and neither had seen the other's change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict {
    /// The service's identity.
    pub service: String,
    /// The settings of either side's service, which have its name.
    pub settings: String,
    /// The version and author of the change that is not in force.
    pub loser: (Version, Author),
    /// The version and author of the change that is in force.
    pub winner: (Version, Author),
    /// The service as the loser left it. Only the member that found the conflict has it.
    #[serde(skip)]
    pub(crate) lost: Option<Definition>,
}

impl Version {
    /// The name by which operators know the revision with this version.
    pub fn revision_id(self) -> String {
        let mut hasher = SipHasher13::new();
        hash_version(&mut hasher, self);
        format!("{:08x}", hasher.finish() as u32)
    }
}

impl Revision<'_> {
    /// The version, which has the time.
    pub const fn version(&self) -> Version {
        self.0.version
    }

    /// Who made the edit.
    pub const fn author(&self) -> &Author {
        &self.0.author
    }

    /// The changed services. There are none in the revision that stands for the state before the first recorded edit.
    pub fn transitions(&self) -> Vec<Transition> {
        decode(self.0).unwrap_or_default()
    }
}

impl Catalog {
    /// Iterates over the revisions, oldest first.
    pub fn revisions(&self) -> impl DoubleEndedIterator<Item = Revision<'_>> {
        self.notes(REVISION).map(|(_, record)| Revision(record))
    }

    /// Returns what the services were at a revision, for those that it or a later one has changed.
    pub fn services_at(&self, revision: Version) -> BTreeMap<String, Option<Definition>> {
        let (mut then, mut changed) = (BTreeMap::new(), BTreeMap::new());
        for one in self.revisions() {
            for Transition { service, before, after } in one.transitions() {
                if one.version() <= revision {
                    then.insert(service.clone(), after);
                }
                if one.version() >= revision {
                    let state = then.remove(&service).unwrap_or(before);
                    changed.entry(service).or_insert(state);
                }
            }
        }
        // A write without a revision has changed the others.
        changed.extend(then.into_iter().filter(|(service, state)| {
            self.service(service).and_then(|service| service.definition()) != *state
        }));
        changed
    }

    /// Iterates over the services that version 0.3 has changed in a stored catalog. It recorded no history.
    pub fn unrecorded_since(&self, revision: Version) -> impl Iterator<Item = &str> {
        let revisions: Vec<Version> = self.revisions().map(|one| one.version()).collect();
        let services = self.services.iter().filter(move |(identity, service)| {
            let is_restated = service.is_whole() && service.settings().is_some();
            let is_unrecorded =
                |one: &CatalogRecord| one.version > revision && !revisions.contains(&one.version);
            !identity.starts_with(NOTE) && !is_restated && service.latest().is_some_and(is_unrecorded)
        });
        services.map(|(identity, _)| identity.as_str())
    }

    /// Iterates over the conflicts that nobody has acknowledged.
    pub fn conflicts(&self) -> impl Iterator<Item = Conflict> {
        self.notes(CONFLICT).filter_map(|(_, record)| decode(record))
    }

    /// The stamp of the cluster in which the catalog was last edited.
    pub(crate) fn stamp<T: DeserializeOwned>(&self) -> Option<T> {
        decode(self.record(&key(CLUSTER.to_owned()))?)
    }

    /// Drops the oldest revisions beyond the limits. Every replica does so by itself.
    pub(crate) fn trim_history(&mut self) {
        let mut bytes = 0;
        let surplus = self.notes(REVISION).rev().enumerate().filter(|(newer, (_, record))| {
            bytes += record.value.as_ref().map_or(0, String::len);
            // The state before the latest edit can always be restored.
            *newer >= MAX_REVISIONS || *newer > 1 && bytes > MAX_HISTORY_BYTES
        });
        self.replace(surplus.map(|(_, (identity, _))| (key(identity.clone()), None)).collect());
    }

    fn notes(&self, kind: &str) -> impl DoubleEndedIterator<Item = (&String, &CatalogRecord)> {
        let notes = self.services.range(kind.to_owned()..format!("{kind}{}", char::MAX));
        notes.filter_map(|(identity, note)| Some((identity, note.latest()?)))
    }
}

pub(crate) fn revision(Version { at_ms, replica }: Version, transitions: &[Transition]) -> Update {
    note(format!("{REVISION}{at_ms:016x}{:016x}", replica.0), &transitions)
}

pub(crate) fn conflict(conflict: &Conflict) -> Update {
    note(format!("{CONFLICT}{}", conflict.service), conflict)
}

pub(crate) fn acknowledgement(service: &str) -> Update {
    Update { key: key(format!("{CONFLICT}{service}")), value: None }
}

pub(crate) fn stamp(stamp: &impl Serialize) -> Update {
    note(CLUSTER.to_owned(), stamp)
}

fn note(identity: String, value: &impl Serialize) -> Update {
    let value = serde_json::to_string(value).expect("the keys of a note's maps are strings");
    Update { key: key(identity), value: Some(value) }
}

fn key(identity: String) -> Key {
    Key { service: identity, backend: Some(NOTE.to_owned()) }
}

/// Returns `None` for a tombstone, and for a note of a later release that this one cannot read.
fn decode<T: DeserializeOwned>(record: &CatalogRecord) -> Option<T> {
    serde_json::from_str(record.value.as_deref()?).ok()
}
