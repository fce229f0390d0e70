//! Checks the settings that spread a service's load: `balance`, `slow_start` and `affinity_timeout`.

use crate::syntax::toml_reader::Section;
use crate::{Balance, Protocol, ServiceSpec};

/// Rejects the settings that cannot work with the service's others.
pub(super) fn check(section: &mut Section<'_, '_>, service: &ServiceSpec) {
    for (key, conflict) in [
        ("balance", of_balance(service)),
        ("slow_start", of_slow_start(service)),
        ("affinity_timeout", of_affinity_timeout(service)),
    ] {
        if let Some(message) = conflict {
            section.conflict(key, message);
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
