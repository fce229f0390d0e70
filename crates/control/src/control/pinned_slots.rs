//! Keeps clients on their backends when the backends change (`affinity_timeout`).
//!
//! A [pin](crate::pins) ties a hash slot to the backend of its flows. This module creates and renews pins from this
//! member's flows, exchanges them with the peers, and has the planner lay them over the slot tables.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::key::TCP;
use phalanx_flow::{BackendId, FlowFlags, FlowKey, MemberId, Record};
use phalanx_forwarder::{Forwarder, ServiceKey};
use phalanx_membership::View;
use phalanx_replication::Replicator;
use phalanx_replication::codec::PinList;

use super::Control;
use super::interval_timer::Interval;
use crate::pins::{Pin, Pins, slack};
use crate::planner::{Planner, Service};

/// Pins expire in batches, because that may take a new forwarding plan.
const EXPIRE_EVERY: Duration = Duration::from_secs(2);

/// The number of hash slots that are pinned to each backend.
pub type PinCounts = HashMap<(ServiceKey, BackendId), u64>;

/// The pins, and the state of their exchange.
#[derive(Debug, Default)]
pub(super) struct PinnedSlots {
    pins: Pins,
    /// The peers that have been sent all pins over their current stream.
    informed: BTreeSet<MemberId>,
    expiry: Interval,
    counts: Arc<PinCounts>,
    /// The services, their backends or the members have changed since the planner last got the pins.
    pub(super) are_outdated: bool,
    /// The services, their backends or the members have changed since the pins were last reviewed.
    needs_review: bool,
}

impl Control {
    /// The number of hash slots that are pinned to each backend.
    pub fn pin_counts(&self) -> &Arc<PinCounts> {
        &self.scans.load.pinned.counts
    }

    /// The pin that is in force for a flow's hash slot.
    pub fn pin_of(&self, key: &FlowKey) -> Option<Pin> {
        let service = self.planner.service_of(key)?;
        let pins = self.scans.load.pinned.pins.of(&service.slot_space()?)?;
        pins.get(&self.planner.slot(key))
            .copied()
            .filter(|pin| self.planner.is_pinnable(&service.key(), &pin.backend))
    }

    /// Releases the pins that a service had before `timestamp`, and those of the services that share its clients. Flows
    /// that began earlier continue, but pin nothing. All members must get the same timestamp.
    pub fn release_pins(&mut self, now: Instant, service: &ServiceKey, timestamp: u64) {
        let Some((_, prefix)) = self.planner.find(service).and_then(Service::slot_space) else { return };
        self.forwarder.follow_timestamp(timestamp);
        let group = self.planner.pinning_services().get(&(service.address, prefix)).into_iter().flatten();
        for service in group.filter_map(|index| self.planner.service(*index)) {
            self.scans.load.pinned.pins.release((service.key(), prefix), timestamp);
        }
        self.apply_pins(now);
    }

    /// Installs the slot tables that the pins have changed.
    pub(super) fn apply_pins(&mut self, now: Instant) {
        if self.scans.load.pinned.pass_to(&mut self.planner) {
            let usable = self.planner.usable();
            self.set_usable(now, &usable);
        }
    }
}

