//! Decides which failed backends are drained with `on_recovery = "manual"` or `"stay"`, and keeps their substitutes waiting until then.
//!
//! ```text
//!   in use ── fails its checks ─► replaced: SYNs are ignored ── all agree, and a sibling has outlived it ─► drained
//!      ▲                                  │                                                                    │
//!      └────────── passes again ──────────┘                                               the substitute is in use
//! ```
//! A member that gave the substitute a connection before the drain would make a second writer, if only its own path had failed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use phalanx_config::{BackendSpec, OnRecovery, ServiceSpec, Spares};
use phalanx_control::overrides::{OverrideSubject, OverrideValue, Overrides};
use phalanx_flow::BackendId;
use phalanx_forwarder::{BackendKey, ServiceKey};

use crate::backends::{BackendCheck, Checks, Health, HealthTable, ServiceBackend};

/// The backends of the services with manual recovery that are in use, and those that have failed.
#[derive(Default)]
pub(crate) struct ManualRecovery {
    /// The backends that take a service's connections, or did until they failed.
    in_use: BTreeMap<ServiceKey, BTreeSet<BackendKey>>,
    /// The backends that have failed after they were usable, and are not drained yet. A replica that has never passed its check
    /// is not among them, so that it can still be promoted.
    failed: BTreeMap<ServiceBackend, Failed>,
}

/// A backend that this member would drain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failed {
    /// The positions of its service, and of the backend in it.
    pub(crate) service: usize,
    pub(crate) backend: usize,
    /// Since when substitutes have waited for its drain.
    pub(crate) is_awaited_since: Option<Instant>,
    /// It is a spare that no client needs yet.
    is_idle: bool,
}

/// What a failed backend's siblings say about its drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Siblings {
    /// One has outlived it, or has no check that could show otherwise.
    OutlivedIt,
    /// None has yet. A fault of all backends, such as a switch's reboot, must drain none.
    NotYet,
    /// There is none that this member checks, so only all members together can tell its failure from their own.
    Absent,
}

impl ManualRecovery {
    /// Iterates over the failed backends that are drained once the members agree.
    pub(crate) fn failed(&self) -> impl Iterator<Item = (&ServiceBackend, &Failed)> {
        self.failed.iter().filter(|(_, failed)| !failed.is_idle)
    }

    /// Returns the selected backends that must wait, because those that they would replace are not drained yet.
    pub(crate) fn waiting_substitutes(&self, service: &ServiceSpec, health: &HealthTable) -> Vec<BackendId> {
        let selected = selected(service, health);
        if self.replaced(service, health, &selected).is_empty() {
            return Vec::new();
        }
        selected.into_iter().map(|index| service.backend_id(&service.backends[index])).collect()
    }

    /// Takes the health that is now in force, which follows `before`.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        services: &[ServiceSpec],
        before: &HealthTable,
        health: &HealthTable,
        overrides: &Overrides,
    ) {
        let mut next = Self::default();
        for (position, service) in
            services.iter().enumerate().filter(|(_, service)| service.drains_failed_backends())
        {
            let key = service.key();
            let selected = selected(service, health);
            let replaced = self.replaced(service, health, &selected);
            let drain_of = |backend: &BackendSpec| {
                overrides
                    .get(now, &OverrideSubject::Backend(key, backend.key()))
                    .filter(|set| set.value == OverrideValue::Drain)
            };
            let is_provisional =
                |backend: &BackendSpec| drain_of(backend).is_some_and(|set| set.is_provisional());
            next.in_use.insert(key, self.next_in_use(service, health, &selected, &replaced, is_provisional));

            for (index, backend) in service.backends.iter().enumerate() {
                let id = service.backend_id(backend);
                if !is_manual(service, backend) || !health.is_unhealthy(key, id) {
                    continue;
                }
                let earlier = self.failed.get(&(key, backend.key()));
                let is_replaced = replaced.contains(&index);
                // A replica that has never passed its check must not be drained, so that it can still be promoted.
                let was_usable =
                    earlier.is_some() || is_replaced || before.get(key, id).is_some_and(Health::is_usable);
                // Once any member has set the drain, a later `undrain` must be the last word.
                let stays_drained = drain_of(backend).is_some_and(|set| set.ends.is_none());
                if !was_usable || stays_drained {
                    continue;
                }
                let waits_since = earlier.and_then(|failed| failed.is_awaited_since).unwrap_or(now);
                let failed = Failed {
                    service: position,
                    backend: index,
                    is_awaited_since: if is_replaced { Some(waits_since) } else { None },
                    is_idle: self.is_idle_spare(service, index, health, &replaced),
                };
                next.failed.insert((key, backend.key()), failed);
            }
        }
        *self = next;
    }

    /// Returns the backends that count as in use from now on. The `selected` ones join them only once no drain is awaited.
    fn next_in_use(
        &self,
        service: &ServiceSpec,
        health: &HealthTable,
        selected: &[usize],
        replaced: &[usize],
        has_provisional_drain: impl Fn(&BackendSpec) -> bool,
    ) -> BTreeSet<BackendKey> {
        let was_in_use = |backend: &&BackendSpec| self.is_in_use(service.key(), backend);
        // A provisional drain may be cleared, and its substitute must then wait again.
        let may_return = |backend: &&BackendSpec| {
            has_provisional_drain(backend) || is_out_of_order(service, backend, health)
        };
        let kept: Vec<&BackendSpec> = service.backends.iter().filter(was_in_use).filter(may_return).collect();
        let is_settled = replaced.is_empty() && !kept.iter().any(|backend| has_provisional_drain(backend));
        let used = selected.iter().map(|index| &service.backends[*index]);
        let used = used.filter(|backend| is_settled || was_in_use(backend));
        used.chain(kept).map(BackendSpec::key).collect()
    }

    /// Returns true if the backend at `index` is a spare that no client has used, and that none would use now.
    fn is_idle_spare(
        &self,
        service: &ServiceSpec,
        index: usize,
        health: &HealthTable,
        replaced: &[usize],
    ) -> bool {
        let backend = &service.backends[index];
        if !backend.spare || service.on_members.is_some() || self.is_in_use(service.key(), backend) {
            return false;
        }
        let awaits_regular = replaced.iter().any(|other| !service.backends[*other].spare);
        let would_be_used = replaced.contains(&index) || service.spares == Spares::All;
        let is_needed = health.uses_spares(service.key()) && !awaits_regular && would_be_used;
        !is_needed
    }

    /// Notes that this member has drained a backend.
    pub(crate) fn handle_drained(&mut self, backend: &ServiceBackend) {
        self.failed.remove(backend);
    }

    /// Returns the positions of the undrained backends whose place the `selected` ones would take.
    fn replaced(&self, service: &ServiceSpec, health: &HealthTable, selected: &[usize]) -> Vec<usize> {
        let key = service.key();
        let backends = &service.backends;
        // The members elect the active one of their own servers.
        let Some(&first) = selected.first().filter(|_| service.on_members.is_none()) else {
            return Vec::new();
        };
        // A selected backend that is in use already takes nobody's place.
        if selected.iter().any(|index| self.is_in_use(key, &backends[*index])) {
            return Vec::new();
        }
        // The only regular backend, or an earlier spare, would displace the selected spare when it returns. It therefore
        // counts even if this member has never seen it work.
        let has_one_regular = backends.iter().filter(|backend| !backend.spare).count() == 1;
        let has_ordered_spares = service.spares == Spares::First && !service.is_primary_only();
        let outranks_spare = |index: usize| {
            let comes_first =
                if backends[index].spare { has_ordered_spares && index < first } else { has_one_regular };
            backends[first].spare && comes_first
        };
        let is_replaced = |index: &usize| {
            let backend = &backends[*index];
            is_out_of_order(service, backend, health)
                && (self.is_in_use(key, backend) || outranks_spare(*index))
        };
        (0..backends.len()).filter(is_replaced).collect()
    }

    fn is_in_use(&self, service: ServiceKey, backend: &BackendSpec) -> bool {
        self.in_use.get(&service).is_some_and(|in_use| in_use.contains(&backend.key()))
    }
}

