//! Prefers the backends at the site where a flow enters.

use phalanx_config::{AllDown, BackendSpec, OwnerSite, ServiceSpec};
use phalanx_flow::RankedBackend;

use crate::backends::{Health, HealthTable};

impl HealthTable {
    /// Returns the backends for new flows that enter at `site`.
    pub fn usable_at(&self, owner_site: OwnerSite, service: &ServiceSpec, site: &str) -> Vec<RankedBackend> {
        let mut usable = self.usable(service);
        // A service that fails open tries all sites, because this site's backends may be the ones that have stopped.
        if prefers_site(owner_site, service) && !usable.fallback.fail_open {
            // A new service does not wait for all checks, and begins on this site's backends alone.
            match self.first_weights(service, site) {
                Some(weights) => usable.weights = weights,
                None => prefer_local(site, service, usable.fallback.spares, &mut usable.weights),
            }
        }
        service
            .backends
            .iter()
            .map(|backend| service.backend_id(backend))
            .zip(usable.weights)
            .filter(|(id, weight)| *weight > 0 && !self.is_withheld(service.key(), *id))
            .map(|(id, weight)| RankedBackend { id, weight })
            .collect()
    }

    /// Returns true if new flows that enter at `site` also go to other sites' backends, although the site prefers its own.
    pub fn uses_remote_backends(&self, service: &ServiceSpec, site: &str) -> bool {
        let mut usable = self.usable(service);
        prefer_local(site, service, usable.fallback.spares, &mut usable.weights);
        let is_remote = |backend: &BackendSpec| !backend.site.is_empty() && backend.site != site;
        service.backends.iter().zip(usable.weights).any(|(backend, weight)| weight > 0 && is_remote(backend))
    }

    /// Returns the weights of a new service while the checks of its backends at `site` are undecided. It begins as if it had
    /// no others, or its first connections would stay on a remote backend that happens to be checked first.
    fn first_weights(&self, service: &ServiceSpec, site: &str) -> Option<Vec<u32>> {
        if !self.is_new(service.key()) {
            return None;
        }
        let weights_of = |wanted: Health| {
            let weight = |backend: &BackendSpec| {
                let health = self.get(service.key(), service.backend_id(backend)).unwrap_or(Health::Healthy);
                if backend.site == site && !backend.spare && health == wanted {
                    backend.effective_weight()
                } else {
                    0
                }
            };
            let weights: Vec<u32> = service.backends.iter().map(weight).collect();
            weights.iter().any(|weight| *weight > 0).then_some(weights)
        };
        // The site's healthy backends come first. Unchecked ones may stand in, unless the service would rather refuse.
        let undecided = weights_of(Health::NEW)?;
        weights_of(Health::Healthy)
            .or_else(|| (service.when_all_down() != AllDown::Refuse).then_some(undecided))
    }
}

/// Returns true if the service's new flows prefer backends at their entry site.
pub fn prefers_site(owner_site: OwnerSite, service: &ServiceSpec) -> bool {
    owner_site != OwnerSite::Any && service.backends.iter().any(|backend| !backend.site.is_empty())
}

