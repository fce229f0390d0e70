//! Derives how many of each backend's sources are in use. Each record with source NAT occupies one.

use std::collections::BTreeMap;

use ipnet::IpNet;
use phalanx_admin::{BackendSources, Occupancy};
use phalanx_decisions::backends::ServiceBackend;
use phalanx_forwarder::{BackendKey, source_capacity};

use crate::WireUsage;

/// Adds up the `counts` of the given backends, each of which has its service's source prefix. Services with the same backend
/// share its sources, and the smallest prefix limits them.
pub fn by_backend(
    backends: impl IntoIterator<Item = (ServiceBackend, IpNet)>,
    counts: &BTreeMap<ServiceBackend, WireUsage>,
) -> BTreeMap<BackendKey, Occupancy> {
    let mut all = BTreeMap::new();
    for ((service, backend), prefix) in backends {
        let sources = all.entry(backend).or_insert(Occupancy { used: 0, max: u64::MAX });
        sources.used =
            sources.used.saturating_add(counts.get(&(service, backend)).map_or(0, WireUsage::records));
        sources.max = sources.max.min(source_capacity(prefix));
    }
    all
}

/// Lists the backends that have sources in use, the fullest first.
pub fn fullest_first(all: &BTreeMap<BackendKey, Occupancy>) -> Vec<BackendSources> {
    let in_use = all.iter().filter(|(_, sources)| sources.used > 0);
    let mut listed: Vec<_> =
        in_use.map(|(backend, sources)| BackendSources { backend: *backend, sources: *sources }).collect();
    let share = |one: &BackendSources| one.sources.used as f64 / one.sources.max as f64;
    listed.sort_by(|one, other| share(other).total_cmp(&share(one)));
    listed
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use phalanx_forwarder::ServiceKey;

    use super::*;

    #[test]
    fn services_share_a_backend_and_the_smallest_prefix_limits_it() {
        let host = |last: u8| BackendKey::from(IpAddr::from([10, 0, 2, last]));
        let mut counts = BTreeMap::new();
        let mut backends = Vec::new();
        for (port, last, length, records) in
            [(80, 1, 28, 900), (80, 2, 28, 100), (81, 2, 29, 200), (81, 3, 29, 0)]
        {
            let backend = (ServiceKey { address: [192, 0, 2, 1].into(), port, protocol: 6 }, host(last));
            counts.entry(backend).or_insert_with(WireUsage::default).active = records;
            backends.push((backend, IpNet::new([10, 0, 3, 16].into(), length).unwrap()));
        }
        let listed = fullest_first(&by_backend(backends, &counts));
        let listed: Vec<_> = listed.iter().map(|one| format!("{}: {}", one.backend, one.sources)).collect();
        assert_eq!(listed, ["10.0.2.2: 300 of 69000", "10.0.2.1: 900 of 310000"]);
    }
}
