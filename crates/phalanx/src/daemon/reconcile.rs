//! Makes a member's running state follow its inputs, such as the file, the catalog, overrides and health (sans-io).
//!
//! The result must not depend on the order in which the inputs changed. The desired state is therefore derived from all
//! of them, and compared with what is *in force*, which is what the drivers have applied so far.
//!
//! ```text
//!   handlers ─► Inputs ─► derive ─► Desired ─► Reconciler::poll_change ─► Change ─► drivers
//!                 ▲                                                                    │
//!                 └──────────────────── what a driver then reports ────────────────────┘
//! ```
//! A handler only changes [`Reconciler::inputs`], or queues a reload. [`derive()`] says what follows from the inputs, and
//! [`Reconciler::poll_change`] in which order it takes effect. A start takes the same steps as any later change.

use std::sync::Arc;
use std::time::Instant;

use phalanx_config::{Config, EffectiveServices};
use phalanx_decisions::backends::Verdicts;
use phalanx_forwarder::Block;
use phalanx_membership::{Metadata, View};
use phalanx_services::Effective;

mod derive;
mod inputs;
mod rebuild;
mod selection;
mod sources;

use derive::derive;
pub(super) use derive::{Configuration, Desired, Drains, Overlay};
use inputs::Revision;
pub(super) use inputs::{Counts, Inputs, OfferedServers, OwnState};
use rebuild::Rebuilds;
pub(super) use rebuild::ReloadOutcome;
pub(super) use selection::Selection;
pub(super) use sources::{NewSource, Sources};

/// A difference between what is in force and what is desired. The variants are in the order in which they take effect.
pub(super) enum Change {
    /// Install the prepared tables of a reload, and call [`Reconciler::finish_rebuild`].
    Install(Arc<Selection>),
    /// Apply the settings that a reload has changed.
    Configuration { old: Arc<Configuration>, new: Arc<Configuration> },
    /// Set this host up as a backend, so that the first check of its server finds the VIP.
    Host(EffectiveServices),
    /// Start and stop health checks.
    Checks { services: EffectiveServices, is_joining: bool },
    /// Put the selected backends in force, and evict the flows of failed ones. The overlay may be the newer of the two.
    Backends(Arc<Selection>, Arc<Overlay>),
    /// Pass the drivers' latest samples to the core: checks that are failing or undecided, and the state of the links.
    Samples,
    /// Block these clients.
    Blocks(Arc<[Block]>),
    /// Give the VIPs up, or take them back.
    Drains(Drains),
    /// Offer this member's servers, and read the offers into [`Inputs::offered_servers`] and [`Inputs::own`].
    Offers(EffectiveServices),
    /// Exchange the lists of NAT backends with the peers.
    NatReplies,
    /// Tell the membership layer whether a joining member must wait.
    JoinWait(bool),
    /// Tell the membership layer whether the survivor of a pair keeps its lease.
    KeepsLeaseInPair(bool),
    /// Gossip this metadata.
    Metadata(Box<Metadata>),
    /// Tell the advertiser where and how each VIP may be advertised.
    Placements(Arc<Selection>),
    /// Advertise the VIPs of the installed tables.
    Advertisements(Arc<Selection>),
    /// Report the outcome of a reload of the file.
    Reloaded(ReloadOutcome),
    /// Publish the status.
    Status,
    /// Have the tables of a selection prepared, and then call [`Reconciler::handle_prepared`]. A reload may instead be
    /// refused with [`Reconciler::finish_rebuild`].
    Prepare { selection: Arc<Selection>, is_reload: bool },
}

/// A member's inputs, what follows from them, and how much of that is in force.
pub(super) struct Reconciler {
    pub(super) inputs: Inputs,
    desired: Desired,
    applied: Applied,
    rebuilds: Rebuilds,
}

/// What each kind of [`Change`] was last issued for.
#[derive(Default)]
struct Applied {
    configuration: Last<Same<Configuration>>,
    host: Last<Observed>,
    checks: Last<Same<Configuration>>,
    backends: Last<Same<Selection>>,
    samples: Last<Revision>,
    blocks: Last<Same<Overlay>>,
    drains: Last<Drains>,
    offers: Last<Observed>,
    nat_replies: Last<Observed>,
    join_wait: Last<bool>,
    keeps_lease_in_pair: Last<bool>,
    metadata: Last<(Metadata, Option<Instant>)>,
    placements: Last<Same<Configuration>>,
    advertisements: Last<(Same<Selection>, Revision)>,
    status: Last<(Same<Selection>, Revision)>,
}

/// What the host's setup and the exchanges with the peers depend on.
#[derive(Clone, PartialEq)]
struct Observed {
    overlay: Same<Overlay>,
    selection: Same<Selection>,
    view: Same<View>,
    observations: Revision,
    ticks: Revision,
}

impl Reconciler {
    /// Derives the state of a starting member. The caller starts the drivers with its configuration, its checks and its
    /// first selection, and [`Self::poll_change`] returns the rest.
    pub(super) fn new(now: Instant, mut inputs: Inputs) -> Self {
        let desired = derive(now, &inputs, None, None);
        // The first rebuild prepares the tables of the other sites.
        inputs.health.advance();
        let mut applied = Applied::default();
        // The caller starts the drivers with this configuration and its checks, so neither is issued as a change.
        applied.configuration.update(same(desired.configuration()));
        applied.checks.update(same(desired.configuration()));
        Self { inputs, desired, applied, rebuilds: Rebuilds::default() }
    }

