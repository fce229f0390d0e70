//! The replicator's interface to the flow table.

use phalanx_flow::{FlowKey, Record, Upserted};

/// One version of a flow's record: key, creation time and update counter.
pub type FlowVersion = (FlowKey, u64, u32);

/// A member's flow table and its flow cache.
pub trait Flows {
    /// The flow table's record of a flow.
    fn get(&self, key: &FlowKey) -> Option<Record>;

    /// Whether the record has exceeded its idle timeout or linger time.
    fn has_expired(&self, _record: &Record) -> bool {
        false
    }

    /// Makes an idle record [dormant](phalanx_flow::FlowFlags::DORMANT), if it has not changed and such records are kept.
    /// Returns the new version.
    fn make_dormant(&mut self, _idle: &Record) -> Option<Record> {
        None
    }

    /// Stores each record, unless the existing one wins by [`Record::is_replaced_by`]. Returns one result per record,
    /// in order. A missing result counts as [`Upserted::Full`]. A record that loses still updates the idle time.
    fn upsert(&mut self, records: &[Record]) -> Vec<Upserted>;

    /// Removes the record if it has this creation time and has been idle for `min_idle_ms`. Returns whether it was
    /// removed.
    fn remove(&mut self, key: &FlowKey, created_at: u64, min_idle_ms: u32) -> bool;

    /// Notes that another member saw a packet of the flow `idle_ms` ago. This never increases the idle time.
    fn touch(&mut self, key: &FlowKey, idle_ms: u32);

    /// Sets the record's creation time if it is still 0.
    fn stamp(&mut self, key: &FlowKey, created_at: u64);

    /// Marks the entry as acknowledged by its backups, if it still has this version.
    fn protect(&mut self, held: &FlowVersion);

    /// Stores the record in the flow cache, under the rules of [`Self::upsert`].
    fn cache(&mut self, record: &Record);

    /// Completes a cache fill: caches the record if the flow cache still has the request's `token`.
    fn fill_cache(&mut self, record: &Record, token: u16);

    /// Removes the flow cache entry. Also removes a stale record of the flow if it has been idle for `min_idle_ms`.
    fn uncache(&mut self, key: &FlowKey, min_idle_ms: u32);
}
