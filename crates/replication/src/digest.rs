//! Per-row digests of a member's records, with which two holders (owners or backups) find the rows where
//! they differ.
//!
//! A digest is independent of record order and can be updated incrementally. It is stable across platforms and
//! versions: SipHash-2-4 with a fixed key over little-endian fields.

use std::collections::BTreeMap;
use std::hash::Hasher;

use phalanx_flow::Record;
use siphasher::sip::SipHasher24;

use crate::ranking::Ranking;

/// The digest of the records of one row.
///
/// Different sets of records collide with a probability of about 2^-64. The digest is a sum, because XOR would cancel
/// duplicates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RowDigest {
    /// The number of records.
    pub count: u32,
    /// The wrapping sum of the records' hashes.
    pub sum: u64,
}

impl RowDigest {
    /// Adds a record.
    pub fn add(&mut self, record: &Record) {
        self.count = self.count.wrapping_add(1);
        self.sum = self.sum.wrapping_add(record_hash(record));
    }

    /// The digest of the records of both digests.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self { count: self.count.wrapping_add(other.count), sum: self.sum.wrapping_add(other.sum) }
    }

    /// Removes a record that was added before.
    pub fn remove(&mut self, record: &Record) {
        self.count = self.count.wrapping_sub(1);
        self.sum = self.sum.wrapping_sub(record_hash(record));
    }
}

/// The digests of all rows that have records, by row.
pub fn row_digests<'a>(
    ranking: &dyn Ranking,
    records: impl IntoIterator<Item = &'a Record>,
) -> BTreeMap<u32, RowDigest> {
    let mut digests = BTreeMap::<u32, RowDigest>::new();
    for record in records {
        digests.entry(ranking.row_of(&record.key, record.created_at)).or_default().add(record);
    }
    digests
}

/// The rows whose digests differ between two holders (owners or backups), sorted. This includes rows
/// that only one side has.
pub fn differing_rows(ours: &BTreeMap<u32, RowDigest>, theirs: &BTreeMap<u32, RowDigest>) -> Vec<u32> {
    let mut rows: Vec<u32> =
        ours.iter().filter(|&(row, digest)| theirs.get(row) != Some(digest)).map(|(&row, _)| row).collect();
    rows.extend(theirs.keys().filter(|row| !ours.contains_key(row)));
    rows.sort_unstable();
    rows
}

/// Hashes a record's identity: key, backend, creation time and update counter. Idle time and local flags are excluded.
fn record_hash(record: &Record) -> u64 {
    // The key is public: peers are authenticated, and a collision only delays a repair.
    let mut hasher = SipHasher24::new_with_keys(0x7068_616c_616e_7821, 0x726f_775f_6469_6721);
    hasher.write(&record.key.source);
    hasher.write(&record.key.destination);
    hasher.write(&record.key.source_port);
    hasher.write(&record.key.destination_port);
    hasher.write(&[record.key.protocol, record.key.family]);
    hasher.write(&record.backend.address);
    hasher.write(&record.backend.port);
    hasher.write(&[record.backend.method, record.backend.family]);
    hasher.write(&record.created_at.to_le_bytes());
    hasher.write(&record.update.to_le_bytes());
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestRanking, record};

    #[test]
    fn digest_does_not_depend_on_the_order() {
        let ranking = TestRanking::new(&[1, 2, 3], 16);
        let records: Vec<_> = (0..200).map(|n| record(n, 1)).collect();
        let reversed: Vec<_> = records.iter().rev().copied().collect();
        assert_eq!(row_digests(&ranking, &records), row_digests(&ranking, &reversed));
    }

    #[test]
    fn every_identity_field_changes_the_row_digest() {
        let ranking = TestRanking::new(&[1, 2, 3], 16);
        let base = record(7, 1);
        let mut backend = base;
        backend.backend = record(7, 2).backend;
        let mut created_at = base;
        created_at.created_at += 1;
        let mut update = base;
        update.update += 1;
        let of = |record: Record| row_digests(&ranking, &[record]);
        for other in [backend, created_at, update] {
            assert_eq!(differing_rows(&of(base), &of(other)), [ranking.row_of(&base.key, 0)]);
        }
        // Negative control: the idle time is not part of the identity.
        let mut idle = base;
        idle.idle_ms += 1;
        assert_eq!(differing_rows(&of(base), &of(idle)), []);
    }

    #[test]
    fn record_on_one_side_only_makes_the_row_differ() {
        let ranking = TestRanking::new(&[1, 2, 3], 16);
        let both: Vec<_> = (0..40).map(|n| record(n, 1)).collect();
        let more = record(99, 1);
        let ours = row_digests(&ranking, &both);
        let theirs = row_digests(&ranking, both.iter().chain([&more]));
        assert_eq!(differing_rows(&ours, &theirs), [ranking.row_of(&more.key, 0)]);
        assert_eq!(differing_rows(&theirs, &ours), [ranking.row_of(&more.key, 0)]);
        assert_eq!(differing_rows(&ours, &ours), []);
    }

    #[test]
    fn removing_undoes_adding() {
        let mut digest = RowDigest::default();
        digest.add(&record(1, 1));
        let before = digest;
        digest.add(&record(2, 1));
        assert_ne!(digest, before);
        digest.remove(&record(2, 1));
        assert_eq!(digest, before);
    }
}
