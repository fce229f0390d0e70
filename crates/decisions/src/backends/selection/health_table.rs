//! A snapshot of the health of all backends, by service identity.

use foldhash::{HashMap, HashSet};
use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;

use super::usable_backends::{Candidate, Fallback, Usable, usable_backends};
use crate::backends::{Checks, Health};

/// The health of every checked backend, and the services that fail open, refuse or use spares. In the default table nothing
/// is checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthTable {
    backends: HashMap<ServiceKey, HashMap<BackendId, Health>>,
    /// Services with the default are omitted.
    fallbacks: HashMap<ServiceKey, Fallback>,
    /// The backends whose latest check contradicts their health, in the services that have an unhealthy one.
    wavering: HashSet<(ServiceKey, BackendId)>,
    /// The services that had only new backends, until the checks have decided on all of them.
    new_services: HashSet<ServiceKey>,
    /// The backends that get no new flows although they are selected, because they might be a second writer.
    withheld: HashSet<(ServiceKey, BackendId)>,
    /// The backends that get new flows although they are not selected, until the members have agreed on their successor.
    kept: HashSet<(ServiceKey, BackendId)>,
}

impl HealthTable {
    /// Returns the table of a daemon that has no result yet.
    pub fn at_start(services: &[ServiceSpec]) -> Self {
        let checked = services.iter().flat_map(|service| {
            let checked = service.backends.iter().filter(|backend| service.health_of(backend).is_some());
            checked.map(|backend| (service.key(), service.backend_id(backend), Health::Starting))
        });
        Self::default().next(services, checked)
    }

    /// Returns the table that succeeds this one. `services` have their overrides applied, and `checked` is the health
    /// of their checked backends.
    #[must_use]
    pub fn next(
        &self,
        services: &[ServiceSpec],
        checked: impl IntoIterator<Item = (ServiceKey, BackendId, Health)>,
    ) -> Self {
        // `usable` below reads the previous fallbacks, because a new backend neither starts nor ends one.
        let mut next = Self { fallbacks: self.fallbacks.clone(), ..Self::default() };
        for (service, backend, health) in checked {
            next.backends.entry(service).or_default().insert(backend, health);
        }
        for (service, backends) in &next.backends {
            let new = backends.values().filter(|health| **health == Health::NEW).count();
            // A service whose backends were all new stays new until the last of them has a result.
            if new == backends.len() || (new > 0 && self.is_new(*service)) {
                next.new_services.insert(*service);
            }
        }
        let fallbacks = services.iter().map(|service| (service.key(), next.usable(service).fallback));
        next.fallbacks = fallbacks.filter(|(_, fallback)| *fallback != Fallback::default()).collect();
        next
    }

    /// Adds which backends are wavering, for [`Usable::may_evict`]. `checks` must have the latest results.
    #[must_use]
    pub(crate) fn with_wavering(mut self, checks: &Checks) -> Self {
        for (service, backends) in &self.backends {
            if backends.values().any(|health| *health == Health::Unhealthy) {
                let wavering =
                    backends.iter().filter(|(id, health)| !checks.confirms(*service, **id, **health));
                self.wavering.extend(wavering.map(|(id, _)| (*service, *id)));
            }
        }
        self
    }

    /// Keeps new flows from these backends. No other backend takes their place, so clients repeat their SYNs.
    pub(crate) fn withhold(&mut self, service: ServiceKey, backends: impl IntoIterator<Item = BackendId>) {
        self.withheld.extend(backends.into_iter().map(|backend| (service, backend)));
    }

    /// Sends new flows to these backends although they are not selected, unless they are withheld.
    pub(crate) fn keep_in_use(&mut self, service: ServiceKey, backends: impl IntoIterator<Item = BackendId>) {
        self.kept.extend(backends.into_iter().map(|backend| (service, backend)));
    }

    /// Returns true if the backend is selected, but gets no new flows because it might be a second writer.
    pub fn is_withheld(&self, service: ServiceKey, backend: BackendId) -> bool {
        self.withheld.contains(&(service, backend))
    }

    /// Returns true if the service has no backend for new flows only because the selected ones are withheld.
    pub fn awaits_writer(&self, service: &ServiceSpec) -> bool {
        let has_backend = |usable: Usable| usable.weights.iter().any(|weight| *weight > 0);
        !self.withheld.is_empty() && has_backend(self.selected(service)) && !has_backend(self.usable(service))
    }

