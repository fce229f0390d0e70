//! Selects the backends that take new flows, by configuration and health.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use phalanx_admin::ChangeLevel;
use phalanx_control::Service;
use phalanx_flow::BackendId;
use phalanx_flow::backend_slots::RankedBackend;

use super::ControlDriver;
use phalanx_config::{BackendSpec, Config, OnFailure, OwnerSite, Protocol, ServiceSpec};
use phalanx_health::{Candidate, HealthChange, usable_backends};
use phalanx_status::{Severity, notice};

/// Returns the backends for new flows that enter at `site`, and whether the service fails open because none is healthy.
pub fn usable_of(
    config: &Config,
    service: &ServiceSpec,
    site: &str,
    healthy: impl Fn(&BackendId) -> bool,
) -> (Vec<RankedBackend>, bool) {
    let ids: Vec<BackendId> = service.backends.iter().map(|backend| service.backend_id(backend)).collect();
    let candidates: Vec<Candidate> = service
        .backends
        .iter()
        .zip(&ids)
        .map(|(backend, id)| Candidate { weight: backend.effective_weight(), healthy: healthy(id) })
        .collect();
    let mut usable = usable_backends(&candidates);
    if prefers_site(config, service) && !usable.fail_open {
        prefer_local(site, service, &mut usable.weights);
    }
    let backends = ids
        .into_iter()
        .zip(usable.weights)
        .filter(|(_, weight)| *weight > 0)
        .map(|(id, weight)| RankedBackend { id, weight })
        .collect();
    (backends, usable.fail_open)
}

/// Returns true if the service's new flows prefer backends at their entry site.
fn prefers_site(config: &Config, service: &ServiceSpec) -> bool {
    config.cluster.owner_site == OwnerSite::Entry
        && service.backends.iter().any(|backend| !backend.site.is_empty())
}

/// Zeroes the weights of remote backends, if at least `local_percent` of the weight at `site` is usable.
fn prefer_local(site: &str, service: &ServiceSpec, weights: &mut [u32]) {
    let is_local = |backend: &BackendSpec| backend.site == site;
    let local = || service.backends.iter().zip(&*weights).filter(|(backend, _)| is_local(backend));
    // Draining backends count as missing capacity, like failed ones, because the others must take their share.
    let all: u64 = local().map(|(backend, _)| u64::from(backend.weight)).sum();
    let usable: u64 = local().map(|(_, weight)| u64::from(*weight)).sum();
    if usable > 0 && usable * 100 >= all * u64::from(service.local_percent) {
        for (weight, backend) in weights.iter_mut().zip(&service.backends) {
            if !is_local(backend) {
                *weight = 0;
            }
        }
    }
}

/// Converts the configured services to the core's representation.
pub fn services(config: &Config) -> Vec<Service> {
    let service = |service: &ServiceSpec| Service {
        address: service.address,
        port: service.port,
        protocol: service.protocol.number(),
        backends: service.backends.iter().map(|backend| service.backend_id(backend)).collect(),
        idle: service.idle_timeout,
        linger: service.linger,
        reset_linger: service.reset_linger,
        half_open: service.half_open_timeout,
        fragment: service.fragment,
        replicate_syn: prefers_site(config, service),
    };
    config.services.iter().map(service).collect()
}

impl ControlDriver {
    /// Reports a change in a backend's health. The caller must then call [`Self::update_backends`].
    pub(super) fn handle_health(&mut self, change: HealthChange) {
        let HealthChange { service, backend, healthy, reason } = change;
        let name = format!("backend {} of service {service}", backend.ip());
        let before = self.health.get(&(service.clone(), backend)).copied();
        let (level, state) = match (healthy, before) {
            (true, _) => {
                tracing::info!(%service, ?backend, healthy, reason, "backend healthy");
                (ChangeLevel::Info, "is healthy".to_owned())
            }
            (false, Some(false)) => {
                tracing::warn!(%service, ?backend, healthy, reason, "new backend not healthy yet");
                (
                    ChangeLevel::Warning,
                    format!("is new and gets no connections until it passes a health check: {reason}"),
                )
            }
            (false, _) => {
                tracing::warn!(%service, ?backend, healthy, reason, "backend unhealthy");
                (ChangeLevel::Warning, format!("is unhealthy and gets no new connections: {reason}"))
            }
        };
        self.add_to_history(level, &format!("{name} {state}"));
    }

    /// Returns the backends for new flows at this member's site, and whether the service fails open.
    pub(super) fn usable(&self, service: &ServiceSpec) -> (Vec<RankedBackend>, bool) {
        self.usable_at(&self.config.member.site, service)
    }

    fn usable_at(&self, site: &str, service: &ServiceSpec) -> (Vec<RankedBackend>, bool) {
        usable_of(&self.config, service, site, |id| {
            self.health.get(&(service.name.clone(), *id)).copied().unwrap_or(true)
        })
    }

    /// See [`phalanx_control::Control::set_usable_by_site`].
    fn usable_elsewhere(&self) -> Vec<Vec<Vec<RankedBackend>>> {
        let Config { cluster, services, .. } = &self.config;
        if !services.iter().any(|service| prefers_site(&self.config, service)) {
            return Vec::new();
        }
        let at = |site: &String| services.iter().map(|service| self.usable_at(site, service).0).collect();
        cluster.sites.iter().map(at).collect()
    }

