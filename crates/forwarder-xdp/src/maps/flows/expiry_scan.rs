//! Scans the flow tables for expired entries, one batch at a time.
//!
//! A walk takes milliseconds even if the table is empty, and tenths of a second if it is full. Each table therefore has
//! its own schedule, and a large one is scanned rarely. The control plane removes ended flows on time without a scan.

use std::time::Duration;

use phalanx_flow::{FlowEntry, FlowEvent, FlowEventKind, FlowState};
use phalanx_forwarder::engine::entry::lifetime;

use crate::abi::change;
use crate::maps::flows::tables::Walk;
use crate::maps::{Kind, now_ms};
use crate::{XdpForwarder, lock, read};

/// The pause between two scans of the half-open table, and of any table if all are small.
const SHORT_PAUSE_MS: u64 = 1_000;

/// The bounds of the pause between two scans of another table.
const MIN_PAUSE_MS: u64 = 3_000;
const MAX_PAUSE_MS: u64 = 60_000;

/// Within those bounds, the pause for each entry. Reading an entry takes about a microsecond.
const PAUSE_PER_ENTRY_MS: u64 = 4;

/// Walking this many empty buckets takes as long as reading one entry.
const BUCKETS_PER_ENTRY: u64 = 500;

/// Flow tables with a smaller total capacity are cheap to walk.
const SMALL: usize = 1 << 16;

/// The scans advance by one batch in this time, or by one for each poll if the daemon polls more often.
const BATCH_EVERY_MS: u64 = 40;
const MAX_BATCHES_PER_POLL: u64 = 4;

/// The scans of the tables in [`Maps::tables`](crate::maps::Maps::tables).
#[derive(Debug, Default)]
pub(crate) struct Scan {
    tables: [TableScan; 4],
    polled_ms: u64,
}

#[derive(Debug, Default)]
struct TableScan {
    walk: Walk,
    next_ms: u64,
    /// What the current scan has found so far.
    found: Found,
    /// The entries that the last complete scan left.
    count: Count,
}

/// The number of a table's entries.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Count {
    pub(crate) all: u64,
    /// Those of young flows.
    pub(crate) young: u64,
    dormant: u64,
}

impl Count {
    fn add(&mut self, entry: &FlowEntry) {
        self.all += 1;
        self.young += u64::from(entry.is_young());
        self.dormant += u64::from(entry.is_dormant());
    }
}

#[derive(Debug, Default)]
struct Found {
    entries: u64,
    expired: u64,
    left: Count,
    /// The shortest lifetime of a live flow.
    shortest_life_ms: Option<u64>,
}

impl Found {
    /// The pause before the next scan. It stays short relative to the flows' lifetimes, so that expired flows do not
    /// fill the table, and while many flows expire. `empty_ms` is the pause for the table's buckets alone.
    fn pause_ms(&self, empty_ms: u64) -> u64 {
        let longest = self.shortest_life_ms.map_or(MAX_PAUSE_MS, |life_ms| MAX_PAUSE_MS.min(life_ms / 4));
        let is_productive = self.expired > self.entries / 8;
        if is_productive {
            MIN_PAUSE_MS
        } else {
            (self.entries * PAUSE_PER_ENTRY_MS + empty_ms).min(longest).max(MIN_PAUSE_MS)
        }
    }
}

impl XdpForwarder {
    /// Advances the scans that are due.
    pub(crate) fn find_expired(&self, events: &mut Vec<FlowEvent>) {
        let mut scans = lock(&self.scan);
        let now_ms = now_ms();
        let since_ms = now_ms.saturating_sub(std::mem::replace(&mut scans.polled_ms, now_ms));
        for _ in 0..(since_ms / BATCH_EVERY_MS).clamp(1, MAX_BATCHES_PER_POLL) {
            self.scan_batch(&mut scans, now_ms, events);
        }
    }

