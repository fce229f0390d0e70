//! Ejects backends whose handshakes fail (`eject_for`). An ejection is a drain override that expires.

use std::collections::BTreeSet;
use std::time::Instant;

use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_control::overrides::{Cause, OverrideRequest, OverrideSubject, OverrideValue, Overrides};
use phalanx_forwarder::BackendKey;

use crate::backends::HealthTable;

/// Returns the ejections of those `failing` backends that have no override, provided that another backend stays in use.
pub fn eject(
    now: Instant,
    service: &ServiceSpec,
    failing: &BTreeSet<BackendKey>,
    health: &HealthTable,
    overrides: &Overrides,
) -> Vec<OverrideRequest> {
    let mut others = service.backends.iter().filter(|backend| !failing.contains(&backend.key()));
    if service.eject_for.is_none()
        || !others.any(|backend| stays_in_use(now, service, backend, health, overrides))
    {
        return Vec::new();
    }
    let failing = service.backends.iter().filter(|backend| failing.contains(&backend.key()));
    let free = failing.filter(|backend| overrides.get(now, &subject(service, backend)).is_none());
    let drain = |backend| OverrideRequest {
        lasts: service.eject_for,
        ..request(service, backend, OverrideValue::Drain)
    };
    free.map(drain).collect()
}

/// Returns the overrides that end ejections early, in the services that have no other backend left or no longer have
/// `eject_for`.
pub fn readmit(
    now: Instant,
    services: &[ServiceSpec],
    health: &HealthTable,
    overrides: &Overrides,
) -> Vec<OverrideRequest> {
    if !overrides.active(now).any(|(_, set)| set.cause() == Some(Cause::Ejection)) {
        return Vec::new();
    }
    let needy = services.iter().filter(|service| {
        service.eject_for.is_none()
            || !service.backends.iter().any(|backend| stays_in_use(now, service, backend, health, overrides))
    });
    let backends = needy.flat_map(|service| service.backends.iter().map(move |backend| (service, backend)));
    let ejected = backends.filter(|(service, backend)| is_ejected(now, service, backend, overrides));
    ejected.map(|(service, backend)| request(service, backend, OverrideValue::File)).collect()
}

/// Returns true if the backend is ejected.
pub fn is_ejected(now: Instant, service: &ServiceSpec, backend: &BackendSpec, overrides: &Overrides) -> bool {
    overrides.get(now, &subject(service, backend)).is_some_and(|set| set.cause() == Some(Cause::Ejection))
}

/// Whether a backend takes new connections. The overrides are read too, because `service` may not include the latest
/// drain yet.
fn stays_in_use(
    now: Instant,
    service: &ServiceSpec,
    backend: &BackendSpec,
    health: &HealthTable,
    overrides: &Overrides,
) -> bool {
    backend.effective_weight() > 0
        && health.is_usable(service.key(), service.backend_id(backend))
        && overrides.get(now, &subject(service, backend)).is_none_or(|set| set.value != OverrideValue::Drain)
}

fn subject(service: &ServiceSpec, backend: &BackendSpec) -> OverrideSubject {
    OverrideSubject::Backend(service.key(), backend.key())
}

fn request(service: &ServiceSpec, backend: &BackendSpec, value: OverrideValue) -> OverrideRequest {
    OverrideRequest {
        subject: subject(service, backend),
        value,
        author: Cause::Ejection.author().to_owned(),
        lasts: None,
        deadline: None,
    }
}
