//! Marks the flows of backends whose servers are known to have terminated as closing.
//!
//! A server that exits resets its clients, and with DSR no member sees that. The records would stay active until the idle
//! timeout, and dormant after it. Unlike a removed record, a closing one still leads a late FIN to the backend, whose
//! connection tracking would otherwise keep the tuple for an hour.

use std::collections::HashSet;
use std::time::Instant;

use phalanx_flow::{BackendId, FlowFlags, FlowState, Record, Upserted};
use phalanx_forwarder::ServiceKey;
use phalanx_replication::Flows as _;

use super::Control;
use super::removed_backends::lists_agree;
use super::table_scan::TableScan;

/// Backends, each with the service that has lost it.
type Backends = HashSet<(ServiceKey, BackendId)>;

/// The backends whose flows have yet to be ended.
#[derive(Debug, Default)]
pub(super) struct TerminatedBackends {
    waiting: Backends,
    scan: Option<(TableScan, Backends)>,
}

impl TerminatedBackends {
    pub(super) const fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }
}

impl Control {
    /// Has this member, once, close its records and remove its cache entries of these former backends of services.
    pub fn end_flows_of(&mut self, backends: impl IntoIterator<Item = (ServiceKey, BackendId)>) {
        self.terminated.waiting.extend(backends);
    }

    /// Spares the backends that a new configuration has again, because they may get new connections.
    pub(super) fn forget_returned_backends(&mut self) {
        let TerminatedBackends { waiting, scan } = &mut self.terminated;
        let pending = [waiting].into_iter().chain(scan.as_mut().map(|(_, backends)| backends));
        for backends in pending.filter(|backends| !backends.is_empty()) {
            for service in self.planner.services() {
                service.backends.iter().for_each(|backend| _ = backends.remove(&(service.key(), *backend)));
            }
        }
    }

    pub(super) fn end_terminated_flows_if_due(&mut self, now: Instant) {
        let TerminatedBackends { waiting, scan } = &mut self.terminated;
        // A member whose list differs may already know that a backend has returned.
        if scan.is_none() && !waiting.is_empty() && lists_agree(&self.view) {
            *scan = Some((TableScan::default(), std::mem::take(waiting)));
        }
        let is_terminated = |backends: &Backends, record: &Record| {
            let service = self.planner.service_of(&record.key).filter(|_| record.state.is_live());
            service.is_some_and(|service| backends.contains(&(service.key(), record.backend)))
        };
        let mut found: Vec<Record> = Vec::new();
        let complete = scan.take_if(|(scan, backends)| {
            scan.advance(&*self.forwarder, self.settings.scan_slice, |record| {
                found.extend(is_terminated(backends, record).then(|| closed(record)));
            })
        });
        if let Some((_, backends)) = complete {
            // A SYN's hand-off would carry a cached record to the owner, however idle it is.
            let cached =
                self.forwarder.cached().into_iter().filter(|record| is_terminated(&backends, record));
            self.forwarder.remove_cache(&cached.map(|record| record.key).collect::<Vec<_>>());
        }
        if !found.is_empty() {
            let results = self.with_flows(now).1.upsert(&found);
            for (record, _) in
                found.into_iter().zip(results).filter(|(_, result)| *result == Upserted::Applied)
            {
                self.replay(now, record);
            }
        }
    }
}

/// Returns the record as a FIN of the client would leave it.
fn closed(record: &Record) -> Record {
    let flags = FlowFlags(record.flags.0 & !(FlowFlags::LOCAL | FlowFlags::DORMANT));
    Record { state: FlowState::Closing, update: record.update.wrapping_add(1), flags, idle_ms: 0, ..*record }
}
