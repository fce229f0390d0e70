//! Finds the backends whose flows are evicted, and those that stay drained after a failure. The other members are asked
//! before TCP connections are reset or a backend is drained: see [`ResetAgreement`].

pub(crate) mod eviction;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use phalanx_config::{Protocol, ServiceSpec};
use phalanx_control::FailedBackends;
use phalanx_control::overrides::{OverrideRequest, Overrides};
use phalanx_control::peer_replies::Replies;
use phalanx_flow::MemberId;
use phalanx_forwarder::{BackendKey, ServiceKey};

use self::eviction::{Evidence, Ground, overdue};
use crate::agreement::{LoneDecision, ResetAgreement, ServiceBackend, Vote};
use crate::drains::manual_recovery::ManualRecovery;
use crate::{BackendCheck, HealthTable};

/// The members' agreement on the backends that this member finds unhealthy.
#[derive(Default)]
pub(crate) struct Resets {
    /// The agreement on resets, among the members that share this one's rows.
    agreement: ResetAgreement,
    /// The agreement on drains, among the members of all sites, because a drain applies to them all.
    pub(crate) drain_agreement: ResetAgreement,
    /// The backends whose connections this member would reset.
    to_reset: BTreeMap<ServiceBackend, Ground>,
    /// The failed members whose machines are dead.
    pub(crate) dead_machines: BTreeSet<MemberId>,
    pub(crate) manual_recovery: ManualRecovery,
}

impl Resets {
    /// Returns the backends to ask all live peers about, if a query is due.
    pub(crate) fn poll_query(&mut self, now: Instant) -> Option<Vec<ServiceBackend>> {
        self.agreement.poll_query(now)
    }

    /// See [`ResetAgreement::handle_new_voter`].
    pub(crate) fn handle_new_voter(&mut self, now: Instant) -> bool {
        self.agreement.handle_new_voter(now)
    }

    /// Handles the replies to a query. Returns true if an agreement began or ended.
    pub(crate) fn handle_votes(
        &mut self,
        now: Instant,
        replies: &Replies<Vec<Vote>>,
        names: &Overrides,
    ) -> bool {
        let changed = self.agreement.handle_replies(now, replies);
        self.log_changes(&changed, names, replies.is_empty());
        !changed.is_empty()
    }

    /// See [`ResetAgreement::handle_lost_voters`]. Returns true if an agreement began or ended.
    pub(crate) fn handle_lost_voters(
        &mut self,
        now: Instant,
        services: &[ServiceSpec],
        decide: impl Fn(&ServiceSpec) -> LoneDecision,
        names: &Overrides,
    ) -> bool {
        let queried: BTreeSet<ServiceKey> = self.to_reset.keys().map(|(key, _)| *key).collect();
        let queried = services.iter().filter(|service| queried.contains(&service.key()));
        let decisions: BTreeMap<_, _> = queried.map(|service| (service.key(), decide(service))).collect();
        let decision =
            |(key, _): &ServiceBackend| decisions.get(key).copied().unwrap_or(LoneDecision::NotYet);
        let changed = self.agreement.handle_lost_voters(now, decision);
        self.log_changes(&changed, names, true);
        !changed.is_empty()
    }

    fn log_changes(&self, changed: &[ServiceBackend], names: &Overrides, is_alone: bool) {
        for backend @ (key, address) in changed {
            let Some(ground) = self.to_reset.get(backend) else { continue };
            let service = names.service_name(*key);
            if *ground == Ground::Standby {
                if self.agreement.is_agreed(backend) {
                    tracing::info!(service, backend = %address, "server is on standby; resetting any connections that it has");
                }
            } else if is_alone && self.agreement.is_agreed(backend) {
                tracing::info!(service, backend = %address, "backend is unhealthy, and no other member can be asked; resetting its connections");
            } else if is_alone {
                tracing::info!(service, backend = %address, "this member may be cut off; keeping the unhealthy backend's connections");
            } else if self.agreement.is_agreed(backend) {
                tracing::info!(service, backend = %address, "members agree that backend is unhealthy; resetting its connections");
            } else {
                tracing::info!(service, backend = %address, "members disagree that backend is unhealthy; keeping its connections");
            }
        }
    }

    /// Returns the drains of the failed backends on which the members agree.
    pub(crate) fn poll_drains(
        &mut self,
        is_member_missing: bool,
        checks: impl FnOnce() -> Vec<BackendCheck>,
    ) -> Vec<OverrideRequest> {
        let is_agreed = |backend: &ServiceBackend| self.drain_agreement.is_agreed(backend);
        self.manual_recovery
            .poll_drains(is_agreed, is_member_missing, || checks().iter().map(Into::into).collect())
    }

    /// Takes this member's own results, which follow `before`, and returns each service's failed backends. Flows are evicted
    /// from those whose drain deadline has passed, and from the evictable ones. TCP connections are reset only if the other
    /// members agree.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        services: &[ServiceSpec],
        before: &HealthTable,
        health: &HealthTable,
        overrides: &Overrides,
    ) -> Vec<FailedBackends> {
        let evidence = Evidence { now, health, overrides, dead_machines: &self.dead_machines };
        let evictable: Vec<_> =
            services.iter().map(|service| (service, evidence.evictable(service))).collect();
        let tcp = evictable.iter().filter(|(service, _)| service.protocol == Protocol::Tcp);
        let to_reset = tcp.flat_map(|(service, backends)| {
            backends.iter().map(|(id, ground)| ((service.key(), BackendKey::of(id)), *ground))
        });
        self.to_reset = to_reset.collect();
        self.manual_recovery.update(now, services, before, health, overrides);
        self.agreement.handle_unhealthy(now, self.to_reset.keys().copied().collect());
        self.drain_agreement.handle_unhealthy(now, self.manual_recovery.failed().clone());
        let failed = |(service, backends): (&ServiceSpec, Vec<_>)| {
            let mut evicted = overdue(now, service, overrides);
            let mut unprobed = Vec::new();
            for (id, ground) in backends {
                let is_agreed = self.agreement.is_agreed(&(service.key(), BackendKey::of(&id)));
                if (is_agreed || service.protocol == Protocol::Udp) && !evicted.contains(&id) {
                    evicted.push(id);
                    if ground == Ground::Silence {
                        unprobed.push(id);
                    }
                }
            }
            let ids = service.backends.iter().map(|backend| service.backend_id(backend));
            FailedBackends {
                unhealthy: ids.filter(|id| health.is_unhealthy(service.key(), *id)).collect(),
                evicted,
                unprobed,
                unpinned: Vec::new(),
            }
        };
        evictable.into_iter().map(failed).collect()
    }
}
