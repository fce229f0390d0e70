//! Decides which backends lose their flows. An evicted UDP flow moves to another backend, and a TCP connection is reset.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use phalanx_config::{BackendSpec, OnFailure, Protocol, ServiceSpec};
use phalanx_control::overrides::{Override, OverrideSubject, Overrides};
use phalanx_flow::member::Liveness;
use phalanx_flow::{BackendId, MemberId, Method};
use phalanx_forwarder::BackendKey;
use phalanx_membership::View;

use crate::backends::writers::Writers;
use crate::backends::{Health, HealthTable};

/// Why a member would evict a backend's flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ground {
    /// The backend has failed, and its service's settings say that this ends its flows.
    Failure,
    /// The server's machine seems dead, and no setting asks for resets. It may only be suspended, so its idle connections
    /// are left alone.
    Silence,
    /// The backend is a spare or a standby server that is not in use, and its service has `on_move = "reset"`.
    Standby,
}

/// What a member knows about the backends.
#[derive(Clone, Copy)]
pub(crate) struct Evidence<'a> {
    /// The time of the decision.
    pub(crate) now: Instant,
    /// This member's results of the checks.
    pub(crate) health: &'a HealthTable,
    /// The overrides in force.
    pub(crate) overrides: &'a Overrides,
    /// See [`dead_machines`].
    pub(crate) dead_machines: &'a BTreeSet<MemberId>,
    /// The servers on which the members have agreed.
    pub(crate) writers: &'a Writers,
}

impl Evidence<'_> {
    /// Returns the backends whose flows this member would evict.
    pub(crate) fn evictable(&self, service: &ServiceSpec) -> Vec<(BackendId, Ground)> {
        // Selecting the usable backends is costly, and most services have no failed one.
        let usable = std::cell::LazyCell::new(|| self.health.usable(service));
        let mut evictable = Vec::new();
        for (index, backend) in service.backends.iter().enumerate() {
            if let Some(ground) = self.ground(service, backend, || usable.may_evict[index]) {
                evictable.push((service.backend_id(backend), ground));
            }
        }
        evictable
    }

    /// Returns why a backend loses its flows, if it does. `may_evict` is false while the service might fail open to it.
    fn ground(
        &self,
        service: &ServiceSpec,
        backend: &BackendSpec,
        may_evict: impl FnOnce() -> bool,
    ) -> Option<Ground> {
        // The members have agreed on another writer.
        let is_replaced = self.writers.is_replaced(service, backend.key(), self.health);
        if self.is_unhealthy(service, backend) {
            let ends_flows = self.failure_ends_flows(service, backend);
            if is_replaced || (ends_flows && may_evict()) {
                return Some(Ground::Failure);
            }
            // A dead machine's connections cannot continue, so their clients should move to any server that is left.
            let is_dead = backend.member.is_some_and(|member| self.dead_machines.contains(&member));
            if is_dead && service.backends.iter().any(|other| !self.is_unhealthy(service, other)) {
                let is_asked_for = ends_flows || service.resets_on_move();
                return Some(if is_asked_for { Ground::Failure } else { Ground::Silence });
            }
        }
        (is_replaced || self.is_displaced(service, backend)).then_some(Ground::Standby)
    }

    /// Returns true if the flows of an unhealthy backend end, instead of waiting for it to recover.
    fn failure_ends_flows(&self, service: &ServiceSpec, backend: &BackendSpec) -> bool {
        // On the members, the healthy server becomes the writer by the election, without votes.
        let has_new_writer =
            service.on_members.is_some() && service.enforces_one_writer() && self.has_healthy_server(service);
        service.protocol == Protocol::Udp
            || has_new_writer
            || self.writers.is_abandoned(&(service.key(), backend.key()))
            || service.health_of(backend).is_some_and(|check| check.on_failure == OnFailure::Reset)
    }

    fn is_unhealthy(&self, service: &ServiceSpec, backend: &BackendSpec) -> bool {
        self.health.is_unhealthy(service.key(), service.backend_id(backend))
    }

    fn has_healthy_server(&self, service: &ServiceSpec) -> bool {
        let mut undrained = service.backends.iter().filter(|server| server.effective_weight() > 0);
        undrained
            .any(|server| self.health.get(service.key(), service.backend_id(server)) == Some(Health::Healthy))
    }

    /// Returns true if a regular backend or the active server is usable, and this spare or standby may not keep its flows.
    pub(crate) fn is_displaced(&self, service: &ServiceSpec, server: &BackendSpec) -> bool {
        // Where the members vote on the writer, their agreement decides instead.
        if !service.resets_on_move() || !server.spare || self.writers.covers(service.key()) {
            return false;
        }
        // A drain's deadline lets the connections finish, unless they would make a second writer.
        let has_deadline =
            |set: &Override| set.resets.is_some_and(|at| self.now < at) && !service.enforces_one_writer();
        // Members clear a provisional drain only while none of them votes against the backend.
        let is_postponed = |subject: OverrideSubject| {
            self.overrides
                .get(self.now, &subject)
                .is_some_and(|set| set.is_provisional() || has_deadline(set))
        };
        let waits = is_postponed(OverrideSubject::Backend(service.key(), server.key()))
            || server.member.is_some_and(|member| is_postponed(OverrideSubject::Member(member.0)));
        let has_taken_over = |other: &BackendSpec| {
            !other.spare
                && other.effective_weight() > 0
                && self.health.is_usable(service.key(), service.backend_id(other))
        };
        service.backends.iter().any(has_taken_over) && !waits
    }
}

