//! Remembers how each record of a large flow table was counted, so that the next count reads only the changed ones.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use phalanx_flow::{FlowFlags, FlowKey, FlowState, Record};

use crate::cluster_totals::{FlowCounts, FlowGroup, Phase};

/// The group of each record in the main flow table. It takes 20 to 40 bytes for each.
#[derive(Debug, Default)]
pub struct FlowIndex {
    /// Each flow's position in `groups`, by a keyed hash of its tuple. A collision would leave one flow uncounted.
    flows: HashMap<u64, usize>,
    hasher: RandomState,
    /// The groups, each with its number of flows.
    groups: Vec<(FlowGroup, u64)>,
    positions: HashMap<FlowGroup, usize>,
    /// The flows that change their group by mere silence.
    finishing: Vec<FlowKey>,
}

impl FlowIndex {
    /// Creates an index with room for this many records.
    pub fn with_capacity(records: usize) -> Self {
        Self { flows: HashMap::with_capacity(records), ..Self::default() }
    }

    /// Adds a record, in place of any earlier one of its flow. A half-open or young one is not indexed, because it changes
    /// without notice.
    pub fn insert(&mut self, record: &Record, group: FlowGroup) {
        if record.state == FlowState::HalfOpen || record.flags.has(FlowFlags::YOUNG) {
            return self.remove(&record.key);
        }
        let position = *self.positions.entry(group).or_insert(self.groups.len());
        if position == self.groups.len() {
            self.groups.push((group, 0));
        }
        self.groups[position].1 += 1;
        if let Some(earlier) = self.flows.insert(self.hasher.hash_one(record.key), position) {
            self.groups[earlier].1 -= 1;
        }
        if group.phase == Phase::Finishing {
            self.finishing.push(record.key);
        }
    }

    /// Reads the `changed` flows again. `read` returns a flow's record and its group, if the flow table has it.
    pub fn update(
        &mut self,
        mut changed: Vec<FlowKey>,
        read: impl Fn(&FlowKey) -> Option<(Record, FlowGroup)>,
    ) {
        changed.append(&mut self.finishing);
        changed.sort_unstable();
        changed.dedup();
        for key in &changed {
            match read(key) {
                Some((record, group)) => self.insert(&record, group),
                None => self.remove(key),
            }
        }
    }

    /// The counts of the indexed records.
    pub fn counts(&self) -> FlowCounts {
        FlowCounts(self.groups.iter().copied().filter(|(_, records)| *records > 0).collect())
    }

    fn remove(&mut self, key: &FlowKey) {
        if let Some(earlier) = self.flows.remove(&self.hasher.hash_one(key)) {
            self.groups[earlier].1 -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::net::IpAddr;

    use phalanx_flow::{BackendId, MemberId, Method};
    use phalanx_forwarder::ServiceKey;

    use super::*;

    fn record(port: u16, backend: u8, state: FlowState, idle_ms: u32) -> Record {
        Record {
            key: FlowKey::new(6, ([198, 51, 100, 7].into(), port), ([192, 0, 2, 1].into(), 80)).unwrap(),
            backend: BackendId::new([10, 0, 2, backend].into(), Method::L2, 0),
            created_at: 1,
            update: 0,
            state,
            flags: FlowFlags::default(),
            idle_ms,
            block: 0,
        }
    }

    fn group(record: &Record) -> FlowGroup {
        let service = ServiceKey { address: IpAddr::from([192, 0, 2, 1]), port: 80, protocol: 6 };
        FlowGroup::of(MemberId(1), service, record, [Some(MemberId(1)), None, None])
    }

    #[test]
    fn update_reads_only_the_changed_and_the_finishing_flows_and_equals_a_scan() {
        use FlowState::{Closing, Established, HalfOpen};
        let mut index = FlowIndex::default();
        let before = (1..=5).map(|port| record(port, 1, Established, 0)).chain([record(6, 1, Closing, 0)]);
        // A scan can see a record twice.
        for record in before.clone().chain(before) {
            index.insert(&record, group(&record));
        }
        // Flow 1 is unchanged, 4 is gone, 5 has a new SYN, 6 has fallen silent, and 7 is new.
        let table = [
            record(1, 1, Established, 9_000),
            record(2, 1, Closing, 0),
            record(3, 2, Established, 0),
            record(5, 1, HalfOpen, 0),
            record(6, 1, Closing, 9_000),
            record(7, 2, Established, 0),
        ];
        let mut scanned = FlowCounts::default();
        for record in table.iter().filter(|record| record.state != HalfOpen) {
            scanned.add(group(record));
        }
        assert_ne!(index.counts().0, scanned.0);

        let reads = Cell::new(0);
        let changed = [2, 3, 4, 5, 7, 2].map(|port| record(port, 1, Established, 0).key);
        index.update(changed.to_vec(), |key| {
            reads.set(reads.get() + 1);
            table.iter().find(|record| record.key == *key).map(|record| (*record, group(record)))
        });
        assert_eq!(index.counts().0, scanned.0);
        assert_eq!(reads.get(), 6);
    }
}
