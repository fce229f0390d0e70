//! Collects the samples for the metrics endpoint.

use std::collections::BTreeMap;
use std::time::SystemTime;

use phalanx_admin::metrics::{self, Sample};
use phalanx_admin::{ClusterProblem, Code, Handshakes, ProblemSeverity, TakeoverState};
use phalanx_config::Protocol;
use phalanx_decisions::backends::lacking_roles;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::counters::OUTCOME_NAMES;
use phalanx_forwarder::{BackendKey, Counters, Drop, Totals, Traffic};
use phalanx_status::{ClusterTotals, WireUsage};

use super::services::{removed, source_use};
use super::takeover::takeover;
use super::traffic::by_backend;
use super::{Source, Status, liveness_name, lock};
use crate::logging;

impl Source {
    pub(super) fn samples(&self, totals: Option<&ClusterTotals>, problems: &[ClusterProblem]) -> Vec<Sample> {
        let status = self.member.shared.status.load();
        let (forwarder, traffic) = (self.member.forwarder.counters(), self.member.forwarder.traffic());
        let mut samples = forwarder_samples(&forwarder);
        samples.extend(problem_samples(problems));
        let mut push = |metric, labels: &[&str], value| samples.push(Sample::new(metric, labels, value));
        let (events, frames) = self.member.peers.queue_lengths();
        let bounded = [
            ("peers", events),
            ("outboxes", frames),
            ("requests", phalanx_status::queue_length(&self.member.requests)),
            ("catalog", self.catalog.queue_length()),
        ];
        for (queue, length) in bounded.iter().chain(&status.counters.inboxes) {
            push(&metrics::QUEUE_LENGTH, &[queue], *length as u64);
        }
        push(
            &metrics::MEMBER_INFO,
            &[
                &self.member.local.to_string(),
                phalanx_status::names::all().get(self.member.local.0).unwrap_or_default(),
            ],
            1,
        );
        push(&metrics::FLOW_TABLE_USED, &[], forwarder.occupied);
        push(&metrics::FLOW_TABLE_MAX, &[], self.member.max_flows);
        push(&metrics::UNPROTECTED_FLOWS, &[], status.unprotected);
        let others = status.view.members.iter().filter(|member| member.id != self.member.local);
        let unprotected = status.unprotected + others.map(|member| member.metadata.unprotected).sum::<u64>();
        push(&metrics::CLUSTER_UNPROTECTED_FLOWS, &[], unprotected);
        for site in self.queries.sites.list(&status, &status.rows()) {
            push(&metrics::SITE_LOSS_BREAKS, &[&site.name], site.loss_breaks);
            for (liveness, count) in [
                (Liveness::Alive, site.alive),
                (Liveness::Suspect, site.members - site.alive),
                (Liveness::Down, site.lost),
            ] {
                push(&metrics::SITE_MEMBERS, &[&site.name, liveness_name(liveness)], count.into());
            }
            if let Some(is_reachable) = site.reachable {
                push(&metrics::SITE_REACHABLE, &[&site.name], is_reachable.into());
            }
            if let Some(ms) = site.round_trip_ms {
                push(&metrics::SITE_ROUND_TRIP, &[&site.name], (ms * 1e3).round() as u64);
            }
        }
        push(&metrics::CROSSINGS, &["member"], forwarder.handoffs_cross_site);
        push(&metrics::CROSSINGS, &["backend"], self.queries.traffic.cross_site_packets(&traffic));
        push(&metrics::CHANGE_PENDING, &[], u64::from(status.view.pending.is_some()));
        push(&metrics::REPAIRED_RECORDS, &[], status.repair.records);
        for liveness in [Liveness::Alive, Liveness::Suspect] {
            let count = status.view.members.iter().filter(|member| member.liveness == liveness).count();
            push(&metrics::MEMBERS, &[liveness_name(liveness)], count as u64);
        }
        push(&metrics::MEMBERS, &[liveness_name(Liveness::Down)], status.lost.len() as u64);
        let (catalog, directory) = (self.catalog.status(&status.configured), self.catalog.state_directory());
        push(&metrics::CATALOG_LAGGING, &[], catalog.lagging.len() as u64);
        push(&metrics::CATALOG_CONFLICTS, &[], catalog.conflicts.len() as u64);
        push(
            &metrics::STATE_FAILING,
            &[],
            u64::from(directory.is_some_and(|directory| directory.is_failing())),
        );
        push(
            &metrics::STATE_VOLATILE,
            &[],
            u64::from(directory.is_some_and(|directory| directory.is_volatile())),
        );
        push(&metrics::VIEW_CHANGES, &[], status.view_changes);
        push(&metrics::LEASE_VALID, &[], u64::from(self.member.shared.lease.missing_for().is_zero()));
        push(&metrics::REPLICATED_RECORDS, &["out"], {
            status.replication.items_sent - status.replication.transferred
        });
        push(&metrics::REPLICATED_RECORDS, &["in"], {
            status.replication.applied - status.replication.applied_of_transfers
        });
        push(&metrics::REPLICATION_BEHIND, &[], u64::from(status.counters.is_behind));
        push(&metrics::FLOWS_EVICTED, &[], status.counters.evicted_flows);
        push(&metrics::DORMANT_EVICTED, &[], status.counters.evicted_dormant_flows);
        push(&metrics::RESET_PROBES, &["sent"], status.counters.probes.sent);
        push(&metrics::RESET_PROBES, &["failed"], status.counters.probes.failed);
        push(&metrics::RESETS_UNANSWERED, &[], status.counters.probes.unanswered);
        push(&metrics::SYN_RETRIES, &["refused"], status.counters.retries.refused);
        push(&metrics::SYN_RETRIES, &["silent"], status.counters.retries.silent);
        push(&metrics::SYN_RETRIES, &["occupied"], status.counters.retries.occupied);
        push(&metrics::SERVER_PROBES, &[], status.counters.server_probes.sent);
        push(&metrics::SERVER_PROBES_ENDED, &[], status.counters.server_probes.ended);
        push(&metrics::REPLICATION_PENDING, &[], status.replication_pending);
        push(&metrics::TRANSFER_RECORDS, &["out"], status.replication.transferred);
        push(&metrics::TRANSFER_RECORDS, &["in"], status.replication.applied_of_transfers);
        for member in status.view.members.iter().filter(|member| member.id != self.member.local) {
            let transfer = status.transfers.iter().find(|transfer| transfer.to == member.id);
            let pending = transfer.map_or(0, |transfer| transfer.total - transfer.acked);
            push(&metrics::TRANSFER_PENDING, &[&member.id.to_string()], pending as u64);
        }
        push(&metrics::TRANSFERS, &["done"], status.counters.transfers_done);
        push(&metrics::TRANSFERS, &["given_up"], status.counters.transfers_given_up);
        let gossip = &status.counters.membership;
        push(&metrics::GOSSIP_DATAGRAMS, &["in"], gossip.received);
        push(&metrics::GOSSIP_DATAGRAMS, &["out"], gossip.sent);
        for (reason, count) in [
            ("foreign", gossip.foreign),
            ("damaged", gossip.damaged),
            ("replayed", gossip.replayed),
            ("stale", gossip.stale),
        ] {
            push(&metrics::GOSSIP_DROPPED, &[reason], count);
        }
        for member in status.view.members.iter().filter(|member| member.id != self.member.local) {
            let lost = status.counters.echoes_lost.get(&member.id).copied().unwrap_or_default();
            push(&metrics::ECHOES_LOST, &[&member.id.to_string()], lost);
        }
        push(&metrics::FOUND_BY_SCAN, &[], status.counters.found_by_scan);
        push(&metrics::RELOADS, &["done"], status.counters.reloads);
        push(&metrics::RELOADS, &["refused"], status.counters.reloads_refused);
        push(&metrics::LOG_LINES_DROPPED, &[], logging::dropped_lines());
        push(&metrics::CONNECTION_LOG_DROPPED, &[], logging::connections::dropped_lines());
        let suppressed = logging::connections::suppressed_lines() + forwarder.unserved_lost;
        push(&metrics::CONNECTION_LOG_SUPPRESSED, &[], suppressed);
        if let Some(expiry) = self.reloader.credentials().and_then(|in_force| in_force.certificate_expiry()) {
            push(&metrics::ADMIN_CERTIFICATE_EXPIRY, &[], expiry);
        }
        push(&metrics::BUILD_INFO, &[env!("CARGO_PKG_VERSION"), self.forwarder.kind.as_str()], 1);
        let started = self.started.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        push(&metrics::START_TIME, &[], started.as_secs());
        for takeover in status.services.iter().filter_map(|service| takeover(&status, service, totals)) {
            let labels = [&*takeover.service];
            push(&metrics::TAKEOVER_SAFE, &labels, u64::from(takeover.state == TakeoverState::Safe));
            if totals.is_some() {
                push(&metrics::TAKEOVER_CONNECTIONS, &labels, takeover.connections);
                push(&metrics::TAKEOVER_QUIET, &labels, takeover.quiet_ms.unwrap_or_default() / 1000);
            }
        }
        for peering in self.member.shared.bgp.peerings().unwrap_or_default() {
            let labels = [&*peering.peer];
            push(&metrics::BGP_ESTABLISHED, &labels, u64::from(peering.established));
            push(&metrics::BGP_ROUTES, &labels, peering.routes);
            push(&metrics::BGP_DROPS, &labels, peering.drops);
            if let Some(is_up) = peering.bfd {
                push(&metrics::BFD_UP, &labels, u64::from(is_up));
            }
        }
        if let Some(kubernetes) = self.member.shared.kubernetes.load().as_deref() {
            push(&metrics::KUBERNETES_SYNCED, &[], u64::from(kubernetes.is_synced));
            push(&metrics::KUBERNETES_API_UP, &[], u64::from(kubernetes.is_api_up));
            push(&metrics::KUBERNETES_ALLOCATOR, &[], u64::from(kubernetes.is_allocator));
            push(&metrics::KUBERNETES_PROBLEMS, &[], kubernetes.problems);
        }
        samples.extend(self.backend_samples(&status, &traffic));
        samples
    }

