//! Evicts single flows at a bounded rate, for `phalanx rebalance`.
//!
//! An evicted TCP connection is reset, so that its client reconnects to an emptier backend. The rate keeps all clients
//! from reconnecting at once.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use phalanx_flow::key::TCP;
use phalanx_flow::{FlowFlags, Record, Upserted};
use phalanx_forwarder::ServiceKey;
use phalanx_replication::Flows as _;

use super::Control;
use super::pick_lists::owner;

/// The time in which the other members get their picks ready, before the first client reconnects.
const FIRST_AFTER: Duration = Duration::from_millis(500);

/// The time for which a service has picks after its last eviction. A silent client is reset within 3 s, and may then
/// wait before it reconnects.
const RECONNECT_WITHIN: Duration = Duration::from_secs(30);

/// After a pause, a member catches up by no more than this.
const MAX_BACKLOG: Duration = Duration::from_millis(100);

/// The flows that wait for their eviction, by service.
#[derive(Debug, Default)]
pub(super) struct Evictions(BTreeMap<ServiceKey, Queue>);

#[derive(Debug)]
struct Queue {
    flows: VecDeque<Record>,
    interval: Duration,
    next: Instant,
}

impl Control {
    /// Evicts `flows` in their order, spread evenly over `length`. They replace any of the service's flows that still
    /// wait for their eviction.
    ///
    /// With `needs_picks`, the service balances by least connections meanwhile. The hash would send most clients back
    /// to a full backend.
    pub fn evict(
        &mut self,
        now: Instant,
        service: ServiceKey,
        flows: Vec<Record>,
        length: Duration,
        needs_picks: bool,
    ) {
        let interval = length / u32::try_from(flows.len()).unwrap_or(u32::MAX).max(1);
        let until = now + FIRST_AFTER + length + RECONNECT_WITHIN;
        if needs_picks {
            self.scans.load.picks.expect_reconnects(service, &flows, self.forwarder.timestamp(), until);
            self.scans.load.hurry();
        }
        self.evictions.0.insert(service, Queue { flows: flows.into(), interval, next: now + FIRST_AFTER });
        if needs_picks && self.planner.lend_picks(&service, until) {
            self.scans.load.restart();
            self.install();
        }
    }

    /// The number of flows that wait for their eviction, by service.
    pub fn evictions_left(&self) -> BTreeMap<ServiceKey, u64> {
        self.evictions.0.iter().map(|(service, queue)| (*service, queue.flows.len() as u64)).collect()
    }

    /// Evicts the queued flows whose time has come.
    pub(super) fn evict_flows_if_due(&mut self, now: Instant) {
        let mut due = Vec::new();
        self.evictions.0.retain(|_, queue| {
            // Without this limit, all evictions that a pause has delayed would happen at once.
            queue.next = queue.next.max(now.checked_sub(MAX_BACKLOG).unwrap_or(now));
            while queue.next <= now
                && let Some(flow) = queue.flows.pop_front()
            {
                queue.next += queue.interval;
                due.push(flow);
            }
            !queue.flows.is_empty()
        });
        for flow in due {
            self.evict_flow(now, &flow);
        }
    }

    /// Marks a flow as evicted and replicates the mark, unless the flow has ended, or has changed its backend or owner
    /// since it was selected.
    fn evict_flow(&mut self, now: Instant, selected: &Record) {
        let is_same = |current: &Record| {
            current.is_active()
                && (current.created_at, current.backend) == (selected.created_at, selected.backend)
        };
        let Some(current) = self.forwarder.get(&selected.key).filter(is_same) else { return };
        let next = current.next_version();
        let evicted = Record { flags: next.flags.with(FlowFlags::EVICTED, true), ..next };
        if owner(&*self.planner.rows.current(), &current) != Some(self.settings.local)
            || self.with_flows(now).1.upsert(&[evicted]) != [Upserted::Applied]
        {
            return;
        }
        self.replay(now, evicted);
        // Cached copies lack the mark, and would go on forwarding the flow.
        self.replicator.invalidate_reused_tuple(&evicted);
        // Only a segment of the client can be answered with a RST, so a silent client is probed.
        if evicted.key.protocol == TCP {
            self.scans.probes.add(evicted);
        }
    }
}
