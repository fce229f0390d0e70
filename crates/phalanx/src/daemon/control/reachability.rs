//! Finds the services whose backends this member cannot reach, for [`SelfDemotion`], and reports its demotion.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_config::{BackendSpec, Config, OwnerSite, ServiceSpec};
use phalanx_control::self_demotion::{DemotionState, Outage, SelfDemotion, Serves};
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;
use phalanx_health::{BackendCheck, HealthTable};
use phalanx_host::{NextHopDriver, Obstacle, Role};
use phalanx_services::Effective;
use phalanx_status::{Code, Problems, Reporter, Severity, condition, named};

use super::backends::Backends;

/// How long a backend must be unreachable to count. Shorter gaps occur at startup and while a route is replaced.
const UNREACHABLE_GRACE: Duration = Duration::from_secs(1);

/// What this member reaches, and whether it has demoted itself for that.
#[derive(Default)]
pub(crate) struct Reachability {
    pub(super) demotion: SelfDemotion,
    /// Unreachable backends, and since when each has been unreachable.
    unresolved: BTreeMap<IpAddr, Instant>,
    problems: Problems,
    reporter: Reporter,
}

impl Reachability {
    pub(crate) fn new(file: &Config, problems: Problems) -> Self {
        let demotion = SelfDemotion::new(file.cluster.owner_site == OwnerSite::Entry);
        Self { demotion, reporter: problems.reporter(), problems, ..Self::default() }
    }

    pub(super) fn is_demoted(&self) -> bool {
        matches!(self.demotion.state(), DemotionState::Demoted { .. })
    }

    /// Finds the services that this member cannot serve.
    pub(super) fn find_outage(
        &mut self,
        now: Instant,
        effective: &Effective,
        backends: &Backends,
        next_hops: &NextHopDriver,
    ) -> Outage {
        let all = &effective.services[..];
        let health = backends.health();
        let unreachable = next_hops.unreachable().into_iter();
        let missing: HashSet<IpAddr> = unreachable
            .filter(|one| one.role == Role::Backend && one.why != Obstacle::Resolving)
            .map(|one| one.address)
            .collect();
        let unresolved = &mut self.unresolved;
        unresolved.retain(|address, _| missing.contains(address));
        for address in missing {
            unresolved.entry(address).or_insert(now);
        }
        let unresolved = &self.unresolved;
        let mut services = BTreeMap::new();
        let mut serves_any = false;
        let fails = health.any_falls_back();
        // In the common case every backend is reachable, and this scan is skipped.
        if fails || !unresolved.is_empty() {
            let checks = if fails { checks_by_service(all, backends) } else { HashMap::new() };
            // All members have the same results for their own servers, so none serves more than another.
            for service in all
                .iter()
                .filter(|service| service.on_members.is_none() && !effective.configured.is_foreign(service))
            {
                let used = || first_choice(service).filter(|backend| backend.effective_weight() > 0);
                let missing = || used().map(|backend| unresolved.get(&backend.address).copied());
                let no_route =
                    missing().all(|since| since.is_some_and(|since| now - since >= UNREACHABLE_GRACE));
                let failing = health.fails_open(service.key())
                    || health.refuses(service.key())
                    || health.uses_spares(service.key()) && service.has_regular_backend();
                if used().next().is_none() {
                    continue;
                }
                if no_route || failing {
                    let failed = checks.get(&service.key()).and_then(|check| check.failing_since);
                    let since = missing().max().flatten().max(failed).unwrap_or(now);
                    services.insert(service.key(), since);
                } else {
                    serves_any = true;
                }
            }
        }
        serves_any |= all.iter().any(|service| service.on_members.is_some());
        let all = !serves_any && !services.is_empty();
        Outage { blocked: self.problems.is_unready_except(Code::BackendsUnreachable), services, all }
    }

