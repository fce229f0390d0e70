//! Ends each failover, leave, partition and backend failure with a summary event, and lists the cluster's events.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use phalanx_admin::{
    ChangeLevel, Code, Event, EventKind, EventQuery, EventSummary, Events, Freshness, Subject, rough_duration,
};
use phalanx_config::counted;
use phalanx_control::TableRanking;
use phalanx_decisions::problems::status_problems::FailedBackend;
use phalanx_decisions::sites::site_events;
use phalanx_flow::member::Liveness;
use phalanx_flow::{MemberId, Record};
use phalanx_forwarder::engine::wall_ms;
use phalanx_forwarder::{RowSet, ServiceLookup};
use phalanx_membership::{MemberView, View};
use phalanx_replication::Ranking as _;
use phalanx_status::failover::{
    Departure, Departures, FailoverShare, RESETS_WITHIN, SETTLE_TIME, ViewTransition, partition_summary,
};
use phalanx_status::history;
use phalanx_status::host_events::{FEW_BACKENDS, Groups};

use super::cluster_totals::Counter;
use super::sites::SiteList;
use super::{MemberHandle, lock, run_blocking};
use crate::daemon::peer_rpc::{self, Json, Responder};

/// The time that the other members get for their scans. They may have noticed the departure a little later.
const SCAN_TIME: Duration = Duration::from_secs(2);

/// A share that is older than this belongs to an earlier departure of the member.
const SHARE_KEPT: Duration = RESETS_WITHIN.saturating_add(Duration::from_secs(7));

/// The incidents that have no summary yet.
pub(in crate::daemon) struct Incidents {
    member: Arc<MemberHandle>,
    counter: Arc<Counter>,
    sites: Arc<SiteList>,
    departures: Mutex<Departures>,
    /// This member's counts of the latest departure of each member.
    shares: Mutex<HashMap<MemberId, OwnShare>>,
    /// When a summary last counted the lost flows.
    lost_flows_counted: Mutex<Option<Instant>>,
    /// The failed backends, each with the number of connections that it had at first, if that is known.
    backends: Mutex<BTreeMap<phalanx_status::ServiceBackend, (FailedBackend, Option<u64>)>>,
    /// The summaries of the failures that have ended, which wait to be combined by host.
    ended: Mutex<Groups<IpAddr, Event>>,
}

#[derive(Clone)]
struct OwnShare {
    heard: Option<Instant>,
    resumed: Instant,
    /// `None` until the flow table has been scanned.
    counts: Option<FailoverShare>,
}

fn is_alive(member: &MemberView) -> bool {
    member.liveness == Liveness::Alive
}

impl Incidents {
    pub(super) fn new(counter: Arc<Counter>, sites: Arc<SiteList>) -> Self {
        Self {
            member: Arc::clone(&counter.member),
            counter,
            sites,
            departures: Mutex::default(),
            shares: Mutex::default(),
            lost_flows_counted: Mutex::default(),
            backends: Mutex::default(),
            ended: Mutex::default(),
        }
    }

    /// Handles a new view. `table` is still that of `before`, and `heard` has the time of each peer's last reply.
    pub(in crate::daemon) fn watch_members(
        self: &Arc<Self>,
        (before, after): (&View, &View),
        table: &Arc<TableRanking>,
        heard: &HashMap<MemberId, Instant>,
    ) {
        let now = Instant::now();
        for transition in lock(&self.departures).handle_view(now, self.member.local, before, after) {
            match transition {
                ViewTransition::Return(member, duration) => self.report(partition_summary(member, duration)),
                ViewTransition::Departure(departure) => {
                    let mut shares = lock(&self.shares);
                    shares.retain(|_, share| now - share.resumed < SHARE_KEPT);
                    // The summary that is under way covers a member that flaps.
                    let is_under_way = |share: &OwnShare| {
                        share.counts.is_none() || now - share.resumed < SETTLE_TIME + SCAN_TIME
                    };
                    if shares.get(&departure.member).is_some_and(is_under_way) {
                        continue;
                    }
                    let heard = heard.get(&departure.member).copied();
                    shares.insert(departure.member, OwnShare { heard, resumed: now, counts: None });
                    let resumed = self.member.forwarder.timestamp();
                    let address = before.get(departure.member).map(|member| member.address.ip());
                    self.member.runtime.spawn(Arc::clone(self).summarize(
                        departure,
                        address,
                        Arc::clone(table),
                        resumed,
                    ));
                }
            }
        }
    }

