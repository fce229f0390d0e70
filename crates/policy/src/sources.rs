//! Warns when a backend with source NAT is running out of *sources*, the addresses and ports that replace its clients'.
//! A SYN that finds no free source is dropped.

use std::collections::BTreeMap;

use phalanx_config::ServiceSpec;
use phalanx_control::SourceUsage;
use phalanx_flow::BackendId;
use phalanx_status::{Code, Condition, Severity, Subject, condition};

/// Returns a condition for each backend that has half of its sources in use.
pub fn conditions(services: &[ServiceSpec], usage: &BTreeMap<BackendId, SourceUsage>) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for (id, SourceUsage { records, capacity }) in usage.iter().filter(|(_, usage)| usage.is_high()) {
        let mut backends =
            services.iter().flat_map(|spec| spec.backends.iter().map(move |backend| (spec, backend)));
        let Some((spec, backend)) = backends.find(|(spec, backend)| spec.backend_id(backend) == *id) else {
            continue;
        };
        let (service, label) = (&spec.name, backend.label());
        let detail = format!(
            "backend {label} of service {service} has about {records} open or recently closed connections, and its source \
             prefix allows {capacity}; beyond that, members drop a growing share of the SYNs"
        );
        let about = (Code::SourcesRunLow, Subject::backend(service, backend.key()));
        conditions.push(condition!(about, Severity::Warning, "source addresses are running low", detail, %service, backend = %label));
    }
    conditions
}

#[cfg(test)]
mod tests {
    use phalanx_testkit::config::{SMALL, good};

    use super::*;

    #[test]
    fn over_half_of_the_capacity_is_a_problem() {
        let services = good(&SMALL.replace("\"ipip\"", "\"snat\"\nsource = \"10.0.3.16/29\"")).services;
        let id = services[0].backend_id(&services[0].backends[0]);
        for (records, expected) in [(34_500, 0), (34_501, 1)] {
            let found = conditions(&services, &[(id, SourceUsage { records, capacity: 69_000 })].into());
            assert_eq!(found.len(), expected, "{records}");
        }
    }
}
