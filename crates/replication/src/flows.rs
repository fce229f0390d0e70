//! The flow table, as the replicator reads and changes it.

use phalanx_flow::{FlowKey, Record, Upserted};

/// A flow in one version: key, birth and update.
pub type FlowVersion = (FlowKey, u64, u32);

/// A member's flow table and its cache.
pub trait Flows {
    /// The flow table's record of a flow.
    fn get(&self, key: &FlowKey) -> Option<Record>;

    /// Holds these records, each unless [`Record::is_replaced_by`] says that the present one stays. One answer a record, in order; one that
    /// is missing counts as [`Upserted::Full`].
    fn upsert(&mut self, records: &[Record]) -> Vec<Upserted>;

    /// Removes the entry if it has this birth and no packet of it was seen for `min_idle_ms`. Whether it was removed.
    fn remove(&mut self, key: &FlowKey, created_at: u64, min_idle_ms: u32) -> bool;

    /// A packet of the flow was seen elsewhere this long ago; never makes an entry look older.
    fn touch(&mut self, key: &FlowKey, idle_ms: u32);

    /// Gives the entry this birth if it has none yet (0).
    fn stamp(&mut self, key: &FlowKey, created_at: u64);

    /// Marks the entry as acknowledged by its backups, if it still has this version.
    fn protect(&mut self, held: &FlowVersion);

    /// As [`Self::upsert`], into the cache.
    fn cache(&mut self, record: &Record);

    /// Into the cache, where it awaits this record: `token` is what it was asked for with.
    fn learn(&mut self, record: &Record, token: u16);

    /// Erases the cache's entry, and what is left of the flow from former times unless a packet of it was seen within `min_idle_ms`.
    fn uncache(&mut self, key: &FlowKey, min_idle_ms: u32);
}
