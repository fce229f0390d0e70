//! The [`FlowTable`] trait, through which the daemon reads and changes a forwarder's flows.

use std::collections::HashSet;
use std::time::Duration;

use phalanx_flow::{BackendId, FlowKey, Record, Upserted};

/// One version of a flow's record: key, creation time and update counter.
pub type FlowVersion = (FlowKey, u64, u32);

/// The position of a scan with [`FlowTable::visit_slice`]. The default is the beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanCursor {
    /// The shard or BPF map that is read next.
    pub part: usize,
    /// The position in that part, or `None` at its beginning.
    pub position: Option<u32>,
}

/// The number of flows above which ended flows are evicted from a table of this capacity. The rest is headroom for the
/// connections that open before the daemon looks again.
pub fn eviction_threshold(capacity: usize) -> usize {
    /// Two replication batches, or 40 ms of 50,000 connections per second.
    const HEADROOM: usize = 2_048;
    capacity - (capacity / 16).max(HEADROOM.min(capacity / 4))
}

/// Rows of the current table, for [`FlowTable::visit`].
#[derive(Clone, Debug)]
pub enum RowSet {
    /// Every row.
    All,
    /// A bitmap with one bit per row, starting with row 0.
    Some(Vec<u64>),
}

impl RowSet {
    /// The set of `rows`.
    pub fn from_rows(rows: impl IntoIterator<Item = u32>) -> Self {
        let mut bits = Vec::new();
        for row in rows {
            let word = row as usize / 64;
            if bits.len() <= word {
                bits.resize(word + 1, 0_u64);
            }
            bits[word] |= 1 << (row % 64);
        }
        Self::Some(bits)
    }

    /// Whether `row` is in the set.
    pub fn contains(&self, row: u32) -> bool {
        match self {
            Self::All => true,
            Self::Some(bits) => bits.get(row as usize / 64).is_some_and(|word| word & (1 << (row % 64)) != 0),
        }
    }
}

/// The flow table and the cache of one member, in user space or in the kernel.
///
/// - Commands: [`upsert`](Self::upsert), [`remove`](Self::remove), [`remove_versions`](Self::remove_versions),
///   [`stamp`](Self::stamp), [`protect`](Self::protect), [`touch`](Self::touch), [`set_stale`](Self::set_stale),
///   [`release_young`](Self::release_young), and the cache's.
/// - Queries: [`get`](Self::get), [`excess`](Self::excess), [`half_open`](Self::half_open), [`young`](Self::young), [`visit`](Self::visit),
///   [`visit_slice`](Self::visit_slice), [`cached`](Self::cached), [`referenced_backends`](Self::referenced_backends).
pub trait FlowTable: Send + Sync {
    /// Writes records from other members or from the daemon to the flow table, unless it has newer ones.
    ///
    /// Returns one result per record, in order. If a backend is unknown, the daemon adds it to the forwarding plan and
    /// retries.
    fn upsert(&self, records: &[Record]) -> Vec<Upserted>;

    /// The creation time that a new connection would get now.
    fn timestamp(&self) -> u64;

    /// Ensures that new connections get a later creation time than `created_at`, as an [`upsert`](Self::upsert) of such
    /// a record does.
    fn follow_timestamp(&self, created_at: u64);

    /// Hints that this many records may arrive soon, so that a growable table can preallocate memory.
    /// [`is_preallocated`](Self::is_preallocated) reports when that has finished.
    fn preallocate(&self, _records: usize) {}

    /// Whether all requested preallocation has finished.
    fn is_preallocated(&self) -> bool {
        true
    }

    /// Removes a flow if it has this creation time (0 matches any) and has been idle for `min_idle`. Returns whether it
    /// did.
    fn remove(&self, key: &FlowKey, created_at: u64, min_idle: Duration) -> bool;

