//! Keeps new flows from going into a cut between sites.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use phalanx_config::{Protocol, ServiceSpec};
use phalanx_flow::{BackendId, RankedBackend};
use phalanx_forwarder::ServiceKey;

/// The sites whose members are all suspected or lost, each with the time at which this member noticed that.
#[derive(Debug, Default)]
pub(crate) struct SilentSites(BTreeMap<String, Instant>);

impl SilentSites {
    /// Replaces the silent sites.
    pub(crate) fn update(&mut self, now: Instant, sites: BTreeSet<String>) {
        self.0.retain(|site, _| sites.contains(site));
        for site in sites {
            self.0.entry(site).or_insert(now);
        }
    }

    /// Returns the backends that have passed no check since their site fell silent. `last_success` gives the start of a
    /// backend's last successful check.
    ///
    /// A site's silence may be a false alarm. It therefore does not apply to UDP or affinity, where a change of the
    /// backends can move existing clients, or to a backend that has no check to disprove it.
    pub(crate) fn unconfirmed_backends(
        &self,
        services: &[ServiceSpec],
        last_success: impl Fn(ServiceKey, BackendId) -> Option<Instant>,
    ) -> BTreeSet<(ServiceKey, BackendId)> {
        let mut unconfirmed = BTreeSet::new();
        if self.0.is_empty() {
            return unconfirmed;
        }
        for service in services.iter().filter(|one| one.protocol == Protocol::Tcp && one.affinity.is_none()) {
            for backend in service.backends.iter().filter(|backend| service.health_of(backend).is_some()) {
                let Some(silent_since) = self.0.get(&backend.site) else { continue };
                let id = service.backend_id(backend);
                if last_success(service.key(), id).is_none_or(|began| began < *silent_since) {
                    unconfirmed.insert((service.key(), id));
                }
            }
        }
        unconfirmed
    }
}

/// Removes the backends of `lost_sites` from those that a service fails open to, if others remain. The member's own site
/// is not preferred, because its backends may be the ones that have stopped.
pub(crate) fn leave_out_lost_sites(
    usable: &mut Vec<RankedBackend>,
    service: &ServiceSpec,
    lost_sites: &BTreeSet<String>,
) {
    let at_lost_sites = service.backends.iter().filter(|backend| lost_sites.contains(&backend.site));
    let lost: BTreeSet<BackendId> = at_lost_sites.map(|backend| service.backend_id(backend)).collect();
    leave_out(usable, |id| lost.contains(&id));
}

/// Removes the backends that may be beyond a cut, if others remain.
pub(crate) fn leave_out(usable: &mut Vec<RankedBackend>, may_be_cut_off: impl Fn(BackendId) -> bool) {
    if usable.iter().any(|backend| !may_be_cut_off(backend.id)) {
        usable.retain(|backend| !may_be_cut_off(backend.id));
    }
}
