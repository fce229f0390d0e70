//! Keeps the catalog in the state directory: a snapshot, and a log of the changes since.
//!
//! The log makes a write cost time in proportion to the change. It is folded into the snapshot when it is large, when
//! edits have paused, and at every start.

use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_catalog::{Catalog, Delta, Pull};

use crate::applied::Applied;
use crate::store::StateDirectory;
use crate::writer::Store;

/// The catalog's file in the state directory.
const FILE: &str = "catalog";

/// The size beyond which the log is folded. It bounds the time of a start.
const MAX_LOG_BYTES: usize = 8 << 20;
/// The pause after which the log is folded.
const FOLD_AFTER: Duration = Duration::from_secs(30);

/// The stored catalog.
pub(crate) struct CatalogStore {
    directory: Arc<StateDirectory>,
    /// The request for what is not on disk, or `None` if the next write must be a snapshot.
    unstored: Option<Pull>,
    /// The size of the log and the time of its last entry, unless it is empty.
    log: Option<(usize, Instant)>,
    /// [`Unstored::snapshots`] at the last write.
    snapshots: u64,
}

/// A catalog to write.
#[derive(Clone)]
pub(crate) struct Unstored {
    pub(crate) applied: Arc<Applied>,
    /// The number of snapshots that the member has pulled. The log cannot express one.
    pub(crate) snapshots: u64,
}

impl Store<Unstored> for CatalogStore {
    fn write(&mut self, latest: &Unstored) -> Result<(), String> {
        if std::mem::replace(&mut self.snapshots, latest.snapshots) != latest.snapshots || self.is_due() {
            self.forget();
        }
        self.save(&latest.applied.catalog)
    }

    /// The log is folded when edits have paused, and deleted files are written again.
    fn is_due(&self) -> bool {
        self.log.is_some_and(|(_, at)| at.elapsed() >= FOLD_AFTER) || self.directory.has_lost(FILE)
    }
}

impl CatalogStore {
    /// Merges what is stored into `catalog`. Also returns true if it was stored under another cluster name.
    pub(crate) fn load(directory: Arc<StateDirectory>, catalog: &mut Catalog) -> (Self, bool) {
        let mut is_renamed = false;
        for (snapshot, has_own_name) in directory.load_of_any_cluster(FILE) {
            catalog.merge(snapshot);
            is_renamed |= !has_own_name;
        }
        for (since, delta) in directory.load_log::<(Pull, Delta)>(FILE) {
            // After a gap, as with a snapshot from a backup, the entry would mark the missing writes as seen.
            if catalog.has_seen(&since) {
                catalog.merge(delta);
            }
        }
        (Self { directory, unstored: None, log: None, snapshots: 0 }, is_renamed)
    }

    /// Makes the next write a snapshot.
    pub(crate) fn forget(&mut self) {
        self.unstored = None;
    }

    /// Returns when `catalog` is on disk.
    pub(crate) fn save(&mut self, catalog: &Catalog) -> Result<(), String> {
        let logged = self.log.map_or(0, |(bytes, _)| bytes);
        self.log = match self.unstored.take().filter(|_| logged < MAX_LOG_BYTES) {
            Some(since) => {
                let entry = (&since, catalog.answer(&since));
                Some((logged + self.directory.append(FILE, &entry)?, Instant::now()))
            }
            None => self.directory.save(FILE, &catalog.snapshot()).map(|()| None)?,
        };
        self.unstored = Some(catalog.pull());
        Ok(())
    }
}