    /// Returns true if a backend has stopped wavering without a change of its health, so that this table is outdated.
    pub(crate) fn has_settled(&self, checks: &Checks) -> bool {
        self.wavering.iter().any(|&(service, backend)| {
            self.get(service, backend).is_some_and(|health| checks.confirms(service, backend, health))
        })
    }

    /// Returns a backend's health, or `None` if it is not checked.
    pub fn get(&self, service: ServiceKey, backend: BackendId) -> Option<Health> {
        self.backends.get(&service)?.get(&backend).copied()
    }

    /// Iterates over the checked backends.
    pub fn iter(&self) -> impl Iterator<Item = (ServiceKey, BackendId, Health)> {
        let services = self.backends.iter();
        services.flat_map(|(service, backends)| {
            backends.iter().map(|(backend, health)| (*service, *backend, *health))
        })
    }

    /// Returns true if one of `services` has no backend for new flows because a check has no first result.
    pub fn awaits_first_results(&self, services: &[ServiceSpec]) -> bool {
        services.iter().any(|service| {
            let mut takers = service.backends.iter().filter(|backend| backend.effective_weight() > 0);
            takers
                .any(|backend| self.get(service.key(), service.backend_id(backend)) == Some(Health::Starting))
                && self.usable(service).weights.iter().all(|weight| *weight == 0)
        })
    }

    /// Returns true if the backend fails its checks.
    pub fn is_unhealthy(&self, service: ServiceKey, backend: BackendId) -> bool {
        self.get(service, backend) == Some(Health::Unhealthy)
    }

    /// Returns true if the backend's health lets it take new flows.
    pub fn is_usable(&self, service: ServiceKey, backend: BackendId) -> bool {
        self.get(service, backend).is_none_or(Health::is_usable)
    }

    /// Returns the number of the service's backends that pass their checks.
    pub fn healthy_backends(&self, service: ServiceKey) -> usize {
        let backends = self.backends.get(&service).into_iter().flat_map(HashMap::values);
        backends.filter(|health| **health == Health::Healthy).count()
    }

    /// Returns true if the service uses unhealthy backends because it has no others.
    pub fn fails_open(&self, service: ServiceKey) -> bool {
        self.fallback(service).fail_open
    }

    /// Returns true if the service refuses new flows because it has no usable backend.
    pub fn refuses(&self, service: ServiceKey) -> bool {
        self.fallback(service).refuses
    }

    /// Returns true if the service's new flows go to its spares.
    pub fn uses_spares(&self, service: ServiceKey) -> bool {
        self.fallback(service).spares
    }

    /// Returns true if any service fails open, refuses or uses spares.
    pub fn any_falls_back(&self) -> bool {
        !self.fallbacks.is_empty()
    }

    /// Selects the service's backends for new flows.
    pub fn usable(&self, service: &ServiceSpec) -> Usable {
        let mut usable = self.selected(service);
        // A backend is kept only beside a withheld successor, so in the common case there is nothing to change.
        if !self.withheld.is_empty() {
            for (weight, backend) in usable.weights.iter_mut().zip(&service.backends) {
                let id = (service.key(), service.backend_id(backend));
                if self.withheld.contains(&id) {
                    // It might be a second writer.
                    *weight = 0;
                } else if self.kept.contains(&id) {
                    // The former writer serves until the members have agreed on its successor.
                    *weight = backend.effective_weight();
                }
            }
        }
        usable
    }

    /// Like [`Self::usable`], but includes the backends that are withheld.
    pub(crate) fn selected(&self, service: &ServiceSpec) -> Usable {
        let candidate = |backend: &BackendSpec| Candidate {
            weight: backend.effective_weight(),
            spare: backend.spare,
            health: self.get(service.key(), service.backend_id(backend)).unwrap_or(Health::Healthy),
            is_wavering: self.wavering.contains(&(service.key(), service.backend_id(backend))),
        };
        let candidates: Vec<Candidate> = service.backends.iter().map(candidate).collect();
        usable_backends(&candidates, service.when_all_down(), service.spares, self.fallback(service.key()))
    }

    pub(crate) fn is_new(&self, service: ServiceKey) -> bool {
        self.new_services.contains(&service)
    }

    fn fallback(&self, service: ServiceKey) -> Fallback {
        self.fallbacks.get(&service).copied().unwrap_or_default()
    }
}
