//! Keeps new connections away from failed backends: runs the health checks, and applies each *selection*, the set of
//! backends that take new connections.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use phalanx_config::{Active, AllDown, Balance, Config, EffectiveServices, OwnerSite, ServiceSpec};
use phalanx_control::overrides::Overrides;
use phalanx_control::{Control, Service};
use phalanx_decisions::backends::health_events::HealthEvent;
use phalanx_decisions::backends::pins::unpinned;
use phalanx_decisions::backends::{
    Context, HealthChange, HealthTable, Verdicts, needs_every_choice, prefers_site,
};
use phalanx_decisions::problems::status_problems::shared_hosts;
use phalanx_flow::BackendId;
use phalanx_forwarder::{ServiceKey, ServiceSettings};
use phalanx_health::{HealthDriver, HealthError};
use phalanx_services::Effective;
use phalanx_status::Problems;

use crate::daemon::reconcile::{Overlay, Selection};

mod report;

/// Converts the services to the representation that `phalanx_control` uses.
pub(crate) fn planned(config: &Config, effective: &Effective) -> Vec<Service> {
    let outside_kubernetes = effective.configured.outside_kubernetes().len();
    let service = |(position, service): (usize, &ServiceSpec)| Service {
        settings: ServiceSettings {
            address: service.address,
            port: service.port,
            last_port: service.last_port,
            protocol: service.protocol.number(),
            affinity: service.affinity,
            allowed_sources: service.allowed_sources.as_slice().into(),
            denied_sources: service.denied_sources.as_slice().into(),
            direct_clients: service.direct_clients.as_slice().into(),
            source: service.source,
            mss: service.mss.and_then(|mss| mss.try_into().ok()),
            is_stateless: service.is_stateless,
            asks_firewall: position < outside_kubernetes
                && config.forwarder.bypass_firewall.asks_about(service),
            has_picks: service.balance == Balance::LeastConnections
                && config.cluster.owner_site != OwnerSite::Entry,
            idle: service.idle_timeout,
            dormant: phalanx_control::DORMANT_FOR,
            linger: service.linger,
            reset_linger: service.reset_linger,
            half_open: service.half_open_timeout,
            fragment: service.fragment,
            replicate_syn: (config.cluster.owner_site == OwnerSite::Entry
                && prefers_site(OwnerSite::Entry, service))
                || needs_every_choice(service),
        },
        backends: service.backends.iter().map(|backend| service.backend_id(backend)).collect(),
        previous: service.previous_id(),
        gateway: service.gateway,
        interface: service.interface.clone(),
        is_on_members: service.on_members.is_some(),
        has_one_active: service.on_members.as_ref().is_some_and(|own| own.active == Active::One),
        affinity_timeout: service.affinity_timeout,
        retries: service.retries_in_force(),
        logs_connections: service.logs_connections,
        fails_fast: service.all_down == AllDown::Refuse,
    };
    effective.services.iter().enumerate().map(service).collect()
}

/// The verdicts on the backends, with the checks that feed them and the reports that follow from them.
pub(crate) struct Backends {
    pub(crate) verdicts: Verdicts,
    pub(super) checks: HealthDriver,
    /// Changes of health, which are reported when they take effect.
    pub(super) unreported: Vec<HealthChange>,
    report: report::Report,
}

impl Backends {
    /// Starts the checks of `services`.
    pub(crate) fn start(
        file: &Config,
        services: &EffectiveServices,
        mut checks: HealthDriver,
        problems: &Problems,
    ) -> Result<Self, HealthError> {
        let mut verdicts = Verdicts::new(file.member.id, file.member.address);
        checks.run(verdicts.reload_checks(services, true))?;
        Ok(Self { verdicts, checks, unreported: Vec::new(), report: report::Report::new(problems) })
    }

    /// The health that is in force.
    pub(super) const fn health(&self) -> &Arc<HealthTable> {
        self.verdicts.health()
    }

    /// Checks a backend ahead of its schedule, at most once in each interval.
    pub(super) fn check_now(&self, service: ServiceKey, backend: BackendId) {
        if let Some(key) = self.verdicts.checks().key_of(service, backend) {
            self.checks.check_now(key);
        }
    }

    /// Logs the changes of health, and records them as events. `names` supplies the names of the services.
    pub(super) fn report_changes(
        &mut self,
        now: Instant,
        changes: Vec<HealthChange>,
        services: &[ServiceSpec],
        names: &Overrides,
    ) {
        let shared = std::cell::LazyCell::new(|| shared_hosts(services));
        let roles = std::cell::LazyCell::new(|| {
            let roles = services.iter().filter_map(|service| Some((service.key(), service.role?)));
            roles.collect::<HashMap<_, _>>()
        });
        let health = self.verdicts.health();
        // A change may have been queued before a reload removed the backend or its check.
        for change in
            changes.into_iter().filter(|change| health.get(change.service, change.backend).is_some())
        {
            let is_shared = shared.contains(&change.backend.ip());
            let check = self.verdicts.checks().own_result(change.service, change.backend);
            let meaning = HealthEvent {
                before: change.before,
                after: change.after,
                role: roles.get(&change.service).copied(),
                is_denied: check.is_some_and(|check| check.is_denied()),
            };
            self.report.change(now, names.service_name(change.service), change, meaning, is_shared);
        }
    }

    /// Records the events that have waited to be combined, and reports the problems that the verdicts have found.
    pub(super) fn handle_timeout(&mut self, now: Instant, names: &Overrides) {
        self.report.handle_timeout(now);
        self.report.findings(now, self.verdicts.problems(now), names);
    }

    /// Begins to report the problems of the services on the members. Only the first call has an effect.
    pub(super) fn handle_joined(&mut self, now: Instant, services: &[ServiceSpec], overrides: &Overrides) {
        if !self.report.has_joined {
            self.report.has_joined = true;
            self.report.services(now, services, self.health(), self.health(), overrides);
        }
    }

    /// Does the part of [`Self::reload_checks`] that can fail. It changes no check.
    pub(super) fn prepare_checks(&mut self, services: &EffectiveServices) -> Result<(), HealthError> {
        if self.verdicts.checks().are_needed_for(services) {
            self.checks.prepare()?;
        }
        Ok(())
    }

    /// Starts and stops health checks, so that they match `services`.
    pub(super) fn reload_checks(&mut self, services: &EffectiveServices, is_joining: bool) {
        if let Err(error) = self.checks.run(self.verdicts.reload_checks(services, is_joining)) {
            tracing::error!(%error, "cannot reload health checks");
        }
    }

    /// Puts a selection of backends in force. `overlay` may have newer overrides than the selection.
    pub(super) fn apply(
        &mut self,
        context: &mut Context<'_>,
        selection: &Selection,
        overlay: &Overlay,
        core: &mut Control,
    ) {
        let now = context.now;
        let services = &overlay.effective.services;
        let before = Arc::clone(self.health());
        let mut in_force = self.verdicts.handle_in_force(context, &overlay.services, &selection.backends);
        let overrides = context.overrides.overrides();
        for (index, (service, failed)) in services.iter().zip(&mut in_force.failed).enumerate() {
            failed.unpinned = unpinned(now, service, overlay.effective.configured.source(index), overrides);
        }
        in_force.install(now, core);
        self.report.services(now, services, &before, self.health(), overrides);
    }
}