    async fn summarize(
        self: Arc<Self>,
        departure: Departure,
        address: Option<IpAddr>,
        table: Arc<TableRanking>,
        resumed: u64,
    ) {
        let member = departure.member;
        let began = tokio::time::Instant::now();
        let mut scanned_at = began + SETTLE_TIME;
        tokio::time::sleep_until(scanned_at).await;
        let is_back = self.member.shared.status.load().view.get(member).is_some_and(is_alive);
        let lost_server = address.filter(|_| !departure.is_graceful && !is_back);
        let (incidents, rows) = (Arc::clone(&self), Arc::clone(&table));
        let mut counts = run_blocking(move || incidents.count(member, lost_server, &rows, resumed)).await;
        if self.may_have_lost_sources(member, &table) {
            scanned_at = began + RESETS_WITHIN;
            tokio::time::sleep_until(scanned_at).await;
        }
        counts.add_broken(self.take_lost_flows(began.into_std()));
        lock(&self.shares).entry(member).and_modify(|share| share.counts = Some(counts));
        tokio::time::sleep_until(scanned_at + SCAN_TIME).await;
        let own = self.failover_share(member);
        let sharing_rows = (&*self.member.shared.status.load().view).into();
        let (replies, mut missing) =
            self.member.peers.ask_view(&sharing_rows, self.member.local, peer_rpc::Failover(member.0)).await;
        let status = self.member.shared.status.load();
        // A member that has joined since then has nothing to count.
        let uncounted = replies.iter().filter(|(id, share)| {
            share.is_none() && status.table.table.members().iter().any(|owner| owner.id == *id)
        });
        missing.extend(uncounted.map(|(id, _)| id.0));
        missing.retain(|id| *id != member.0);
        let shares: Vec<FailoverShare> =
            replies.into_iter().filter_map(|(_, share)| share).chain(own).collect();
        let is_back = status.view.get(member).is_some_and(is_alive);
        // The silence was this member's own.
        let resumed_at = self.member.shared.problems.resumed_at();
        if is_back
            && resumed_at
                .is_some_and(|at| at + SCAN_TIME >= began.into_std() && at <= began.into_std() + SCAN_TIME)
        {
            return;
        }
        self.report(departure.summary(&shares, missing, is_back));
    }

    /// Counts the flows that were reset for lack of a record since `began`, and that no other summary has counted. If
    /// several members fail together, such a flow has lost each of them.
    fn take_lost_flows(&self, began: Instant) -> usize {
        let counted = lock(&self.lost_flows_counted).replace(Instant::now());
        self.member.forwarder.lost_flows(counted.map_or(began, |at| at.max(began)).elapsed()).len()
    }

    /// Whether a service has source NAT, and one of `member`'s rows in `table` has lost all its holders.
    fn may_have_lost_sources(&self, member: MemberId, table: &TableRanking) -> bool {
        let status = self.member.shared.status.load();
        let remains =
            |id: MemberId| id != member && status.view.get(id).is_some_and(|one| !one.is_unresponsive());
        let is_lost = |holders: [Option<MemberId>; 3]| {
            holders[0] == Some(member) && !holders.into_iter().flatten().any(remains)
        };
        status.services.iter().any(|service| service.source.is_some())
            && (0..table.row_count()).any(|row| is_lost(table.holders(row)))
    }

