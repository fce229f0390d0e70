//! Counts the records of this member's flow table, for the metrics, the status, the web UI and the peers.
//!
//! A small table is scanned for each count. A large one is scanned once, and later counts read only the flows that have
//! changed, so that idle connections cost a scrape nothing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_control::TableRanking;
use phalanx_flow::{FlowKey, Record};
use phalanx_forwarder::{RowSet, ServiceKey};
use phalanx_status::{FlowCounts, FlowGroup, FlowIndex};

use super::services::{BackendFlows, service_directory};
use super::{MemberHandle, Status};

/// A count is reused for 20 times its duration, within these bounds.
const REUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(2));

/// A table with fewer records is not indexed. Walking its empty buckets takes about as long as reading them.
const MIN_INDEXED: usize = 4_096;

/// The most changes that are listed between two counts, which take 10 MB.
const MAX_CHANGES: usize = 262_144;

/// An index is rebuilt after this time, so that no error in it lasts.
const INDEX_LASTS: Duration = Duration::from_secs(900);

/// How a count may be taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Counting {
    /// From the changes since the last count. It lacks those that the control task has not handled yet.
    Incremental,
    /// By a scan, which sees every connection that is open throughout. Only such a count can end a drain.
    Exact,
}

/// One count of the flow table.
pub(super) struct Count {
    pub(super) began: Instant,
    reused_until: Instant,
    counting: Counting,
    /// The digest of the membership view during the count. See [`phalanx_status::Report::settled_view`].
    pub(super) settled_view: Option<u64>,
    /// The number of flow records per backend, in any role and state.
    pub(super) flows: BackendFlows,
    pub(super) counts: FlowCounts,
}

/// The latest count, and the index for the next.
#[derive(Default)]
pub(super) struct FlowCounter {
    latest: Option<Arc<Count>>,
    indexed: Option<Indexed>,
}

/// An index, and what has determined the groups of its records.
struct Indexed {
    index: FlowIndex,
    built_at: Instant,
    table: Arc<TableRanking>,
    /// Each service, with its last port.
    services: Vec<(ServiceKey, u16)>,
}

impl Count {
    /// Whether this count can answer a request. A count from an earlier membership view would omit the connections that a
    /// failed member owned.
    fn serves(&self, now: Instant, wanted: Counting, settled_view: Option<u64>) -> bool {
        now < self.reused_until
            && self.settled_view == settled_view
            && (self.counting == Counting::Exact || wanted == Counting::Incremental)
    }
}

impl FlowCounter {
    /// Counts the flow table, unless that was done a moment ago. Blocks.
    pub(super) fn count(&mut self, member: &MemberHandle, wanted: Counting) -> Arc<Count> {
        let began = Instant::now();
        let status = member.shared.status.load_full();
        if let Some(count) =
            self.latest.as_ref().filter(|count| count.serves(began, wanted, status.settled_view()))
        {
            return Arc::clone(count);
        }
        let (counts, counting) = self.read(began, member, &status, wanted);
        let count = Count {
            began,
            reused_until: Instant::now() + (began.elapsed() * 20).clamp(REUSE.0, REUSE.1),
            counting,
            settled_view: status.settled_view(),
            flows: counts.by_backend(),
            counts,
        };
        Arc::clone(self.latest.insert(Arc::new(count)))
    }

    /// Returns the counts, and how they were taken.
    fn read(
        &mut self,
        now: Instant,
        member: &MemberHandle,
        status: &Status,
        wanted: Counting,
    ) -> (FlowCounts, Counting) {
        let forwarder = &*member.forwarder;
        let directory = service_directory(status);
        let group = |record: &Record| {
            FlowGroup::of(member.local, directory.key_of(record), record, status.holders(record))
        };
        let services: Vec<_> =
            status.all_sites.services.iter().map(|service| (service.key(), service.last_port)).collect();

        let counters = forwarder.counters();
        let records = (counters.flows + counters.dormant) as usize;
        let is_large = records >= MIN_INDEXED;
        // The list restarts before any record is read, so the next count repeats whatever changes meanwhile. With more
        // changes than records, a scan is cheaper.
        let changed =
            member.shared.changed_flows.restart(if is_large { records.min(MAX_CHANGES) } else { 0 });

        let earlier = self.indexed.take().filter(|indexed| {
            now < indexed.built_at + INDEX_LASTS
                && Arc::ptr_eq(&indexed.table, &status.table)
                && indexed.services == services
        });
        if is_large
            && wanted == Counting::Incremental
            && let Some((mut indexed, changed)) = earlier.zip(changed)
        {
            indexed
                .index
                .update(changed, |key: &FlowKey| forwarder.get(key).map(|record| (record, group(&record))));
            let mut counts = indexed.index.counts();
            // The index has the records that wait in the half-open table for room.
            let mut half_open = forwarder.half_open();
            half_open.retain(|record| record.state == phalanx_flow::FlowState::HalfOpen);
            for record in half_open.iter().chain(&forwarder.young()) {
                counts.add(group(record));
            }
            self.indexed = Some(indexed);
            return (counts, Counting::Incremental);
        }

        let mut counts = FlowCounts::default();
        let mut index = is_large.then(|| FlowIndex::with_capacity(records));
        forwarder.visit(&RowSet::All, &mut |record| {
            let group = group(record);
            counts.add(group);
            if let Some(index) = &mut index {
                index.insert(record, group);
            }
        });
        self.indexed =
            index.map(|index| Indexed { index, built_at: now, table: Arc::clone(&status.table), services });
        (counts, Counting::Exact)
    }
}

#[cfg(test)]
mod tests {
    use super::Counting::{Exact, Incremental};
    use super::*;

    #[test]
    fn count_is_reused_briefly_in_the_same_view_if_it_is_exact_enough() {
        let began = Instant::now();
        for (counting, age, wanted, view, expected) in [
            (Exact, Duration::ZERO, Exact, Some(1), true),
            (Exact, Duration::ZERO, Incremental, Some(1), true),
            (Incremental, Duration::ZERO, Incremental, Some(1), true),
            (Incremental, Duration::ZERO, Exact, Some(1), false),
            (Exact, REUSE.0, Exact, Some(1), false),
            (Exact, Duration::ZERO, Exact, Some(2), false),
            (Exact, Duration::ZERO, Exact, None, false),
        ] {
            let (flows, counts) = Default::default();
            let count = Count {
                began,
                reused_until: began + REUSE.0,
                counting,
                settled_view: Some(1),
                flows,
                counts,
            };
            assert_eq!(
                count.serves(began + age, wanted, view),
                expected,
                "{counting:?} {age:?} {wanted:?} {view:?}"
            );
        }
    }
}
