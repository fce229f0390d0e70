//! Selects the backends that take new flows, by the services in force and their health.

mod database_roles;
mod health_table;
pub(crate) mod primaries;
pub(crate) mod selector;
pub(crate) mod silent_sites;
mod site_preference;
mod usable_backends;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use phalanx_config::{OwnerSite, ServiceSpec};
use phalanx_control::slow_start::SlowStart;
use phalanx_control::{Control, FailedBackends};
use phalanx_flow::{BackendId, RankedBackend};
use phalanx_forwarder::ServiceKey;

pub use self::database_roles::{expected_failures, expects_vacancy, lacking_roles};
pub use self::health_table::HealthTable;
use self::silent_sites::{leave_out, leave_out_lost_sites};
pub use self::site_preference::prefers_site;
pub use self::usable_backends::{Fallback, Usable};
use crate::backends::{Health, MemberServices};

/// The backends for new flows at one time, with one list per service.
///
/// Only [`Verdicts::select`](super::Verdicts::select) makes one, or [`Self::first`] before the member has verdicts.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Selection {
    /// The health from which the lists follow.
    pub health: Arc<HealthTable>,
    /// The lists for this member's site.
    pub usable: Vec<Vec<RankedBackend>>,
    /// The lists of each site. See [`Control::set_usable_by_site`].
    pub by_site: Vec<Vec<Vec<RankedBackend>>>,
    /// For each service, whether it answers new flows with a refusal.
    pub refusing: Vec<bool>,
    /// The services for which [`HealthTable::awaits_writer`] holds.
    pub undecided_writers: Vec<ServiceKey>,
    /// The backends whose weight is still rising.
    pub slow_start: SlowStart,
    /// See [`HealthTable::awaits_first_results`].
    pub awaits_first_results: bool,
}

/// A selection that the verdicts have put in force, and that the packet path has yet to get.
pub struct InForce<'a> {
    pub(super) selection: &'a Selection,
    /// Each service's failed backends.
    pub failed: Vec<FailedBackends>,
}

/// What a member knows of the other sites.
#[derive(Debug, Default, PartialEq, Eq)]
struct Cuts {
    /// The sites whose members are all confirmed dead.
    lost_sites: BTreeSet<String>,
    /// The backends that have passed no check since their site fell silent.
    unconfirmed: BTreeSet<(ServiceKey, BackendId)>,
}

impl Selection {
    /// Selects the backends that need no check, because a starting member has no result yet.
    pub fn first(now: Instant, services: &MemberServices) -> Self {
        let health = HealthTable::at_start(&services.served);
        Self::new(now, services, health, &Cuts::default(), SlowStart::default(), true)
    }

    fn new(
        now: Instant,
        services: &MemberServices,
        health: HealthTable,
        cuts: &Cuts,
        mut slow_start: SlowStart,
        is_joining: bool,
    ) -> Self {
        let MemberServices { served, owner_site, .. } = services;
        let usable_at = |site: &String| -> Vec<Vec<RankedBackend>> {
            let usable = |service: &ServiceSpec| {
                let mut usable = health.usable_at(*owner_site, service, site);
                // A lost site's own list must stay, because its flows are recovered by it.
                if health.fails_open(service.key()) && !cuts.lost_sites.contains(site) {
                    leave_out_lost_sites(&mut usable, service, &cuts.lost_sites);
                }
                usable
            };
            served.iter().map(usable).collect()
        };
        let needs_other_sites = *owner_site != OwnerSite::Local
            && served.iter().any(|service| prefers_site(*owner_site, service));
        let by_site =
            if needs_other_sites { services.sites.iter().map(usable_at).collect() } else { Vec::new() };
        let mut usable = usable_at(&services.site);
        let lists = served.iter().zip(&mut usable).map(|(service, usable)| {
            // Backends that are used only for lack of a healthy one are as cold as any when they pass their checks.
            let has_passed =
                |one: &RankedBackend| health.get(service.key(), one.id).is_none_or(Health::is_usable);
            let usable = if usable.iter().any(has_passed) { &mut usable[..] } else { &mut [] };
            (service.key(), service.slow_start, usable)
        });
        slow_start.apply(now, !is_joining, lists);
        // This follows the slow start, which a false suspicion must not restart.
        for (service, usable) in served.iter().zip(&mut usable) {
            leave_out(usable, |id| cuts.unconfirmed.contains(&(service.key(), id)));
        }
        Self {
            awaits_first_results: health.awaits_first_results(served),
            refusing: served.iter().map(|service| health.refuses(service.key())).collect(),
            undecided_writers: served
                .iter()
                .filter(|one| health.awaits_writer(one))
                .map(ServiceSpec::key)
                .collect(),
            health: Arc::new(health),
            usable,
            by_site,
            slow_start,
        }
    }
}

impl InForce<'_> {
    /// Passes the selection and the failed backends to the packet path.
    pub fn install(&self, now: Instant, core: &mut Control) {
        let Self { selection, failed } = self;
        if core.has_begun_final_reset() {
            return;
        }
        // A backend's evictions must end before it gets new connections.
        core.end_evictions(failed);
        if !core.planner().slots_that_would_change(&selection.usable).is_empty() {
            core.set_usable(now, &selection.usable);
        }
        core.set_usable_by_site(now, &selection.by_site);
        core.set_failed(now, failed);
        core.set_refusing(selection.refusing.iter().copied());
        core.set_undecided_writers(&selection.undecided_writers);
    }
}
