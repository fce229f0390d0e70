//! A snapshot of the health of all backends, by service identity.

use foldhash::HashMap;
use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;

use super::Health;
use super::usable_backends::{Candidate, Fallback, Usable, usable_backends};

/// The health of every checked backend, and the services that fail open or use spares. In the default table nothing
/// is checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthTable {
    backends: HashMap<ServiceKey, HashMap<BackendId, Health>>,
    /// Services with the default are omitted.
    fallbacks: HashMap<ServiceKey, Fallback>,
}

impl HealthTable {
    /// Returns the table that succeeds this one. `services` have their overrides applied, and `checked` is the health
    /// of their checked backends.
    #[must_use]
    pub fn next(
        &self,
        services: &[ServiceSpec],
        checked: impl IntoIterator<Item = (ServiceKey, BackendId, Health)>,
    ) -> Self {
        let mut next = Self { backends: HashMap::default(), fallbacks: self.fallbacks.clone() };
        for (service, backend, health) in checked {
            next.backends.entry(service).or_default().insert(backend, health);
        }
        let fallbacks = services.iter().map(|service| (service.key(), next.usable(service).fallback));
        next.fallbacks = fallbacks.filter(|(_, fallback)| *fallback != Fallback::default()).collect();
        next
    }

    /// Returns a backend's health, or `None` if it is not checked.
    pub fn get(&self, service: ServiceKey, backend: BackendId) -> Option<Health> {
        self.backends.get(&service)?.get(&backend).copied()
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

    /// Returns true if the service's new flows go to its spares.
    pub fn uses_spares(&self, service: ServiceKey) -> bool {
        self.fallback(service).spares
    }

    /// Returns true if any service fails open or uses spares.
    pub fn any_falls_back(&self) -> bool {
        !self.fallbacks.is_empty()
    }

    /// Selects the service's backends for new flows.
    pub fn usable(&self, service: &ServiceSpec) -> Usable {
        let candidate = |backend: &BackendSpec| Candidate {
            weight: backend.effective_weight(),
            spare: backend.spare,
            health: self.get(service.key(), service.backend_id(backend)).unwrap_or(Health::Healthy),
        };
        let candidates: Vec<Candidate> = service.backends.iter().map(candidate).collect();
        usable_backends(&candidates, self.fallback(service.key()))
    }

    fn fallback(&self, service: ServiceKey) -> Fallback {
        self.fallbacks.get(&service).copied().unwrap_or_default()
    }
}
