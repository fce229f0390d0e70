//! Notices when several backends pass the check for a database's primary.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;

use crate::backends::checks::Latest;
use crate::backends::knowledge::Knowledge;
use crate::backends::{BackendCheck, Checks, FailoverProblem, Health, HealthTable};

/// In a switchover, the old and the new primary are both healthy for less than this time.
const OVERLAP: Duration = Duration::from_secs(5);

/// The services with `primary_only` in which several backends are healthy, each with the time since which they are.
#[derive(Debug, Default)]
pub(crate) struct Primaries(BTreeMap<ServiceKey, Instant>);

impl Primaries {
    /// Takes the health that is in force.
    pub(crate) fn update(&mut self, now: Instant, services: &[ServiceSpec], health: &HealthTable) {
        let contested = services
            .iter()
            .filter(|service| service.is_primary_only() && primaries(service, health).count() > 1);
        self.0 = contested
            .map(|service| (service.key(), self.0.get(&service.key()).copied().unwrap_or(now)))
            .collect();
    }

    /// Returns a problem for each service that has had several primaries for [`OVERLAP`].
    pub(crate) fn problems(&self, now: Instant, known: &Knowledge) -> Vec<FailoverProblem> {
        let Knowledge { health, checks, .. } = known;
        let mut found = Vec::new();
        for (key, since) in self.0.iter().filter(|(_, since)| now >= **since + OVERLAP) {
            let Some(service) = known.service(*key) else { continue };
            let clients_wait = service.single_primary
                && primaries(service, health)
                    .all(|backend| health.is_withheld(*key, service.backend_id(backend)));
            // A former primary that hangs stays healthy until its checks have timed out. It takes no writes, so it matters
            // only if clients wait for it.
            let counts = |backend: &&BackendSpec| {
                let id = service.backend_id(backend);
                let own = checks.own_result(*key, id);
                let has_passed_since =
                    own.is_none_or(|check| check.last_success_at.is_some_and(|began| began >= *since));
                let still_claims_role = checks.confirms(*key, id, Health::Healthy) && has_passed_since;
                clients_wait || still_claims_role
            };
            let backends: Vec<_> = primaries(service, health).filter(counts).map(BackendSpec::key).collect();
            if backends.len() > 1 {
                found.push(FailoverProblem::SeveralPrimaries { service: *key, backends, clients_wait });
            }
        }
        found
    }
}

/// Returns the backends that `single_primary` keeps from taking new connections.
///
/// The wait for a [`superseded`] primary ends with its first check that times out, instead of after `fall` of them.
pub(crate) fn rivals(service: &ServiceSpec, health: &HealthTable, checks: &Checks) -> Vec<BackendId> {
    let contested = contested(service, health, checks);
    let mut silent = overtaken(service, &contested, checks);
    silent.retain(|id| checks.latest(service.key(), *id) == Some(Latest::Silent));
    let has_successor = !silent.is_empty() && contested.len() - silent.len() == 1;
    if has_successor && service.enforces_one_writer() { silent } else { contested }
}

/// Returns the backends whose claim to the role is in doubt.
///
/// Of several candidates, one that has replied to its latest check with a failure is being demoted. If several others remain,
/// none is used: after a forced failover, the one that has passed for longer is the wrong one.
fn contested(service: &ServiceSpec, health: &HealthTable, checks: &Checks) -> Vec<BackendId> {
    let key = service.key();
    let weights = health.selected(service).weights;
    let mut candidates = Vec::new();
    for (backend, weight) in service.backends.iter().zip(weights) {
        let id = service.backend_id(backend);
        let may_be_primary = match health.get(key, id) {
            // A starting member must not use the first primary that happens to answer.
            Some(Health::Starting) => backend.effective_weight() > 0 && !backend.spare,
            Some(state) => weight > 0 && state.is_usable(),
            None => false,
        };
        if may_be_primary {
            candidates.push(id);
        }
    }
    if candidates.len() < 2 {
        return Vec::new();
    }
    let demoted: Vec<BackendId> =
        candidates.iter().copied().filter(|id| checks.latest(key, *id) == Some(Latest::Rejected)).collect();
    if candidates.len() - demoted.len() > 1 { candidates } else { demoted }
}

/// Returns the [`contested`] backends that a later promotion has overtaken. They lose their connections, whose writes a demotion would discard.
///
/// Of two servers that claim the role, the one that has denied it more recently was promoted later. An old primary that returns
/// has denied nothing meanwhile, and so costs its successor no connection. This needs no vote, because a broken path cannot
/// produce those answers.
pub(crate) fn superseded(service: &ServiceSpec, health: &HealthTable, checks: &Checks) -> Vec<BackendId> {
    overtaken(service, &contested(service, health, checks), checks)
}

/// Returns those of the `contested` backends that have last denied the role before one that now passes has.
fn overtaken(service: &ServiceSpec, contested: &[BackendId], checks: &Checks) -> Vec<BackendId> {
    let results: Vec<BackendCheck> =
        contested.iter().filter_map(|id| checks.own_result(service.key(), *id)).collect();
    let passing = results.iter().filter(|check| check.latest() == Latest::Passed);
    let Some(promoted_after) = passing.filter_map(|check| check.last_denial_at).max() else {
        return Vec::new();
    };
    let is_earlier = |check: &&BackendCheck| check.last_denial_at.is_none_or(|at| at < promoted_after);
    results.iter().filter(is_earlier).map(|check| check.backend).collect()
}

/// Iterates over the undrained, healthy backends. A spare is left out, because it may be a maintenance page. On the members,
/// a spare is the server on standby, and counts.
fn primaries<'a>(service: &'a ServiceSpec, health: &HealthTable) -> impl Iterator<Item = &'a BackendSpec> {
    service.backends.iter().filter(move |backend| {
        (!backend.spare || service.on_members.is_some())
            && backend.effective_weight() > 0
            && health.get(service.key(), service.backend_id(backend)) == Some(Health::Healthy)
    })
}
