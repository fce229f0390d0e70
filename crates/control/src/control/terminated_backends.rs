//! Marks the flows of backends whose servers are known to have terminated as closing.
//!
//! A server that exits resets its clients, and with DSR no member sees that. The records would stay active until the idle
//! timeout, and dormant after it. Unlike a removed record, a closing one still leads a late FIN to the backend, whose
//! connection tracking would otherwise keep the tuple for an hour.

use std::collections::HashSet;
use std::time::Instant;

use phalanx_flow::{BackendId, FlowState, Method, Record};
use phalanx_forwarder::ServiceKey;

use super::removed_backends::lists_agree;
use super::scans::{Action, Context, Scan, Step};
use crate::planner::Planner;

/// Backends, each with the service that has lost it.
type Backends = HashSet<(ServiceKey, BackendId)>;

/// The backends whose flows have yet to be ended.
#[derive(Debug, Default)]
pub(super) struct TerminatedBackends {
    waiting: Backends,
    /// The backends of the scan in progress.
    ending: Option<Backends>,
}

impl TerminatedBackends {
    pub(super) fn add(&mut self, backends: impl IntoIterator<Item = (ServiceKey, BackendId)>) {
        self.waiting.extend(backends);
    }

    /// Spares the backends that a new configuration has again, because they may get new connections.
    pub(super) fn forget_returned(&mut self, planner: &Planner) {
        let pending = [&mut self.waiting].into_iter().chain(&mut self.ending);
        for backends in pending.filter(|backends| !backends.is_empty()) {
            for service in planner.services() {
                for backend in &service.backends {
                    backends.remove(&(service.key(), *backend));
                }
            }
        }
    }
}

impl Scan for TerminatedBackends {
    fn schedule(&mut self, context: &mut Context<'_>) -> Step {
        if self.ending.is_some() {
            return Step::Continue;
        }
        // A member whose list differs may already know that a backend has returned.
        if self.waiting.is_empty() || !lists_agree(context.view) {
            return Step::Wait;
        }
        self.ending = Some(std::mem::take(&mut self.waiting));
        Step::Begin
    }

    fn handle_slice(&mut self, context: &mut Context<'_>, records: &[Record]) {
        let Some(backends) = &self.ending else { return };
        let terminated = records.iter().filter(|record| is_terminated(context.planner, backends, record));
        let closed: Vec<Record> = terminated.map(closed).collect();
        if !closed.is_empty() {
            context.actions.push(Action::Update(closed));
        }
    }

    fn handle_end(&mut self, context: &mut Context<'_>) {
        let Some(backends) = self.ending.take() else { return };
        // Cached records must go too: a SYN's hand-off would carry one to the owner, however idle it is.
        let cached = context.forwarder.cached().into_iter();
        let terminated = cached.filter(|record| is_terminated(context.planner, &backends, record));
        context.forwarder.remove_cache(&terminated.map(|record| record.key).collect::<Vec<_>>());
    }

    fn is_urgent(&self, _: Instant) -> bool {
        self.ending.is_some()
    }
}

fn is_terminated(planner: &Planner, backends: &Backends, record: &Record) -> bool {
    (record.state.is_live() || record.is_half_closed())
        && planner
            .service_of(&record.key)
            .is_some_and(|service| backends.contains(&(service.key(), record.backend)))
}

/// Returns the record as a FIN of the client would leave it. With source NAT that would only half close it, so it is reset.
fn closed(record: &Record) -> Record {
    let state = if record.backend.uses(Method::Snat) { FlowState::Reset } else { FlowState::Closing };
    Record { state, ..record.refreshed() }
}
