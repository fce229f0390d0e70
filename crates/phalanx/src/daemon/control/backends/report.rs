//! Reports failed backends, and the services that lack a healthy regular one.

use std::net::IpAddr;
use std::time::Instant;

use phalanx_admin::Event;
use phalanx_config::{OnRecovery, ServiceSpec};
use phalanx_control::overrides::{Cause, OverrideSubject, Overrides};
use phalanx_decisions::backends::health_events::{ChangeMeaning, HealthEvent};
use phalanx_decisions::backends::{FailoverProblem, Health, HealthChange, HealthTable, expects_vacancy};
use phalanx_flow::BackendId;
use phalanx_forwarder::BackendKey;
use phalanx_status::history::event;
use phalanx_status::host_events::{FEW_BACKENDS, Groups};
use phalanx_status::{
    Code, Condition, EventHistory, EventKind, Problems, Reporter, Severity, condition, named,
};

/// Reports the health of backends and services.
pub(super) struct Report {
    history: EventHistory,
    reporter: Reporter,
    findings_reporter: Reporter,
    /// The events of hosts with many backends, which wait to be combined.
    waiting: Groups<(IpAddr, ChangeMeaning), Event>,
    /// Until the member has joined, it lacks the other members' servers.
    pub(super) has_joined: bool,
}

impl Report {
    pub(super) fn new(problems: &Problems) -> Self {
        Self {
            history: problems.history().clone(),
            reporter: problems.reporter(),
            findings_reporter: problems.reporter(),
            waiting: Groups::default(),
            has_joined: false,
        }
    }

    /// Reports a change of a backend of the service with this name. `is_shared` says that its host has many backends.
    pub(super) fn change(
        &mut self,
        now: Instant,
        service: &str,
        HealthChange { backend, reason, .. }: HealthChange,
        change: HealthEvent,
        is_shared: bool,
    ) {
        log_change(service, &backend, change, &reason);
        let Some(outcome) = change.outcome() else { return };
        let address = BackendKey::of(&backend);
        let text =
            format!("backend {address} of service {service} {}", outcome.of_backend(change.role, &reason));
        let event = Event {
            subject: phalanx_status::Subject::backend(service, address),
            ..event(EventKind::Backend, outcome.level(), &text)
        };
        // A host with many backends fails in many services at once, so its events wait to be combined.
        if is_shared {
            self.waiting.add(now, (address.address, outcome), event);
        } else {
            self.history.record(event);
        }
    }

    /// Records the events whose wait is over. If a host has many of them, one event replaces them all.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        for ((host, outcome), mut events) in self.waiting.poll(now) {
            if events.len() > FEW_BACKENDS {
                let state = outcome.of_backends();
                let text = format!(
                    "{} backends on host {host} {state}; the first: {}",
                    events.len(),
                    events[0].text
                );
                events = vec![Event {
                    subject: phalanx_status::Subject::host(host),
                    text,
                    ..events.swap_remove(0)
                }];
            }
            events.into_iter().for_each(|event| self.history.record(event));
        }
    }

    /// Reports the critical problems that the verdicts have found.
    pub(super) fn findings(&self, now: Instant, findings: Vec<FailoverProblem>, names: &Overrides) {
        self.findings_reporter.report(now, findings.into_iter().map(|finding| describe(finding, names)));
    }

    /// Reports the problems of all services, and logs those that have recovered since the health was `before`.
    pub(super) fn services(
        &self,
        now: Instant,
        services: &[ServiceSpec],
        before: &HealthTable,
        health: &HealthTable,
        overrides: &Overrides,
    ) {
        let mut conditions = Vec::new();
        for spec in services.iter().filter(|spec| self.has_joined || spec.on_members.is_none()) {
            let key = spec.key();
            let service = &spec.name;
            let about = |code| (code, phalanx_status::Subject::service(service));
            if health.fails_open(key) {
                let detail = format!(
                    "service {service} has no healthy backend that takes new connections, so it fails open and uses the unhealthy ones; check that its backends are running and not drained"
                );
                conditions.push(condition!(about(Code::ServiceFailsOpen), Severity::Warning, "no healthy backend; failing open", detail, %service).critical_unless_brief());
            } else if health.uses_spares(key)
                && !expects_vacancy(spec)
                && !has_regular_standby(spec, health)
                && health.usable(spec).weights.iter().any(|weight| *weight > 0)
            {
                let detail = format!(
                    "service {service} has no usable regular backend, so new connections go to its spares; check that the regular backends are running and not drained"
                );
                conditions.push(condition!(about(Code::ServiceOnSpares), Severity::Warning, "spare backends in use", detail, %service));
            }
            if health.refuses(key) && !expects_vacancy(spec) {
                let detail = format!(
                    "service {service} has no usable backend, so it refuses new connections; check that its backends are running and not drained"
                );
                conditions.push(condition!(about(Code::ServiceHasNoBackend), Severity::Warning, "no usable backend; refusing connections", detail, %service).at_once().critical_unless_brief());
            }
            log_recovery(spec, before, health);
        }
        for (subject, set) in overrides.active(now).filter(|(_, set)| set.cause() == Some(Cause::Failure)) {
            let OverrideSubject::Backend(key, backend) = subject else { continue };
            // An override outlasts the removal of its backend, which is then no problem any more. With `stay`, members lift the
            // drain by themselves.
            if !services.iter().any(|service| {
                service.key() == *key
                    && service
                        .backends
                        .iter()
                        .any(|one| one.key() == *backend && service.recovery_of(one) != OnRecovery::Stay)
            }) {
                continue;
            }
            let service = overrides.service_name(*key);
            let proviso = if set.is_provisional() {
                "; the drain is provisional, and ends if only a partition has failed its checks"
            } else {
                ""
            };
            let detail = format!(
                "{} has failed, and stays drained because on_recovery is \"manual\"; run `phalanx undrain {service} {backend}` \
                 when it may take connections again{proviso}",
                overrides.describe(subject)
            );
            let about = (Code::BackendStaysDrained, phalanx_status::Subject::backend(service, *backend));
            conditions.push(condition!(about, Severity::Warning, "failed backend stays drained", detail, %service, %backend));
        }
        self.reporter.report(now, conditions);
    }
}

