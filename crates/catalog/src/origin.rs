//! Tells the catalog of another cluster from this cluster's own.
//!
//! Two catalogs are *related* if they share a writer, and related catalogs always merge. Unrelated ones also arise within
//! one cluster, when both sides of a partition make the first edit. Their stamps tell that from a moved state directory.

use serde::{Deserialize, Serialize};

use crate::catalog::Catalog;

/// Digests of a cluster's secrets. Every edit leaves them in the catalog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The digest of the hash seed.
    pub seed: u64,
    /// The digest of the first cluster key.
    pub key: u64,
}

/// Where a catalog was last edited. The order of the variants is the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// In a cluster with this one's seed and key.
    Own,
    /// It has no stamp, or only one of the two differs, as after a rotation of the key.
    Unknown,
    /// In a cluster with another seed and another key.
    Foreign,
}

impl Catalog {
    /// Compares the catalog's stamp with the member's `own`. Returns `None` if it has none.
    pub fn origin(&self, own: Stamp) -> Option<Origin> {
        let stamp: Stamp = self.stamp()?;
        Some(match (stamp.seed == own.seed, stamp.key == own.key) {
            (true, true) => Origin::Own,
            (false, false) => Origin::Foreign,
            _ => Origin::Unknown,
        })
    }
}

/// One of two unrelated catalogs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Side {
    pub(crate) is_empty: bool,
    pub(crate) origin: Origin,
    /// Its member has joined the cluster.
    pub(crate) is_active: bool,
}

/// Returns true if two unrelated catalogs belong to one cluster.
pub(crate) fn may_merge(ours: Side, theirs: Side) -> bool {
    let is_adoptable = |side: Side| side.is_active || side.origin != Origin::Foreign;
    match (ours.is_empty, theirs.is_empty) {
        (true, _) => is_adoptable(theirs),
        (false, true) => is_adoptable(ours),
        (false, false) => (ours.origin, theirs.origin) == (Origin::Own, Origin::Own),
    }
}
