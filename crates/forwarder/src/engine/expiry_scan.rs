//! Scans the user-space flow table for expired entries.

use phalanx_flow::{FlowEvent, FlowEventKind, FlowKey};

use super::entry::lifetime;
use super::{Engine, lock, record};

/// The shortest interval at which each shard is scanned. An entry is reported again unless the daemon has removed or
/// refreshed it by then.
const SCAN_EVERY_MS: u64 = 1_000;

/// A larger shard is scanned less often, so that the scans' share of a CPU does not grow with the table. With a
/// million flows the interval is 16 s.
const FLOWS_PER_MS: u64 = 1;

/// One call stops after this many entries, and none begins while this many events wait for the daemon.
const SCAN_BUDGET: usize = 16_384;

impl Engine {
    /// Scans the shards that are due. Reports expired flows to the daemon, and removes expired flow cache entries
    /// and young flows.
    pub(super) fn find_expired(&self) {
        let mut work = lock(&self.events).len();
        let now_ms = self.now_ms();
        let plan = self.plan();
        let mut expired = Vec::new();
        for mut shard in self.table.shards() {
            if work >= SCAN_BUDGET {
                break;
            }
            if now_ms < shard.next_scan_ms {
                continue;
            }
            let (flows, half_open, _) = shard.len();
            work += flows + half_open;
            shard.next_scan_ms = now_ms + SCAN_EVERY_MS.max(flows as u64 / FLOWS_PER_MS);
            let mut ended_young = Vec::new();
            let mut dormant = 0;
            for (key, hash, entry) in shard.iter() {
                dormant += usize::from(entry.is_dormant());
                let idle_ms = now_ms.saturating_sub(entry.last_seen_ms);
                // Nearly all entries are younger than the shortest lifetime, which saves the service lookup.
                if idle_ms > plan.shortest_lifetime_ms(entry.flow_state())
                    && idle_ms > lifetime(&plan, key, entry).as_millis() as u64
                {
                    if entry.has_ended_young() {
                        ended_young.push((hash, *key));
                    } else {
                        expired.extend(record(&plan, key, entry, now_ms));
                    }
                }
            }
            shard.dormant = dormant;
            for (hash, key) in ended_young {
                shard.remove(hash, &key);
            }
            let life_ms =
                |key: &FlowKey| plan.service_of(key).map_or(0, |service| service.idle.as_millis() as u64);
            while let Some((key, entry)) = shard.cache.peek_lru()
                && now_ms.saturating_sub(entry.last_seen_ms) > life_ms(key)
            {
                shard.cache.pop_lru();
            }
        }
        for record in expired {
            self.push_event(FlowEvent::new(FlowEventKind::Expired, record));
        }
    }
}
