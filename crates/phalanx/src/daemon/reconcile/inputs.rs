//! Everything that a member's state follows from.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use phalanx_advertise::Offer;
use phalanx_control::overrides::Overrides;
use phalanx_decisions::backends::server_roles::Roles;
use phalanx_flow::MemberId;
use phalanx_membership::{CatalogSummary, OfferSummary, View};
use phalanx_services::PeerServers;

use super::Sources;

/// The inputs of [`derive`](super::derive()). A value in an [`Arc`] counts as changed when the `Arc` is replaced.
#[derive(Clone)]
pub(in crate::daemon) struct Inputs {
    /// The file, the catalog, Kubernetes and the peers' servers. The forwarder may refuse new ones, so they change only
    /// through [`Reconciler::queue_reload`](super::Reconciler::queue_reload).
    pub(super) sources: Arc<Sources>,
    pub(in crate::daemon) overrides: Arc<Overrides>,
    /// The addresses of the members that are confirmed dead.
    pub(in crate::daemon) lost: Vec<IpAddr>,
    pub(in crate::daemon) view: Arc<View>,
    /// A member of any site runs version 0.9. This is in force once a reload has made it part of the [`Sources`].
    pub(in crate::daemon) has_previous_release: bool,
    pub(in crate::daemon) offered_servers: OfferedServers,
    /// Advances when the verdicts ask for a new selection. A rebuild reads the results of the checks when it begins, so that
    /// many changes share one.
    pub(in crate::daemon) health: Revision,
    /// Advances when an offer, a check of this member's server or a peer's list of NAT backends may have changed.
    pub(in crate::daemon) observations: Revision,
    /// Advances several times per second, for the drivers that follow the time.
    pub(in crate::daemon) ticks: Revision,
    pub(in crate::daemon) own: OwnState,
    /// The weight that the member has gossiped last.
    pub(super) gossiped_weight: u32,
}

/// What the members' offers say about their servers.
#[derive(Clone)]
pub(in crate::daemon) struct OfferedServers {
    /// The peers' servers. They are in force once a reload has made them part of the [`Sources`].
    pub(in crate::daemon) servers: Arc<PeerServers>,
    pub(in crate::daemon) roles: Arc<Roles>,
    /// The offer of a peer is still missing.
    pub(in crate::daemon) awaits_offers: bool,
}

/// What the drivers report about this member, for its metadata.
#[derive(Clone)]
pub(in crate::daemon) struct OwnState {
    /// The fingerprint of this process's certificate.
    pub(in crate::daemon) fingerprint: [u8; 32],
    pub(in crate::daemon) catalog: CatalogSummary,
    pub(in crate::daemon) offer: OfferSummary,
    /// See [`phalanx_membership::Metadata::answers`].
    pub(in crate::daemon) answers: Option<Vec<u32>>,
    /// The digest of this member's list of NAT backends, if it has any.
    pub(in crate::daemon) nat_replies: Option<u32>,
    pub(in crate::daemon) counts: Counts,
    /// The member leaves or its site is drained, and routers may still send packets to it.
    pub(in crate::daemon) is_withdrawing: bool,
    /// A peer reaches backends that this member does not.
    pub(in crate::daemon) is_demoted: bool,
    /// The peer to which this member leaves its flows, because that one has the better view of Kubernetes.
    pub(in crate::daemon) defers_to: Option<MemberId>,
}

/// The member's flows.
#[derive(Clone, Copy, Default)]
pub(in crate::daemon) struct Counts {
    /// When they were counted, or `None` before the first count.
    pub(in crate::daemon) at: Option<Instant>,
    pub(in crate::daemon) flows: u64,
    pub(in crate::daemon) unprotected: u64,
}

/// Stands for an input whose value a driver holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::daemon) struct Revision(u64);

impl Revision {
    /// Notes that the value has changed.
    pub(in crate::daemon) const fn advance(&mut self) {
        self.0 += 1;
    }
}

impl Inputs {
    /// Returns the inputs of a member that has not heard from any peer.
    pub(in crate::daemon) fn new(sources: Sources, overrides: Arc<Overrides>, own: OwnState) -> Self {
        Self {
            offered_servers: OfferedServers {
                servers: Arc::clone(&sources.peer_servers),
                roles: Arc::default(),
                awaits_offers: false,
            },
            gossiped_weight: sources.file.member.weight,
            sources: Arc::new(sources),
            overrides,
            lost: Vec::new(),
            view: Arc::default(),
            has_previous_release: false,
            health: Revision::default(),
            observations: Revision::default(),
            ticks: Revision::default(),
            own,
        }
    }

    /// Returns true if the services in force have the defaults of another release than the peers use.
    pub(super) fn has_other_defaults(&self) -> bool {
        self.has_previous_release != self.sources.has_previous_release
    }

    /// Returns true if the peers' servers differ from those in force.
    pub(super) fn has_new_servers(&self) -> bool {
        !Arc::ptr_eq(&self.offered_servers.servers, &self.sources.peer_servers)
    }
}

impl OwnState {
    /// Returns the state of a member that offers nothing yet.
    pub(in crate::daemon) fn new(fingerprint: [u8; 32], catalog: CatalogSummary) -> Self {
        Self {
            fingerprint,
            catalog,
            offer: Offer::default().summary(),
            answers: None,
            nat_replies: None,
            counts: Counts::default(),
            is_withdrawing: false,
            is_demoted: false,
            defers_to: None,
        }
    }
}