    /// What followed from the inputs at the last [`Self::poll_change`].
    pub(super) const fn desired(&self) -> &Desired {
        &self.desired
    }

    /// The configuration file, as far as reloads have put it in force.
    pub(super) fn file(&self) -> &Config {
        self.desired.configuration().file()
    }

    /// The effective services.
    pub(super) fn effective(&self) -> &Effective {
        &self.desired.overlay.effective
    }

    /// Returns the first difference between what is desired and what is in force. The caller must apply it, and call
    /// again until there is none.
    ///
    /// A service is set up before it is checked, checked before it has backends, and has its tables before the peers
    /// learn of it or its VIP is advertised. The status shows a change before its client gets the reply.
    pub(super) fn poll_change(&mut self, now: Instant, verdicts: &Verdicts) -> Option<Change> {
        if let Some(selection) = self.poll_install() {
            return Some(Change::Install(selection));
        }
        self.desired = derive(now, &self.inputs, Some(&self.desired), None);
        if let Some(change) = self.poll_difference() {
            return Some(change);
        }
        // Everything is in force now, including the status, so the waiting clients may get their replies.
        self.rebuilds.send_replies();
        self.begin_rebuild(now, verdicts)
    }

    /// Returns the first kind of [`Change`] whose inputs differ from those that it was last issued for, and notes it as
    /// issued. The order of the tests is the order in which changes take effect.
    fn poll_difference(&mut self) -> Option<Change> {
        let Self { inputs, desired, applied, rebuilds } = self;
        let Desired { overlay, selection, .. } = &*desired;
        let configuration = &overlay.configuration;
        let services = &overlay.effective.services;
        let observed = Observed {
            overlay: same(overlay),
            selection: same(selection),
            view: same(&inputs.view),
            observations: inputs.observations,
            ticks: inputs.ticks,
        };

        if let Some(Same(old)) = applied.configuration.0.replace(same(configuration))
            && !Arc::ptr_eq(&old, configuration)
        {
            return Some(Change::Configuration { old, new: Arc::clone(configuration) });
        }
        if applied.host.update(observed.clone()) {
            return Some(Change::Host(services.clone()));
        }
        if applied.checks.update(same(configuration)) {
            return Some(Change::Checks { services: services.clone(), is_joining: selection.is_joining });
        }
        if applied.backends.update(same(selection)) {
            return Some(Change::Backends(Arc::clone(selection), Arc::clone(overlay)));
        }
        if applied.samples.update(inputs.ticks) {
            return Some(Change::Samples);
        }
        if applied.blocks.update(same(overlay)) {
            return Some(Change::Blocks(Arc::clone(&overlay.blocks)));
        }
        if applied.drains.update(overlay.drains) {
            return Some(Change::Drains(overlay.drains));
        }
        if applied.offers.update(observed.clone()) {
            return Some(Change::Offers(services.clone()));
        }
        if applied.nat_replies.update(observed) {
            return Some(Change::NatReplies);
        }
        if applied.join_wait.update(desired.join_wait) {
            return Some(Change::JoinWait(desired.join_wait));
        }
        if applied.keeps_lease_in_pair.update(configuration.has_member_servers) {
            return Some(Change::KeepsLeaseInPair(configuration.has_member_servers));
        }
        // Each new count repeats the metadata, because the membership layer ignores a new weight in some states.
        if applied.metadata.update((desired.metadata.clone(), inputs.own.counts.at)) {
            inputs.gossiped_weight = desired.metadata.weight;
            return Some(Change::Metadata(Box::new(desired.metadata.clone())));
        }
        if applied.placements.update(same(configuration)) {
            return Some(Change::Placements(Arc::clone(selection)));
        }
        if applied.advertisements.update((same(selection), inputs.ticks)) {
            return Some(Change::Advertisements(Arc::clone(selection)));
        }
        if let Some(outcome) = rebuilds.poll_outcome() {
            return Some(Change::Reloaded(outcome));
        }
        if applied.status.update((same(selection), inputs.ticks)) {
            return Some(Change::Status);
        }
        None
    }
}

/// The value for which a change was last issued, if there was one.
struct Last<T>(Option<T>);

impl<T> Default for Last<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: PartialEq> Last<T> {
    /// Stores `value`. Returns true if it differs from the last one.
    fn update(&mut self, value: T) -> bool {
        if self.0.as_ref() == Some(&value) {
            return false;
        }
        self.0 = Some(value);
        true
    }
}

/// Compares by identity, so that a turn costs the same with any number of services.
struct Same<T>(Arc<T>);

fn same<T>(value: &Arc<T>) -> Same<T> {
    Same(Arc::clone(value))
}

impl<T> Clone for Same<T> {
    fn clone(&self) -> Self {
        same(&self.0)
    }
}

impl<T> PartialEq for Same<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

#[cfg(test)]
mod tests;
