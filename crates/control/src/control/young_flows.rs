//! Holds back the replication of new connections (`cluster.replicate_after`), so that the short ones need none.
//!
//! Only own flows on their hashed backend are held, because a backup finds that backend without a record. A change of
//! members or backends releases them all.

use std::collections::{HashMap, VecDeque};
use std::time::Instant;

use phalanx_flow::{FlowEvent, FlowEventKind, FlowFlags, FlowKey, FlowState, Record};

use super::Control;

/// The most flows that are held, about 30 MB. Further ones are replicated at once.
const MAX_HELD: usize = 1 << 18;

/// The flows that are held back.
#[derive(Debug, Default)]
pub(super) struct YoungFlows {
    /// The creation time of each flow.
    held: HashMap<FlowKey, u64>,
    /// When each flow is released, the earliest first.
    order: VecDeque<(Instant, FlowKey, u64)>,
}

impl Control {
    /// Returns whether the event belongs to a young flow, in which case the replicator must not get it.
    pub(super) fn holds_back(&mut self, now: Instant, event: &FlowEvent) -> bool {
        let Record { key, created_at, update, state, flags, backend, .. } = event.record;
        if self.settings.replicate_after.is_zero() || event.kind != FlowEventKind::Changed || event.urgent {
            return false;
        }
        if self.young.held.get(&key) == Some(&created_at) {
            return true;
        }
        let is_young = (state, update, flags) == (FlowState::Established, 1, FlowFlags::default())
            && self.young.order.len() < MAX_HELD
            && !self.pacer.is_expedited(now)
            && self.replicator.is_own(&key, created_at)
            && self.planner.service_of(&key).is_some_and(|service| !service.needs_every_record())
            && self.planner.hashed_backend(&key).is_some_and(|(_, hashed)| hashed == Some(backend));
        if is_young {
            self.young.held.insert(key, created_at);
            self.young.order.push_back((now + self.settings.replicate_after, key, created_at));
        }
        is_young
    }

    /// Replicates the held flows that are due, unless they have ended and have been silent for half of that time.
    pub(super) fn release_young_flows(&mut self, now: Instant) {
        let releases_all = self.pacer.is_expedited(now);
        let silence_ms = (self.settings.replicate_after / 2).as_millis();
        while let Some((due, key, created_at)) =
            self.young.order.pop_front_if(|(due, ..)| releases_all || *due <= now)
        {
            if self.young.held.get(&key) == Some(&created_at) {
                self.young.held.remove(&key);
            }
            let Some(record) = self.forwarder.get(&key).filter(|record| record.created_at == created_at)
            else {
                continue;
            };
            if due <= now && !record.state.is_live() && u128::from(record.idle_ms) >= silence_ms {
                // The mark keeps later scans from replicating it.
                self.acknowledged.push((key, created_at, record.update));
            } else {
                self.handle_flow_event(now, FlowEvent::new(FlowEventKind::Changed, record));
            }
        }
    }
}
