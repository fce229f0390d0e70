//! Runs the health checks, and puts each selection of backends in force.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use phalanx_config::{Active, AllDown, Balance, Config, EffectiveServices, OwnerSite, ServiceSpec};
use phalanx_control::overrides::{OverrideRequest, Overrides};
use phalanx_control::peer_replies::Replies;
use phalanx_control::reset_agreement::ServiceBackend;
use phalanx_control::{Control, Service};
use phalanx_flow::{BackendId, MemberId};
use phalanx_forwarder::{BackendKey, ServiceKey, ServiceSettings, Totals};
use phalanx_health::{
    BackendCheck, CheckResults, Health, HealthChange, HealthDriver, HealthError, HealthTable, prefers_site,
};
use phalanx_services::Effective;
use phalanx_status::{Problems, Reporter};

use super::peer_results::PeerResults;
use super::resets::Resets;
use crate::daemon::policy::pins::unpinned;
use crate::daemon::policy::provisional_drains::{Failovers, ProvisionalDrains, needs_every_choice};
use crate::daemon::policy::silent_sites::SilentSites;
use crate::daemon::policy::status_problems::shared_hosts;
use crate::daemon::reconcile::Selection;

mod agreement;
mod report;

/// Converts the services to the representation that `phalanx_control` uses.
pub(crate) fn planned(config: &Config, services: &EffectiveServices) -> Vec<Service> {
    let service = |service: &ServiceSpec| Service {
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
            is_stateless: service.is_stateless,
            has_picks: service.balance == Balance::LeastConnections
                && config.cluster.owner_site != OwnerSite::Entry,
            idle: service.idle_timeout,
            dormant: phalanx_control::DORMANT_FOR,
            linger: service.linger,
            reset_linger: service.reset_linger,
            half_open: service.half_open_timeout,
            fragment: service.fragment,
            replicate_syn: (config.cluster.owner_site == OwnerSite::Entry && prefers_site(config, service))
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
    services.iter().map(service).collect()
}

/// The health checks, and the results of theirs that are in force.
pub(crate) struct Backends {
    local: MemberId,
    pub(super) resets: Resets,
    pub(super) provisional_drains: ProvisionalDrains,
    pub(super) dispute_reporter: Reporter,
    pub(super) peer_results: PeerResults,
    silent_sites: SilentSites,
    checks: HealthDriver,
    health: Arc<HealthTable>,
    /// A backend in use has passed its first check, which `health` does not show yet.
    has_deferred_changes: bool,
    /// Changes of health, which are reported when they take effect.
    unreported: Vec<HealthChange>,
    report: report::Report,
}

impl Backends {
    pub(crate) fn new(local: MemberId, checks: HealthDriver, problems: &Problems) -> Self {
        Self {
            local,
            resets: Resets::default(),
            provisional_drains: ProvisionalDrains::default(),
            dispute_reporter: problems.reporter(),
            peer_results: PeerResults::default(),
            silent_sites: SilentSites::default(),
            checks,
            health: Arc::default(),
            has_deferred_changes: false,
            unreported: Vec::new(),
            report: report::Report::new(problems),
        }
    }

    /// Tells the core which backends have begun to fail, and which services still await their first results.
    pub(super) fn sample(&self, now: Instant, services: &EffectiveServices, core: &mut Control) {
        core.set_failing(self.failing(services));
        core.note_undecided_health(now, self.undecided_services());
    }

    /// The health that is in force.
    pub(super) const fn health(&self) -> &Arc<HealthTable> {
        &self.health
    }

    /// The latest results, for a selection.
    pub(super) fn checks(&self) -> &dyn CheckResults {
        &self.checks
    }

    /// The latest results of the checks.
    pub(super) fn statuses(&self) -> Vec<BackendCheck> {
        self.checks.statuses()
    }

    /// The latest result of this member's own check of a backend.
    pub(super) fn own_result(&self, service: ServiceKey, backend: BackendId) -> Option<BackendCheck> {
        self.checks.own_result(service, backend)
    }

    /// See [`HealthDriver::check_now`].
    pub(super) fn check_now(&self, service: ServiceKey, backend: BackendId) {
        self.checks.check_now(service, backend);
    }

    /// See [`HealthDriver::undecided_services`].
    pub(super) fn undecided_services(&self) -> impl Iterator<Item = ServiceKey> {
        self.checks.undecided_services()
    }

    /// The healthy backends that have failed their latest check, in the services with least connections.
    pub(super) fn failing(&self, services: &EffectiveServices) -> HashSet<(ServiceKey, BackendId)> {
        let services = services.iter().filter(|service| service.balance == Balance::LeastConnections);
        let backends = services.flat_map(|service| {
            service.backends.iter().map(|backend| (service.key(), service.backend_id(backend)))
        });
        let is_failing = |&(service, backend): &(ServiceKey, BackendId)| {
            self.health.get(service, backend) == Some(Health::Healthy)
                && !self.checks.confirms(service, backend, Health::Healthy)
        };
        backends.filter(is_failing).collect()
    }

    /// Returns [`SilentSites::unconfirmed_backends`], and checks those at once, so that a false alarm is brief.
    pub(super) fn check_silent_sites(
        &mut self,
        now: Instant,
        sites: BTreeSet<String>,
        services: &EffectiveServices,
    ) -> BTreeSet<(ServiceKey, BackendId)> {
        self.silent_sites.update(now, sites);
        let last_success = |service, backend| self.own_result(service, backend)?.last_success_at;
        let unconfirmed = self.silent_sites.unconfirmed_backends(services, last_success);
        for &(service, backend) in &unconfirmed {
            if self.health.is_usable(service, backend) {
                self.check_now(service, backend);
            }
        }
        unconfirmed
    }

    /// Replaces the health of the servers that other members check. Returns true if the tables must be rebuilt now.
    pub(super) fn set_reports(&mut self, reports: Vec<phalanx_health::Report>) -> bool {
        let changes = self.checks.set_reports(reports);
        self.handle_changes(changes.into_iter())
    }

    /// Returns true if there are changes that affect no table, and wait for the next rebuild.
    pub(super) fn has_deferred_changes(&self) -> bool {
        self.has_deferred_changes || self.health.has_settled(&self.checks)
    }

    /// Notes that a rebuild has begun, which includes the deferred changes.
    pub(super) const fn forget_deferred_changes(&mut self) {
        self.has_deferred_changes = false;
    }

    /// Returns true if the tables must be rebuilt now.
    pub(super) fn handle_changes(&mut self, changes: impl Iterator<Item = HealthChange>) -> bool {
        let mut affects_tables = false;
        for change in changes {
            // A backend that is already in use changes no table by passing a check.
            if change.after == Health::Healthy && change.before.is_usable() {
                self.has_deferred_changes = true;
            } else {
                self.unreported.push(change);
                affects_tables = true;
            }
        }
        affects_tables
    }

    /// See [`Resets::poll_drains`].
    pub(super) fn poll_drains(&mut self, is_member_missing: bool) -> Vec<OverrideRequest> {
        self.resets.poll_drains(is_member_missing, || self.checks.statuses())
    }

    /// See [`ProvisionalDrains::poll_failovers`].
    pub(super) fn poll_failovers(
        &mut self,
        now: Instant,
        overrides: &Overrides,
        traffic: impl FnOnce() -> Totals,
    ) -> Failovers {
        let checks = |service, backend| self.checks.own_result(service, backend).as_ref().map(Into::into);
        self.provisional_drains.poll_failovers(now, overrides, checks, traffic)
    }

    /// Takes a peer's check results for the backends that have none here yet.
    pub(super) fn adopt(&mut self, replies: Replies<Vec<(ServiceBackend, bool)>>) {
        self.peer_results.handle_reply();
        let results: HashMap<_, _> =
            replies.into_iter().filter_map(|(_, reply)| reply.ok()).flatten().collect();
        self.checks.adopt(|service, backend| results.get(&(service, BackendKey::of(&backend))).copied());
    }

    /// Returns the changes to pass to [`Self::report_changes`] once the latest selection is in force.
    pub(super) fn take_unreported(&mut self) -> Vec<HealthChange> {
        std::mem::take(&mut self.unreported)
    }

    pub(super) fn report_changes(
        &mut self,
        now: Instant,
        changes: Vec<HealthChange>,
        services: &[ServiceSpec],
        names: &Overrides,
    ) {
        let shared = std::cell::LazyCell::new(|| shared_hosts(services));
        // A change may have been queued before a reload removed the backend or its check.
        for change in
            changes.into_iter().filter(|change| self.health.get(change.service, change.backend).is_some())
        {
            let is_shared = shared.contains(&change.backend.ip());
            self.report.change(now, names.service_name(change.service), change, is_shared);
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.report.handle_timeout(now);
    }

    /// Does the part of [`Self::reload_checks`] that can fail. It changes no check.
    pub(super) fn prepare_checks(&mut self, services: &EffectiveServices) -> Result<(), HealthError> {
        self.checks.prepare(services)
    }

    pub(super) fn reload_checks(&mut self, services: &EffectiveServices, is_joining: bool) {
        self.checks.set_joining(is_joining);
        if let Err(error) = self.checks.reload(services) {
            tracing::error!(%error, "cannot reload health checks");
        }
    }

    /// Puts a selection of backends in force. Half-open flows in remapped slots are replicated first.
    pub(super) fn apply(
        &mut self,
        now: Instant,
        selection: &Selection,
        effective: &Effective,
        overrides: &Overrides,
        core: &mut Control,
    ) {
        let services = &effective.services[..];
        let Selection { health, usable, by_site, .. } = selection;
        let before = std::mem::replace(&mut self.health, Arc::clone(health));
        self.peer_results.set_health(&self.health);
        let mut failed = self.resets.update(now, services, &before, &self.health, overrides);
        for (index, (service, failed)) in services.iter().zip(&mut failed).enumerate() {
            failed.unpinned = unpinned(now, service, effective.configured.source(index), overrides);
        }
        core.end_evictions(&failed);
        if !core.planner().slots_that_would_change(usable).is_empty() {
            core.set_usable(now, usable);
        }
        core.set_usable_by_site(now, by_site);
        core.set_failed(now, &failed);
        core.set_refusing(services.iter().map(|service| self.health.refuses(service.key())));
        self.report.services(now, services, &before, &self.health, overrides);
    }
}
