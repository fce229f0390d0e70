//! The record of all writes to the catalog, which only the checkers read.

use std::collections::BTreeSet;

use phalanx_catalog::{Key, Update, Version};

/// A write's index in [`History::writes`].
pub(crate) type WriteId = usize;

/// The writes that a replica has merged. The simulator passes this set along with every copy of the catalog.
pub(crate) type Seen = BTreeSet<WriteId>;

/// One change that a member accepted.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) version: Version,
    pub(crate) updates: Vec<Update>,
    /// The writer's wall clock.
    pub(crate) wall_ms: u64,
    /// The writes that the writer had seen.
    pub(crate) seen: Seen,
    /// The nodes that told the writer that they had stored it, and have not lost their disk since.
    pub(crate) acknowledged_by: BTreeSet<usize>,
}

impl Write {
    /// Returns the value that this write gave to `key`, if any. `Some(None)` is a removal.
    #[expect(clippy::option_option, reason = "the inner option is a record's value")]
    pub(crate) fn value(&self, key: &Key) -> Option<Option<&str>> {
        self.updates.iter().find(|update| update.key == *key).map(|update| update.value.as_deref())
    }
}

/// All writes, in the order of virtual time.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) writes: Vec<Write>,
    /// The latest time that any member's wall clock has shown.
    pub(crate) latest_wall_ms: u64,
    /// The number of times that a member reported an overwritten write.
    pub(crate) overwritten: u64,
}

impl History {
    /// Returns true if `winner` is the same write as `loser`, or a later one. Of two concurrent writes, the wall clocks
    /// decide, but a writer may advance its clock past all writes that it has seen.
    pub(crate) fn may_replace(&self, winner: WriteId, loser: WriteId) -> bool {
        let (new, old) = (&self.writes[winner], &self.writes[loser]);
        let clock_ms = new.seen.iter().map(|seen| self.writes[*seen].wall_ms).fold(new.wall_ms, u64::max);
        !old.seen.contains(&winner) && clock_ms + new.seen.len() as u64 >= old.wall_ms
    }
}

/// The numbers of writes to the catalog.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteCounts {
    /// The writes that a member accepted.
    pub accepted: u64,
    /// The writes that were acknowledged for a disk that still exists, and so must not be lost.
    pub acknowledged: u64,
    /// The number of times that a member reported an overwritten write.
    pub overwritten: u64,
}

impl From<&History> for WriteCounts {
    fn from(history: &History) -> Self {
        let acknowledged = history.writes.iter().filter(|write| !write.acknowledged_by.is_empty());
        Self {
            accepted: history.writes.len() as u64,
            acknowledged: acknowledged.count() as u64,
            overwritten: history.overwritten,
        }
    }
}

impl std::ops::AddAssign for WriteCounts {
    fn add_assign(&mut self, other: Self) {
        self.accepted += other.accepted;
        self.acknowledged += other.acknowledged;
        self.overwritten += other.overwritten;
    }
}