    fn backend_samples(&self, status: &Status, totals: &Totals) -> Vec<Sample> {
        let count = self.queries.counter.own_count();
        let flows = &count.flows;
        let owned = count.counts.share(&[]);
        let traffic = by_backend(totals);
        let handshakes = lock(&self.queries.handshakes.ledger).totals();
        let expected = lacking_roles(&status.services, &status.health, &self.member.shared.checks.statuses());
        let mut samples = Vec::new();
        let mut push = |metric, labels: &[&str], value| samples.push(Sample::new(metric, labels, value));
        for service in status.services.iter() {
            // Sum by name, which is the label. A backend whose method changed has two IDs while flows still use the
            // old one.
            let mut flows_to: BTreeMap<BackendKey, u64> = BTreeMap::new();
            for backend in &service.backends {
                let id = service.backend_id(backend);
                let healthy = !status.health.is_unhealthy(service.key(), id);
                let labels = [&*service.name, &*backend.key().to_string()];
                push(&metrics::BACKEND_HEALTHY, &labels, u64::from(healthy));
                let is_expected = expected.contains(&(service.key(), backend.key()));
                push(&metrics::BACKEND_FAILURE_EXPECTED, &labels, u64::from(is_expected));
                push(&metrics::BACKEND_WEIGHT, &labels, backend.weight.into());
                push(&metrics::BACKEND_DRAINED, &labels, u64::from(backend.effective_weight() == 0));
                if service.protocol == Protocol::Tcp {
                    let Handshakes { completed, retried, abandoned } =
                        handshakes.get(&(service.key(), backend.key())).copied().unwrap_or_default();
                    for (outcome, count) in
                        [("completed", completed), ("retried", retried), ("abandoned", abandoned)]
                    {
                        push(
                            &metrics::BACKEND_HANDSHAKES,
                            &[&service.name, &backend.key().to_string(), outcome],
                            count,
                        );
                    }
                }
            }
            for id in service
                .backends
                .iter()
                .map(|backend| service.backend_id(backend))
                .chain(service.previous_id())
            {
                *flows_to.entry(BackendKey::of(&id)).or_default() +=
                    flows.get(&(service.key(), id)).copied().unwrap_or_default();
            }
            for (id, flows) in removed(service, flows) {
                *flows_to.entry(BackendKey::of(&id)).or_default() += flows;
            }
            for (backend, flows) in flows_to {
                let labels = [&*service.name, &*backend.to_string()];
                push(&metrics::BACKEND_FLOWS, &labels, flows);
                push(
                    &metrics::BACKEND_ACTIVE,
                    &labels,
                    owned.get(&(service.key(), backend)).map_or(0, WireUsage::established),
                );
                let Traffic { packets, bytes, connections } =
                    traffic.get(&(service.key(), backend)).copied().unwrap_or_default();
                push(&metrics::BACKEND_PACKETS, &labels, packets);
                push(&metrics::BACKEND_BYTES, &labels, bytes);
                push(&metrics::BACKEND_CONNECTIONS, &labels, connections);
            }
            if service.method.translates() {
                let replies = totals.service(&service.key()).replies;
                push(&metrics::SERVICE_REPLY_PACKETS, &[&service.name], replies.packets);
                push(&metrics::SERVICE_REPLY_BYTES, &[&service.name], replies.bytes);
            }
            if service.on_members.is_some() {
                let holder = self.member.shared.advertiser.current().holder(service.address);
                push(
                    &metrics::SERVICE_VIP_HELD,
                    &[&service.name],
                    u64::from(holder == Some(self.member.local)),
                );
            }
            let open = status.health.fails_open(service.key());
            push(&metrics::SERVICE_FAIL_OPEN, &[&service.name], u64::from(open));
            let refuses = status.health.refuses(service.key())
                && !phalanx_decisions::backends::expects_vacancy(service);
            push(&metrics::SERVICE_REFUSING, &[&service.name], u64::from(refuses));
        }
        for (backend, sources) in source_use(status, &owned) {
            let backend = backend.to_string();
            push(&metrics::BACKEND_SOURCES_USED, &[&backend], sources.used);
            push(&metrics::BACKEND_SOURCES_MAX, &[&backend], sources.max);
        }
        let names: BTreeMap<_, _> =
            status.services.iter().map(|service| (service.key(), &service.name)).collect();
        for check in self.member.shared.checks.statuses() {
            let Some(service) = names.get(&check.service) else { continue };
            let backend = BackendKey::of(&check.backend).to_string();
            push(&metrics::HEALTH_CHECKS, &[service, &backend, "good"], check.good);
            push(&metrics::HEALTH_CHECKS, &[service, &backend, "bad"], check.bad);
        }
        samples
    }
}

