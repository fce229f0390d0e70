//! Counts the TCP handshakes that complete at this member, and those that a backend with source NAT refuses or ignores. The
//! forwarder reports each one anyway, so the packet path needs no counter.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use phalanx_flow::key::TCP;
use phalanx_flow::{BackendId, FlowEvent, FlowEventKind, FlowFlags, FlowState, Handshake};
use phalanx_forwarder::ServiceKey;

use crate::Planner;

type Counts = foldhash::HashMap<(ServiceKey, BackendId), u64>;

/// The completed handshakes by service and backend. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub struct CompletedHandshakes {
    completed: Arc<Mutex<Counts>>,
    refused: Arc<Mutex<Counts>>,
    last_refused: Arc<Mutex<Counts>>,
    ignored: Arc<Mutex<Counts>>,
}

impl CompletedHandshakes {
    /// Returns the counts since the previous call.
    pub fn take(&self) -> Counts {
        std::mem::take(&mut lock(&self.completed))
    }

    /// Returns the numbers of refused SYNs since the previous call.
    pub fn take_refused(&self) -> Counts {
        std::mem::take(&mut lock(&self.refused))
    }

    /// Returns the numbers of refused SYNs since the previous call for which no other backend was left.
    pub fn take_last_refused(&self) -> Counts {
        std::mem::take(&mut lock(&self.last_refused))
    }

    /// Returns the numbers of SYNs since the previous call that moved because their backend was silent.
    pub fn take_ignored(&self) -> Counts {
        std::mem::take(&mut lock(&self.ignored))
    }

    pub(super) fn count_silence(&self, service: ServiceKey, backend: BackendId) {
        *lock(&self.ignored).entry((service, backend)).or_default() += 1;
    }

    pub(super) fn count_refusal(&self, service: ServiceKey, backend: BackendId) {
        *lock(&self.refused).entry((service, backend)).or_default() += 1;
    }

    pub(super) fn count_last_refusal(&self, service: ServiceKey, backend: BackendId) {
        *lock(&self.last_refused).entry((service, backend)).or_default() += 1;
    }

    pub(super) fn count(&self, planner: &Planner, events: &[FlowEvent]) {
        let mut counts = lock(&self.completed);
        for FlowEvent { record, .. } in events.iter().filter(|event| completes_handshake(event)) {
            if let Some(service) = planner.service_of(&record.key) {
                *counts.entry((service.key(), record.backend)).or_default() += 1;
            }
        }
    }
}

fn lock(counts: &Mutex<Counts>) -> MutexGuard<'_, Counts> {
    counts.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether the event reports the first segment after a SYN, other than a RST. An urgent change only stores another
/// member's record, and a recovered flow has had no SYN here.
pub(super) fn completes_handshake(event: &FlowEvent) -> bool {
    let record = &event.record;
    event.kind == FlowEventKind::Changed
        && !event.urgent
        && record.key.protocol == TCP
        && record.state != FlowState::Reset
        && record.handshake() == Handshake::JustCompleted
        && !record.flags.has(FlowFlags::RECOVERED)
}