    /// Removes each flow if it still has the given version and has been idle for the given time. Returns for each
    /// whether it did.
    fn remove_versions(&self, flows: &[(FlowVersion, Duration)]) -> Vec<bool> {
        let remove = |&((key, created_at, update), min_idle): &(FlowVersion, Duration)| {
            self.get(&key).is_some_and(|record| (record.created_at, record.update) == (created_at, update))
                && self.remove(&key, created_at, min_idle)
        };
        flows.iter().map(remove).collect()
    }

    /// Sets the creation time of an entry that has none. Returns whether it did.
    fn stamp(&self, key: &FlowKey, created_at: u64) -> bool;

    /// Marks each flow as acknowledged by its backups, if it still has the given version.
    fn protect(&self, versions: &[FlowVersion]);

    /// Sets or clears [`STALE`](phalanx_flow::FlowFlags::STALE) in the flows' entries. Any upsert clears it too, even
    /// that of an older record.
    fn set_stale(&self, keys: &[FlowKey], stale: bool);

    /// Makes the [block](Record::block) of the flows' entries unknown, so that every reply fits.
    fn forget_blocks(&self, keys: &[FlowKey]);

    /// Refreshes flow table entries with the idle times, in milliseconds, that another owner or backup reports. An
    /// entry's idle time never grows.
    fn touch(&self, flows: &[(FlowKey, u32)]);

    /// Writes records to the flow cache, unless the flow table has the flow or the cache has a newer record.
    fn upsert_cache(&self, records: &[Record]);

    /// Applies cache fills ([`phalanx_flow::cache_fill`]). Each record is stored only if the flow's entry in the flow
    /// cache still has its token.
    fn fill_cache(&self, fills: &[(Record, u16)]);

    /// Removes flows from the flow cache.
    fn remove_cache(&self, keys: &[FlowKey]);

    /// The records in the flow cache.
    fn cached(&self) -> Vec<Record>;

    /// Empties the flow cache and returns its records.
    fn flush_cache(&self) -> Vec<Record>;

    /// The flow table's record of a flow.
    fn get(&self, key: &FlowKey) -> Option<Record>;

    /// The backends that the flow table or the flow cache refers to. The forwarding plan may reuse the indexes of all
    /// others.
    fn referenced_backends(&self) -> HashSet<BackendId>;

    /// Calls `visitor` for every flow of the given rows, including half-open ones, in no particular order.
    fn visit(&self, rows: &RowSet, visitor: &mut dyn FnMut(&Record));

    /// Calls `visitor` for the next few thousand flows at most, and returns the cursor for the next call, or `None` at
    /// the end. A scan sees every flow that is in the table from its beginning to its end, and may see others.
    fn visit_slice(&self, cursor: ScanCursor, visitor: &mut dyn FnMut(&Record)) -> Option<ScanCursor>;

    /// Like [`Self::visit_slice`], for a caller that makes room. A forwarder with a table for each address family visits only
    /// the fuller one, because removing the other family's flows would not help.
    fn visit_fullest(&self, cursor: ScanCursor, visitor: &mut dyn FnMut(&Record)) -> Option<ScanCursor> {
        self.visit_slice(cursor, visitor)
    }

    /// The records of the half-open flows. The cost does not depend on the number of other flows.
    ///
    /// With source NAT, they include the flows in other states that have found no room in the main flow table.
    fn half_open(&self) -> Vec<Record>;

    /// The records of the [young](phalanx_flow::FlowFlags::YOUNG) flows, at the same cost as [`Self::half_open`].
    fn young(&self) -> Vec<Record>;

    /// Moves each flow that is young and still has the given version to the main flow table, and queues a
    /// [`Released`](phalanx_flow::FlowEventKind::Released) event for it. Returns their number.
    ///
    /// If that table is full, an open flow becomes half-open again, as if its handshake had found the table full.
    fn release_young(&self, versions: &[FlowVersion]) -> usize;

    /// The number of flows by which the flow table exceeds its [`eviction_threshold`]. It is cheap to read.
    fn excess(&self) -> usize;
}
