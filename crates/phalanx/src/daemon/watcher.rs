//! Looks for problems in the status once per second. It runs outside the control task, so that it notices a stall.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use phalanx_advertise::Advertisements;
use phalanx_decisions::backends::{BackendCheck, HealthStatusHandle};
use phalanx_decisions::problems::status_problems::{
    FailedBackend, HealthSource, StatusSnapshot, conditions, excuse,
};
use phalanx_forwarder::engine::wall_ms;
use phalanx_services::CatalogHandle;
use phalanx_status::Reporter;

use super::reloader::Reloader;
use super::state_snapshot::{DaemonState, Status};
use crate::daemon::queries::Incidents;

const WATCH_EVERY: Duration = Duration::from_secs(1);

/// The sources of the snapshot.
pub(super) struct Watcher {
    pub(super) shared: Arc<DaemonState>,
    pub(super) catalog: CatalogHandle,
    pub(super) reloader: Arc<Reloader>,
}

impl Watcher {
    /// Runs until the runtime ends. `incidents` summarizes the failures of backends.
    pub(super) async fn run(self, incidents: Arc<Incidents>) {
        let reporter = self.shared.problems.reporter();
        loop {
            phalanx_status::next_tick(WATCH_EVERY).await;
            let failed = tokio::task::block_in_place(|| self.report(&reporter));
            incidents.watch_backends(failed).await;
        }
    }

    /// Returns the failed backends. Blocks.
    fn report(&self, reporter: &Reporter) -> Vec<FailedBackend> {
        let status = self.shared.status.load();
        let advertisements = self.shared.advertiser.current();
        let catalog = self.catalog.status(&status.configured);
        let refused = self.reloader.latest().filter(|reload| !reload.applied);
        let expiry = self.reloader.credentials().and_then(|in_force| in_force.certificate_expiry());
        let failed = failed_backends(&status, &self.shared.checks, &advertisements);
        let snapshot = StatusSnapshot {
            wall_clock: SystemTime::now(),
            services: &status.services,
            overrides: &status.overrides,
            health: &status.health,
            defers: advertisements.own_fitness().is_some_and(|own| own.step_down.is_some()),
            faults: self.shared.readiness.faults(),
            unadvertised: advertisements.unadvertised(),
            lagging: catalog.lagging,
            conflicts: catalog.conflicts,
            reload_error: refused.map(|reload| reload.errors.first().cloned().unwrap_or_default()),
            needs_restart: self.reloader.needs_restart(),
            certificate_expiry: expiry
                .and_then(|seconds| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))),
            failed: &failed,
        };
        let now = Instant::now();
        reporter.report_with_excuses(now, conditions(now, snapshot), |ended| excuse(&failed, ended));
        self.shared.problems.handle_timeout(now);
        failed
    }
}

/// Lists the backends that fail this member's health checks, in the order of the configuration.
fn failed_backends(
    status: &Status,
    checks: &HealthStatusHandle,
    offers: &Advertisements,
) -> Vec<FailedBackend> {
    let mut failed = Vec::new();
    let checks = std::cell::LazyCell::new(|| {
        let checks = checks.statuses().into_iter();
        checks.map(|check| ((check.service, check.backend), check)).collect::<HashMap<_, _>>()
    });
    for service in status.services.iter() {
        for backend in &service.backends {
            let (key, id) = (service.key(), service.backend_id(backend));
            if !status.health.is_unhealthy(key, id) {
                continue;
            }
            let check = checks.get(&(key, id));
            let health_source = match backend.member {
                Some(member) => HealthSource::Member(
                    status.view.get(member).map(|member| member.liveness),
                    offers.servers(member).and_then(|offer| offer.states.get(&key)),
                ),
                None => HealthSource::Check(check.map(BackendCheck::health)),
            };
            if !health_source.confirms_failure() {
                continue;
            }
            let since = check.and_then(|check| check.down_since?.duration_since(SystemTime::UNIX_EPOCH).ok());
            let down_since_ms = since.map_or_else(wall_ms, |time| time.as_millis() as u64);
            // A server that denies a role works, so its failure began after the last denial.
            let role_check = check.filter(|_| service.role.is_some());
            let denied_at = role_check.and_then(|check| check.last_denial_at);
            let denied_ms =
                denied_at.map_or(0, |at| wall_ms().saturating_sub(at.elapsed().as_millis() as u64));
            failed.push(FailedBackend {
                service: (key, service.name.clone()),
                backend: backend.key(),
                label: backend.label(),
                is_drained: backend.effective_weight() == 0,
                // That includes a promoted server, until it has passed `rise` checks.
                denies_role: role_check.is_some_and(BackendCheck::last_failure_was_denial),
                reason: check
                    .and_then(|check| check.reason())
                    .unwrap_or_else(|| "no check has passed yet".to_owned()),
                since_ms: down_since_ms.max(denied_ms),
            });
        }
    }
    failed
}
