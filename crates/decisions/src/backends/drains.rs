//! Sets the drains that members make by themselves, and reviews those of the peers.

pub(crate) mod manual_recovery;
pub(crate) mod provisional;
pub(crate) mod stay;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_config::ServiceSpec;
use phalanx_control::overrides::{
    Cause, OverrideExchange, OverrideRequest, OverrideSubject, OverrideValue, Overrides,
};
use phalanx_flow::{BackendId, MemberId};
use phalanx_forwarder::ServiceKey;

use self::manual_recovery::{Failed, ManualRecovery, Siblings, siblings};
use self::provisional::{ProvisionalDrains, request};
use crate::backends::knowledge::Knowledge;
use crate::backends::votes::{Tally, Votes};
use crate::backends::writers::Writers;
use crate::backends::{Context, FailoverProblem, HealthTable, ServiceBackend};

/// A member whose checks alone have failed has stepped aside within this time after its next check.
const STEPS_ASIDE_WITHIN: Duration = Duration::from_secs(5);

/// The state of the drains that follow from failures.
#[derive(Default)]
pub(crate) struct Drains {
    manual_recovery: ManualRecovery,
    provisional: ProvisionalDrains,
}

impl Drains {
    /// Handles the selection that `known` has just put in force. `before` is the previous one's health.
    pub(crate) fn handle_in_force(&mut self, context: &Context<'_>, known: &Knowledge, before: &HealthTable) {
        let now = context.now;
        let services = &known.services;
        self.provisional.handle_health(now, &services.served, &known.health, context.traffic);
        let foreign =
            services.of_all_sites.iter().filter(|service| services.foreign.contains(&service.key()));
        self.provisional.handle_foreign(now, foreign, &services.served, &known.health);
        self.manual_recovery.update(
            now,
            &services.served,
            before,
            &known.health,
            context.overrides.overrides(),
        );
    }

    /// See [`ManualRecovery::waiting_substitutes`].
    pub(crate) fn waiting_substitutes(&self, service: &ServiceSpec, health: &HealthTable) -> Vec<BackendId> {
        self.manual_recovery.waiting_substitutes(service, health)
    }

    /// Returns the services in which substitutes wait for a drain.
    pub(crate) fn awaited_services(&self) -> BTreeSet<ServiceKey> {
        let awaited = self.manual_recovery.failed().filter(|(_, failed)| failed.is_awaited_since.is_some());
        awaited.map(|((service, _), _)| *service).collect()
    }

    /// See [`ProvisionalDrains::drained_by_cut`].
    pub(crate) fn drained_by_cut(&self, now: Instant, overrides: &Overrides) -> Vec<ServiceBackend> {
        self.provisional.drained_by_cut(now, overrides)
    }

    /// See [`ProvisionalDrains::disputed`].
    pub(crate) fn disputed(&self) -> impl Iterator<Item = ServiceBackend> {
        self.provisional.disputed()
    }

    /// Has `merge` take a peer's overrides, and undoes the drains that this member refutes before they take effect.
    pub(crate) fn merge_overrides(
        &mut self,
        context: &mut Context<'_>,
        known: &Knowledge,
        merge: impl FnOnce(&mut OverrideExchange),
    ) {
        // The peer may clear a drain whose spare has just got its first connection.
        self.watch(context, known);
        let before = Arc::clone(context.overrides.overrides());
        merge(context.overrides);
        let merged = context.overrides.overrides();
        let review = self.provisional.review(context.now, known.local, &before, merged, context.traffic);
        for (member, correction) in review.corrections {
            if let OverrideSubject::Backend(service, backend) = correction.subject {
                let service = before.service_name(service);
                tracing::info!(service, %backend, "provisional drain of another partition ignored");
            }
            context.overrides.set_yielding(context.now, member, vec![correction]);
        }
        if review.needs_witness {
            context.overrides.share();
        }
    }

