//! Watches the view, the paths and the counters for problems that no single event reports.

use std::time::{Duration, Instant};

use phalanx_advertise::Advertisements;
use phalanx_config::{Balance, Config, ServiceSpec};
use phalanx_control::Control;
use phalanx_decisions::backends::{pins, sources};
use phalanx_doctor::CLIENT_MTU;
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::{Counters, ForwarderKind, ServiceKey};
use phalanx_membership::{Metadata, View, Warning};
use phalanx_status::{
    Code, Condition, HalfOpenMonitor, HalfOpenNeed, OverloadMonitor, PacketLossMonitor, Problems, Reporter,
    Severity, Subject, SynFloodMonitor, TableFullMonitor, TableLosses, condition, named,
};

use super::events::{about, summarize};
use super::links::Links;

/// Reports what the view, the paths and the counters show.
pub(crate) struct Monitors {
    local: MemberId,
    view_reporter: Reporter,
    path_reporter: Reporter,
    service_reporter: Reporter,
    /// When the services from Kubernetes last changed.
    kubernetes_changed_at: Option<Instant>,
    table_full: TableFullMonitor,
    half_open: HalfOpenMonitor,
    syn_flood: SynFloodMonitor,
    overload: OverloadMonitor,
    packet_loss: PacketLossMonitor,
}

impl Monitors {
    pub(crate) fn new(local: MemberId, problems: &Problems) -> Self {
        Self {
            local,
            view_reporter: problems.reporter(),
            path_reporter: problems.reporter(),
            service_reporter: problems.reporter(),
            kubernetes_changed_at: None,
            table_full: TableFullMonitor::new(problems),
            half_open: HalfOpenMonitor::new(problems),
            syn_flood: SynFloodMonitor::new(problems),
            overload: OverloadMonitor::new(problems),
            packet_loss: PacketLossMonitor::new(problems),
        }
    }

    pub(super) const fn handle_kubernetes_change(&mut self, now: Instant) {
        self.kubernetes_changed_at = Some(now);
    }

    /// Reports lost packets and SYN floods.
    pub(super) fn check_counters(&mut self, now: Instant, counters: &Counters, kind: ForwarderKind) {
        self.packet_loss.update(now, counters, kind);
        self.syn_flood.update(now, counters.syns_unrecorded);
    }

    /// Reports the tables that lack room, each with the service that fills it.
    pub(super) fn check_tables(
        &mut self,
        now: Instant,
        counters: &Counters,
        file: &Config,
        services: &[ServiceSpec],
        core: &Control,
    ) {
        let name = |key: Option<ServiceKey>| {
            services.iter().find(|service| Some(service.key()) == key).map(|service| service.name.clone())
        };
        let losses =
            TableLosses { refused: counters.table_full, evicted: core.counters().broken_dormant_flows };
        self.table_full.update(now, losses, core.is_nearly_full(), || name(core.largest_service()));
        let need = if core.planner().has_sources() {
            Some(HalfOpenNeed::Sources)
        } else if services.iter().any(|service| service.balance == Balance::LeastConnections) {
            Some(HalfOpenNeed::Picks)
        } else {
            None
        };
        self.half_open.update(now, counters.half_open_evicted, file.forwarder.max_half_open, need, || {
            name(core.largest_half_open_service())
        });
    }

    /// Returns true while replication is behind.
    pub(super) fn check_load(&mut self, now: Instant, core: &Control, links: &Links) -> bool {
        self.overload.update(now, core.is_behind(now), links.peer_count(), links.is_any_silent(now, core))
    }

    /// Reports the services whose hash slots are mostly pinned, and the backends that are running out of sources.
    pub(super) fn check_services(&self, now: Instant, services: &[ServiceSpec], core: &Control) {
        let mut conditions = pins::conditions(services, core.pin_counts());
        conditions.extend(sources::conditions(services, core.source_usage()));
        self.service_reporter.report(now, conditions);
    }

