//! Tracks where a service departs from its hash.
//!
//! A service with *picks* sends new connections to the backends that least connections has chosen. A *pin* keeps a hash
//! slot on its backend for `affinity_timeout`, and is laid over the slot table.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::key::TCP;
use phalanx_flow::{BackendId, BackendIndex, FlowKey, RankedBackend, Record};
use phalanx_forwarder::{ServiceKey, Slots};

use super::backend_indexes::Backends;
use super::services::{ServicePlan, Services};
use super::{FailedBackends, Planner, Service};
use crate::pins::SlotSpace;
use crate::{PinCounts, Recoveries};

/// What one service has beside its hash.
#[derive(Clone, Default)]
pub(super) struct Balance {
    /// The backend of each pinned hash slot, whether or not that backend can have pins now.
    pins: Arc<BTreeMap<u16, BackendId>>,
    /// When each backend last recovered from a failed check.
    recovered_at: BTreeMap<BackendId, Instant>,
    /// The service has picks until this time, for a rebalance.
    picks_until: Option<Instant>,
}

impl ServicePlan {
    /// Notes the time for each backend that was unhealthy and is not in `failed`. It may have restarted, so its older
    /// connections are unconfirmed from now on.
    pub(super) fn note_recoveries(&mut self, failed: &FailedBackends, now: Instant) {
        if self.config.protocol != TCP {
            return;
        }
        let recovered = self.failed.unhealthy.iter().filter(|id| !failed.unhealthy.contains(id));
        self.balance.recovered_at.extend(recovered.map(|id| (*id, now)));
        self.balance.recovered_at.retain(|id, _| self.config.backends.contains(id));
    }

    /// Whether the backend keeps its pinned clients: it takes new flows, or is only drained.
    fn is_pinnable(&self, backend: &BackendId, usable: &[RankedBackend]) -> bool {
        let FailedBackends { unhealthy, evicted, unpinned, .. } = &self.failed;
        usable.iter().any(|one| one.id == *backend)
            || self.config.backends.contains(backend)
                && ![unhealthy, evicted, unpinned].iter().any(|list| list.contains(backend))
    }

    /// The pins that are in force.
    fn pins<'a>(&'a self, usable: &'a [RankedBackend]) -> impl Iterator<Item = (u16, BackendId)> + 'a {
        // Thousands of slots share a few backends, so each backend is judged once.
        let mut verdicts = BTreeMap::new();
        let pins = self.balance.pins.iter().map(|(slot, backend)| (*slot, *backend));
        pins.filter(move |(_, backend)| {
            *verdicts.entry(*backend).or_insert_with(|| self.is_pinnable(backend, usable))
        })
    }

    /// Returns `slots` with the pins laid over it. If no pin differs from the hash, that is the same [`Arc`].
    pub(super) fn with_pins(
        &self,
        slots: &Arc<Slots>,
        usable: &[RankedBackend],
        backends: &Backends,
    ) -> Arc<Slots> {
        let indexes = self.pins(usable).filter_map(|(slot, backend)| Some((slot, backends.index(&backend)?)));
        let differing: BTreeMap<u16, BackendIndex> =
            indexes.filter(|(slot, index)| slots.get(*slot) != *index).collect();
        if differing.is_empty() { Arc::clone(slots) } else { Arc::new(slots.pinned(&differing)) }
    }
}

impl ServicePlan {
    /// Whether the service balances by least connections now, by its setting or for a rebalance.
    pub(super) const fn has_picks(&self) -> bool {
        self.config.settings.has_picks || self.balance.picks_until.is_some()
    }
}

impl Services {
    fn find(&self, service: &ServiceKey) -> Option<&ServicePlan> {
        self.get(*self.positions.get(service)?)
    }
}

impl Planner {
    /// The service at this position.
    pub(crate) fn service(&self, index: usize) -> Option<&Service> {
        Some(&self.services.get(index)?.config)
    }

    /// The service with this key.
    pub(crate) fn find(&self, service: &ServiceKey) -> Option<&Service> {
        Some(&self.services.find(service)?.config)
    }

    /// Each service's backends for new flows.
    pub(crate) fn usable(&self) -> Vec<Vec<RankedBackend>> {
        self.services.iter().map(|plan| plan.usable.clone()).collect()
    }

    /// One service's backends for new flows.
    pub fn usable_of(&self, service: &ServiceKey) -> &[RankedBackend] {
        self.services.find(service).map_or(&[], |plan| &plan.usable)
    }

    /// Whether any service has picks or pins.
    pub(crate) fn needs_load_scan(&self) -> bool {
        !self.services.pinning.is_empty() || self.services_with_picks().next().is_some()
    }

