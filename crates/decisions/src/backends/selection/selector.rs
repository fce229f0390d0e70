//! Makes each selection from the latest results, and keeps what one selection passes on to the next.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Instant;

use phalanx_config::{CheckKey, ServiceSpec};
use phalanx_control::slow_start::SlowStart;
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;

use super::silent_sites::SilentSites;
use super::{Cuts, HealthTable, Selection};
use crate::backends::knowledge::Knowledge;
use crate::backends::writers::is_database;
use crate::backends::{Health, HealthChange, MemberServices};

/// The state of the selection between two calls of [`Self::select`].
#[derive(Default)]
pub(crate) struct Selector {
    slow_start: SlowStart,
    silent_sites: SilentSites,
    cuts: Cuts,
    /// A backend in use has passed its first check, which the health in force does not show yet.
    has_deferred_changes: bool,
}

/// What follows from some changes of health.
#[derive(Default)]
pub(crate) struct Effects {
    /// The changes that operators are told of.
    pub(crate) reported: Vec<HealthChange>,
    /// The selection in force is outdated.
    pub(crate) needs_selection: bool,
}

impl Selector {
    /// Selects the backends that `health` makes usable.
    pub(crate) fn select(
        &self,
        now: Instant,
        known: &Knowledge,
        services: &MemberServices,
        health: HealthTable,
    ) -> Selection {
        let is_joining = !known.has_joined();
        let mut selection =
            Selection::new(now, services, health, &self.cuts, self.slow_start.clone(), is_joining);
        if known.doubt.is_in_doubt() {
            // A client repeats an ignored SYN, but gives up after a refusal.
            selection.refusing.fill(false);
        }
        selection
    }

    pub(crate) fn handle_in_force(&mut self, selection: &Selection) {
        self.slow_start.clone_from(&selection.slow_start);
    }

    /// Sorts changes into those that need a selection now, and those that can wait for [`Self::take_deferred`].
    pub(crate) fn handle_changes(
        &mut self,
        services: &[ServiceSpec],
        changes: impl IntoIterator<Item = HealthChange>,
    ) -> Effects {
        let databases = std::cell::LazyCell::new(|| {
            let databases = services.iter().filter(|service| is_database(service));
            databases.map(ServiceSpec::key).collect::<HashSet<_>>()
        });
        let mut effects = Effects::default();
        for change in changes {
            // A backend that is already in use changes no table by passing a check.
            let is_confirmed = change.after == Health::Healthy && change.before.is_usable();
            if change.before != change.after && !is_confirmed {
                effects.reported.push(change);
                effects.needs_selection = true;
            } else if databases.contains(&change.service) {
                // The latest result decides whether a database's server is withheld.
                effects.needs_selection = true;
            } else if change.before != change.after {
                self.has_deferred_changes = true;
            }
        }
        if effects.needs_selection {
            self.has_deferred_changes = false;
        }
        effects
    }

    /// Returns true, once, if a change has waited for a selection.
    pub(crate) fn take_deferred(&mut self) -> bool {
        std::mem::take(&mut self.has_deferred_changes)
    }

    /// Replaces the sites whose members are all confirmed dead. Returns true if they have changed.
    pub(crate) fn set_lost_sites(&mut self, sites: BTreeSet<String>) -> bool {
        let has_changed = sites != self.cuts.lost_sites;
        self.cuts.lost_sites = sites;
        has_changed
    }

    /// Finds the backends that have passed no check since their site fell silent. Returns true if they have changed.
    pub(crate) fn find_unconfirmed(&mut self, now: Instant, known: &Knowledge) -> bool {
        self.silent_sites.update(now, known.peers.silent_sites());
        let last_success = |service: ServiceKey, backend: BackendId| {
            known.checks.own_result(service, backend)?.last_success_at
        };
        let unconfirmed = self.silent_sites.unconfirmed_backends(&known.services.served, last_success);
        let has_changed = unconfirmed != self.cuts.unconfirmed;
        self.cuts.unconfirmed = unconfirmed;
        has_changed
    }

    /// Iterates over the checks of the usable ones among those backends. Running them at once keeps a false alarm brief.
    pub(crate) fn checks_of_unconfirmed(&self, known: &Knowledge) -> impl Iterator<Item = Arc<CheckKey>> {
        let usable =
            self.cuts.unconfirmed.iter().filter(|(service, id)| known.health.is_usable(*service, *id));
        usable.filter_map(|(service, id)| known.checks.key_of(*service, *id).cloned())
    }
}
