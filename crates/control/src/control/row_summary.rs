//! The digests of all rows of the flow table, from one scan. They serve the comparisons with all peers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use phalanx_flow::{FlowFlags, FlowState, Record};
use phalanx_replication::{FlowVersion, RowDigest};

/// A summary is reused for this long per record: several times the duration of a scan, which is enough for the peers
/// to scan their tables and ask in turn.
const REUSE_PER_RECORD: Duration = Duration::from_micros(3);

/// The digests of a member's records.
#[derive(Debug, Default)]
pub(super) struct RowSummary {
    /// By row, the digest of the established flows and that of the closing ones. Empty until the first record.
    rows: Vec<[RowDigest; 2]>,
    records: u32,
    /// Own flows that are not known to be protected, each with its row.
    pub(super) unconfirmed: Vec<(u32, FlowVersion)>,
}

/// Whether a record takes part in comparisons. Half-open and reset flows are too short-lived, and young ones are
/// not replicated.
pub(super) fn is_compared(record: &Record, includes_closing: bool) -> bool {
    record.created_at != 0
        && !record.flags.has(FlowFlags::YOUNG)
        && (record.state == FlowState::Established || includes_closing && record.state == FlowState::Closing)
}

/// The version of a record.
pub(super) const fn version_of(record: &Record) -> FlowVersion {
    (record.key, record.created_at, record.update)
}

impl RowSummary {
    /// Adds a record of one of `row_count` rows.
    pub(super) fn add(&mut self, row_count: u32, row: u32, record: &Record) {
        self.records = self.records.saturating_add(1);
        if self.rows.is_empty() {
            self.rows = vec![Default::default(); row_count as usize];
        }
        if let Some(digests) = self.rows.get_mut(row as usize).filter(|_| is_compared(record, true)) {
            digests[usize::from(record.state == FlowState::Closing)].add(record);
        }
    }

    /// The number of records that the scan has read.
    pub(super) const fn records(&self) -> u32 {
        self.records
    }

    /// The time until which a summary that was completed at `now` may be reused.
    pub(super) fn reusable_until(&self, now: Instant) -> Instant {
        now + REUSE_PER_RECORD * self.records
    }

    /// The digests of those of the given rows that have records.
    pub(super) fn digests(
        &self,
        rows: impl Iterator<Item = u32>,
        includes_closing: bool,
    ) -> BTreeMap<u32, RowDigest> {
        let digest = |row: u32| {
            let [established, closing] = *self.rows.get(row as usize)?;
            let digest = if includes_closing { established.union(closing) } else { established };
            (digest.count > 0).then_some((row, digest))
        };
        rows.filter_map(digest).collect()
    }

    /// The number of rows for which [`Self::digests`] can return anything.
    pub(super) const fn row_count(&self) -> u32 {
        self.rows.len() as u32
    }
}
