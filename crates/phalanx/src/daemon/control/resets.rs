//! Finds the backends whose flows are evicted, and those that stay drained after a failure. The other members are asked
//! before TCP connections are reset or a backend is drained: see [`ResetAgreement`].

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use phalanx_config::{BackendSpec, OnFailure, OnRecovery, Protocol, ServiceSpec};
use phalanx_control::FailedBackends;
use phalanx_control::overrides::{OverrideRequest, OverrideValue, Overrides, Subject};
use phalanx_control::peer_replies::Replies;
use phalanx_control::reset_agreement::{ResetAgreement, ServiceBackend, Vote};
use phalanx_flow::{BackendId, MemberId, Method};
use phalanx_forwarder::BackendKey;
use phalanx_health::{BackendCheck, Health, HealthTable};

/// The author of the drains that `on_recovery = "manual"` sets.
pub(super) const FAILURE_AUTHOR: &str = "on_recovery";

/// The members' agreement on the backends that this member finds unhealthy.
#[derive(Default)]
pub(super) struct Resets {
    agreement: ResetAgreement,
    /// The backends whose connections this member would reset.
    to_reset: BTreeSet<ServiceBackend>,
    /// The backends that this member would drain: they have failed while in use, and have `on_recovery = "manual"`. A
    /// standby that never passed its check is not among them, so that it can still be promoted.
    to_drain: BTreeSet<ServiceBackend>,
    /// For those of them that a sibling has outlived, the number of their failed checks at that time.
    outlived_at: HashMap<ServiceBackend, u64>,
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
    ///
    /// While a member is missing, this one may be the one that is cut off, and its drains would spread when it returns. It
    /// then drains only a backend that still fails after another one of its service has passed a check.
    pub(super) fn poll_drains(
        &mut self,
        is_member_missing: bool,
        checks: impl FnOnce() -> Vec<BackendCheck>,
    ) -> Vec<OverrideRequest> {
        self.outlived_at.retain(|backend, _| self.to_drain.contains(backend));
        let checks = if is_member_missing && !self.to_drain.is_empty() { checks() } else { Vec::new() };
        let mut is_outlived = |backend @ (service, key): &ServiceBackend| {
            let mut siblings = checks.iter().filter(|check| check.service == *service);
            let own = siblings.clone().find(|check| BackendKey::of(&check.backend) == *key)?;
            let since = own.failing_since?;
            siblings.find(|sibling| sibling.last_success_at > Some(since))?;
            // The first of two further checks may have begun too early.
            Some(own.bad >= *self.outlived_at.entry(*backend).or_insert(own.bad) + 2)
        };
        let agreed = self.to_drain.extract_if(.., |backend| {
            self.agreement.is_agreed(backend) && (!is_member_missing || is_outlived(backend) == Some(true))
        });
        let drain = |(service, backend)| OverrideRequest {
            subject: Subject::Backend(service, backend),
            value: OverrideValue::Drain,
            author: FAILURE_AUTHOR.to_owned(),
            lasts: None,
            deadline: None,
        };
        agreed.map(drain).collect()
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
        let earlier = std::mem::take(&mut self.to_drain);
        for service in services.iter().filter(|service| service.has_manual_recovery()) {
            for backend in &service.backends {
                let (key, id) = (service.key(), service.backend_id(backend));
                let is_manual =
                    service.health_of(backend).is_some_and(|check| check.on_recovery == OnRecovery::Manual);
                let was_in_use = earlier.contains(&(key, backend.key()))
                    || before.get(key, id).is_some_and(Health::is_usable);
                // Once any member has set the drain, a later `undrain` must be the last word.
                let set = overrides.get(now, &Subject::Backend(key, backend.key()));
                let stays_drained =
                    set.is_some_and(|set| set.value == OverrideValue::Drain && set.ends.is_none());
                if is_manual && was_in_use && health.is_unhealthy(key, id) && !stays_drained {
                    self.to_drain.insert((key, backend.key()));
                }
            }
        }
        self.agreement.handle_unhealthy(now, &self.to_reset | &self.to_drain);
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