/// Logs a change of health, whatever the service's role.
fn log_change(service: &str, backend: &BackendId, change: HealthEvent, reason: &str) {
    let address = BackendKey::of(backend);
    let backend = crate::logging::backend_field(backend);
    let healthy = change.after == Health::Healthy;
    match (HealthEvent { role: None, ..change }).outcome() {
        Some(ChangeMeaning::Healthy | ChangeMeaning::HasRole) => {
            tracing::info!(%service, %address, %backend, healthy, reason, "backend healthy");
        }
        Some(ChangeMeaning::NotHealthyYet) => {
            tracing::warn!(%service, %address, %backend, healthy, reason, "new backend not healthy yet");
        }
        Some(ChangeMeaning::Unhealthy | ChangeMeaning::LacksRole) => {
            tracing::warn!(%service, %address, %backend, healthy, reason, "backend unhealthy");
        }
        None => {}
    }
}

/// Returns true if a regular backend works, and the spare is in use by the choice of `on_recovery = "stay"`.
fn has_regular_standby(service: &ServiceSpec, health: &HealthTable) -> bool {
    service.backends.iter().any(|backend| {
        !backend.spare
            && service.recovery_of(backend) == OnRecovery::Stay
            && health.is_usable(service.key(), service.backend_id(backend))
    })
}

/// Words a finding of the verdicts as a problem for the operator.
fn describe(finding: FailoverProblem, names: &Overrides) -> Condition {
    match finding {
        FailoverProblem::SeveralPrimaries { service: key, backends, clients_wait } => {
            let service = names.service_name(key);
            let backends = backends.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ");
            let effect = if clients_wait { "new connections wait" } else { "all of them get connections" };
            let detail = format!(
                "backends {backends} of service {service} are healthy by the check for its primary, so {effect}; stop, demote \
                 or drain the false primary"
            );
            let about = (Code::SeveralPrimaries, phalanx_status::Subject::service(service));
            condition!(about, Severity::Warning, "several primaries", detail, %service, %backends)
        }
        FailoverProblem::FailoverBlocked { backend: (key, backend), objector } => {
            let service = names.service_name(key);
            let name = names.describe(&OverrideSubject::Backend(key, backend));
            let detail = format!(
                "{name} fails this member's checks but not those of member {}, so this member may not fail over, and ignores \
                 the service's new connections; mend this member's path to the backend, or run `phalanx drain {service} {backend}` \
                 to fail over",
                named(objector)
            );
            let about = (Code::FailoverBlocked, phalanx_status::Subject::backend(service, backend));
            condition!(about, Severity::Warning, "failover blocked by a peer", detail, %service, %backend, peer = %objector)
        }
        FailoverProblem::FailoverDisputed((key, backend)) => {
            let service = names.service_name(key);
            let name = names.describe(&OverrideSubject::Backend(key, backend));
            let detail = format!(
                "the other side of a partition has failed over from {name}, which worked for this member meanwhile, so two \
                 servers may have taken writes; it stays drained"
            );
            let about = (Code::FailoverDisputed, phalanx_status::Subject::backend(service, backend));
            condition!(about, Severity::Warning, "partition has failed over from a healthy backend", detail, %service, %backend)
        }
    }
}

/// Logs that a service has stopped failing open, or has stopped using its spares.
fn log_recovery(spec: &ServiceSpec, before: &HealthTable, health: &HealthTable) {
    let key = spec.key();
    let service = &spec.name;
    if health.fails_open(key) {
        return;
    }
    if before.fails_open(key) {
        let healthy_backends = health.healthy_backends(key);
        if healthy_backends > 0 {
            tracing::info!(%service, healthy_backends, "service recovered");
        }
    } else if before.uses_spares(key) && !health.uses_spares(key) {
        tracing::info!(%service, "spare backends no longer in use");
    }
}
