//! Decides whether pollers such as a DNS server should send a service's clients to this member's site.

use phalanx_admin::{BackendCondition, ServiceHealth};
use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_verdicts::HealthTable;

/// The state of a member and its site.
pub struct SiteState<'a> {
    /// Empty if the member has no site.
    pub site: &'a str,
    /// The member is ready.
    pub is_ready: bool,
    /// Its site is drained.
    pub is_drained: bool,
    /// The services of all sites, with their overrides applied.
    pub services: &'a [ServiceSpec],
    /// Its results of the checks.
    pub health: &'a HealthTable,
}

impl SiteState<'_> {
    /// Returns whether this site serves the service with this name, or `None` if there is no such service.
    ///
    /// An unready member reports every name as not serving, because it may lack some services.
    pub fn service_health(&self, name: &str, backends: BackendCondition) -> Option<ServiceHealth> {
        let reason = if self.is_ready {
            self.obstacle(self.services.iter().find(|service| service.name == name)?, backends)
        } else {
            Some("this member is not ready")
        };
        Some(ServiceHealth { serving: reason.is_none(), reason: reason.map(str::to_owned) })
    }

    /// Returns why clients of the service should not be sent to this site, or `None` if they may.
    fn obstacle(&self, service: &ServiceSpec, backends: BackendCondition) -> Option<&'static str> {
        let serves = |backend: &BackendSpec| {
            let is_here = backend.site.is_empty() || self.site.is_empty() || backend.site == self.site;
            is_here
                && !backend.spare
                && backend.effective_weight() > 0
                && self.health.is_usable(service.key(), service.backend_id(backend))
        };
        let is_withheld = |backend| self.health.is_withheld(service.key(), service.backend_id(backend));
        if self.is_drained {
            Some("this site is drained")
        } else if !service.is_at(self.site) {
            Some("this site does not have the service")
        } else if backends == BackendCondition::Required && !service.backends.iter().any(serves) {
            Some("no regular backend of this site is healthy and undrained")
        } else if backends == BackendCondition::Required
            && service.backends.iter().filter(|backend| serves(backend)).all(is_withheld)
        {
            Some("new connections wait until the service has one writer")
        } else {
            None
        }
    }
}
