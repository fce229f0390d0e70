//! Finds the problems that follow from the member's status, and that no driver reports.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::time::{Duration, Instant, SystemTime};

use phalanx_admin::LaggingMember;
use phalanx_config::ServiceSpec;
use phalanx_control::overrides::{OverrideSubject, Overrides};
use phalanx_flow::member::Liveness;
use phalanx_forwarder::{BackendKey, ServiceKey};

use crate::backends::{Health, HealthTable, ServerState, expected_failures};
use crate::condition;
use crate::problems::host_events::{FEW_BACKENDS, SETTLE_TIME};
use crate::problems::{Code, Condition, Severity, Subject};

/// A certificate that expires within this time is a problem.
const CERTIFICATE_NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);

/// The member's state at one time.
pub struct StatusSnapshot<'a> {
    /// The time of day.
    pub wall_clock: SystemTime,
    /// The services in force.
    pub services: &'a [ServiceSpec],
    /// The overrides in force.
    pub overrides: &'a Overrides,
    /// The results of the checks.
    pub health: &'a HealthTable,
    /// The member leaves its flows to a peer, and so picks no backends.
    pub defers: bool,
    /// See `Readiness::faults` in the crate `status`.
    pub faults: Vec<(Code, String)>,
    /// The VIPs that are not advertised, each with the reason.
    pub unadvertised: Vec<(IpAddr, String)>,
    /// The members that lack the latest catalog.
    pub lagging: Vec<LaggingMember>,
    /// The descriptions of the catalog's conflicts.
    pub conflicts: Vec<String>,
    /// Why the latest reload was refused.
    pub reload_error: Option<String>,
    /// The changed settings that the latest reload could not apply.
    pub needs_restart: Vec<String>,
    /// When the admin API's certificate expires.
    pub certificate_expiry: Option<SystemTime>,
    /// The backends that fail their checks.
    pub failed: &'a [FailedBackend],
}

/// A backend that fails its health checks.
#[derive(Clone)]
pub struct FailedBackend {
    /// The key and name of its service.
    pub service: (ServiceKey, String),
    /// Its address and port.
    pub backend: BackendKey,
    /// The backend's name and address, for people.
    pub label: String,
    /// It is drained too.
    pub is_drained: bool,
    /// The service checks a role, and the server has answered that it lacks it.
    pub denies_role: bool,
    /// Why its check fails.
    pub reason: String,
    /// When it became unhealthy or last denied the role, in milliseconds since the epoch.
    pub since_ms: u64,
}

/// The source of a backend's entry in the health table, which follows it with a delay.
#[derive(Clone, Copy, Debug)]
pub enum HealthSource<'a> {
    /// This member's check of the backend.
    Check(Option<Health>),
    /// The liveness of the member that runs the server, and what that member says of it.
    Member(Option<Liveness>, Option<&'a ServerState>),
}

impl HealthSource<'_> {
    /// Returns true if an unhealthy backend is a problem of its own. The server of a failed member is not, because that
    /// member is reported already.
    pub fn confirms_failure(self) -> bool {
        match self {
            Self::Check(health) => health != Some(Health::Healthy),
            Self::Member(liveness, state) => {
                liveness == Some(Liveness::Alive)
                    && matches!(state, Some(ServerState::Unhealthy(_) | ServerState::Unreachable(_)))
            }
        }
    }
}

/// Returns all that is wrong in the snapshot.
pub fn conditions(now: Instant, snapshot: StatusSnapshot<'_>) -> Vec<Condition> {
    let StatusSnapshot { services, overrides, health, .. } = snapshot;
    let mut found = Vec::new();
    for (code, detail) in snapshot.faults {
        found.push(condition!(code, Severity::Warning, "member cannot serve", detail));
    }
    for (vip, detail) in snapshot.unadvertised {
        found.push(condition!((Code::VipNotAdvertised, Subject::vip(vip)), Severity::Warning, "no member advertises VIP", detail, %vip));
    }
    // A member that leaves its flows to a peer picks no backends, so its own lack of them harms no client.
    for spec in services.iter().filter(|service| !snapshot.defers && lacks_backends(health, service)) {
        let service = &spec.name;
        let detail = format!("service {service} has no backend that takes new connections");
        let lack = condition!((Code::ServiceHasNoBackend, Subject::service(service)), Severity::Warning, "no backend takes new connections", detail, %service);
        // A service may lack backends for a moment after it is added, but an operator's drain takes effect at once.
        let is_drained = spec.backends.iter().any(|backend| {
            overrides.get(now, &OverrideSubject::Backend(spec.key(), backend.key())).is_some()
        });
        found.push(if is_drained { lack.at_once() } else { lack });
    }
    for one in snapshot.lagging {
        found.push(condition!((Code::CatalogLags, Subject::member(one.member)), Severity::Warning, "catalog of member lags", one.reason, member = %one.member));
    }
    for detail in snapshot.conflicts {
        found.push(condition!(Code::CatalogConflict, Severity::Warning, "catalog has a conflict", detail));
    }
    if let Some(error) = snapshot.reload_error {
        let detail = format!("this member has refused its configuration file: {error}");
        found.push(condition!(
            Code::ReloadRefused,
            Severity::Warning,
            "configuration file is not in force",
            detail
        ));
    }
    if !snapshot.needs_restart.is_empty() {
        let settings = snapshot.needs_restart.join(", ");
        let detail =
            format!("this member's configuration file has changes that wait for a restart: {settings}");
        found.push(condition!(
            Code::RestartRequired,
            Severity::Warning,
            "configuration needs a restart",
            detail
        ));
    }
    if let Some(expiry) =
        snapshot.certificate_expiry.filter(|expiry| *expiry < snapshot.wall_clock + CERTIFICATE_NOTICE)
    {
        let time = humantime::format_rfc3339_seconds(expiry);
        let detail = format!("the certificate of this member's admin API expires at {time}");
        found.push(condition!(
            Code::CertificateExpiring,
            Severity::Warning,
            "admin certificate expires soon",
            detail
        ));
    }
    found.extend(unhealthy_backends(services, health, snapshot.failed));
    found
}

