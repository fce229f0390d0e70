//! Reports failed backends, and the services that lack a healthy regular one.

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use phalanx_admin::ChangeLevel;
use phalanx_config::ServiceSpec;
use phalanx_control::overrides::{Overrides, Subject};
use phalanx_forwarder::{BackendKey, ServiceKey};
use phalanx_health::{Health, HealthChange, HealthTable};
use phalanx_status::{Code, EventKind, Notices, Severity, notice};

use super::super::resets::FAILURE_AUTHOR;

/// The warnings that services currently have.
#[derive(Default)]
pub(super) struct Report {
    notices: Notices,
    /// The names under which services are reported as failing open.
    failing_open: HashMap<ServiceKey, String>,
    /// The names of the services that have a warning because they use their spares.
    on_spares: BTreeSet<String>,
    /// The topics of the warnings about refusing services, and about backends that stay drained.
    topics: BTreeSet<String>,
}

impl Report {
    pub(super) fn new(notices: Notices) -> Self {
        Self { notices, ..Self::default() }
    }

    /// Logs a change of a backend of the service with this name.
    pub(super) fn change(&self, service: &str, change: HealthChange) {
        let HealthChange { backend, before, after, reason, .. } = change;
        let healthy = match (before, after) {
            // After a start, most backends are found healthy. That is no news.
            (Health::Starting, Health::Healthy) | (_, Health::Starting | Health::Unknown { .. }) => return,
            _ => after == Health::Healthy,
        };
        let (address, backend) = (BackendKey::of(&backend), crate::logging::backend_field(&backend));
        let name = format!("backend {address} of service {service}");
        let (level, state) = match (healthy, before) {
            (true, _) => {
                tracing::info!(%service, %address, %backend, healthy, reason, "backend healthy");
                (ChangeLevel::Info, "is healthy".to_owned())
            }
            (false, Health::Unknown { in_use: false }) => {
                tracing::warn!(%service, %address, %backend, healthy, reason, "new backend not healthy yet");
                (
                    ChangeLevel::Warning,
                    format!(
                        "has not passed a health check yet, and gets no connections until it does: {reason}"
                    ),
                )
            }
            (false, _) => {
                tracing::warn!(%service, %address, %backend, healthy, reason, "backend unhealthy");
                (ChangeLevel::Warning, format!("is unhealthy and gets no new connections: {reason}"))
            }
        };
        self.notices.history().add(
            EventKind::Backend,
            level,
            phalanx_status::Subject::backend(service, address),
            &format!("{name} {state}"),
        );
    }

    /// Raises and clears the warnings of all services.
    pub(super) fn services(
        &mut self,
        now: Instant,
        services: &[ServiceSpec],
        health: &HealthTable,
        overrides: &Overrides,
    ) {
        self.fail_open(services, health);
        self.spares(services, health);
        let mut topics = BTreeSet::new();
        for service in
            services.iter().filter(|service| health.refuses(service.key())).map(|service| &service.name)
        {
            let topic = format!("refusal by service {service}");
            let detail = format!(
                "service {service} has no usable backend, so it refuses new connections; check that its backends are running and not drained"
            );
            notice!(self.notices, &topic, (Code::ServiceHasNoBackend, phalanx_status::Subject::service(service)), Severity::Warning, "no usable backend; refusing connections", &detail, %service);
            topics.insert(topic);
        }
        for (subject, _) in overrides.active(now).filter(|(_, set)| set.author == FAILURE_AUTHOR) {
            let Subject::Backend(key, backend) = subject else { continue };
            if !services.iter().any(|service| {
                service.key() == *key && service.backends.iter().any(|one| one.key() == *backend)
            }) {
                continue;
            }
            let (topic, service) = (overrides.describe(subject), overrides.service_name(*key));
            let detail = format!(
                "{topic} has failed, and stays drained because on_recovery is \"manual\"; run `phalanx undrain {service} {backend}` \
                 when it may take connections again"
            );
            notice!(self.notices, &topic, (Code::BackendStaysDrained, phalanx_status::Subject::backend(service, *backend)), Severity::Warning, "failed backend stays drained", &detail, %service, %backend);
            topics.insert(topic);
        }
        self.topics.difference(&topics).for_each(|topic| self.notices.clear(topic));
        self.topics = topics;
    }

    fn spares(&mut self, services: &[ServiceSpec], health: &HealthTable) {
        let topic = |service: &str| format!("spares of service {service}");
        let notices = &self.notices;
        let names = |spares: bool| {
            let services = services.iter().filter(move |service| {
                health.uses_spares(service.key()) == spares && !health.fails_open(service.key())
            });
            services.map(|service| &service.name)
        };
        let on_spares: BTreeSet<String> = names(true).cloned().collect();
        for service in self.on_spares.difference(&on_spares) {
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
            notice!(notices, &topic(service), (Code::ServiceOnSpares, phalanx_status::Subject::service(service)), Severity::Warning, "spare backends in use", &detail, %service);
        }
        self.on_spares = on_spares;
    }

    fn fail_open(&mut self, services: &[ServiceSpec], health: &HealthTable) {
        let topic = |service: &str| format!("backends of service {service}");
        let notices = &self.notices;
        let open = services.iter().filter(|service| health.fails_open(service.key()));
        let open: HashMap<_, _> = open.map(|service| (service.key(), service.name.clone())).collect();
        for (key, service) in self.failing_open.iter().filter(|(key, name)| open.get(key) != Some(name)) {
            let healthy_backends = health.healthy_backends(*key);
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
            notice!(notices, &topic(service), (Code::ServiceFailsOpen, phalanx_status::Subject::service(service)), Severity::Warning, "no healthy backend; failing open", &detail, %service);
        }
        self.failing_open = open;
    }
}