/// Returns the failed members whose machines are dead, so that their servers' connections cannot continue.
///
/// A dead daemon's kernel still answers ARP or NDP, so its address is not among `silent`. Silence counts only while a
/// VIP's router or a third member answers, because this member may be the one that is cut off.
pub(crate) fn dead_machines(
    local: MemberId,
    view: &View,
    services: &[ServiceSpec],
    silent: &BTreeSet<IpAddr>,
    hears_router: impl Fn(IpAddr) -> bool,
) -> BTreeSet<MemberId> {
    let hears_peer =
        view.members.iter().any(|member| member.id != local && member.liveness == Liveness::Alive);
    let has_witness = |service: &&ServiceSpec| {
        service.on_members.is_some() && (hears_peer || hears_router(service.address))
    };
    let servers = services.iter().filter(has_witness).flat_map(|service| &service.backends);
    let members =
        servers.filter(|server| silent.contains(&server.address)).filter_map(|server| server.member);
    members.filter(|member| view.get(*member).is_none()).collect()
}

/// Returns the service's backends whose drain deadline has passed.
pub(crate) fn overdue(now: Instant, service: &ServiceSpec, overrides: &Overrides) -> Vec<BackendId> {
    let is_due = |member: MemberId| {
        overrides.get(now, &OverrideSubject::Member(member.0)).is_some_and(|set| set.is_resetting(now))
    };
    let of_members = service.backends.iter().filter(|server| server.member.is_some_and(is_due));
    overrides
        .overdue(now, service.key())
        .into_iter()
        .chain(of_members.map(BackendSpec::key))
        .flat_map(|backend| ids_of(service, backend))
        .collect()
}

/// Iterates over a backend's IDs with each method that it may have. A connection keeps its method when the service gets
/// another one.
pub(crate) fn ids_of(service: &ServiceSpec, backend: BackendKey) -> impl Iterator<Item = BackendId> {
    let BackendKey { address, port } = backend;
    let methods: &[Method] =
        if port.is_some() { &[Method::Nat, Method::Snat] } else { &[Method::L2, Method::IpIp, Method::Gue] };
    methods.iter().map(move |method| BackendId::new(address, *method, port.unwrap_or(service.gue_port)))
}
