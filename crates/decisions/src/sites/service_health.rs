//! Decides whether pollers such as a DNS server should send a service's clients to this member's site.

use phalanx_admin::{BackendCondition, ServiceHealth};
use phalanx_config::{BackendSpec, ServiceSpec, services_named};
use phalanx_flow::Method;

use crate::backends::{HealthTable, ServiceBackend};
use crate::handshakes::{Diagnosis, Evidence, judge};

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
    /// The clients of the service in question cannot connect at this site. See [`judge_clients`].
    pub clients_fail: bool,
}

/// What the handshakes at a site say about a service's clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientHealth {
    /// Nothing shows that they fail.
    NotFailing,
    /// None of the site's backends serves them.
    Failing,
    /// They failed, and may only have left. They would fail again unless a backend now answers the source prefix.
    FailingIfPrefixIsSilent,
}

impl SiteState<'_> {
    /// Returns whether this site serves the service with this name, or `None` if there is no such service.
    ///
    /// An unready member reports every name as not serving, because it may lack some services.
    pub fn service_health(&self, name: &str, backends: BackendCondition) -> Option<ServiceHealth> {
        let reason = if self.is_ready {
            // A common name stands for this site's service. Any other site's shows that this one lacks it.
            let named = services_named(self.services, name);
            let own = named.iter().find(|service| service.is_at(self.site));
            self.obstacle(own.or(named.first())?, backends)
        } else {
            Some("this member is not ready")
        };
        Some(ServiceHealth { serving: reason.is_none(), reason: reason.map(str::to_owned) })
    }

    /// Returns why clients of the service should not be sent to this site, or `None` if they may.
    fn obstacle(&self, service: &ServiceSpec, backends: BackendCondition) -> Option<&'static str> {
        let serves = |backend: &BackendSpec| serves_site(self.site, service, backend, self.health);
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
        } else if backends == BackendCondition::Required && self.clients_fail {
            Some("clients cannot connect, although backends of this site are healthy")
        } else {
            None
        }
    }
}

/// Returns true if a backend is a regular one of `site`, and takes new connections.
pub fn serves_site(site: &str, service: &ServiceSpec, backend: &BackendSpec, health: &HealthTable) -> bool {
    let is_here = backend.site.is_empty() || site.is_empty() || backend.site == site;
    is_here
        && !backend.spare
        && backend.effective_weight() > 0
        && health.is_usable(service.key(), service.backend_id(backend))
}

/// Judges a service by the `evidence` of the members that forward the clients of `site`.
pub fn judge_clients(
    site: &str,
    service: &ServiceSpec,
    health: &HealthTable,
    evidence: &[(ServiceBackend, Evidence)],
    was_failing: bool,
) -> ClientHealth {
    let of_service = evidence.iter().filter(|((key, _), _)| *key == service.key());
    let evidence: Vec<_> = of_service.map(|((_, backend), evidence)| (*backend, *evidence)).collect();
    let serving = service.backends.iter().filter(|backend| serves_site(site, service, backend, health));
    let serving: Vec<_> = serving.map(BackendSpec::key).collect();
    // The checks already keep clients away from such a site, and end that as soon as they pass.
    if serving.is_empty() {
        return ClientHealth::NotFailing;
    }
    let is_failing = match judge(&evidence, service.affinity.is_some()) {
        Some(Diagnosis::Service) => true,
        Some(Diagnosis::Backends(failing)) => serving.iter().all(|backend| failing.contains(backend)),
        None => false,
    };
    // Beside a failure, a completion may be older than the fault.
    let has_recovered = evidence.iter().any(|(backend, evidence)| {
        let (completed, failed) = evidence.counts();
        serving.contains(backend) && completed > 0 && failed == 0
    });
    if is_failing {
        ClientHealth::Failing
    } else if was_failing && !has_recovered && service.method == Method::Snat {
        ClientHealth::FailingIfPrefixIsSilent
    } else {
        ClientHealth::NotFailing
    }
}