    /// Builds the reply to a peer's query about `asked`.
    pub(super) fn serves(
        &self,
        asked: &[ServiceKey],
        effective: &Effective,
        backends: &Backends,
        next_hops: &NextHopDriver,
    ) -> Serves {
        let services = &effective.services;
        let now = Instant::now();
        let checks = checks_by_service(services, backends);
        let unresolved: HashSet<IpAddr> = next_hops.unresolved().into_iter().collect();
        self.demotion.serves(asked, |key| {
            let service = services
                .iter()
                .find(|service| service.key() == *key && !effective.configured.is_foreign(service))?;
            // A service that has just been added is not in the outage yet, even if no backend is reachable.
            let mut unchecked = first_choice(service).filter(|backend| service.health_of(backend).is_none());
            if unchecked.any(|backend| !unresolved.contains(&backend.address)) {
                return Some(0);
            }
            let last = checks.get(key)?.last_success_at?;
            Some(now.saturating_duration_since(last).as_micros().div_ceil(1000) as u64)
        })
    }

    /// Reports the demotion, whose state was `before` at the last call.
    pub(super) fn report(&self, before: DemotionState, services: &[ServiceSpec], health: &HealthTable) {
        let demotion = self.demotion.state();
        match (before, demotion) {
            (DemotionState::Serving, DemotionState::Demoted { better, .. }) => {
                tracing::warn!(peer = %better, "this member demoted itself; moving its flows to peers that can serve them");
            }
            (DemotionState::Demoted { .. }, DemotionState::Serving) => {
                tracing::info!("demotion ended; this member owns flows again");
            }
            _ => {}
        }
        match demotion {
            DemotionState::Demoted { better, .. } if !self.demotion.outage().services.is_empty() => {
                let detail = self.demotion_message(better, services, health);
                let demoted = condition!(Code::BackendsUnreachable, Severity::NotReady, "backends unreachable from this member", detail, peer = %better);
                self.reporter.report(Instant::now(), [demoted]);
            }
            // The member stays demoted for a while, and the cause has already been reported.
            DemotionState::Demoted { .. } => {}
            DemotionState::Serving => self.reporter.report(Instant::now(), []),
        }
    }

    fn demotion_message(&self, better: MemberId, services: &[ServiceSpec], health: &HealthTable) -> String {
        let unserved = &self.demotion.outage().services;
        let names: Vec<&str> = services
            .iter()
            .filter(|service| unserved.contains_key(&service.key()))
            .map(|service| service.name.as_str())
            .take(3)
            .collect();
        let more = if unserved.len() > names.len() { " and others" } else { "" };
        let regular = if unserved.keys().any(|key| health.uses_spares(*key)) { "regular " } else { "" };
        format!(
            "this member cannot reach any {regular}backend of service {}{more}, but member {better} can; check this member's routes and links to the backends",
            names.join(", "),
            better = named(better)
        )
    }
}

/// Combines the check results of each service's [`first_choice`].
fn checks_by_service(services: &[ServiceSpec], backends: &Backends) -> HashMap<ServiceKey, ServiceChecks> {
    let mut spares = HashSet::new();
    for service in services.iter().filter(|service| service.has_regular_backend()) {
        let own = service.backends.iter().filter(|backend| backend.spare);
        spares.extend(own.map(|backend| (service.key(), service.backend_id(backend))));
    }
    let mut statuses = backends.statuses();
    statuses.retain(|status| !spares.contains(&(status.service, status.backend)));
    combine(&statuses)
}

/// Returns the backends by which members compare what they serve. Spares count only if there is no regular backend, so
/// a member that reaches only the spares yields to one that reaches more.
fn first_choice(service: &ServiceSpec) -> impl Iterator<Item = &BackendSpec> {
    let has_regular = service.has_regular_backend();
    service.backends.iter().filter(move |backend| !(backend.spare && has_regular))
}

/// The combined health check results of a service's backends.
#[derive(Default)]
struct ServiceChecks {
    /// The start of the latest check that any backend passed.
    last_success_at: Option<Instant>,
    /// When the most recent backend began to fail.
    failing_since: Option<Instant>,
}

fn combine(statuses: &[BackendCheck]) -> HashMap<ServiceKey, ServiceChecks> {
    let mut checks: HashMap<ServiceKey, ServiceChecks> = HashMap::new();
    for status in statuses {
        let service = checks.entry(status.service).or_default();
        service.last_success_at = service.last_success_at.max(status.last_success_at);
        service.failing_since = service.failing_since.max(status.failing_since);
    }
    checks
}
