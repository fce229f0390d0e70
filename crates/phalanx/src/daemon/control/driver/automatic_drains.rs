//! Sets the drains that members make by themselves, and passes those of the peers through
//! [`ProvisionalDrains`](provisional_drains::ProvisionalDrains).

use std::sync::Arc;
use std::time::Instant;

use phalanx_control::overrides::{Cause, OverrideExchange, OverrideRequest, Subject};
use phalanx_forwarder::engine::wall_ms;
use phalanx_membership::Release;
use phalanx_status::{Code, Severity, condition};

use crate::daemon::control::ControlDriver;
use crate::daemon::policy::provisional_drains::{self, Dispute};

impl ControlDriver {
    /// Sets and shares drains. They are provisional if a member had no part in the verdict.
    pub(super) fn drain_automatically(
        &mut self,
        now: Instant,
        cause: Cause,
        mut drains: Vec<OverrideRequest>,
        is_member_missing: bool,
    ) {
        if drains.is_empty() {
            return;
        }
        // An older member would not make the drain firm when it uses a spare.
        let has_old_member = self.cluster.members.iter().any(|member| member.predates(Release::V0_7));
        if is_member_missing && !has_old_member {
            drains = provisional_drains::provisional(cause, drains);
        }
        let local = self.state.file().member.id;
        match cause {
            Cause::Ejection => self.overrides.exchange.set_yielding(now, local, drains),
            Cause::Failure => self.overrides.exchange.set(now, wall_ms(), local, drains),
        }
        self.overrides.exchange.share();
    }

    /// Has `merge` take a peer's overrides, and undoes the drains that this member refutes before they take effect.
    pub(super) fn merge_overrides(&mut self, now: Instant, merge: impl FnOnce(&mut OverrideExchange)) {
        // The peer may clear a drain whose spare has just got its first connection.
        self.watch_provisional_drains(now);
        let before = Arc::clone(self.overrides.current());
        merge(&mut self.overrides.exchange);
        let local = self.state.file().member.id;
        let review =
            self.backends
                .provisional_drains
                .review(now, local, &before, self.overrides.current(), || self.forwarder.traffic());
        for (member, correction) in review.corrections {
            if let Subject::Backend(service, backend) = correction.subject {
                let service = before.service_name(service);
                tracing::info!(service, %backend, "provisional drain of another partition ignored");
            }
            self.overrides.exchange.set_yielding(now, member, vec![correction]);
        }
        if review.needs_witness {
            self.overrides.exchange.share();
        }
    }

    /// Notes the absent peers, makes drains firm, and reports the disputed ones.
    pub(in crate::daemon::control) fn watch_provisional_drains(&mut self, now: Instant) {
        let view = &self.cluster;
        let responsive =
            view.members.iter().filter(|peer| !peer.is_unresponsive() && self.links.is_connected(peer.id));
        let responsive = responsive.map(|peer| (peer.id, peer.metadata.site.as_str()));
        let known = view.members.iter().map(|member| member.id).chain(self.roster.lost().map(|(id, ..)| id));
        let site = &self.state.file().member.site;
        self.backends.provisional_drains.handle_peers(now, site, &responsive.collect(), &known.collect());

        let overrides = self.overrides.current();
        let failovers = self.backends.poll_failovers(now, overrides, || self.forwarder.traffic());
        let mut conditions = Vec::new();
        for ((key, backend), dispute) in self.backends.provisional_drains.poll_disputed(overrides) {
            let service = overrides.service_name(key);
            let name = overrides.describe(&Subject::Backend(key, backend));
            let detail = match dispute {
                Dispute::OtherSideFailedOver => format!(
                    "the other side of a partition has failed over from {name}, which worked for this member meanwhile, so two \
                     servers may have taken writes; it stays drained"
                ),
                Dispute::PeerKeptBackend => format!(
                    "this member has given connections to another server in place of {name}, which worked for another member \
                     meanwhile, so two servers may have taken writes"
                ),
            };
            let about = (Code::FailoverDisputed, phalanx_status::Subject::backend(service, backend));
            conditions.push(condition!(about, Severity::Warning, "partition has failed over from a healthy backend", detail, %service, %backend));
        }
        self.backends.dispute_reporter.report(now, conditions);

        for primary in failovers.replaced {
            self.backends.resets.manual_recovery.handle_replaced(primary);
            self.state.inputs.health.advance();
        }
        self.drain_automatically(now, Cause::Failure, failovers.drains, false);
    }
}
