//! Selects the backends that take new flows, by the effective services and their health.

use std::sync::Arc;
use std::time::Instant;

use phalanx_config::ServiceSpec;
use phalanx_control::slow_start::SlowStart;
use phalanx_flow::RankedBackend;
use phalanx_health::{CheckResults, Health, HealthTable, prefers_site};

use super::inputs::Revision;
use super::{Inputs, Overlay};
use crate::daemon::policy::silent_sites::{leave_out, leave_out_lost_sites};

/// The backends for new flows at one time, with one list per service.
pub(in crate::daemon) struct Selection {
    /// The services that the backends were selected for.
    pub(in crate::daemon) overlay: Arc<Overlay>,
    pub(in crate::daemon) health: Arc<HealthTable>,
    pub(in crate::daemon) usable: Vec<Vec<RankedBackend>>,
    /// The lists of each site. See [`phalanx_control::Control::set_usable_by_site`].
    pub(in crate::daemon) by_site: Vec<Vec<Vec<RankedBackend>>>,
    pub(in crate::daemon) slow_start: SlowStart,
    /// See [`HealthTable::awaits_first_results`].
    pub(super) awaits_first_results: bool,
    /// The member was joining, so new backends count as at a start.
    pub(super) is_joining: bool,
    /// The [`Inputs::health`] that the selection includes.
    revision: Revision,
}

impl Selection {
    /// Selects the backends that need no check, because a starting member has no result yet.
    pub(super) fn first(now: Instant, overlay: &Arc<Overlay>, inputs: &Inputs) -> Self {
        let health = HealthTable::at_start(&overlay.effective.services);
        Self::new(now, overlay, inputs, health, SlowStart::default())
    }

    /// Returns the selection that succeeds this one. For a new configuration, `checks` are still those of the old one.
    pub(super) fn next(
        &self,
        now: Instant,
        overlay: &Arc<Overlay>,
        inputs: &Inputs,
        checks: &dyn CheckResults,
    ) -> Self {
        let services = &overlay.effective.services;
        let results = if Arc::ptr_eq(&self.overlay.configuration, &overlay.configuration) {
            checks.health()
        } else {
            checks.health_after_reload(services, is_joining(inputs))
        };
        let health = self.health.next(services, results).with_wavering(checks);
        Self::new(now, overlay, inputs, health, self.slow_start.clone())
    }

    /// Returns true if [`Self::next`] may select other backends, or evict the flows of others.
    pub(super) fn is_outdated(&self, now: Instant, overlay: &Arc<Overlay>, inputs: &Inputs) -> bool {
        !Arc::ptr_eq(&self.overlay, overlay)
            || self.revision != inputs.health
            || self.slow_start.poll_timeout().is_some_and(|step| step <= now)
    }

    fn new(
        now: Instant,
        overlay: &Arc<Overlay>,
        inputs: &Inputs,
        health: HealthTable,
        mut slow_start: SlowStart,
    ) -> Self {
        let file = overlay.configuration.file();
        let services = &overlay.effective.services;
        let usable_at = |site: &String| -> Vec<Vec<RankedBackend>> {
            let usable = |service: &ServiceSpec| {
                let mut usable = health.usable_at(file, service, site);
                // A lost site's own list must stay, because its flows are recovered by it.
                if health.fails_open(service.key()) && !inputs.lost_sites.contains(site) {
                    leave_out_lost_sites(&mut usable, service, &inputs.lost_sites);
                }
                usable
            };
            services.iter().map(usable).collect()
        };
        let by_site = if !file.has_local_sites() && services.iter().any(|service| prefers_site(file, service))
        {
            file.cluster.sites.iter().map(usable_at).collect()
        } else {
            Vec::new()
        };
        let mut usable = usable_at(&file.member.site);
        let lists = services.iter().zip(&mut usable).map(|(service, usable)| {
            // Backends that are used only for lack of a healthy one are as cold as any when they pass their checks.
            let has_passed =
                |one: &RankedBackend| health.get(service.key(), one.id).is_none_or(Health::is_usable);
            let usable = if usable.iter().any(has_passed) { &mut usable[..] } else { &mut [] };
            (service.key(), service.slow_start, usable)
        });
        let is_joining = is_joining(inputs);
        slow_start.apply(now, !is_joining, lists);
        // This follows the slow start, which a false suspicion must not restart.
        for (service, usable) in services.iter().zip(&mut usable) {
            leave_out(usable, |id| inputs.unconfirmed_backends.contains(&(service.key(), id)));
        }
        Self {
            overlay: Arc::clone(overlay),
            awaits_first_results: health.awaits_first_results(services),
            health: Arc::new(health),
            usable,
            by_site,
            slow_start,
            is_joining,
            revision: inputs.health,
        }
    }
}

fn is_joining(inputs: &Inputs) -> bool {
    !inputs.view.has_joined(inputs.sources.file.member.id)
}
