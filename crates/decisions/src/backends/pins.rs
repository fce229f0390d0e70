//! Decides which backends keep their clients with `affinity_timeout`, and warns when a service has too many pins.
//!
//! A *pin* ties a hash slot, and so its clients, to one backend.

use std::time::Instant;

use phalanx_admin::ServiceSource;
use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_control::PinCounts;
use phalanx_control::overrides::{OverrideSubject, Overrides};
use phalanx_flow::BackendId;
use phalanx_forwarder::plan::SLOTS;

use crate::condition;
use crate::problems::{Code, Condition, Severity};

/// Returns the backends that lose their pinned clients while they take no new connections, even if they are healthy.
///
/// Only an operator's drain keeps the clients. A backend that is drained for a fault does not, nor does a spare, a
/// standby, or a node without a ready pod.
pub fn unpinned(
    now: Instant,
    service: &ServiceSpec,
    source: ServiceSource,
    overrides: &Overrides,
) -> Vec<BackendId> {
    let loses_clients = |backend: &&BackendSpec| {
        let set = overrides.get(now, &OverrideSubject::Backend(service.key(), backend.key()));
        let lacks_ready_pod = backend.drain && source == ServiceSource::Kubernetes;
        let is_drained_for_fault = set.is_some_and(|set| set.cause().is_some());
        backend.spare || lacks_ready_pod || is_drained_for_fault
    };
    let backends = service.backends.iter().filter(|_| service.affinity_timeout.is_some());
    backends.filter(loses_clients).map(|backend| service.backend_id(backend)).collect()
}

/// Returns a condition for each service in which more than half of the hash slots are pinned.
pub fn conditions(services: &[ServiceSpec], counts: &PinCounts) -> Vec<Condition> {
    let of_service = |spec: &ServiceSpec| {
        let pinned =
            spec.backends.iter().filter_map(|backend| counts.get(&(spec.key(), spec.backend_id(backend))));
        let percent = pinned.sum::<u64>() * 100 / SLOTS as u64;
        let service = &spec.name;
        (percent > 50).then(|| {
            let detail = format!(
                "{percent} % of the hash slots of service {service} are pinned, so a new backend gets few clients, and a \
                 drain may never finish; shorten or remove affinity_timeout"
            );
            let about = (Code::MostSlotsPinned, crate::problems::Subject::service(service));
            condition!(about, Severity::Warning, "most hash slots are pinned", detail, %service)
        })
    };
    services.iter().filter(|service| service.affinity_timeout.is_some()).filter_map(of_service).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn service() -> ServiceSpec {
        let service = phalanx_testkit::config::small("").services.remove(0);
        ServiceSpec { affinity: Some(32), affinity_timeout: Some(Duration::from_secs(60)), ..service }
    }

    #[test]
    fn only_an_operators_drain_keeps_clients() {
        for (drain, spare, source, is_unpinned) in [
            (true, false, ServiceSource::File, false),
            (false, true, ServiceSource::File, true),
            (true, false, ServiceSource::Kubernetes, true),
            (false, false, ServiceSource::Kubernetes, false),
        ] {
            let mut service = service();
            service.backends.truncate(1);
            service.backends[0].drain = drain;
            service.backends[0].spare = spare;
            let unpinned = unpinned(crate::test_epoch(), &service, source, &Overrides::default());
            assert_eq!(!unpinned.is_empty(), is_unpinned, "{drain} {spare} {source:?}");
        }
    }

    #[test]
    fn more_than_half_of_the_slots_is_a_problem() {
        let service = service();
        for (pins, problems) in [(30_000, 0), (40_000, 1)] {
            let counts = [((service.key(), service.backend_id(&service.backends[0])), pins)].into();
            assert_eq!(conditions(std::slice::from_ref(&service), &counts).len(), problems);
        }
    }
}
