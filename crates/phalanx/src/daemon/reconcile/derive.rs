//! Computes a member's desired state from its inputs, such as its services, their backends and its weight.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use phalanx_advertise::{Placements, Restriction};
use phalanx_config::{CacheMode, Config};
use phalanx_control::overrides::Overrides;
use phalanx_decisions::backends::server_roles::Roles;
use phalanx_decisions::backends::{MemberServices, Verdicts};
use phalanx_decisions::member::gossiped_weight::{WeightInputs, gossiped_weight};
use phalanx_decisions::member::suspension;
use phalanx_forwarder::Block;
use phalanx_membership::{CatalogSummary, Digest, Metadata, Release, SharedSettings};
use phalanx_services::placements::{placements, restrictions};
use phalanx_services::{Configured, Effective};

use super::{Inputs, Selection, Sources};

/// What should be in force.
pub(in crate::daemon) struct Desired {
    pub(in crate::daemon) overlay: Arc<Overlay>,
    /// It follows a new overlay only with the next rebuild, and always has the same configuration.
    pub(in crate::daemon) selection: Arc<Selection>,
    /// A joining member must not become active, because it does not yet pick the backends that its peers do.
    pub(in crate::daemon) join_wait: bool,
    pub(in crate::daemon) metadata: Metadata,
}

/// What follows from the sources alone.
pub(in crate::daemon) struct Configuration {
    pub(in crate::daemon) sources: Arc<Sources>,
    pub(in crate::daemon) configured: Arc<Configured>,
    pub(in crate::daemon) shared_settings: SharedSettings,
    pub(in crate::daemon) placements: Placements,
    pub(in crate::daemon) restrictions: BTreeMap<IpAddr, Restriction>,
    /// A service of the file or the catalog has the members' own servers as its backends.
    pub(super) has_member_servers: bool,
}

/// A configuration with the overrides, the servers' roles and the lost members applied.
pub(in crate::daemon) struct Overlay {
    pub(in crate::daemon) configuration: Arc<Configuration>,
    pub(super) overrides: Arc<Overrides>,
    roles: Arc<Roles>,
    lost: Vec<IpAddr>,
    /// The services to forward, check and advertise, and the member's weight.
    pub(in crate::daemon) effective: Effective,
    /// The same services, as the verdicts on their backends need them.
    pub(in crate::daemon) services: Arc<MemberServices>,
    /// The blocked clients, sorted.
    pub(in crate::daemon) blocks: Arc<[Block]>,
    pub(super) drains: Drains,
}

/// The drains that make this member give up its VIPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::daemon) struct Drains {
    pub(in crate::daemon) member: bool,
    pub(in crate::daemon) site: bool,
}

/// Returns what should be in force. A stage of `before` is reused if its inputs are the same, so the cost does not
/// depend on the number of services unless they have changed.
///
/// Pass `verdicts` to select the backends again. Only a rebuild does, because they need new tables. Without `before`, no
/// check has a result yet.
pub(super) fn derive(
    now: Instant,
    inputs: &Inputs,
    before: Option<&Desired>,
    verdicts: Option<&Verdicts>,
) -> Desired {
    // The file, the catalog, Kubernetes and the peers' servers give the services, and where their VIPs may be advertised.
    let configuration = match before.map(Desired::configuration) {
        Some(before) if Arc::ptr_eq(&before.sources, &inputs.sources) => Arc::clone(before),
        _ => Arc::new(Configuration::new(&inputs.sources)),
    };

    // The overrides, the roles and the lost members give the effective services with their checks, the blocks and the drains.
    let overlay = match before.map(|before| &before.overlay) {
        Some(before) if before.is_of(&configuration, inputs) => Arc::clone(before),
        _ => Arc::new(Overlay::new(now, configuration, inputs)),
    };

    // The results of the checks give the usable backends. The advertisements follow these.
    let selection = match (before, verdicts) {
        (Some(before), None) => Arc::clone(&before.selection),
        (Some(before), Some(verdicts)) => Arc::new(before.selection.next(now, &overlay, inputs, verdicts)),
        (None, _) => Arc::new(Selection::first(now, &overlay, inputs)),
    };

    // A joining member must pick the same backends as its peers, so it waits for its first checks and for their
    // servers.
    let join_wait = selection.backends.awaits_first_results
        || inputs.offered_servers.awaits_offers
        || inputs.has_new_servers()
        || inputs.has_other_defaults();
    let metadata = metadata(&overlay, inputs);
    Desired { overlay, selection, join_wait, metadata }
}

