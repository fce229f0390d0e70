//! Sets the drains that members make by themselves, and reviews those of the peers.

pub(crate) mod manual_recovery;
pub(crate) mod provisional;
mod stay;

use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_control::overrides::{Cause, OverrideExchange, OverrideRequest, OverrideValue, Subject};
use phalanx_flow::MemberId;

use self::manual_recovery::{Failed, Siblings, siblings};
use self::provisional::request;
use crate::backends::votes::Tally;
use crate::backends::{Context, FailoverProblem, ServiceBackend, Verdicts};
use crate::member::fitness::Isolation;

/// A member whose checks alone have failed has stepped aside within this time after its next check.
const STEPS_ASIDE_WITHIN: Duration = Duration::from_secs(5);

impl Verdicts {
    /// Sets and shares the drains of backends whose handshakes fail.
    pub fn eject(&mut self, context: &mut Context<'_>, drains: Vec<OverrideRequest>) {
        self.drain(context, Cause::Ejection, drains, !self.peers.lost.is_empty());
    }

    /// Has `merge` take a peer's overrides, and undoes the drains that this member refutes before they take effect.
    pub fn merge_overrides(&mut self, context: &mut Context<'_>, merge: impl FnOnce(&mut OverrideExchange)) {
        // The peer may clear a drain whose spare has just got its first connection.
        self.watch_drains(context);
        let before = Arc::clone(context.overrides.overrides());
        merge(context.overrides);
        let merged = context.overrides.overrides();
        let review = self.provisional.review(context.now, self.local, &before, merged, context.traffic);
        for (member, correction) in review.corrections {
            if let Subject::Backend(service, backend) = correction.subject {
                let service = before.service_name(service);
                tracing::info!(service, %backend, "provisional drain of another partition ignored");
            }
            context.overrides.set_yielding(context.now, member, vec![correction]);
        }
        if review.needs_witness {
            context.overrides.share();
        }
        self.set_doubt(self.doubt.with_overrides());
    }

    /// Iterates over the backends that this member votes to drain.
    pub(crate) fn drain_claims(&self) -> impl Iterator<Item = (&ServiceBackend, &Failed)> {
        self.manual_recovery.failed().filter(|((key, _), failed)| {
            let service = &self.services.served[failed.service];
            !self.checks.has_recovered(*key, service.backend_id(&service.backends[failed.backend]))
        })
    }

    /// Drains the failed backends on which the members of all sites agree.
    pub(crate) fn decide_drains(&mut self, context: &mut Context<'_>) {
        // A drain spreads when a member that was cut off returns.
        if self.may_be_cut_off() {
            return;
        }
        let claims: Vec<(ServiceBackend, Failed)> =
            self.drain_claims().map(|(backend, failed)| (*backend, *failed)).collect();
        for (backend, failed) in claims {
            let tally = self.votes.tally(context.now, &backend, self.all_members());
            let is_member_missing = tally != Tally::Unanimous || !self.peers.lost.is_empty();
            let is_due = match siblings(&self.services.served[failed.service], failed.backend, &self.checks) {
                Siblings::OutlivedIt => tally.is_agreed(),
                Siblings::Absent => !is_member_missing,
                Siblings::NotYet => false,
            };
            if is_due {
                self.manual_recovery.handle_drained(&backend);
                let drain = request(&backend, OverrideValue::Drain, Cause::Failure.author());
                self.drain(context, Cause::Failure, vec![drain], is_member_missing);
            }
        }
    }

    /// Clears the provisional drains that only a cut has caused, once no member that checks the backend finds it unhealthy.
    pub(crate) fn clear_drains(&mut self, context: &mut Context<'_>, drained_by_cut: Vec<ServiceBackend>) {
        let mut cleared = Vec::new();
        for backend in drained_by_cut {
            let Some(service) = self.services.served.iter().find(|service| service.key() == backend.0) else {
                continue;
            };
            let voters =
                self.peers.cluster.members.iter().filter(|member| service.is_at(&member.metadata.site));
            let voters = voters.filter(|member| !member.is_unresponsive()).map(|member| member.id);
            if self.votes.tally(context.now, &backend, voters) == Tally::Unanimous {
                cleared.push(request(&backend, OverrideValue::File, Cause::Failure.provisional_author()));
            }
        }
        context.overrides.set_yielding(context.now, self.local, cleared);
    }

    /// Finds the failovers that a peer's objection has blocked for so long that this member evidently cannot step aside.
    pub(crate) fn blocked_failovers(&self, now: Instant) -> Vec<FailoverProblem> {
        if self.peers.view.get(self.local).is_none_or(|own| own.metadata.weight == 0) {
            return Vec::new();
        }
        let of_drains = self.drain_claims().filter_map(|(_, failed)| {
            let service = &self.services.served[failed.service];
            Some((service, &service.backends[failed.backend], failed.is_awaited_since?))
        });
        let mut findings = Vec::new();
        for (service, spec, since) in of_drains.chain(self.awaited_servers()) {
            let Some(check) = service.health_of(spec) else { continue };
            let backend = (service.key(), spec.key());
            if now >= since + check.interval + check.timeout + STEPS_ASIDE_WITHIN
                && let Tally::Objection(objector) = self.votes.tally(now, &backend, self.all_members())
                && !findings.contains(&FailoverProblem::FailoverBlocked { backend, objector })
            {
                findings.push(FailoverProblem::FailoverBlocked { backend, objector });
            }
        }
        findings
    }

    /// Returns true if this member is cut off, may be, or has only just returned.
    pub(crate) fn may_be_cut_off(&self) -> bool {
        self.doubt.is_in_doubt() || self.isolation == Isolation::Unsure
    }

    pub(crate) fn all_members(&self) -> impl Iterator<Item = MemberId> {
        self.peers.cluster.members.iter().map(|member| member.id)
    }

    /// Sets and shares drains. They are provisional if a member had no part in the verdict.
    pub(crate) fn drain(
        &self,
        context: &mut Context<'_>,
        cause: Cause,
        mut drains: Vec<OverrideRequest>,
        is_member_missing: bool,
    ) {
        if drains.is_empty() {
            return;
        }
        if is_member_missing {
            drains = provisional::provisional(cause, drains);
        }
        match cause {
            Cause::Ejection => context.overrides.set_yielding(context.now, self.local, drains),
            Cause::Failure => context.overrides.set(context.now, context.wall_ms, self.local, drains),
        }
        context.overrides.share();
    }

    /// Notes the absent peers, makes drains firm, and ends the settled disputes.
    pub(crate) fn watch_drains(&mut self, context: &mut Context<'_>) {
        let members = &self.peers.cluster.members;
        let responsive =
            members.iter().filter(|peer| !peer.is_unresponsive() && self.connected.contains(&peer.id));
        let responsive = responsive.map(|peer| (peer.id, peer.metadata.site.as_str()));
        let known = members.iter().map(|member| member.id).chain(self.peers.lost.keys().copied());
        self.provisional.handle_peers(
            context.now,
            &self.services.site,
            &responsive.collect(),
            &known.collect(),
        );

        let overrides = context.overrides.overrides();
        let checks = |service, backend| self.checks.own_result(service, backend);
        let firm = self.provisional.poll_firm_drains(context.now, overrides, checks, context.traffic);
        self.provisional.settle_disputes(overrides);
        self.drain(context, Cause::Failure, firm, false);
    }
}
