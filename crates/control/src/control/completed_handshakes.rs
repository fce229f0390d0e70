//! Counts the TCP handshakes that complete at this member. The forwarder reports each one for replication anyway, so
//! the packet path needs no counter.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use phalanx_flow::key::TCP;
use phalanx_flow::{BackendId, FlowEvent, FlowEventKind, FlowFlags, FlowState, Method, Record};
use phalanx_forwarder::ServiceKey;

use crate::Planner;

type Counts = HashMap<(ServiceKey, BackendId), u64>;

/// The completed handshakes by service and backend. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub struct CompletedHandshakes(Arc<Mutex<Counts>>);

impl CompletedHandshakes {
    /// Returns the counts since the previous call.
    pub fn take(&self) -> Counts {
        std::mem::take(&mut self.lock())
    }

    pub(super) fn count(&self, planner: &Planner, events: &[FlowEvent]) {
        let mut counts = self.lock();
        for FlowEvent { record, .. } in events.iter().filter(|event| completes_handshake(event)) {
            if let Some(service) = planner.service_of(&record.key) {
                *counts.entry((service.key(), record.backend)).or_default() += 1;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether the event reports the first segment after a SYN, other than a RST. An urgent change only stores another
/// member's record, and a recovered flow has had no SYN here.
pub(super) fn completes_handshake(event: &FlowEvent) -> bool {
    let Record { key, update, state, flags, backend, .. } = event.record;
    // With source NAT, the backend's answer is the first update.
    let first = 1 + u32::from(backend.uses(Method::Snat));
    (event.kind, event.urgent, key.protocol, update) == (FlowEventKind::Changed, false, TCP, first)
        && matches!(state, FlowState::Established | FlowState::Closing)
        && !flags.has(FlowFlags::RECOVERED)
}
