//! A snapshot of the health of all backends, by service identity.

use foldhash::{HashMap, HashSet};
use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;

use super::Health;
use super::usable_backends::{Candidate, Usable, usable_backends};

/// The health of every checked backend, and the services that fail open. In the default table nothing is checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthTable {
    backends: HashMap<ServiceKey, HashMap<BackendId, Health>>,
    failing_open: HashSet<ServiceKey>,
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
        let mut next = Self { backends: HashMap::default(), failing_open: self.failing_open.clone() };
        for (service, backend, health) in checked {
            next.backends.entry(service).or_default().insert(backend, health);
        }
        next.failing_open =
            services.iter().filter(|service| next.usable(service).fail_open).map(ServiceSpec::key).collect();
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
        self.failing_open.contains(&service)
    }

    /// Returns true if any service fails open.
    pub fn any_fails_open(&self) -> bool {
        !self.failing_open.is_empty()
    }

    /// Selects the service's backends for new flows.
    pub fn usable(&self, service: &ServiceSpec) -> Usable {
        let candidate = |backend: &BackendSpec| Candidate {
            weight: backend.effective_weight(),
            health: self.get(service.key(), service.backend_id(backend)).unwrap_or(Health::Healthy),
        };
        let candidates: Vec<Candidate> = service.backends.iter().map(candidate).collect();
        usable_backends(&candidates, self.fails_open(service.key()))
    }
}
