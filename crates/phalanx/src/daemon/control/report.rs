//! Watches the view, the paths and the counters for problems that no single event reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_advertise::Advertisements;
use phalanx_config::Config;
use phalanx_doctor::CLIENT_MTU;
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::Counters;
use phalanx_membership::{Metadata, View, Warning};
use phalanx_status::{
    Code, Notices, OverloadMonitor, Severity, Subject, SynFloodMonitor, TableFullMonitor, notice,
};

use super::events::{about, summarize};
use super::links::Links;

/// How long a problem in the view must persist before it is reported. Short ones are normal: a dying member first fails
/// its echoes, and a reload reaches the members one by one.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// A peer that gossips, but has had no QUIC connection for this long, is reported. A restarted one reconnects within 2 s.
const UNCONNECTED_AFTER: Duration = Duration::from_secs(5);

/// Raises a notice while a problem persists.
pub(crate) struct Monitors {
    local: MemberId,
    notices: Notices,
    /// Problems that the view currently shows, by notice topic, and when each began.
    view_problems: BTreeMap<String, Instant>,
    /// When the services from Kubernetes last changed.
    kubernetes_changed_at: Option<Instant>,
    /// The topics of the notices about paths to peers.
    path_topics: BTreeSet<String>,
    table_full: TableFullMonitor,
    syn_flood: SynFloodMonitor,
    overload: OverloadMonitor,
}

impl Monitors {
    pub(crate) fn new(local: MemberId, notices: Notices) -> Self {
        let (view_problems, path_topics, table_full, syn_flood, overload) = Default::default();
        Self {
            local,
            notices,
            view_problems,
            kubernetes_changed_at: None,
            path_topics,
            table_full,
            syn_flood,
            overload,
        }
    }

    pub(super) const fn handle_kubernetes_change(&mut self, now: Instant) {
        self.kubernetes_changed_at = Some(now);
    }

    pub(super) fn check_counters(&mut self, now: Instant, counters: &Counters) {
        self.table_full.update(now, counters.table_full, &self.notices);
        self.syn_flood.update(now, counters.syns_unrecorded, &self.notices);
    }

    /// Returns true while replication is behind.
    pub(super) fn check_load(
        &mut self,
        now: Instant,
        core: &phalanx_control::Control,
        links: &Links,
    ) -> bool {
        self.overload.update(now, core.is_behind(now), links.is_any_silent(now, core), &self.notices)
    }

    /// Keeps a notice for each peer that QUIC does not reach, or whose path MTU is too small for hand-offs of full-size
    /// packets.
    pub(super) fn check_paths(&mut self, now: Instant, file: &Config, view: &View, links: &Links) {
        let (notices, mut topics) = (&self.notices, BTreeSet::new());
        for (peer, _) in links.unconnected().filter(|(_, since)| now - *since >= UNCONNECTED_AFTER) {
            let responsive =
                view.get(peer).filter(|member| member.liveness == Liveness::Alive && !member.suspected);
            let Some(address) = responsive.and_then(|member| member.metadata.transfer_address) else {
                continue;
            };
            let detail = format!(
                "gossip reaches member {peer}, but QUIC to {address} does not, so connections have no backup there; let UDP \
                 port {} (cluster.transfer_port) pass every firewall between the two members, in both directions; an \
                 overloaded host or a path MTU that has just shrunk has the same effect",
                address.port()
            );
            let (topic, about) =
                (format!("QUIC to member {peer}"), (Code::TransferPortBlocked, Subject::member(peer.0)));
            notice!(notices, &topic, about, Severity::Warning, "cannot replicate to member", &detail, %peer, %address);
            topics.insert(topic);
        }
        let family = if file.member.address.is_ipv4() { 4 } else { 6 };
        let needed = CLIENT_MTU + phalanx_flow::encap::hand_off_overhead(family);
        let may_fragment = file.cluster.handoff_fragment != Some(false);
        for (peer, mtu) in links.path_mtus().filter(|(_, mtu)| !may_fragment && *mtu < needed) {
            let detail = format!(
                "the path MTU to member {peer} is {mtu} bytes, but hand-offs of full-size packets need {needed}; \
                 set the MTU between members to 1600, or remove cluster.handoff_fragment from the configuration"
            );
            let (topic, about) =
                (format!("path MTU to member {peer}"), (Code::PathMtuTooSmall, Subject::member(peer.0)));
            notice!(notices, &topic, about, Severity::Warning, "path MTU too small for hand-offs", &detail, %peer, mtu, needed);
            topics.insert(topic);
        }
        self.path_topics.difference(&topics).for_each(|topic| notices.clear(topic));
        self.path_topics = topics;
    }

    /// Keeps a notice for each persistent problem that the view shows, and clears it when the problem ends.
    pub(super) fn check_view(&mut self, now: Instant, view: &View, own: &Metadata, vips: &Advertisements) {
        let mut view_problems: BTreeMap<String, Warning> = BTreeMap::new();
        for member in view.members.iter().filter(|member| member.id != self.local && member.known) {
            if member.metadata.backends == own.backends {
                // Equal digests also mean equal services.
            } else if let Some(vip) = vips.vip_with_other_services(member.id) {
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
        let notices = &self.notices;
        self.view_problems.retain(|topic, _| {
            let still = view_problems.contains_key(topic);
            if !still {
                notices.clear(topic);
            }
            still
        });
        for (topic, warning) in view_problems {
            let mut since = *self.view_problems.entry(topic.clone()).or_insert(now);
            if matches!(warning, Warning::BackendsDiffer(_) | Warning::ServicesDiffer { .. }) {
                // During a rollout of pods, each comparison may catch another change on its way.
                since = since.max(self.kubernetes_changed_at.unwrap_or(since));
            }
            if now.duration_since(since) >= REPORT_AFTER {
                let (summary, member) = summarize(&warning);
                let member = member.map(tracing::field::display);
                notice!(
                    notices,
                    &topic,
                    about(&warning),
                    Severity::Warning,
                    summary,
                    &warning.to_string(),
                    member
                );
            }
        }
    }
}
