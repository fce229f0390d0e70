//! Tells [`fitness`](crate::member::fitness) which services this member cannot serve, and what it hears from the backends.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_forwarder::ServiceKey;

use crate::backends::knowledge::Knowledge;
use crate::backends::{BackendCheck, Checks};
use crate::member::fitness::{Contact, Outage, Silences};

/// How long a backend must be unreachable to count. Shorter gaps occur at startup and while a route is replaced.
const UNREACHABLE_GRACE: Duration = Duration::from_secs(1);

/// Finds the services whose backends this member cannot reach.
pub(crate) fn outage(now: Instant, known: &Knowledge) -> Outage {
    let health = &known.health;
    let any_falls_back = health.any_falls_back();
    // In the common case every backend is reachable, and the scan is skipped.
    if !any_falls_back && known.unrouted.is_empty() {
        return Outage::default();
    }
    let checks = if any_falls_back {
        checks_by_service(&known.services.served, &known.checks)
    } else {
        HashMap::new()
    };
    let mut outage = Outage::default();
    let mut serves_any = known.services.served.iter().any(|service| service.on_members.is_some());
    for service in known.services.reached_from_here() {
        let key = service.key();
        let undrained = || first_choice(service).filter(|backend| backend.effective_weight() > 0);
        // No member can serve a service whose backends are all drained, so it says nothing about this one.
        if undrained().next().is_none() {
            continue;
        }
        let unrouted_since = || undrained().map(|backend| known.unrouted.get(&backend.address).copied());
        let has_no_route =
            unrouted_since().all(|since| since.is_some_and(|since| now - since >= UNREACHABLE_GRACE));
        let has_only_spares_left = health.uses_spares(key) && service.has_regular_backend();
        let fails_checks = health.fails_open(key) || health.refuses(key) || has_only_spares_left;
        if !has_no_route && !fails_checks {
            serves_any = true;
            continue;
        }

        // The outage began with the loss of the last backend.
        let failing_since = checks.get(&key).and_then(|check| check.failing_since);
        let since = unrouted_since().flatten().chain(failing_since).max().unwrap_or(now);
        outage.services.insert(key, since);
        if !has_no_route {
            let results = undrained().filter_map(|backend| known.own_result(service, backend));
            // A backend that has passed its latest check is about to end the outage.
            let failures =
                results.map(|check| check.failing_since.and(check.last_failure_at).unwrap_or(since));
            if let Some(oldest) = failures.min() {
                outage.failed_checks.insert(key, oldest);
            }
        }
    }
    outage.all = !serves_any && !outage.services.is_empty();
    outage
}

/// Returns a function that tells a peer how many milliseconds ago a backend of a service last passed a check here.
pub(crate) fn ages_of_passes(
    known: &Knowledge,
    now: Instant,
    unresolved: HashSet<IpAddr>,
) -> impl Fn(&ServiceKey) -> Option<u64> {
    let checks = checks_by_service(&known.services.served, &known.checks);
    move |key| {
        let service = known.service(*key)?;
        if known.services.foreign.contains(key) {
            return None;
        }
        if service.on_members.is_some() {
            // For servers on the members, this member reports only its own, whose state is current.
            let own = service.server_of(known.local).filter(|own| own.effective_weight() > 0)?;
            return known.health.is_usable(*key, service.backend_id(own)).then_some(0);
        }
        // A service that has just been added is not in the outage yet, even if no backend is reachable.
        let mut unchecked = first_choice(service).filter(|backend| service.health_of(backend).is_none());
        if unchecked.any(|backend| !unresolved.contains(&backend.address)) {
            return Some(0);
        }
        let last = checks.get(key)?.last_success_at?;
        Some(now.saturating_duration_since(last).as_micros().div_ceil(1000) as u64)
    }
}

/// Adds to `contact` whether all backends on other hosts are silent, which suggests that this member is cut off. Returns their
/// addresses.
pub(crate) fn add_backend_contact(
    known: &Knowledge,
    contact: &mut Contact,
    own_servers: impl FnOnce() -> BTreeSet<IpAddr>,
) -> BTreeSet<IpAddr> {
    // The caller counts only the members of this site. A site's only member has none to miss, and goes by the other sites'.
    contact.misses_members |= known.peers.is_alone_at_site() && known.peers.misses_reset_voter();
    // In the common case nothing is silent, and the scan is skipped.
    if contact.silences == Silences::default()
        && known.unrouted.is_empty()
        && !contact.misses_members
        && !known.health.any_falls_back()
    {
        return BTreeSet::new();
    }
    // Each kind of silence counts only if it covers every backend on another host.
    let own_servers = own_servers();
    let backends = known.services.reached_from_here().flat_map(|service| &service.backends);
    let witnesses: BTreeSet<IpAddr> =
        backends.map(|backend| backend.address).filter(|address| !own_servers.contains(address)).collect();
    let mut checks = known.checks.statuses();
    checks.retain(|check| witnesses.contains(&check.backend.ip()));
    contact.silences.next_hops =
        !witnesses.is_empty() && witnesses.iter().all(|backend| known.unrouted.contains_key(backend));
    contact.silences.checks = !checks.is_empty() && checks.iter().all(|check| check.is_silent);
    contact.last_backend_reply = checks.iter().filter_map(|check| check.last_reply_at).max();
    witnesses
}

/// Combines the check results of the undrained backends in each service's [`first_choice`].
fn checks_by_service(services: &[ServiceSpec], checks: &Checks) -> HashMap<ServiceKey, ServiceChecks> {
    let mut left_out = HashSet::new();
    for service in services {
        let has_regular = service.has_regular_backend();
        let is_second_choice = |backend: &BackendSpec| backend.spare && has_regular;
        let others = service
            .backends
            .iter()
            .filter(|backend| is_second_choice(backend) || backend.effective_weight() == 0);
        left_out.extend(others.map(|backend| (service.key(), service.backend_id(backend))));
    }
    let mut statuses = checks.statuses();
    statuses.retain(|status| !left_out.contains(&(status.service, status.backend)));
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