    /// Counts the flows of `member`'s rows in `table`, and those of its own server at `lost_server`. A flow's first remaining holder is responsible for
    /// it, or its new owner if none remains. Blocks.
    fn count(
        &self,
        member: MemberId,
        lost_server: Option<IpAddr>,
        table: &TableRanking,
        resumed: u64,
    ) -> FailoverShare {
        let (status, mut share) = (self.member.shared.status.load(), FailoverShare::default());
        let remains = |id: &MemberId| *id != member && status.view.get(*id).is_some_and(is_alive);
        let on_members = status.services.iter().filter(|service| service.on_members.is_some());
        let on_members: ServiceLookup =
            on_members.map(|service| (service.key(), service.last_port)).collect();
        let now = self.member.forwarder.timestamp();
        self.member.forwarder.visit(&RowSet::All, &mut |record: &Record| {
            let holders = table.holders(table.row_of(&record.key, record.created_at));
            let counter = || holders.into_iter().chain(status.holders(record)).flatten().find(remains);
            if Some(record.backend.ip()) == lost_server && on_members.of_flow(&record.key).is_some() {
                if counter() == Some(self.member.local) {
                    share.add_of_lost_server(record, resumed, now);
                }
            } else if holders[0] == Some(member) {
                share.add(
                    record,
                    counter() == Some(self.member.local),
                    status.has_sole_survivor,
                    resumed,
                    now,
                );
            }
        });
        share
    }

    /// Returns this member's counts of `member`'s departure, if it has noticed one and has scanned its flow table.
    pub(in crate::daemon) fn failover_share(&self, member: MemberId) -> Option<FailoverShare> {
        let own =
            lock(&self.shares).get(&member).cloned().filter(|own| own.resumed.elapsed() < SHARE_KEPT)?;
        let (mut share, ago) = (own.counts?, |at: Instant| at.elapsed().as_millis() as u64);
        (share.heard_ago_ms, share.resumed_ago_ms) = (own.heard.map(ago), ago(own.resumed));
        Some(share)
    }

    /// Notes the connections of backends that have failed, and reports those whose failure has ended.
    pub(in crate::daemon) async fn watch_backends(self: &Arc<Self>, mut failed: Vec<FailedBackend>) {
        let key = |one: &FailedBackend| (one.service.0, one.backend);
        let is_new = |one: &FailedBackend| !lock(&self.backends).contains_key(&key(one));
        // A drain does not end a failure, but a backend that stops while it is drained has not failed.
        failed.retain(|one| !one.is_drained || !is_new(one));
        // Nor has a server that answers with another role.
        failed.retain(|one| !one.denies_role);
        let totals =
            if failed.iter().any(is_new) { self.counter.totals(Freshness::Current).await } else { None };
        let mut backends = lock(&self.backends);
        let mut ended = std::mem::take(&mut *backends);
        for one in failed {
            let count = |totals: &Arc<phalanx_status::ClusterTotals>| {
                totals.service(one.service.0).1.get(&one.backend).map_or(0, |usage| usage.active)
            };
            let connections =
                ended.remove(&key(&one)).map_or_else(|| totals.as_ref().map(count), |(_, known)| known);
            backends.insert(key(&one), (one, connections));
        }
        let now = Instant::now();
        let mut summaries = lock(&self.ended);
        for (failed, connections) in ended.into_values() {
            summaries.add(now, failed.backend.address, backend_summary(&failed, connections));
        }
        for (host, events) in summaries.poll(now) {
            let events = if events.len() > FEW_BACKENDS { vec![host_summary(host, events)] } else { events };
            events.into_iter().for_each(|event| self.member.shared.problems.history().record(event));
        }
    }

    fn report(&self, event: Event) {
        let EventSummary { duration_ms, continued, hashed, may_have_broken, .. } =
            event.summary.clone().unwrap_or_default();
        let (kind, member, detail) =
            (event.kind.as_str(), event.subject.member.map(tracing::field::display), &event.text);
        tracing::info!(
            kind,
            member,
            duration_ms,
            continued,
            hashed,
            may_have_broken,
            detail,
            "incident summary"
        );
        self.member.shared.problems.history().record(event);
    }

    /// Answers a peer's request for events in the background.
    pub(in crate::daemon) fn answer_events(
        self: &Arc<Self>,
        query: EventQuery,
        reply: Responder<Json<Vec<Event>>>,
    ) {
        let incidents = Arc::clone(self);
        self.member.runtime.spawn_blocking(move || reply.send(&Json(incidents.own_events(&query))));
    }