    /// Reports each peer that QUIC does not reach, or whose path MTU is too small for hand-offs of full-size
    /// packets.
    pub(super) fn check_paths(&self, now: Instant, file: &Config, view: &View, links: &Links) {
        let mut conditions = Vec::new();
        for peer in links.unconnected() {
            let responsive =
                view.get(peer).filter(|member| member.liveness == Liveness::Alive && !member.suspected);
            let Some(address) = responsive.and_then(|member| member.metadata.transfer_address) else {
                continue;
            };
            let detail = format!(
                "gossip reaches member {peer}, but QUIC to {address} does not, so connections have no backup there; let UDP \
                 port {} (cluster.transfer_port) pass every firewall between the two members, in both directions; an \
                 overloaded host, or a path MTU that is below 1228 bytes or has just shrunk, has the same effect",
                address.port(),
                peer = named(peer)
            );
            let about = (Code::TransferPortBlocked, Subject::member(peer.0));
            conditions.push(
                condition!(about, Severity::Warning, "cannot replicate to member", detail, %peer, %address),
            );
        }
        let family = if file.member.address.is_ipv4() { 4 } else { 6 };
        let needed = CLIENT_MTU + phalanx_flow::encap::hand_off_overhead(family);
        let may_fragment = file.cluster.handoff_fragment != Some(false);
        for (peer, mtu) in links.path_mtus().filter(|(_, mtu)| !may_fragment && *mtu < needed) {
            let detail = format!(
                "the path MTU to member {peer} is {mtu} bytes, but hand-offs of full-size packets need {needed}; \
                 set the MTU between members to 1600, or remove cluster.handoff_fragment from the configuration",
                peer = named(peer)
            );
            let about = (Code::PathMtuTooSmall, Subject::member(peer.0));
            conditions.push(condition!(about, Severity::Warning, "path MTU too small for hand-offs", detail, %peer, mtu, needed));
        }
        self.path_reporter.report(now, conditions);
    }

    /// Reports the differences and the failing paths that the view shows.
    pub(super) fn check_view(
        &self,
        now: Instant,
        view: &View,
        own: &Metadata,
        vips: &Advertisements,
        links: &Links,
        is_demoted: bool,
    ) {
        // During a rollout of pods, each comparison may catch another change on its way.
        let settle_time = Code::BackendsDiffer.definition().raise_after;
        let is_rollout = self.kubernetes_changed_at.is_some_and(|at| now < at + settle_time);
        let mut conditions = Vec::new();
        let of_echoes = |id| Warning::of_lost_echoes(id, links.peers().round_trip(id));
        for member in view.members.iter().filter(|member| member.id != self.local && member.known) {
            // Equal digests also mean equal services.
            if member.metadata.backends != own.backends {
                let difference = condition_of(&match vips.vip_with_other_services(member.id) {
                    Some(vip) => Warning::ServicesDiffer { id: member.id, vip },
                    None => Warning::BackendsDiffer(member.id),
                });
                conditions.push(if is_rollout { difference.raise_after(Duration::MAX) } else { difference });
            }
            // A member that also fails gossip probes is reported as suspected instead.
            if member.echo_failing && !member.suspected {
                let delay = Code::HandOffsBlocked.definition().raise_after;
                conditions.push(condition_of(&of_echoes(member.id)).raise_after(delay));
            }
        }
        let mut unresponsive = view.members.iter().filter(|member| member.is_unresponsive());
        if view.assumes_isolated
            && unresponsive.any(|member| of_echoes(member.id) != Warning::TooDistant(member.id))
        {
            let isolation = condition_of(&Warning::LocalFaultAssumed);
            conditions.push(if is_demoted { isolation.while_clients_are_served() } else { isolation });
        }
        self.view_reporter.report(now, conditions);
    }
}

fn condition_of(warning: &Warning) -> Condition {
    let (summary, member) = summarize(warning);
    condition!(
        about(warning),
        Severity::Warning,
        summary,
        warning.describe(named),
        member = member.map(tracing::field::display)
    )
}
