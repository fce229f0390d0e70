//! Saves the replication of short connections, and replicates the others once they are `cluster.replicate_after` old.
//!
//! Until then a flow is [young](phalanx_flow::FlowFlags::YOUNG), and only its owner's forwarder has the record. To
//! *release* the flow is to end that state.
//!
//! The forwarder reports a young flow once, at its handshake. That starts a timer, because a connection may fall silent
//! at once. A flow that has ended when its timer expires costs nothing more.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use phalanx_flow::Record;
use phalanx_forwarder::FlowVersion;

use super::Control;
use super::row_summary::version_of;

/// The most flows that are released before their events are read, which must fit into the forwarder's event queue.
const RELEASE_BATCH: usize = 4_096;

/// The size of the half-open table divided by [`Settings::max_young`](super::Settings::max_young). An open young flow
/// cannot be evicted, so more of them would leave too little room for handshakes.
pub const HALF_OPEN_PER_YOUNG_FLOW: usize = 4;

/// The timers of the young flows.
#[derive(Debug, Default)]
pub(super) struct YoungFlows {
    /// The established version of each flow and the time of its release, the earliest first.
    timers: VecDeque<(Instant, FlowVersion)>,
    /// The `replicate_after` that the forwarder applies now.
    in_force: Duration,
}

impl YoungFlows {
    /// Whether a timer is running.
    pub(super) fn is_waiting(&self) -> bool {
        !self.timers.is_empty()
    }
}

impl Control {
    /// Starts the timer of a flow whose handshake has just completed.
    pub(super) fn hold_young_flow(&mut self, now: Instant, record: &Record) {
        let left = self.settings.replicate_after.saturating_sub(Duration::from_millis(record.idle_ms.into()));
        self.young.timers.push_back((now + left, version_of(record)));
    }

    /// Releases the flows that are still open after `replicate_after`, or all open ones while members or backends change.
    pub(super) fn release_young_flows(&mut self, now: Instant) {
        let is_changing = self.pacer.is_expedited(now) || self.view.pending.is_some();
        let wanted = if is_changing { Duration::ZERO } else { self.settings.replicate_after };
        if std::mem::replace(&mut self.young.in_force, wanted) != wanted {
            self.forwarder.set_replicate_after(wanted);
            // Flows that became young under the old setting need their timers before the due ones are chosen.
            self.take_events(now);
        }

        let timers = &mut self.young.timers;
        // The oldest flows are released early if too many wait, because young flows take the room of handshakes.
        let excess = timers.len().saturating_sub(if is_changing { 0 } else { self.settings.max_young });
        let count = excess + timers.iter().skip(excess).take_while(|(due, _)| *due <= now).count();
        let due: Vec<FlowVersion> = timers.drain(..count).map(|(_, version)| version).collect();
        self.release(now, &due);
    }

    /// Has the forwarder release these young flows, and replicates them.
    pub(super) fn release(&mut self, now: Instant, flows: &[FlowVersion]) {
        for batch in flows.chunks(RELEASE_BATCH) {
            if self.forwarder.release_young(batch) > 0 {
                self.take_events(now);
            }
        }
    }
}
