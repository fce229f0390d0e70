//! Warns when a backend with source NAT is running out of *sources*, the addresses and ports that replace its clients'.
//! A SYN that finds no free source is dropped.

use std::collections::BTreeMap;

use phalanx_config::ServiceSpec;
use phalanx_control::SourceUsage;
use phalanx_flow::BackendId;

use crate::condition;
use crate::problems::{Code, Condition, Severity, Subject};

/// Returns a condition for each backend that has half of its sources in use. It is critical once members drop SYNs.
pub fn conditions(services: &[ServiceSpec], usage: &BTreeMap<BackendId, SourceUsage>) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for (id, usage) in usage.iter().filter(|(_, usage)| usage.is_high()) {
        let Some(spec) = services.iter().find(|spec| spec.key() == usage.service) else { continue };
        let Some(backend) = spec.backends.iter().find(|backend| spec.backend_id(backend) == *id) else {
            continue;
        };
        let SourceUsage { records, capacity, .. } = usage;
        let service = &spec.name;
        let label = backend.label();
        let effect = if usage.is_exceeded() {
            "members drop the SYNs for which they find no free source"
        } else {
            "beyond that, members drop a growing share of the SYNs"
        };
        let detail = format!(
            "backend {label} of service {service} has about {records} open or recently closed connections, and its source \
             prefix allows {capacity}; {effect}"
        );
        let about = (Code::SourcesRunLow, Subject::backend(service, backend.key()));
        let condition = condition!(about, Severity::Warning, "source addresses are running low", detail, %service, backend = %label);
        conditions.push(if usage.is_exceeded() { condition.while_clients_fail() } else { condition });
    }
    conditions
}

#[cfg(test)]
mod tests {
    use phalanx_testkit::config::{SMALL, good};

    use super::*;

    #[test]
    fn over_half_of_the_capacity_is_a_warning_and_over_all_of_it_is_critical() {
        let services = good(&SMALL.replace("\"ipip\"", "\"snat\"\nsource = \"10.0.3.16/29\"")).services;
        let id = services[0].backend_id(&services[0].backends[0]);
        for (records, expected) in
            [(34_500, None), (34_501, Some("warning")), (69_000, Some("warning")), (69_001, Some("critical"))]
        {
            let usage = SourceUsage { records, capacity: 69_000, service: services[0].key() };
            let found = conditions(&services, &[(id, usage)].into());
            assert_eq!(found.first().map(|one| one.problem_severity().as_str()), expected, "{records}");
        }
    }
}