/// Zeroes the weights of remote backends, if at least `local_percent` of the weight at `site` is usable. Only the
/// spares count while `spares` is true, and otherwise only the regular backends.
fn prefer_local(site: &str, service: &ServiceSpec, spares: bool, weights: &mut [u32]) {
    let is_local = |backend: &BackendSpec| backend.site == site && backend.spare == spares;
    let local = || service.backends.iter().zip(&*weights).filter(|(backend, _)| is_local(backend));
    // Draining backends count as missing capacity, like failed ones, because the others must take their share.
    let all: u64 = local().map(|(backend, _)| u64::from(backend.weight)).sum();
    let usable: u64 = local().map(|(_, weight)| u64::from(*weight)).sum();
    if usable > 0 && usable * 100 >= all * u64::from(service.local_percent) {
        for (weight, backend) in weights.iter_mut().zip(&service.backends) {
            if !is_local(backend) {
                *weight = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_config::Config;
    use phalanx_flow::BackendId;
    use phalanx_testkit::config::FakeHost;

    use super::*;

    /// Returns the weights for new flows at `site`, with two backends and a spare in each of two sites, and those in
    /// `bad` unhealthy.
    fn weights(site: &str, owner_site: &str, bad: &[u8]) -> Vec<(u8, u32)> {
        weights_after(
            site,
            owner_site,
            &[&|last| if bad.contains(&last) { Health::Unhealthy } else { Health::Healthy }],
        )
    }

    /// The same after a series of results, each of which gives a backend's health by the last byte of its address.
    fn weights_after(site: &str, owner_site: &str, results: &[&dyn Fn(u8) -> Health]) -> Vec<(u8, u32)> {
        let backend = |last: u8, site: &str| {
            format!(
                "[[service.backend]]\naddress = \"10.0.2.{last}\"\nsite = \"{site}\"\nspare = {}\n",
                last > 90
            )
        };
        let text = format!(
            "[member]\nid = 1\naddress = \"10.0.1.11\"\nsite = \"{site}\"\n[cluster]\nname = \"example\"\n\
             key_file = \"cluster.key\"\nhash_seed = \"6b1f0a5d2c8e49738f1d3b7a90c2e4f6\"\n\
             owner_site = \"{owner_site}\"\nsites = [\"a\", \"b\"]\n[forwarder]\ninterfaces = [\"eth0\"]\n\
             [[service]]\nname = \"web\"\naddress = \"192.0.2.1\"\nport = 80\nmethod = \"ipip\"\n{}{}{}{}{}{}",
            backend(21, "a"),
            backend(22, "a"),
            backend(23, "b"),
            backend(24, "b"),
            backend(91, "a"),
            backend(92, "b")
        );
        let config = Config::parse("phalanx.toml".as_ref(), &text, &FakeHost);
        let config = config.unwrap_or_else(|errors| panic!("{errors:?}"));
        let last = |id: &BackendId| match id.ip() {
            std::net::IpAddr::V4(address) => address.octets()[3],
            std::net::IpAddr::V6(_) => 0,
        };
        let service = &config.services[0];
        let ids = service.backends.iter().map(|backend| service.backend_id(backend));
        let table = results.iter().fold(HealthTable::default(), |table, health| {
            table.next(&config.services, ids.clone().map(|id| (service.key(), id, health(last(&id)))))
        });
        let usable = table.usable_at(config.cluster.owner_site, service, site);
        usable.iter().map(|backend| (last(&backend.id), backend.weight)).collect()
    }

    #[test]
    fn new_service_does_not_begin_on_a_remote_backend_that_is_checked_first() {
        let new = |_| Health::NEW;
        let remote_first = |last| if last == 23 { Health::Healthy } else { Health::NEW };
        let one_local = |last| if last == 21 { Health::Healthy } else { remote_first(last) };
        let no_local = |last| if last < 23 { Health::Unhealthy } else { remote_first(last) };
        assert_eq!(weights_after("a", "entry", &[&new, &remote_first]), [(21, 100), (22, 100)]);
        assert_eq!(weights_after("a", "entry", &[&new, &one_local]), [(21, 100)]);
        assert_eq!(weights_after("a", "entry", &[&new, &no_local]), [(23, 100)]);
        assert_eq!(
            weights_after("a", "entry", &[&remote_first]),
            [(23, 100)],
            "a running service waits for the checks"
        );
    }

    #[test]
    fn local_backends_are_preferred_while_half_are_healthy() {
        assert_eq!(weights("a", "entry", &[]), [(21, 100), (22, 100)]);
        assert_eq!(weights("b", "entry", &[24]), [(23, 100)]);
        assert_eq!(weights("b", "entry", &[23, 24]), [(21, 100), (22, 100)]);
        assert_eq!(weights("a", "any", &[]).len(), 4, "negative control");
    }

    #[test]
    fn local_spare_is_preferred_only_to_remote_spares() {
        assert_eq!(weights("b", "entry", &[21, 23, 24]), [(22, 100)]);
        assert_eq!(weights("b", "entry", &[21, 22, 23, 24]), [(92, 100)]);
        assert_eq!(weights("b", "entry", &[21, 22, 23, 24, 92]), [(91, 100)]);
    }
}