/// Returns whether another backend could serve while the one at position `failed` has not.
pub(crate) fn siblings(service: &ServiceSpec, failed: usize, checks: &Checks) -> Siblings {
    if service.backends.len() == 1 || service.on_members.is_some() {
        return Siblings::Absent;
    }
    let result = |backend: &BackendSpec| checks.own_result(service.key(), service.backend_id(backend));
    let backend = &service.backends[failed];
    // Without a check of its own, this member cannot compare the backend with the others.
    if result(backend).is_none() {
        return Siblings::NotYet;
    }
    let mut undrained = service
        .backends
        .iter()
        .enumerate()
        .filter(|(index, other)| *index != failed && other.effective_weight() > 0);
    if undrained.any(|(_, sibling)| {
        result(sibling).is_none_or(|check| has_outlived(service, &check, backend, checks))
    }) {
        Siblings::OutlivedIt
    } else {
        Siblings::NotYet
    }
}

/// Returns true if the backend with the results `sibling` has worked while the `failed` one has not.
pub(super) fn has_outlived(
    service: &ServiceSpec,
    sibling: &BackendCheck,
    failed: &BackendSpec,
    checks: &Checks,
) -> bool {
    let own = checks.own_result(service.key(), service.backend_id(failed));
    let (Some(own), Some(settings)) = (own, service.health_of(failed)) else { return false };
    let (Some(failing_since), Some(passing_since)) = (own.failing_since, sibling.passing_since) else {
        return false;
    };
    let has_passed_since = sibling.last_success_at.is_some_and(|began| began > failing_since);
    // The sibling has begun to pass only after the backend's last success, so one fault may have hit both.
    let has_failed_too = own.last_success_at.is_none_or(|began| began < passing_since);
    // After a common fault, the backend gets time to return too. A role check shows that it was replaced.
    let grace = settings.interval * (settings.rise + settings.fall);
    let has_had_its_time = own.last_failure_at.is_some_and(|began| began >= passing_since + grace);
    has_passed_since && (!has_failed_too || has_had_its_time || service.is_primary_only())
}

/// Returns the positions of the usable backends that the service's health selects.
fn selected(service: &ServiceSpec, health: &HealthTable) -> Vec<usize> {
    let weights = health.selected(service).weights;
    let is_usable =
        |index: usize| health.is_usable(service.key(), service.backend_id(&service.backends[index]));
    (0..weights.len()).filter(|index| weights[*index] > 0 && is_usable(*index)).collect()
}

/// Returns true if the backend has manual recovery and is not drained, but its health keeps it from taking connections.
fn is_out_of_order(service: &ServiceSpec, backend: &BackendSpec, health: &HealthTable) -> bool {
    is_manual(service, backend)
        && backend.effective_weight() > 0
        && !health.is_usable(service.key(), service.backend_id(backend))
}

fn is_manual(service: &ServiceSpec, backend: &BackendSpec) -> bool {
    service.recovery_of(backend) != OnRecovery::Auto
}