    /// Whether any service has source addresses.
    pub fn has_sources(&self) -> bool {
        self.services().any(|service| service.source.is_some())
    }

    /// Whether the forwarder evicts half-open records.
    pub(crate) const fn is_flooded(&self) -> bool {
        self.services.is_flooded
    }

    /// The services that have picks, each with its position and its backends for new flows.
    pub(crate) fn services_with_picks(&self) -> impl Iterator<Item = (u32, ServiceKey, &[RankedBackend])> {
        let plans = (0..).zip(self.services.iter()).filter(|(_, plan)| plan.has_picks());
        plans.map(|(index, plan)| (index, plan.config.key(), &plan.usable[..]))
    }

    /// Whether the flow's service has picks.
    pub(crate) fn has_picks(&self, key: &FlowKey) -> bool {
        self.services.of(key).is_some_and(|(_, plan)| plan.has_picks())
    }

    /// Gives a service picks until this time. Returns whether the forwarding plan changed.
    pub(crate) fn lend_picks(&mut self, service: &ServiceKey, until: Instant) -> bool {
        let index = self.services.positions.get(service).copied();
        let plan = index.and_then(|index| self.services.get_mut(index)).filter(|plan| !plan.config.has_picks);
        plan.is_some_and(|plan| plan.balance.picks_until.replace(until).is_none())
    }

    /// Ends the picks that services had for a rebalance, once their time is over. Returns whether the forwarding plan
    /// changed.
    pub(crate) fn end_lent_picks(&mut self, now: Instant) -> bool {
        let ended = self
            .services
            .selected_mut(|plan| plan.balance.picks_until.is_some())
            .filter_map(|plan| plan.balance.picks_until.take_if(|until| *until <= now));
        ended.count() > 0
    }

    /// The time since the last recovery of the record's backend, for [`phalanx_forwarder::FlowClass`].
    pub(crate) fn since_recovery(&self, now: Instant, record: &Record) -> Option<Duration> {
        let (_, plan) = self.services.of(&record.key)?;
        plan.balance.recovered_at.get(&record.backend).map(|at| now.saturating_duration_since(*at))
    }

    /// When each backend of a TCP service last recovered from a failed check. UDP flows have left a failed backend.
    pub(crate) fn recoveries(&self) -> Recoveries {
        let of_service = |plan: &ServicePlan| {
            let key = plan.config.key();
            plan.balance.recovered_at.clone().into_iter().map(move |(backend, at)| ((key, backend), at))
        };
        self.services.iter().flat_map(of_service).collect()
    }

    /// The positions of the services with `affinity_timeout`, by their VIP and the length of the client's prefix.
    pub(crate) fn pinning_services(&self) -> &BTreeMap<(IpAddr, u8), Vec<usize>> {
        &self.services.pinning
    }

    /// Whether the backend keeps the clients of the service that are pinned to it.
    pub(crate) fn is_pinnable(&self, service: &ServiceKey, backend: &BackendId) -> bool {
        self.services.find(service).is_some_and(|plan| plan.is_pinnable(backend, &plan.usable))
    }

    /// Replaces the pins of each service for which `pins_of` returns any. Returns whether [`Self::set_usable`] must rebuild a
    /// slot table.
    pub(crate) fn set_pins(
        &mut self,
        pins_of: impl Fn(&SlotSpace) -> Option<BTreeMap<u16, BackendId>>,
    ) -> bool {
        let mut needs_rebuild = false;
        let may_pin =
            |plan: &ServicePlan| plan.config.slot_space().is_some() || !plan.balance.pins.is_empty();
        for plan in self.services.selected_mut(may_pin) {
            // A service loses its pins with its `affinity_timeout`.
            let pins = match plan.config.slot_space() {
                Some(space) => pins_of(&space),
                None => (!plan.balance.pins.is_empty()).then(BTreeMap::new),
            };
            let Some(pins) = pins else { continue };
            plan.balance.pins = Arc::new(pins);
            let wanted = plan.with_pins(&plan.unpinned_slots, &plan.usable, &self.backends);
            if (wanted.pins(), wanted.backends()) != (plan.slots.pins(), plan.slots.backends()) {
                plan.outdate_slots();
                needs_rebuild = true;
            }
        }
        needs_rebuild
    }

    /// Counts the pins that are in force.
    pub(crate) fn pin_counts(&self) -> PinCounts {
        let mut counts = PinCounts::new();
        for plan in self.services.iter() {
            for (_, backend) in plan.pins(&plan.usable) {
                *counts.entry((plan.config.key(), backend)).or_default() += 1;
            }
        }
        counts
    }
}
