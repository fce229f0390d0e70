//! Selects the backends that take new flows, by configuration and health.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use phalanx_admin::ChangeLevel;
use phalanx_control::Service;
use phalanx_flow::BackendId;
use phalanx_flow::backend_slots::RankedBackend;

use super::ControlDriver;
use phalanx_config::{BackendSpec, Config, OnFailure, OwnerSite, Protocol, ServiceSpec};
use phalanx_health::{Health, HealthChange, HealthTable};
use phalanx_status::{Severity, notice};
use tokio::sync::mpsc;

/// Returns the backends for new flows that enter at `site`.
pub fn usable_of(
    config: &Config,
    service: &ServiceSpec,
    site: &str,
    health: &HealthTable,
) -> Vec<RankedBackend> {
    let mut usable = health.usable(service);
    if prefers_site(config, service) && !usable.fail_open {
        prefer_local(site, service, &mut usable.weights);
    }
    service
        .backends
        .iter()
        .map(|backend| service.backend_id(backend))
        .zip(usable.weights)
        .filter(|(_, weight)| *weight > 0)
        .map(|(id, weight)| RankedBackend { id, weight })
        .collect()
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

/// Converts the configured services to the representation that `phalanx_control` uses.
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
    /// Handles a change in a backend's health, and all others that wait in `inbox`, so that the tables are rebuilt once
    /// when many backends fail together.
    pub(super) fn handle_health(
        &mut self,
        first: HealthChange,
        inbox: &mut mpsc::UnboundedReceiver<HealthChange>,
    ) {
        let mut affects_tables = false;
        for change in std::iter::once(first).chain(std::iter::from_fn(|| inbox.try_recv().ok())) {
            // After a start every backend is confirmed in this way. That changes no table, so it can wait.
            if change.healthy && change.before.is_usable() {
                self.state.is_health_stale = true;
            } else {
                self.report_health(change);
                affects_tables = true;
            }
        }
        if affects_tables {
            self.update_backends();
        }
    }

    /// Applies deferred changes, and repeats the query about unhealthy backends. Called several times per second.
    pub(super) fn poll_health(&mut self, now: Instant) {
        if self.state.is_health_stale {
            self.update_backends();
        }
        self.query_health(now);
    }

    fn report_health(&self, change: HealthChange) {
        let HealthChange { service, backend, before, healthy, reason } = change;
        // The change may have been queued before a reload removed the backend or its check.
        if self.health.get(service, backend).is_none() {
            return;
        }
        let service = self.service_name(service);
        let name = format!("backend {} of service {service}", backend.ip());
        let (level, state) = match (healthy, before) {
            (true, _) => {
                tracing::info!(%service, ?backend, healthy, reason, "backend healthy");
                (ChangeLevel::Info, "is healthy".to_owned())
            }
            (false, Health::Unknown { in_use: false }) => {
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

    fn usable_at(&self, site: &str, service: &ServiceSpec) -> Vec<RankedBackend> {
        usable_of(&self.config, service, site, &self.health)
    }

    /// The usable backends for each site. See [`phalanx_control::Control::set_usable_by_site`].
    fn usable_elsewhere(&self) -> Vec<Vec<Vec<RankedBackend>>> {
        let Config { cluster, services, .. } = &self.config;
        if !services.iter().any(|service| prefers_site(&self.config, service)) {
            return Vec::new();
        }
        let at = |site: &String| services.iter().map(|service| self.usable_at(site, service)).collect();
        cluster.sites.iter().map(at).collect()
    }

    /// Returns the unhealthy backends whose flows this member would evict. A UDP flow can move to another backend.
    /// Eviction ends a TCP connection, so a failed check causes it only with `on_failure = "reset"`.
    fn evictable(&self, service: &ServiceSpec) -> Vec<BackendId> {
        let reset = service.health.as_ref().is_some_and(|health| health.on_failure == OnFailure::Reset);
        if !(reset || service.protocol == Protocol::Udp) || !self.health.usable(service).may_evict {
            return Vec::new();
        }
        let ids = service.backends.iter().map(|backend| service.backend_id(backend));
        ids.filter(|id| self.health.is_unhealthy(service.key(), *id)).collect()
    }

    /// Returns the backends whose flows are evicted: those whose drain deadline has passed, and the evictable ones. TCP
    /// connections are reset only if the other members agree.
    fn failed(&self, service: &ServiceSpec) -> Vec<BackendId> {
        let mut failed = self.overdue(service);
        for id in self.evictable(service) {
            let is_agreed = self.state.resets.agreement.is_agreed(&(service.key(), id.ip()));
            if (is_agreed || service.protocol == Protocol::Udp) && !failed.contains(&id) {
                failed.push(id);
            }
        }
        failed
    }

    /// Updates the backend tables from configuration and health. Half-open flows in remapped slots are replicated first.
    pub fn update_backends(&mut self) {
        let now = Instant::now();
        let Config { services, member, .. } = &self.config;
        self.health = Arc::new(self.health.next(services, self.checks.health()));
        self.state.is_health_stale = false;
        let usable: Vec<_> = services.iter().map(|service| self.usable_at(&member.site, service)).collect();
        self.core.set_usable(now, &usable);
        self.core.set_usable_by_site(now, &self.usable_elsewhere());
        let mut to_reset = BTreeSet::new();
        for service in services.iter().filter(|service| service.protocol == Protocol::Tcp) {
            to_reset.extend(self.evictable(service).iter().map(|id| (service.key(), id.ip())));
        }
        self.state.resets.agreement.handle_unhealthy(now, to_reset);
        let failed: Vec<Vec<BackendId>> = services.iter().map(|service| self.failed(service)).collect();
        self.core.set_failed(&failed);
        self.query_health(now);
        self.report_fail_open();
    }

    fn report_fail_open(&mut self) {
        let topic = |service: &str| format!("backends of service {service}");
        let notices = &self.shared.notices;
        let open = self.config.services.iter().filter(|service| self.health.fails_open(service.key()));
        let open: HashMap<_, _> = open.map(|service| (service.key(), service.name.clone())).collect();
        for (key, service) in
            self.state.fail_open_reported.iter().filter(|(key, name)| open.get(key) != Some(name))
        {
            let healthy_backends = self.health.healthy_backends(*key);
            if open.contains_key(key) {
                // The service was renamed. Its warning is raised again below, under the new name.
                let _ = notices.resolve(&topic(service), &format!("service {service} was renamed"));
            } else if healthy_backends == 0 {
                // The service or its health check was removed, or its backends were drained.
                notices.clear(&topic(service));
            } else if notices
                .resolve(&topic(service), &format!("service {service} has a healthy backend again"))
            {
                tracing::info!(%service, healthy_backends, "service recovered");
            }
        }
        for service in open.values() {
            let detail = format!(
                "service {service} has no healthy backend, so it fails open and uses all of them; check that the backends are running"
            );
            notice!(notices, &topic(service), Severity::Warning, "no healthy backend; failing open", &detail, %service);
        }
        self.state.fail_open_reported = open;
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
        let service = &config.services[0];
        let ids = service.backends.iter().map(|backend| service.backend_id(backend));
        let unhealthy =
            ids.filter(|id| bad.contains(&last(id))).map(|id| (service.key(), id, Health::Unhealthy));
        let usable =
            usable_of(&config, service, site, &HealthTable::default().next(&config.services, unhealthy));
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