    /// Returns the backends whose flows are evicted: those whose drain deadline has passed, and those that fail their
    /// checks, unless all do (fail open). A UDP flow can move to another backend. Eviction ends a TCP connection, so a
    /// failed check causes it only with `on_failure = "reset"`.
    pub(super) fn failed(&self, service: &ServiceSpec) -> Vec<BackendId> {
        let reset = service.health.as_ref().is_some_and(|health| health.on_failure == OnFailure::Reset);
        let evict = reset || service.protocol == Protocol::Udp;
        let mut failed = self.overdue(service);
        if !evict || self.usable(service).1 {
            return failed;
        }
        let ids = service.backends.iter().map(|backend| service.backend_id(backend));
        let bad = ids.filter(|id| self.health.get(&(service.name.clone(), *id)) == Some(&false));
        let bad: Vec<BackendId> = bad.filter(|id| !failed.contains(id)).collect();
        failed.extend(bad);
        failed
    }

    /// Updates the backend tables from configuration and health. Half-open flows in remapped slots are replicated first.
    pub fn update_backends(&mut self) {
        let now = Instant::now();
        let statuses = self.checks.statuses().into_iter();
        self.health =
            Arc::new(statuses.map(|check| ((check.service, check.backend), check.healthy)).collect());
        let (usable, open): (Vec<Vec<RankedBackend>>, Vec<bool>) =
            self.config.services.iter().map(|service| self.usable(service)).unzip();
        self.core.set_usable(now, &usable);
        self.core.set_usable_by_site(now, &self.usable_elsewhere());
        let failed: Vec<Vec<BackendId>> =
            self.config.services.iter().map(|service| self.failed(service)).collect();
        self.core.set_failed(&failed);
        let names = self.config.services.iter().map(|service| service.name.clone());
        self.report_fail_open(names.zip(open).collect());
    }

    fn report_fail_open(&mut self, fail_open: HashMap<String, bool>) {
        let topic = |service: &str| format!("backends of service {service}");
        let notices = &self.shared.notices;
        for (service, open) in &fail_open {
            let before = self.state.fail_open.get(service).copied().unwrap_or_default();
            if *open && !before {
                let detail = format!(
                    "service {service} has no healthy backend, so it fails open and uses all of them; check that the backends are running"
                );
                notice!(notices, &topic(service), Severity::Warning, "no healthy backend; failing open", &detail, %service);
            }
        }
        for (service, _) in self.state.fail_open.iter().filter(|(_, open)| **open) {
            if fail_open.get(service).copied().unwrap_or_default() {
                continue;
            }
            let healthy_backends =
                self.health.iter().filter(|((name, _), healthy)| name == service && **healthy).count();
            if healthy_backends == 0 {
                // The service or its health check was removed, or its backends were drained.
                notices.clear(&topic(service));
            } else if notices
                .resolve(&topic(service), &format!("service {service} has a healthy backend again"))
            {
                tracing::info!(%service, healthy_backends, "service recovered");
            }
        }
        self.state.fail_open = Arc::new(fail_open);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use phalanx_config::fixtures::FakeHost;

    /// Returns the weights for new flows at `site`, with two backends in each of two sites and those in `bad` unhealthy.
    fn weights(site: &str, owner_site: &str, bad: &[u8]) -> Vec<(u8, u32)> {
        let backend = |last: u8, site: &str| {
            format!("[[service.backend]]\naddress = \"10.0.2.{last}\"\nsite = \"{site}\"\n")
        };
        let text = format!(
            "[member]\nid = 1\naddress = \"10.0.1.11\"\nsite = \"{site}\"\n[cluster]\nname = \"example\"\n\
             key_file = \"cluster.key\"\nhash_seed = \"6b1f0a5d2c8e49738f1d3b7a90c2e4f6\"\n\
             owner_site = \"{owner_site}\"\nsites = [\"a\", \"b\"]\n[forwarder]\ninterfaces = [\"eth0\"]\n\
             [[service]]\nname = \"web\"\naddress = \"192.0.2.1\"\nport = 80\nmethod = \"ipip\"\n{}{}{}{}",
            backend(21, "a"),
            backend(22, "a"),
            backend(23, "b"),
            backend(24, "b")
        );
        let config = Config::parse("phalanx.toml".as_ref(), &text, &FakeHost);
        let config = config.unwrap_or_else(|errors| panic!("{errors:?}"));
        let last = |id: &BackendId| match id.ip() {
            std::net::IpAddr::V4(address) => address.octets()[3],
            std::net::IpAddr::V6(_) => 0,
        };
        let (usable, _) = usable_of(&config, &config.services[0], site, |id| !bad.contains(&last(id)));
        usable.iter().map(|backend| (last(&backend.id), backend.weight)).collect()
    }

    #[test]
    fn local_backends_are_preferred_while_half_are_healthy() {
        assert_eq!(weights("a", "entry", &[]), [(21, 100), (22, 100)]);
        assert_eq!(weights("b", "entry", &[24]), [(23, 100)]);
        assert_eq!(weights("b", "entry", &[23, 24]), [(21, 100), (22, 100)]);
        assert_eq!(weights("a", "any", &[]).len(), 4, "negative control");
    }
}
