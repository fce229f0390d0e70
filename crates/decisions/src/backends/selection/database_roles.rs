//! Finds the backends that fail their checks only because of their role in a database cluster.

use std::collections::HashSet;
use std::net::IpAddr;

use phalanx_config::{BackendSpec, DatabaseRole, ServiceSpec};
use phalanx_forwarder::{BackendKey, ServiceKey};

use crate::backends::{BackendCheck, Health, HealthTable};

/// Returns the unhealthy backends that a service's role expects.
///
/// In a service for the primary, those are all of them while one backend is healthy. In a service for the replicas it is the
/// primary: a host that is healthy in a service for the primary, or else the only backend that fails beside a healthy one.
/// With `may_be_empty`, every failure is expected.
pub fn expected_failures(
    services: &[ServiceSpec],
    health_of: impl Fn(&ServiceSpec, &BackendSpec) -> Option<Health>,
) -> HashSet<(ServiceKey, BackendKey)> {
    let with_health = |service: &ServiceSpec, health: Health| -> Vec<BackendKey> {
        let backends = service.backends.iter().filter(|backend| health_of(service, backend) == Some(health));
        backends.map(BackendSpec::key).collect()
    };
    let primaries: HashSet<IpAddr> = services
        .iter()
        .filter(|service| service.is_primary_only())
        .flat_map(|service| with_health(service, Health::Healthy))
        .map(|backend| backend.address)
        .collect();
    let mut expected = HashSet::new();
    for service in services {
        let Some(role) = service.role else { continue };
        let has_healthy = !with_health(service, Health::Healthy).is_empty();
        let mut failed = with_health(service, Health::Unhealthy);
        if role == DatabaseRole::Replica {
            // An operator may have stopped a drained backend.
            let is_in_use = |key: &BackendKey| {
                service.backends.iter().any(|backend| backend.key() == *key && backend.effective_weight() > 0)
            };
            failed.retain(is_in_use);
            let knows_primary = service.backends.iter().any(|backend| primaries.contains(&backend.address));
            // A replicas' check fails on the primary. Without a service that names it, only a single failure can be that.
            if knows_primary {
                failed.retain(|backend| primaries.contains(&backend.address));
            } else if failed.len() > 1 || !has_healthy {
                continue;
            }
        } else if role == DatabaseRole::Primary && !has_healthy {
            continue;
        }
        expected.extend(failed.into_iter().map(|backend| (service.key(), backend)));
    }
    expected
}

/// Returns those of the [`expected_failures`] whose `checks` show nothing worse than the wrong role.
pub fn lacking_roles(
    services: &[ServiceSpec],
    health: &HealthTable,
    checks: &[BackendCheck],
) -> HashSet<(ServiceKey, BackendKey)> {
    let mut expected = expected_failures(services, |service, backend| {
        health.get(service.key(), service.backend_id(backend))
    });
    for check in checks {
        // A server that used to deny the role, and now fails in another way, is down.
        if check.last_denial_at.is_some() && !check.last_failure_was_denial() {
            expected.remove(&(check.service, BackendKey::of(&check.backend)));
        }
    }
    expected
}

/// Returns true if it is no problem that none of a service's regular backends is healthy. Their drains still are one.
pub fn expects_vacancy(service: &ServiceSpec) -> bool {
    service.role == Some(DatabaseRole::Optional)
        && service.backends.iter().any(|backend| !backend.spare && backend.effective_weight() > 0)
}

#[cfg(test)]
mod tests {
    use phalanx_testkit::config::checked;

    use super::*;

    /// Each character is a backend on its own host: `+` is healthy, `-` unhealthy, and `d` unhealthy and drained. An expected
    /// failure becomes `e`.
    fn judge(of_services: [(Option<DatabaseRole>, &str); 2]) -> [String; 2] {
        let template = checked().services.remove(0);
        let services = [0_u16, 1].map(|index| {
            let (role, states) = of_services[usize::from(index)];
            let backend = |(host, state): (u8, char)| BackendSpec {
                address: [10, 0, 2, host].into(),
                name: state.to_string(),
                drain: state == 'd',
                ..template.backends[0].clone()
            };
            let backends = (1..).zip(states.chars()).map(backend).collect();
            ServiceSpec { role, backends, ..template.clone().with_port(5432 + index) }
        });
        let expected = expected_failures(&services, |_, backend| {
            Some(if backend.name == "+" { Health::Healthy } else { Health::Unhealthy })
        });
        services.map(|service| {
            let is_expected = |backend: &BackendSpec| expected.contains(&(service.key(), backend.key()));
            service
                .backends
                .iter()
                .map(|backend| if is_expected(backend) { "e" } else { &backend.name })
                .collect()
        })
    }

    #[test]
    fn only_failures_that_follow_from_a_role_are_expected() {
        for (primary, replicas, expected) in [
            ("+--", "-++", ["+ee", "e++"]),
            ("+--", "--+", ["+ee", "e-+"]),
            ("+--", "d-+", ["+ee", "d-+"]),
            ("+-", "--", ["+e", "e-"]),
            ("---", "-++", ["---", "e++"]),
            ("", "-d+", ["", "ed+"]),
            ("", "--+", ["", "--+"]),
            ("", "-", ["", "-"]),
        ] {
            let found =
                judge([(Some(DatabaseRole::Primary), primary), (Some(DatabaseRole::Replica), replicas)]);
            assert_eq!(found, expected, "{primary} {replicas}");
        }
        assert_eq!(judge([(None, "+--"), (None, "-++")]), ["+--", "-++"], "negative control");
    }

    #[test]
    fn role_that_may_be_empty_expects_every_failure_but_no_drain() {
        let optional = Some(DatabaseRole::Optional);
        assert_eq!(judge([(optional, "-+-"), (optional, "---")]), ["e+e", "eee"]);
        let mut service = checked().services.remove(0);
        assert!(!expects_vacancy(&service));
        service.role = optional;
        assert!(expects_vacancy(&service));
        service.backends.iter_mut().for_each(|backend| backend.drain = true);
        assert!(!expects_vacancy(&service));
    }
}