impl PinnedSlots {
    /// Pins the hash slots of these flows, in their own service and in the others of its VIP. A protocol such as FTP uses
    /// one service long after it has connected to another.
    pub(super) fn pin_slots_of<'a>(
        &mut self,
        now: Instant,
        planner: &Planner,
        forwarder: &dyn Forwarder,
        records: impl Iterator<Item = &'a Record>,
    ) {
        let groups: &BTreeMap<(IpAddr, u8), Vec<usize>> = planner.pinning_services();
        if groups.is_empty() {
            return;
        }
        let since = forwarder.timestamp();
        for record in records.filter(|record| pins_its_slot(record)) {
            let Some((own, prefix)) = planner.service_of(&record.key).and_then(|own| own.slot_space()) else {
                continue;
            };
            let slot = planner.slot(&record.key);
            // An open connection keeps its pin however long it is silent. For any other flow, the timeout runs from its
            // last packet.
            let idle = Duration::from_millis(if record.is_active() { 0 } else { record.idle_ms.into() });
            let group = groups.get(&(own.address, prefix)).into_iter().flatten();
            for service in group.filter_map(|index| planner.service(*index)) {
                let key = service.key();
                let is_pinnable = |backend: &BackendId| planner.is_pinnable(&key, backend);
                // Another service of the VIP may have this host on another port, or by another method.
                let on_host =
                    || service.backends.iter().copied().filter(|id| id.address == record.backend.address);
                let backend = on_host().find(|id| *id == record.backend).or_else(|| on_host().min());
                if let Some(backend) = backend.filter(is_pinnable)
                    && let Some(timeout) = service.affinity_timeout
                    && let Some(left) = timeout.checked_sub(idle)
                    && record.created_at >= self.pins.released_at(&(key, prefix))
                {
                    let wanted = Pin { backend, since, until: now + left };
                    self.pins.handle_flow(((key, prefix), slot), wanted, slack(timeout), is_pinnable);
                }
            }
        }
    }

    /// Merges a peer's pins. The pins of a service that this member lacks are all accepted.
    pub(super) fn handle_list(&mut self, now: Instant, planner: &Planner, list: PinList) {
        let is_pinnable = |service: &ServiceKey, backend: &BackendId| {
            planner.find(service).is_none() || planner.is_pinnable(service, backend)
        };
        self.pins.handle_list(now, list, is_pinnable);
    }

    /// Settles the slots on which members may disagree, if the backends have changed.
    pub(super) fn review(&mut self, planner: &Planner) {
        if std::mem::take(&mut self.needs_review) || self.are_outdated {
            self.pins.review(|service, backend| planner.is_pinnable(service, backend));
        }
    }

    /// Removes the expired pins. While any service has `affinity_timeout`, call it only after a complete scan, because
    /// nothing else shows that no flow renews a pin.
    pub(super) fn expire_if_due(&mut self, now: Instant, planner: &Planner) {
        if self.expiry.is_due(now, EXPIRE_EVERY) {
            self.pins.expire(now, |(service, _)| planner.find(service)?.affinity_timeout);
        }
    }

    /// Has [`Self::share`] send all pins to a peer that has connected.
    pub(super) fn handle_connected(&mut self, peer: MemberId) {
        self.informed.remove(&peer);
    }

    /// Sends the new and renewed pins to the peers. A peer that has just connected gets all pins.
    pub(super) fn share(&mut self, now: Instant, local: MemberId, view: &View, replicator: &mut Replicator) {
        let Self { pins, informed, .. } = self;
        if pins.is_empty() {
            return;
        }
        let unsent = pins.poll_unsent(now);
        informed.retain(|peer| view.get(*peer).is_some());
        for peer in view.members.iter().filter(|peer| peer.known) {
            if peer.id != local {
                let lists = if informed.insert(peer.id) { pins.all(now) } else { unsent.clone() };
                lists.into_iter().for_each(|list| replicator.send_pins(peer.id, list));
            }
        }
    }

    /// Gives the planner the pins that have changed, or all of them if they are outdated. Returns whether a slot table
    /// must be rebuilt.
    pub(super) fn pass_to(&mut self, planner: &mut Planner) -> bool {
        self.needs_review |= self.are_outdated;
        let Self { pins, are_outdated, counts, .. } = self;
        let changed = pins.poll_changed();
        let is_all = std::mem::take(are_outdated) && !(pins.is_empty() && counts.is_empty());
        if changed.is_empty() && !is_all {
            return false;
        }
        let needs_rebuild = planner.set_pins(|space| {
            let backends =
                || pins.of(space).into_iter().flatten().map(|(slot, pin)| (*slot, pin.backend)).collect();
            (is_all || changed.contains(space)).then(backends)
        });
        *counts = Arc::new(planner.pin_counts());
        needs_rebuild
    }
}

/// Whether the flow is a UDP flow, or a connection whose handshake has completed.
fn pins_its_slot(record: &Record) -> bool {
    record.key.protocol != TCP || record.handshake().is_complete() && !record.flags.has(FlowFlags::RECOVERED)
}