/// Returns a condition for each failed backend, or one for a host that has many.
fn unhealthy_backends(
    services: &[ServiceSpec],
    health: &HealthTable,
    failed: &[FailedBackend],
) -> Vec<Condition> {
    let mut by_host: BTreeMap<IpAddr, Vec<&FailedBackend>> = BTreeMap::new();
    let expected = expected_failures(services, |service, backend| {
        health.get(service.key(), service.backend_id(backend))
    });
    // An operator has taken a drained backend out, and may have stopped it.
    for one in
        failed.iter().filter(|one| !one.is_drained && !expected.contains(&(one.service.0, one.backend)))
    {
        by_host.entry(one.backend.address).or_default().push(one);
    }
    let shared = if by_host.is_empty() { HashSet::new() } else { shared_hosts(services) };
    let mut found = Vec::new();
    for (host, failed) in by_host {
        // More checks of a host with many backends may be about to fail. The delay lets them become one problem.
        let delay = if shared.contains(&host) { SETTLE_TIME } else { Duration::ZERO };
        if failed.len() > FEW_BACKENDS {
            let FailedBackend { service: (_, service), reason, .. } = failed[0];
            let count = failed.len();
            let detail = format!(
                "{count} backends on host {host} fail their health checks, such as that of service {service}: {reason}"
            );
            found.push(condition!((Code::BackendUnhealthy, Subject::host(host)), Severity::Warning, "host fails its health checks", detail, backend = %host, count).raise_after(delay));
            continue;
        }
        for FailedBackend { service: (_, service), backend, label, reason, .. } in failed {
            let detail = format!("backend {label} of service {service} fails its health checks: {reason}");
            let about = (Code::BackendUnhealthy, Subject::backend(service, *backend));
            found.push(condition!(about, Severity::Warning, "backend fails its health checks", detail, %service, %backend).raise_after(delay));
        }
    }
    found.into_iter().map(Condition::with_changing_figures).collect()
}

/// Words the end of a backend's or a host's problem, if the checks still fail.
pub fn excuse(failed: &[FailedBackend], ended: &Condition) -> Option<String> {
    let Subject { service, backend, .. } = &ended.subject;
    let backend: BackendKey =
        backend.as_ref().filter(|_| ended.code == Code::BackendUnhealthy)?.parse().ok()?;
    let (name, remaining) = match service {
        Some(service) => {
            let same = failed.iter().find(|one| one.backend == backend && one.service.1 == *service)?;
            (format!("backend {} of service {service}", same.label), same)
        }
        None => {
            // A host's problem goes on only while more than a few of its backends fail.
            let mut on_host = failed.iter().filter(|one| one.backend.address == backend.address);
            (format!("host {backend}"), on_host.nth(FEW_BACKENDS)?)
        }
    };
    let why = if remaining.is_drained { "it is drained" } else { "it need not have the role" };
    Some(format!("{name} still fails its health checks, but that is no longer a problem, because {why}"))
}

/// Returns the hosts that have more than [`FEW_BACKENDS`].
pub fn shared_hosts(services: &[ServiceSpec]) -> HashSet<IpAddr> {
    let mut counts: HashMap<IpAddr, usize> = HashMap::new();
    for backend in services.iter().flat_map(|service| &service.backends) {
        *counts.entry(backend.address).or_default() += 1;
    }
    counts.into_iter().filter(|(_, count)| *count > FEW_BACKENDS).map(|(host, _)| host).collect()
}

/// Returns true if a service drops all new connections, and the control task does not report it.
fn lacks_backends(health: &HealthTable, service: &ServiceSpec) -> bool {
    service.previous.is_none()
        && !health.refuses(service.key())
        && service.backends.iter().all(|backend| backend.effective_weight() == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_counts_only_while_its_source_reports_it() {
        let (alive, failing) = (Some(Liveness::Alive), ServerState::Unhealthy(String::new()));
        for (health_source, counts) in [
            (HealthSource::Check(Some(Health::Unhealthy)), true),
            (HealthSource::Check(Some(Health::Healthy)), false),
            // This member has no check of the backend, so the health table decides.
            (HealthSource::Check(None), true),
            (HealthSource::Member(alive, Some(&failing)), true),
            (HealthSource::Member(alive, Some(&ServerState::Unreachable(String::new()))), true),
            // The member was suspected a moment ago.
            (HealthSource::Member(alive, Some(&ServerState::Healthy)), false),
            (HealthSource::Member(alive, None), false),
            (HealthSource::Member(Some(Liveness::Suspect), Some(&failing)), false),
            (HealthSource::Member(None, Some(&failing)), false),
        ] {
            assert_eq!(health_source.confirms_failure(), counts, "{health_source:?}");
        }
    }
}
