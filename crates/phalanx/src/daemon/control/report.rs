//! Publishes this member's gossip metadata and admin API status, and reports problems that the view shows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_membership::{Digest, Warning};

use super::ControlDriver;
use super::events::summarize;
use crate::daemon::membership::Command;
use crate::daemon::state_snapshot::{DaemonState, Status, loss_risks};
use phalanx_advertise::Advertisements;
use phalanx_config::ServiceSpec;
use phalanx_status::{Severity, notice};

/// How long a one-off warning stays in the member's status in the admin API.
const WARNING_KEPT: Duration = Duration::from_secs(60);

/// The largest packet expected from a client: the Ethernet MTU.
const CLIENT_MTU: u16 = 1500;

/// How long a problem in the view must persist before it is reported. Short ones are normal: a dying member first fails
/// its echoes, and a reload reaches the members one by one.
const REPORT_AFTER: Duration = Duration::from_secs(5);

impl ControlDriver {
    pub(super) fn publish_metadata(&mut self) {
        let counters = self.forwarder.counters();
        self.state.table_full.update(Instant::now(), counters.table_full, &self.shared.notices);
        self.state.syn_flood.update(Instant::now(), counters.syns_unrecorded, &self.shared.notices);
        self.metadata.weight = self.state.reach.weight(self.config.member.weight);
        self.metadata.flows = counters.flows;
        self.metadata.unprotected = self.core.replicator().unprotected() as u64;
        self.metadata.backends = Digest(self.configured.backends_digest);
        self.metadata.catalog = Some(self.catalog.summary_with(&self.configured));
        self.membership.command(Command::Metadata(self.metadata.clone()));
    }

    /// Returns the services with the overrides applied. They are cached because a large configuration is slow to copy.
    pub(super) fn shared_services(&mut self) -> Arc<Vec<ServiceSpec>> {
        Arc::clone(self.state.shared_services.get_or_insert_with(|| Arc::new(self.config.services.clone())))
    }

    /// Warns if the path MTU to a peer is too small for hand-offs of full-size packets.
    pub(super) fn check_paths(&mut self, now: Instant) {
        if self.config.cluster.handoff_fragment != Some(false) {
            return;
        }
        let family = if self.config.member.address.is_ipv4() { 4 } else { 6 };
        let needed = CLIENT_MTU + phalanx_flow::encap::hand_off_overhead(family);
        for peer in self.state.links.keys() {
            let Some(mtu) = self.peers.path_mtu(*peer).filter(|mtu| *mtu < needed) else { continue };
            let detail = format!(
                "the path MTU to member {peer} is {mtu} bytes, but hand-offs of full-size packets need {needed}; \
                 set the MTU between members to 1600, or remove cluster.handoff_fragment from the configuration"
            );
            if self.state.warnings.insert(detail.clone(), now).is_none() {
                tracing::warn!(%peer, mtu, needed, detail, "path MTU too small for hand-offs");
            }
        }
    }

    /// Keeps a notice for each persistent problem that the view shows, and clears it when the problem ends.
    pub(super) fn report_view_problems(&mut self, now: Instant) {
        let view = Arc::clone(self.core.view());
        let mut view_problems: BTreeMap<String, Warning> = BTreeMap::new();
        for member in view.members.iter().filter(|member| member.id != self.config.member.id && member.known)
        {
            if member.metadata.backends == self.metadata.backends {
                // Equal digests also mean equal services.
            } else if let Some(vip) = self.shared.advertiser.current().vip_with_other_services(member.id) {
                let warning = Warning::ServicesDiffer { id: member.id, vip };
                view_problems.insert(format!("services of member {}", member.id), warning);
            } else {
                view_problems
                    .insert(format!("backends of member {}", member.id), Warning::BackendsDiffer(member.id));
            }
            // A member that also fails gossip probes is reported as suspected instead.
            if member.echo_failing && !member.suspected {
                view_problems
                    .insert(format!("hand-offs to member {}", member.id), Warning::EchoFails(member.id));
            }
        }
        if view.assumes_isolated {
            view_problems.insert("local network links".to_owned(), Warning::LocalFaultAssumed);
        }
        let notices = &self.shared.notices;
        self.state.view_problems.retain(|topic, _| {
            let still = view_problems.contains_key(topic);
            if !still {
                notices.clear(topic);
            }
            still
        });
        for (topic, warning) in view_problems {
            let mut since = *self.state.view_problems.entry(topic.clone()).or_insert(now);
            if matches!(warning, Warning::BackendsDiffer(_) | Warning::ServicesDiffer { .. }) {
                // During a rollout of pods, each comparison may catch another change on its way.
                since = since.max(self.state.kubernetes_changed_at.unwrap_or(since));
            }
            if now.duration_since(since) >= REPORT_AFTER {
                let (summary, member) = summarize(&warning);
                let member = member.map(tracing::field::display);
                notice!(notices, &topic, Severity::Warning, summary, &warning.to_string(), member);
            }
        }
    }

    pub(super) fn publish_status(&mut self, now: Instant) {
        self.state.warnings.retain(|_, at| now.duration_since(*at) < WARNING_KEPT);
        self.state.counters.lost_members = self.state.lost.len() as u64;
        self.state.counters.evicted_flows = self.core.evicted_flows();
        self.state.counters.is_behind =
            self.state.overload.update(now, self.core.is_behind(now), &self.shared.notices);
        let status = Status {
            at: now,
            view: Arc::clone(self.core.view()),
            warnings: self.state.warnings.keys().cloned().collect(),
            services: self.shared_services(),
            configured: Arc::clone(&self.configured),
            overrides: Arc::clone(&self.state.exchange.overrides),
            health: Arc::clone(&self.health),
            unresolved: self.next_hops.unresolved(),
            table: self.core.planner().rows.current(),
            unprotected: self.core.replicator().unprotected() as u64,
            lacks_backups: self.core.replicator().lacks_backups(now),
            repair: *self.core.repair_counters(),
            replication: *self.core.replicator().counters(),
            replication_pending: self.core.replicator().pending() as u64,
            transfers: self.core.replicator().transfers().collect(),
            view_changes: self.core.view_changes(),
            counters: self.state.counters.clone(),
            lost: self
                .state
                .lost
                .iter()
                .map(|(id, at)| (*id, self.state.addresses.get(id).copied(), *at))
                .collect(),
        };
        self.update_advertiser(now);
        let DaemonState { readiness, advertiser, .. } = &*self.shared;
        let report = |vips: &Advertisements| {
            let risks = loss_risks(&status, self.config.member.id).into_iter().chain(vips.loss_risk());
            readiness.update(now, Arc::clone(&status.view), risks.collect());
        };
        // Advertising depends on the readiness, and the loss risks depend on advertising.
        let before = advertiser.current();
        report(&before);
        let after = advertiser.poll(now);
        if !Arc::ptr_eq(&before, &after) {
            report(&after);
        }
        self.shared.status.store(Arc::new(status));
    }
}