    /// Scans one batch of a flow table whose scan is due.
    fn scan_batch(&self, scans: &mut Scan, now_ms: u64, events: &mut Vec<FlowEvent>) {
        let due = scans.tables.iter_mut().zip(self.maps.tables()).filter(|(scan, _)| scan.next_ms <= now_ms);
        let Some((scan, (kind, table))) = due.min_by_key(|(scan, _)| scan.next_ms) else { return };
        let plan = self.engine.plan();
        let (found, mut expired, mut ended_young) = (&mut scan.found, Vec::new(), Vec::new());
        let has_more = table.next_batch(&mut scan.walk, &mut |key, entry| {
            found.entries += 1;
            let idle_ms = now_ms.saturating_sub(entry.last_seen_ms);
            // Ended young flows may fill the half-open table, which is scanned often. This saves their service lookups.
            if entry.has_ended_young() && idle_ms <= plan.shortest_lifetime_ms(entry.flow_state()) {
                return found.left.add(entry);
            }
            let lifetime = match kind {
                Kind::Cached => plan.service_of(key).map_or(Duration::ZERO, |service| service.idle),
                Kind::Established | Kind::HalfOpen => lifetime(&plan, key, entry),
            };
            let life_ms = lifetime.as_millis() as u64;
            if entry.flow_state().is_live() {
                found.shortest_life_ms = Some(found.shortest_life_ms.unwrap_or(life_ms).min(life_ms));
            }
            if idle_ms <= life_ms {
                return found.left.add(entry);
            }
            found.expired += 1;
            if entry.has_ended_young() {
                ended_young.push(((*key, entry.created_at, entry.update), lifetime));
            } else {
                expired.push((*key, *entry));
            }
        });
        self.remove_idle(change::REMOVE_YOUNG, &ended_young);
        let names = read(&self.names);
        for (key, entry) in expired {
            // A flow that became established can leave its half-open entry behind, if another CPU held the set's lock
            // for too long. Such a flow has not expired.
            let promoted = kind == Kind::HalfOpen && self.maps.is_established(&key);
            match self.record(&names, &key, &entry, now_ms) {
                Some(record) if kind != Kind::Cached && !promoted => {
                    events.push(FlowEvent::new(FlowEventKind::Expired, record));
                }
                _ => {
                    self.maps.delete(kind, &key);
                }
            }
        }
        // Tables that are due take turns.
        scan.next_ms = now_ms;
        if !has_more.unwrap_or(false) {
            let found = std::mem::take(&mut scan.found);
            let is_cheap = kind == Kind::HalfOpen || self.is_small();
            let capacity = if kind == Kind::Cached { self.limits.cached } else { self.limits.flows };
            // The flows that arrive during the pause may be of any service.
            let empty_ms = (capacity as u64 / BUCKETS_PER_ENTRY * PAUSE_PER_ENTRY_MS)
                .min(plan.shortest_lifetime_ms(FlowState::Established) / 4);
            scan.next_ms += if is_cheap { SHORT_PAUSE_MS } else { found.pause_ms(empty_ms) };
            (scan.walk, scan.count) = (Walk::default(), found.left);
        }
    }

    /// Returns the number of half-open or cached flows. The kernel evicts those without a count, so for large tables
    /// this is the result of the last scan.
    pub(crate) fn count(&self, wanted: Kind) -> Count {
        let mut count = Count::default();
        for (scan, (kind, table)) in lock(&self.scan).tables.iter().zip(self.maps.tables()) {
            if kind == wanted && self.is_small() {
                let _ = table.each(&mut |_, entry| count.add(entry));
            } else if kind == wanted {
                count = scan.count;
            }
        }
        count
    }

    /// Returns the number of dormant flows that the last scans found.
    pub(crate) fn dormant(&self) -> u64 {
        lock(&self.scan).tables.iter().map(|scan| scan.count.dormant).sum()
    }

    const fn is_small(&self) -> bool {
        self.limits.flows.saturating_add(self.limits.half_open).saturating_add(self.limits.cached) < SMALL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_grows_with_the_table_unless_flows_expire_soon() {
        let pause_ms = |entries, expired, life_s: u64| {
            Found { entries, expired, shortest_life_ms: Some(life_s * 1_000), ..Found::default() }.pause_ms(0)
        };
        assert_eq!(Found::default().pause_ms(0), MIN_PAUSE_MS);
        assert_eq!(Found::default().pause_ms(8_000), 8_000);
        assert_eq!(pause_ms(5_000, 0, 900), 20_000);
        assert_eq!(pause_ms(1_000_000, 0, 900), MAX_PAUSE_MS);
        assert_eq!(pause_ms(1_000_000, 0, 40), 10_000);
        assert_eq!(pause_ms(1_000_000, 200_000, 900), MIN_PAUSE_MS);
    }
}
