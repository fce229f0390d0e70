//! Finds the backends whose flows are evicted, and those that stay drained after a failure. The other members are asked
//! before TCP connections are reset or a backend is drained: see [`ResetAgreement`].

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use phalanx_config::{BackendSpec, OnFailure, Protocol, ServiceSpec};
use phalanx_control::FailedBackends;
use phalanx_control::overrides::{OverrideRequest, Overrides, Subject};
use phalanx_control::peer_replies::Replies;
use phalanx_control::reset_agreement::{ResetAgreement, ServiceBackend, Vote};
use phalanx_flow::{BackendId, MemberId, Method};
use phalanx_forwarder::BackendKey;
use phalanx_health::{BackendCheck, HealthTable};

use crate::daemon::policy::manual_recovery::ManualRecovery;

/// The members' agreement on the backends that this member finds unhealthy.
#[derive(Default)]
pub(super) struct Resets {
    agreement: ResetAgreement,
    /// The backends whose connections this member would reset.
    to_reset: BTreeSet<ServiceBackend>,
    manual_recovery: ManualRecovery,
}

impl Resets {
    /// Returns the backends to ask all live peers about, if a query is due.
    pub(super) fn poll_query(&mut self, now: Instant) -> Option<Vec<ServiceBackend>> {
        self.agreement.poll_query(now)
    }

    /// Handles the replies to a query. Returns true if an agreement began or ended.
    pub(super) fn handle_votes(
        &mut self,
        now: Instant,
        replies: &Replies<Vec<Vote>>,
        names: &Overrides,
    ) -> bool {
        let changed = self.agreement.handle_replies(now, replies);
        for backend @ (key, address) in changed.iter().filter(|backend| self.to_reset.contains(backend)) {
            let service = names.service_name(*key);
            if self.agreement.is_agreed(backend) {
                tracing::info!(service, backend = %address, "members agree that backend is unhealthy; resetting its connections");
            } else {
                tracing::info!(service, backend = %address, "members disagree that backend is unhealthy; keeping its connections");
            }
        }
        !changed.is_empty()
    }

    /// Returns the drains of the failed backends on which the members agree.
    pub(super) fn poll_drains(
        &mut self,
        is_member_missing: bool,
        checks: impl FnOnce() -> Vec<BackendCheck>,
    ) -> Vec<OverrideRequest> {
        let is_agreed = |backend: &ServiceBackend| self.agreement.is_agreed(backend);
        self.manual_recovery
            .poll_drains(is_agreed, is_member_missing, || checks().iter().map(Into::into).collect())
    }

    /// Takes this member's own results, which follow `before`, and returns each service's failed backends. Flows are evicted
    /// from those whose drain deadline has passed, and from the evictable ones. TCP connections are reset only if the other
    /// members agree.
    pub(super) fn update(
        &mut self,
        now: Instant,
        services: &[ServiceSpec],
        before: &HealthTable,
        health: &HealthTable,
        overrides: &Overrides,
    ) -> Vec<FailedBackends> {
        let tcp = services.iter().filter(|service| service.protocol == Protocol::Tcp);
        let to_reset = tcp.flat_map(|service| {
            evictable(service, health).into_iter().map(|id| (service.key(), BackendKey::of(&id)))
        });
        self.to_reset = to_reset.collect();
        self.manual_recovery.update(now, services, before, health, overrides);
        self.agreement.handle_unhealthy(now, &self.to_reset | self.manual_recovery.failed());
        let failed = |service: &ServiceSpec| {
            let mut evicted = overdue(now, service, overrides);
            for id in evictable(service, health) {
                let is_agreed = self.agreement.is_agreed(&(service.key(), BackendKey::of(&id)));
                if (is_agreed || service.protocol == Protocol::Udp) && !evicted.contains(&id) {
                    evicted.push(id);
                }
            }
            let ids = service.backends.iter().map(|backend| service.backend_id(backend));
            FailedBackends {
                unhealthy: ids.filter(|id| health.is_unhealthy(service.key(), *id)).collect(),
                evicted,
            }
        };
        services.iter().map(failed).collect()
    }
}

/// Builds the reply to a peer's query.
pub(super) fn votes(asked: &[ServiceBackend], services: &[ServiceSpec], health: &HealthTable) -> Vec<Vote> {
    let services: HashMap<_, _> = services.iter().map(|service| (service.key(), service)).collect();
    let vote = |(key, address): &ServiceBackend| {
        let service = services.get(key)?;
        let backend = service.backends.iter().find(|backend| backend.key() == *address)?;
        let is_unhealthy = health.is_unhealthy(*key, service.backend_id(backend));
        Some(if is_unhealthy { Vote::Unhealthy } else { Vote::NotUnhealthy })
    };
    asked.iter().map(|backend| vote(backend).unwrap_or(Vote::Abstain)).collect()
}

/// Returns the unhealthy backends whose flows this member would evict. A UDP flow can move to another backend.
/// Eviction ends a TCP connection, so a failed check causes it only with `on_failure = "reset"`.
fn evictable(service: &ServiceSpec, health: &HealthTable) -> Vec<BackendId> {
    let is_evictable = |backend: &&BackendSpec| {
        let reset = service.health_of(backend).is_some_and(|check| check.on_failure == OnFailure::Reset);
        (reset || service.protocol == Protocol::Udp)
            && health.is_unhealthy(service.key(), service.backend_id(backend))
    };
    let ids: Vec<_> =
        service.backends.iter().filter(is_evictable).map(|one| service.backend_id(one)).collect();
    if ids.is_empty() || health.usable(service).may_evict { ids } else { Vec::new() }
}

/// Returns the service's backends whose drain deadline has passed.
fn overdue(now: Instant, service: &ServiceSpec, overrides: &Overrides) -> Vec<BackendId> {
    let id = |BackendKey { address, port }| match port {
        Some(port) => Some(BackendId::new(address, Method::Nat, port)),
        None => {
            (service.method != Method::Nat).then(|| BackendId::new(address, service.method, service.gue_port))
        }
    };
    let is_due = |member: MemberId| {
        overrides.get(now, &Subject::Member(member.0)).and_then(|set| set.resets).is_some_and(|at| at <= now)
    };
    let of_members = service.backends.iter().filter(|server| server.member.is_some_and(is_due));
    overrides
        .overdue(now, service.key())
        .into_iter()
        .chain(of_members.map(BackendSpec::key))
        .filter_map(id)
        .collect()
}
