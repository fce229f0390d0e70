//! Reads the settings that spread a service's load: `balance`, `slow_start` and `affinity_timeout`.

use crate::error::ConfigErrorKind as Kind;
use crate::syntax::toml_reader::Section;
use crate::syntax::values::{self, HOUR, SECOND};
use crate::{Balance, MAX_AFFINITY_TIMEOUT, Protocol, ServiceSpec};

/// Adds the settings to `service`, which has all others, and rejects those that cannot work with them.
pub(super) fn read(section: &mut Section<'_, '_>, service: &mut ServiceSpec) {
    let choices = [("hash", Balance::Hash), ("least_connections", Balance::LeastConnections)];
    let balance = section.take("balance", |value| values::choice(value, &choices));
    let slow_start = section.take("slow_start", |value| values::duration(value, SECOND..=HOUR));
    let timeout =
        section.take("affinity_timeout", |value| values::duration(value, SECOND..=MAX_AFFINITY_TIMEOUT));
    service.balance = balance.as_ref().map(|at| at.value).unwrap_or_default();
    service.slow_start = slow_start.as_ref().map(|at| at.value);
    service.affinity_timeout = timeout.as_ref().map(|at| at.value);
    for (key, line, conflict) in [
        ("balance", balance.map(|at| at.line), of_balance(service)),
        ("slow_start", slow_start.map(|at| at.line), of_slow_start(service)),
        ("affinity_timeout", timeout.map(|at| at.line), of_affinity_timeout(service)),
    ] {
        if let Some((line, conflict)) = line.zip(conflict) {
            section.fail(line, key, Kind::Conflict, conflict);
        }
    }
}

fn of_balance(service: &ServiceSpec) -> Option<&'static str> {
    if service.balance == Balance::Hash {
        None
    } else if service.protocol == Protocol::Udp {
        Some(
            "least connections needs protocol = \"tcp\", because members do not see a UDP flow end: remove it",
        )
    } else if service.affinity.is_some() {
        Some(
            "least connections does not work with affinity, which hashes the client's address: remove one of them",
        )
    } else if service.previous.is_some() {
        Some("least connections does not work during a takeover: add it when you remove previous")
    } else {
        None
    }
}

const fn of_slow_start(service: &ServiceSpec) -> Option<&'static str> {
    if service.is_stateless {
        Some(
            "does not work with stateless = true, because each step would move open flows: remove one of them",
        )
    } else if service.affinity.is_some() && service.affinity_timeout.is_none() {
        Some("with affinity, each step would move connected clients: add affinity_timeout, or remove it")
    } else {
        None
    }
}

const fn of_affinity_timeout(service: &ServiceSpec) -> Option<&'static str> {
    if service.affinity.is_none() {
        Some("applies only with affinity = \"client\": add that, or remove it")
    } else if service.is_stateless {
        Some(
            "does not work with stateless = true, because members then remember no client: remove one of them",
        )
    } else {
        None
    }
}
