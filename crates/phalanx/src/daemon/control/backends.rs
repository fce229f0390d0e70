//! Selects the backends that take new flows, by configuration and health.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use phalanx_admin::ChangeLevel;
use phalanx_control::Service;
use phalanx_flow::BackendId;
use phalanx_flow::backend_slots::RankedBackend;

use super::ControlDriver;
use phalanx_config::{BackendSpec, Config, OnFailure, Protocol, ServiceSpec};
use phalanx_forwarder::BackendKey;
use phalanx_health::{Health, HealthChange, HealthTable, prefers_site};
use phalanx_status::{Severity, notice};
use tokio::sync::mpsc;

/// The backends for new flows at one time, with one list per service.
pub(super) struct Selection {
    health: HealthTable,
    pub(super) usable: Vec<Vec<RankedBackend>>,
    /// The lists of each site. See [`phalanx_control::Control::set_usable_by_site`].
    pub(super) by_site: Vec<Vec<Vec<RankedBackend>>>,
}

impl Selection {
    pub(super) fn new(config: &Config, health: HealthTable) -> Self {
        let at =
            |site: &String| config.services.iter().map(|one| health.usable_at(config, one, site)).collect();
        let has_preference = config.services.iter().any(|service| prefers_site(config, service));
        let by_site = config.cluster.sites.iter().filter(|_| has_preference).map(at).collect();
        Self { usable: at(&config.member.site), by_site, health }
    }
}

/// Converts the configured services to the representation that `phalanx_control` uses.
pub fn services(config: &Config) -> Vec<Service> {
    let service = |service: &ServiceSpec| Service {
        address: service.address,
        port: service.port,
        last_port: service.last_port,
        protocol: service.protocol.number(),
        backends: service.backends.iter().map(|backend| service.backend_id(backend)).collect(),
        affinity: service.affinity,
        allowed_sources: service.allowed_sources.as_slice().into(),
        previous: service.previous_id(),
        gateway: service.gateway,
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
                self.state.rebuilds.unreported.push(change);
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

    pub(super) fn report_health(&self, change: HealthChange) {
        let HealthChange { service, backend, before, healthy, reason } = change;
        // The change may have been queued before a reload removed the backend or its check.
        if self.health.get(service, backend).is_none() {
            return;
        }
        let service = self.service_name(service);
        // Log queries may match the `Debug` output in `backend`, so it must not change. `address` is the plain form.
        let address = BackendKey::of(&backend);
        let name = format!("backend {address} of service {service}");
        let (level, state) = match (healthy, before) {
            (true, _) => {
                tracing::info!(%service, %address, ?backend, healthy, reason, "backend healthy");
                (ChangeLevel::Info, "is healthy".to_owned())
            }
            (false, Health::Unknown { in_use: false }) => {
                tracing::warn!(%service, %address, ?backend, healthy, reason, "new backend not healthy yet");
                (
                    ChangeLevel::Warning,
                    format!("is new and gets no connections until it passes a health check: {reason}"),
                )
            }
            (false, _) => {
                tracing::warn!(%service, %address, ?backend, healthy, reason, "backend unhealthy");
                (ChangeLevel::Warning, format!("is unhealthy and gets no new connections: {reason}"))
            }
        };
        self.add_to_history(level, &format!("{name} {state}"));
    }

    /// Returns the unhealthy backends whose flows this member would evict. A UDP flow can move to another backend.
    /// Eviction ends a TCP connection, so a failed check causes it only with `on_failure = "reset"`.
    fn evictable(&self, service: &ServiceSpec) -> Vec<BackendId> {
        let is_evictable = |backend: &&BackendSpec| {
            let reset =
                service.health_of(backend).is_some_and(|health| health.on_failure == OnFailure::Reset);
            (reset || service.protocol == Protocol::Udp)
                && self.health.is_unhealthy(service.key(), service.backend_id(backend))
        };
        let ids: Vec<_> =
            service.backends.iter().filter(is_evictable).map(|one| service.backend_id(one)).collect();
        if ids.is_empty() || self.health.usable(service).may_evict { ids } else { Vec::new() }
    }

    /// Returns the backends whose flows are evicted: those whose drain deadline has passed, and the evictable ones. TCP
    /// connections are reset only if the other members agree.
    fn failed(&self, service: &ServiceSpec) -> Vec<BackendId> {
        let mut failed = self.overdue(service);
        for id in self.evictable(service) {
            let is_agreed = self.state.resets.agreement.is_agreed(&(service.key(), BackendKey::of(&id)));
            if (is_agreed || service.protocol == Protocol::Udp) && !failed.contains(&id) {
                failed.push(id);
            }
        }
        failed
    }

    /// Selects the backends by the current configuration and health.
    pub(super) fn select_backends(&self) -> Selection {
        Selection::new(&self.config, self.health.next(&self.config.services, self.checks.health()))
    }

    /// Installs this process's first forwarding plan. Call this once, before the control task runs.
    pub fn start_backends(&mut self) {
        let selection = self.select_backends();
        self.core.set_usable(Instant::now(), &selection.usable);
        self.apply_backends(selection);
        // This prepares the tables of the other sites.
        self.update_backends();
    }

    /// Puts a selection of backends in force. Half-open flows in remapped slots are replicated first.
    pub(super) fn apply_backends(&mut self, Selection { health, usable, by_site }: Selection) {
        let (now, services) = (Instant::now(), &self.config.services);
        self.health = Arc::new(health);
        if !self.core.planner().slots_that_would_change(&usable).is_empty() {
            self.core.set_usable(now, &usable);
        }
        self.core.set_usable_by_site(now, &by_site);
        let mut to_reset = BTreeSet::new();
        for service in services.iter().filter(|service| service.protocol == Protocol::Tcp) {
            to_reset.extend(self.evictable(service).iter().map(|id| (service.key(), BackendKey::of(id))));
        }
        self.state.resets.agreement.handle_unhealthy(now, to_reset);
        let failed: Vec<Vec<BackendId>> = services.iter().map(|service| self.failed(service)).collect();
        self.core.set_failed(&failed);
        self.query_health(now);
        self.report_fail_open();
        self.report_spares();
    }

    fn report_spares(&mut self) {
        let topic = |service: &str| format!("spares of service {service}");
        let (notices, services, health) = (&self.shared.notices, &self.config.services, &*self.health);
        let names = |spares: bool| {
            let services = services.iter().filter(move |service| {
                health.uses_spares(service.key()) == spares && !health.fails_open(service.key())
            });
            services.map(|service| &service.name)
        };
        let on_spares: BTreeSet<String> = names(true).cloned().collect();
        for service in self.state.spares_reported.difference(&on_spares) {
            if !names(false).any(|name| name == service) {
                // The service fails open, or was renamed or removed.
                notices.clear(&topic(service));
            } else if notices
                .resolve(&topic(service), &format!("service {service} no longer uses its spare backends"))
            {
                tracing::info!(%service, "spare backends no longer in use");
            }
        }
        for service in &on_spares {
            let detail = format!(
                "service {service} has no usable regular backend, so new connections go to its spares; check that the regular backends are running and not drained"
            );
            notice!(notices, &topic(service), Severity::Warning, "spare backends in use", &detail, %service);
        }
        self.state.spares_reported = on_spares;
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