    /// Returns this member's events that match `query`. Blocks.
    fn own_events(&self, query: &EventQuery) -> Vec<Event> {
        let problems = &self.member.shared.problems;
        let of_problems = EventQuery {
            kinds: vec![EventKind::Problem],
            limit: EventQuery::MAX_LIMIT,
            ..EventQuery::default()
        };
        let lasts = |site: &str| problems.has(Code::SiteUnreachable, &Subject::site(site));
        let outages = site_events::outages(&problems.history().select(&of_problems, &[]), lasts);
        let status = self.member.shared.status.load();
        let service = status.all_sites.services.iter().find(|one| query.service.as_ref() == Some(&one.name));
        let hosts: Vec<IpAddr> =
            service.iter().flat_map(|one| &one.backends).map(|one| one.address).collect();
        let mut events = problems.history().select(query, &hosts);
        site_events::mark_explained(&mut events, &outages, &status.all_sites.services, |id| {
            self.sites.site_of(id)
        });
        events
    }

    /// Returns the events of all members.
    pub(super) async fn cluster_events(self: Arc<Self>, query: EventQuery) -> Events {
        let status = self.member.shared.status.load_full();
        let named = query
            .service
            .iter()
            .flat_map(|name| phalanx_config::services_named(&status.all_sites.services, name));
        let mut queries: Vec<EventQuery> = named
            .map(|service| EventQuery { service: Some(service.name.clone()), ..query.clone() })
            .collect();
        if queries.is_empty() {
            queries.push(query.clone());
        }
        let mut lists = Vec::new();
        let mut missing = Vec::new();
        for query in &queries {
            // A member of 0.9 ignores `until_ms`, so its latest events would displace the wanted ones.
            let limit = if query.until_ms.is_some() { EventQuery::MAX_LIMIT } else { query.limit };
            let request = peer_rpc::Events(Json(EventQuery { limit, ..query.clone() }));
            let (replies, silent) = self.member.ask_peers(request).await;
            for (id, Json(mut events)) in replies {
                events.retain(|event| query.until_ms.is_none_or(|until_ms| event.at_ms <= until_ms));
                lists.push((id.0, events));
            }
            missing.extend(silent);
        }
        missing.sort_unstable();
        missing.dedup();
        run_blocking(move || {
            lists.extend(queries.iter().map(|query| (self.member.local.0, self.own_events(query))));
            Events { events: history::merged(lists, query.limit), missing }
        })
        .await
    }
}

fn backend_summary(failed: &FailedBackend, connections: Option<u64>) -> Event {
    let FailedBackend { service: (_, service), backend, label, since_ms, .. } = failed;
    let name = format!("backend {label} of service {service}");
    failure_summary(Subject::backend(service, *backend), &name, *since_ms..wall_ms(), connections)
}

/// Combines the summaries of one host's backends.
fn host_summary(host: IpAddr, events: Vec<Event>) -> Event {
    let name = format!("{} backends on host {host}", events.len());
    let ended_ms = events.iter().map(|event| event.at_ms).max().unwrap_or_default();
    let summaries: Vec<EventSummary> = events.into_iter().filter_map(|event| event.summary).collect();
    let began_ms = summaries.iter().map(|summary| summary.began_ms).min().unwrap_or(ended_ms);
    let connections = summaries.iter().map(|summary| summary.connections).sum();
    failure_summary(Subject::host(host), &name, began_ms..ended_ms, connections)
}

fn failure_summary(
    subject: Subject,
    name: &str,
    time_ms: std::ops::Range<u64>,
    connections: Option<u64>,
) -> Event {
    let duration_ms = time_ms.end.saturating_sub(time_ms.start);
    let had = connections.map(|count| {
        let count = counted(count as usize, "connection", "connections");
        format!("; it had {count} at first, which broke if the server stopped")
    });
    let text = format!(
        "the failure of {name} has ended after {}{}",
        rough_duration(duration_ms),
        had.unwrap_or_default()
    );
    let summary = EventSummary {
        began_ms: time_ms.start,
        duration_ms: Some(duration_ms),
        connections,
        ..EventSummary::default()
    };
    Event {
        subject,
        at_ms: time_ms.end,
        summary: Some(summary),
        ..history::event(EventKind::Backend, ChangeLevel::Info, &text)
    }
}
