//! The record of all edits of the catalog, which only the checkers read.

use std::collections::BTreeSet;

use phalanx_catalog::{Definition, Version};

use crate::catalog_schedule::Edit;

/// An edit's index in [`History::edits`].
pub(crate) type EditId = usize;

/// The edits that a replica has merged. The simulator passes this set along with every copy of the catalog.
pub(crate) type Seen = BTreeSet<EditId>;

/// One edit that a member accepted.
#[derive(Debug)]
pub(crate) struct Accepted {
    pub(crate) service: String,
    pub(crate) edit: Edit,
    /// The service as the edit left it.
    pub(crate) result: Option<Definition>,
    /// `None` if the edit changed nothing.
    pub(crate) version: Option<Version>,
    /// The member's wall clock.
    pub(crate) wall_ms: u64,
    /// The edits that the member had seen.
    pub(crate) seen: Seen,
    /// All active peers answered before the edit.
    pub(crate) is_ordered: bool,
    /// The nodes whose confirmation the command still waits for.
    pub(crate) awaited: BTreeSet<usize>,
    /// The nodes that told the member that they had stored it, and have not lost their disk since.
    pub(crate) acknowledged_by: BTreeSet<usize>,
}

impl Accepted {
    /// Returns true if the command has ended with exit status 0.
    pub(crate) fn has_succeeded(&self) -> bool {
        self.is_ordered && self.awaited.is_empty()
    }
}

/// All edits, in the order of virtual time.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) edits: Vec<Accepted>,
    /// The latest time that any member's wall clock has shown.
    pub(crate) latest_wall_ms: u64,
    /// The number of times that a member reported an overwritten edit.
    pub(crate) overwritten: u64,
}

impl History {
    /// Returns true if `winner` is the same edit as `loser`, or a later one. Of two concurrent edits, the wall clocks
    /// decide, but a member may advance its clock past all writes that it has seen, including those of conflicts.
    pub(crate) fn may_replace(&self, winner: EditId, loser: EditId) -> bool {
        let (new, old) = (&self.edits[winner], &self.edits[loser]);
        let clock_ms = new.seen.iter().map(|seen| self.edits[*seen].wall_ms).fold(new.wall_ms, u64::max);
        !old.seen.contains(&winner) && clock_ms + new.seen.len() as u64 + self.overwritten >= old.wall_ms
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
        let acknowledged = history.edits.iter().filter(|write| !write.acknowledged_by.is_empty());
        Self {
            accepted: history.edits.len() as u64,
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
