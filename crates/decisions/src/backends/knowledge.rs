//! What a member knows of its services, its peers and its network. The parts of the verdicts read it, and only
//! [`Verdicts`](super::Verdicts) changes it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_control::overrides::Overrides;
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;

use super::checks::Latest;
use super::doubt::Doubt;
use super::{BackendCheck, Checks, Health, HealthTable, MemberServices, Paths, PeerViews};
use crate::member::fitness::Isolation;

/// The latest inputs, and the selection in force.
pub(crate) struct Knowledge {
    pub(crate) local: MemberId,
    /// The latest results, which may be newer than `health`.
    pub(crate) checks: Checks,
    /// The services of the selection in force.
    pub(crate) services: Arc<MemberServices>,
    /// The health of the selection in force.
    pub(crate) health: Arc<HealthTable>,
    /// The overrides that `services` include.
    pub(crate) overrides_in_force: Arc<Overrides>,
    pub(crate) peers: PeerViews,
    /// The peers to which this member has a connection.
    pub(crate) connected: BTreeSet<MemberId>,
    pub(crate) isolation: Isolation,
    pub(crate) doubt: Doubt,
    pub(crate) paths: Paths,
    /// The backends without a working next hop, and since when each has had none.
    pub(crate) unrouted: BTreeMap<IpAddr, Instant>,
}

impl Knowledge {
    pub(crate) fn new(local: MemberId, address: IpAddr) -> Self {
        Self {
            local,
            checks: Checks::new(address),
            services: Arc::default(),
            health: Arc::default(),
            overrides_in_force: Arc::default(),
            peers: PeerViews::default(),
            connected: BTreeSet::new(),
            isolation: Isolation::default(),
            doubt: Doubt::default(),
            paths: Paths::default(),
            unrouted: BTreeMap::new(),
        }
    }

    pub(crate) fn set_paths(&mut self, now: Instant, paths: Paths) {
        self.unrouted.retain(|address, _| paths.failed_backends.contains(address));
        for address in &paths.failed_backends {
            self.unrouted.entry(*address).or_insert(now);
        }
        self.paths = paths;
    }

    pub(crate) fn has_joined(&self) -> bool {
        self.peers.view.has_joined(self.local)
    }

    /// Returns true if this member is cut off, may be, or has only just returned.
    pub(crate) fn may_be_cut_off(&self) -> bool {
        self.doubt.is_in_doubt() || self.isolation == Isolation::Unsure
    }

    /// Iterates over the members of all sites.
    pub(crate) fn all_members(&self) -> impl Iterator<Item = MemberId> {
        self.peers.cluster.members.iter().map(|member| member.id)
    }

    /// Finds one of the services that this member forwards.
    pub(crate) fn service(&self, key: ServiceKey) -> Option<&ServiceSpec> {
        self.services.served.iter().find(|service| service.key() == key)
    }

    /// Returns the results of this member's own checks of a backend.
    pub(crate) fn own_result(&self, service: &ServiceSpec, backend: &BackendSpec) -> Option<BackendCheck> {
        self.checks.own_result(service.key(), service.backend_id(backend))
    }

    /// Returns true if the backend is unhealthy in the selection in force.
    pub(crate) fn is_unhealthy(&self, service: &ServiceSpec, backend: &BackendSpec) -> bool {
        self.health.is_unhealthy(service.key(), service.backend_id(backend))
    }

    /// Returns true if the backend is unhealthy, and has not begun to pass its checks again.
    pub(crate) fn has_failed(&self, service: &ServiceSpec, backend: &BackendSpec) -> bool {
        self.is_unhealthy(service, backend)
            && !self.checks.has_recovered(service.key(), service.backend_id(backend))
    }

    /// Returns true if the backend is healthy, and has passed its latest check.
    pub(crate) fn passes(&self, service: &ServiceSpec, backend: &BackendSpec) -> bool {
        let id = service.backend_id(backend);
        self.checks.confirms(service.key(), id, Health::Healthy)
            && self.checks.latest(service.key(), id) == Some(Latest::Passed)
    }
}
