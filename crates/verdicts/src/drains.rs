//! Sets the drains that members make by themselves, and reviews those of the peers.

pub(crate) mod manual_recovery;
pub(crate) mod provisional;

use std::sync::Arc;

use phalanx_control::overrides::{Cause, OverrideExchange, OverrideRequest, Subject};
use phalanx_membership::Release;

use crate::{Context, Output, Verdicts};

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
        // An older member would not make the drain firm when it uses a spare.
        let has_old_member = self.peers.cluster.members.iter().any(|member| member.predates(Release::V0_7));
        if is_member_missing && !has_old_member {
            drains = provisional::provisional(cause, drains);
        }
        match cause {
            Cause::Ejection => context.overrides.set_yielding(context.now, self.local, drains),
            Cause::Failure => context.overrides.set(context.now, context.wall_ms, self.local, drains),
        }
        context.overrides.share();
    }

    /// Notes the absent peers, makes drains firm, and updates the disputes.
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
        let checks = |service, backend| self.checks.own_result(service, backend).as_ref().map(Into::into);
        let failovers = self.provisional.poll_failovers(context.now, overrides, checks, context.traffic);
        self.disputes = self.provisional.poll_disputed(overrides);
        for primary in failovers.replaced {
            self.resets.manual_recovery.handle_replaced(primary);
            self.outputs.push_back(Output::Reselect);
        }
        self.drain(context, Cause::Failure, failovers.drains, false);
    }
}