    /// Iterates over the backends that this member votes to drain.
    pub(crate) fn claims<'a>(
        &'a self,
        known: &'a Knowledge,
    ) -> impl Iterator<Item = (&'a ServiceBackend, &'a Failed)> {
        self.manual_recovery.failed().filter(|((key, _), failed)| {
            let service = &known.services.served[failed.service];
            !known.checks.has_recovered(*key, service.backend_id(&service.backends[failed.backend]))
        })
    }

    /// Drains the failed backends on which the members of all sites agree.
    pub(crate) fn decide(&mut self, context: &mut Context<'_>, known: &Knowledge, votes: &Votes) {
        // A drain spreads when a member that was cut off returns.
        if known.may_be_cut_off() {
            return;
        }
        let claims: Vec<(ServiceBackend, Failed)> =
            self.claims(known).map(|(backend, failed)| (*backend, *failed)).collect();
        for (backend, failed) in claims {
            let tally = votes.tally(context.now, &backend, known.all_members());
            let is_member_missing = tally != Tally::Unanimous || !known.peers.lost.is_empty();
            let is_due = match siblings(&known.services.served[failed.service], failed.backend, &known.checks)
            {
                Siblings::OutlivedIt => tally.is_agreed(),
                Siblings::Absent => !is_member_missing,
                Siblings::NotYet => false,
            };
            if is_due {
                self.manual_recovery.handle_drained(&backend);
                let mut drains = vec![request(&backend, OverrideValue::Drain, Cause::Failure.author())];
                if is_member_missing {
                    drains = provisional::provisional(Cause::Failure, drains);
                }
                set_drains(context, known.local, Cause::Failure, drains);
            }
        }
    }

    /// Finds the failovers that a peer's objection has blocked for so long that this member evidently cannot step aside.
    pub(crate) fn blocked_failovers(
        &self,
        now: Instant,
        known: &Knowledge,
        votes: &Votes,
        writers: &Writers,
    ) -> Vec<FailoverProblem> {
        if known.peers.view.get(known.local).is_none_or(|own| own.metadata.weight == 0) {
            return Vec::new();
        }
        let of_drains = self.claims(known).filter_map(|(_, failed)| {
            let service = &known.services.served[failed.service];
            Some((service, &service.backends[failed.backend], failed.is_awaited_since?))
        });
        let mut problems = Vec::new();
        for (service, spec, since) in of_drains.chain(writers.awaited_servers(known)) {
            let Some(check) = service.health_of(spec) else { continue };
            let backend = (service.key(), spec.key());
            if now >= since + check.interval + check.timeout + STEPS_ASIDE_WITHIN
                && let Tally::Objection(objector) = votes.tally(now, &backend, known.all_members())
                && !problems.contains(&FailoverProblem::FailoverBlocked { backend, objector })
            {
                problems.push(FailoverProblem::FailoverBlocked { backend, objector });
            }
        }
        problems
    }

    /// Makes a provisional drain firm once a substitute has got a connection, and ends the disputes that an operator has settled.
    pub(crate) fn watch(&mut self, context: &mut Context<'_>, known: &Knowledge) {
        // To be a witness, this member must know when each peer was out of contact. A peer that has left is not followed.
        let members = &known.peers.cluster.members;
        let responsive =
            members.iter().filter(|peer| !peer.is_unresponsive() && known.connected.contains(&peer.id));
        let responsive = responsive.map(|peer| (peer.id, peer.metadata.site.as_str()));
        let present_or_lost = members.iter().map(|member| member.id).chain(known.peers.lost.keys().copied());
        self.provisional.handle_peers(
            context.now,
            &known.services.site,
            &responsive.collect(),
            &present_or_lost.collect(),
        );

        let overrides = context.overrides.overrides();
        let checks = |service, backend| known.checks.own_result(service, backend);
        let firm = self.provisional.poll_firm_drains(context.now, overrides, checks, context.traffic);
        self.provisional.settle_disputes(overrides);
        set_drains(context, known.local, Cause::Failure, firm);
    }
}

/// Clears the provisional drains that only a cut has caused, once no member that checks the backend finds it unhealthy.
pub(crate) fn clear(
    context: &mut Context<'_>,
    known: &Knowledge,
    votes: &Votes,
    drained_by_cut: Vec<ServiceBackend>,
) {
    let mut cleared = Vec::new();
    for backend in drained_by_cut {
        let Some(service) = known.service(backend.0) else {
            continue;
        };
        let voters = known.peers.cluster.members.iter().filter(|member| service.is_at(&member.metadata.site));
        let voters = voters.filter(|member| !member.is_unresponsive()).map(|member| member.id);
        if votes.tally(context.now, &backend, voters) == Tally::Unanimous {
            cleared.push(request(&backend, OverrideValue::File, Cause::Failure.provisional_author()));
        }
    }
    context.overrides.set_yielding(context.now, known.local, cleared);
}

/// Sets and shares the drains of ejected backends. They are provisional while a member is lost, because it had no part in the
/// verdict.
pub(crate) fn eject(context: &mut Context<'_>, known: &Knowledge, mut drains: Vec<OverrideRequest>) {
    if !known.peers.lost.is_empty() {
        drains = provisional::provisional(Cause::Ejection, drains);
    }
    set_drains(context, known.local, Cause::Ejection, drains);
}

/// Sets drains, and sends them to the peers.
fn set_drains(context: &mut Context<'_>, local: MemberId, cause: Cause, drains: Vec<OverrideRequest>) {
    if drains.is_empty() {
        return;
    }
    match cause {
        Cause::Ejection => context.overrides.set_yielding(context.now, local, drains),
        Cause::Failure => context.overrides.set(context.now, context.wall_ms, local, drains),
    }
    context.overrides.share();
}
