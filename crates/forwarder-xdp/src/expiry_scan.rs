//! Scans the flow tables for expired entries, and counts the entries.

use std::time::{Duration, Instant};

use phalanx_flow::{FlowEvent, FlowEventKind};
use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder::engine::entry::{is_visible, lifetime};

use crate::flow_tables::Walk;
use crate::maps::{Kind, now_ms};
use crate::{XdpForwarder, lock, read};

/// The minimum interval between expiry scans.
const SCAN_EVERY_MS: u64 = 1_000;

/// Walking a flow table takes milliseconds even if it is empty, and tenths of a second if it is full. The scan and the
/// count each pause for 300 times as long as they worked, which limits their CPU use, but for no longer than
/// `MAX_PAUSE`.
const PAUSE_FACTOR: u32 = 300;
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// Flow tables with a smaller total capacity are counted on every request.
const SMALL: usize = 1 << 16;

pub(crate) const fn is_small(limits: &TableLimits) -> bool {
    limits.flows.saturating_add(limits.half_open).saturating_add(limits.cached) < SMALL
}

/// Returns the pause after a scan or count that took `work`.
fn pause_ms(work: Duration) -> u64 {
    (work * PAUSE_FACTOR).min(MAX_PAUSE).as_millis() as u64
}

/// The progress of the expiry scan.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    table: usize,
    walk: Walk,
    next_ms: u64,
    /// The time spent on the current scan.
    work: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counted {
    until_ms: u64,
    pub(crate) flows: u64,
    pub(crate) half_open: u64,
    pub(crate) cached: u64,
}

impl XdpForwarder {
    /// Scans one batch of a flow table for expired entries.
    pub(crate) fn find_expired(&self, events: &mut Vec<FlowEvent>) {
        let mut scan = lock(&self.scan);
        let now_ms = now_ms();
        if now_ms < scan.next_ms {
            return;
        }
        let started = Instant::now();
        let plan = self.engine.plan();
        let names = read(&self.names);
        let tables = self.maps.tables();
        let (kind, table) = tables[scan.table];
        let mut expired = Vec::new();
        let has_more = table.next_batch(&mut scan.walk, &mut |key, entry| {
            let lifetime = match kind {
                Kind::Cached => plan.service_of(key).map_or(Duration::ZERO, |service| service.idle),
                Kind::Established | Kind::HalfOpen => lifetime(&plan, key, entry),
            };
            if now_ms.saturating_sub(entry.last_seen_ms) > lifetime.as_millis() as u64 {
                expired.push((*key, *entry));
            }
        });
        for (key, entry) in expired {
            // A flow that became established can leave its half-open entry behind, if another CPU held the set's lock
            // for too long. Such a flow has not expired.
            let promoted = kind == Kind::HalfOpen && self.maps.is_established(&key);
            match self.record(&names, &key, &entry, now_ms) {
                Some(record) if kind != Kind::Cached && !promoted && is_visible(&entry) => {
                    events.push(FlowEvent::new(FlowEventKind::Expired, record));
                }
                _ => {
                    self.maps.delete(kind, &key);
                }
            }
        }
        scan.work += started.elapsed();
        if !has_more.unwrap_or(false) {
            scan.walk = Walk::default();
            scan.table = (scan.table + 1) % tables.len();
            if scan.table == 0 {
                scan.next_ms = now_ms + SCAN_EVERY_MS.max(pause_ms(std::mem::take(&mut scan.work)));
            }
        }
    }

    pub(crate) fn counted(&self) -> Counted {
        let mut counted = lock(&self.counted);
        let now_ms = now_ms();
        if now_ms >= counted.until_ms {
            let started = Instant::now();
            let count = |wanted: Kind| {
                let mut count = 0_u64;
                for (_, table) in self.maps.tables().into_iter().filter(|(kind, _)| *kind == wanted) {
                    let _ = table.each(&mut |_, _| count += 1);
                }
                count
            };
            *counted = Counted {
                flows: count(Kind::Established),
                half_open: count(Kind::HalfOpen),
                cached: count(Kind::Cached),
                until_ms: 0,
            };
            if !self.is_small {
                counted.until_ms = now_ms + pause_ms(started.elapsed());
            }
        }
        *counted
    }
}