/// Counts the problems by code and severity. Every code has a sample.
pub(super) fn problem_samples(problems: &[ClusterProblem]) -> Vec<Sample> {
    let codes = Code::ALL.iter().map(|code| code.definition());
    let mut counts: BTreeMap<_, u64> = codes.map(|code| ((code.name, code.severity), 0)).collect();
    for problem in problems {
        *counts.entry((&problem.code, problem.severity)).or_default() += 1;
    }
    let sample = |((code, severity), count): ((&str, ProblemSeverity), u64)| {
        Sample::new(&metrics::PROBLEMS, &[code, severity.as_str()], count)
    };
    counts.into_iter().map(sample).collect()
}

fn forwarder_samples(counters: &Counters) -> Vec<Sample> {
    let mut samples = Vec::new();
    for (name, count) in OUTCOME_NAMES.iter().zip(counters.outcomes) {
        samples.push(Sample::new(&metrics::PACKETS, &[name], count));
    }
    for reason in Drop::ALL {
        samples.push(Sample::new(&metrics::DROPS, &[reason.name()], counters.dropped(reason)));
    }
    use phalanx_flow::decide::Outcome;
    let out = counters.outcome(Outcome::HandedOff)
        + counters.outcome(Outcome::Asked)
        + counters.outcome(Outcome::FragmentHandedOff);
    for (metric, labels, value) in [
        (&metrics::FLOWS, &["established"][..], counters.flows),
        (&metrics::FLOWS, &["half-open"], counters.half_open),
        (&metrics::DORMANT_FLOWS, &[], counters.dormant),
        (&metrics::CACHED_FLOWS, &[], counters.cached),
        (&metrics::HANDOFFS, &["out"], out),
        (&metrics::HANDOFFS, &["in"], counters.handoffs_in),
        (&metrics::RECOVERED, &[], counters.outcome(Outcome::Recovered)),
        (&metrics::TABLE_FULL, &[], counters.table_full),
        (&metrics::HALF_OPEN_EVICTED, &[], counters.half_open_evicted),
        (&metrics::SYNS_UNRECORDED, &[], counters.syns_unrecorded),
        (&metrics::EVENTS_LOST, &[], counters.events_lost),
        (&metrics::FIB_LOOKUPS, &[], counters.fib_lookups),
        (&metrics::OTHER_HOST, &[], counters.other_host),
        (&metrics::PUNTED, &[], counters.punted),
        (&metrics::FRAGMENTED, &["handoff"], counters.fragmented_handoffs),
        (
            &metrics::FRAGMENTED,
            &["backend"],
            counters.fragmented.saturating_sub(counters.fragmented_handoffs),
        ),
    ] {
        samples.push(Sample::new(metric, labels, value));
    }
    samples
}