impl Desired {
    pub(in crate::daemon) fn configuration(&self) -> &Arc<Configuration> {
        &self.overlay.configuration
    }
}

impl Configuration {
    fn new(sources: &Arc<Sources>) -> Self {
        let file = &sources.file;
        let configured = Configured::except(
            file,
            Arc::clone(&sources.applied),
            Arc::clone(&sources.kubernetes),
            &sources.suspended,
            if sources.has_previous_release { Release::V0_9 } else { Release::V0_10 },
        )
        .with_peer_servers(file, Arc::clone(&sources.peer_servers));
        Self {
            sources: Arc::clone(sources),
            shared_settings: file.shared_settings(),
            placements: placements(file, &configured),
            restrictions: restrictions(file, &configured),
            has_member_servers: configured.outside_kubernetes().iter().any(|one| one.on_members.is_some()),
            configured: Arc::new(configured),
        }
    }

    pub(in crate::daemon) fn file(&self) -> &Config {
        &self.sources.file
    }
}

impl Overlay {
    fn new(now: Instant, configuration: Arc<Configuration>, inputs: &Inputs) -> Self {
        let member = &configuration.file().member;
        let overrides = &inputs.overrides;
        let lost = lost_nodes(&configuration, inputs);
        let configured = Arc::clone(&configuration.configured);
        let mut effective = Effective::new(configured, member.id, overrides, now, lost);
        effective.update_services(|services| inputs.offered_servers.roles.assign(services));
        let drains = Drains {
            // A weight of 0 in the file makes a director, whose purpose is to receive traffic.
            member: overrides.weight_of(now, member.id, 1) == 0,
            site: overrides.is_site_drained(now, &member.site),
        };
        Self {
            overrides: Arc::clone(overrides),
            roles: Arc::clone(&inputs.offered_servers.roles),
            lost: lost.to_vec(),
            services: Arc::new(effective.for_verdicts(configuration.file())),
            effective,
            blocks: overrides.blocks(now).map(|(block, _)| block).collect(),
            drains,
            configuration,
        }
    }

    /// Whether this overlay was derived from the same inputs, so that it can be reused.
    fn is_of(&self, configuration: &Arc<Configuration>, inputs: &Inputs) -> bool {
        Arc::ptr_eq(&self.configuration, configuration)
            && Arc::ptr_eq(&self.overrides, &inputs.overrides)
            && Arc::ptr_eq(&self.roles, &inputs.offered_servers.roles)
            && self.lost == lost_nodes(configuration, inputs)
    }
}

/// Returns the lost members that may be Kubernetes nodes. Elsewhere the loss of a member must not cause a rebuild.
fn lost_nodes<'a>(configuration: &Configuration, inputs: &'a Inputs) -> &'a [IpAddr] {
    if configuration.configured.kubernetes.nodes.is_empty() { &[] } else { &inputs.lost }
}

/// Returns the metadata that this member gossips.
fn metadata(overlay: &Overlay, inputs: &Inputs) -> Metadata {
    let file = overlay.configuration.file();
    let configured = &overlay.effective.configured;
    let own = &inputs.own;
    let deferred_to = if overlay.configuration.sources.suspended.is_retired {
        suspension::serving_peer(&inputs.view, file.member.id, configured.backends_digest)
    } else {
        own.defers_to.and_then(|peer| inputs.view.get(peer))
    };
    Metadata {
        weight: gossiped_weight(WeightInputs {
            wanted: overlay.effective.weight,
            gossiped: inputs.gossiped_weight,
            is_withdrawing: own.is_withdrawing,
            is_demoted: own.is_demoted,
            defers: deferred_to.is_some(),
        }),
        site: file.member.site.clone(),
        admin_address: (!file.admin.listen.ip().is_loopback()).then_some(file.admin.listen),
        transfer_address: Some(file.transfer_address()),
        fingerprint: own.fingerprint,
        cache: file.member.cache == CacheMode::All,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        // A member that defers owns no flows, so its own backends must not count as a disagreement.
        backends: deferred_to.map_or(Digest(configured.backends_digest), |peer| peer.metadata.backends),
        flows: own.counts.flows,
        unprotected: own.counts.unprotected,
        answers: own.answers.clone(),
        offer: Some(own.offer),
        // A member joins only once it has caught up with Kubernetes too.
        catalog: Some(CatalogSummary {
            has_caught_up: own.catalog.has_caught_up && !configured.kubernetes.is_provisional,
            ..own.catalog
        }),
        nat_replies: own.nat_replies,
        has_young_flows: !file.cluster.replicate_after.is_zero(),
        pause: None,
        name: file.member.name.clone(),
    }
}
