//! Runs the tests of `phalanx doctor` on every member (docs/contributing/design/doctor.md).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_admin::{Code, DoctorCheck, DoctorReport, EventKind, Freshness};
use phalanx_config::Config;
use phalanx_control::peer_replies::NoReply;
use phalanx_doctor::{Facts, FirewallDisagreement, HostInfo, Peer, ProbeKind, Quic, Watch, Witness};
use phalanx_flow::MemberId;
use phalanx_forwarder::engine::wall_ms;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::MemberHandle;
use super::shared_query::SharedQuery;
use crate::daemon::membership::PathTestRequest;
use crate::daemon::operator_request::Request;
use crate::daemon::peer_rpc::{self, Json, Limits, Responder};

/// A read-only client gets results up to this age, which bounds the probes that it can cause.
const READ_ONLY_REUSE: Duration = Duration::from_secs(30);

/// The time that the membership thread has for its test, which takes up to 2 s.
const PATH_TEST_TIMEOUT: Duration = Duration::from_secs(3);

/// After a change of the services or of a VIP's holder, the members agree on the holders within this time.
const VIPS_SETTLE: Duration = Duration::from_secs(2);

/// The time that each member has for all its tests, which take up to 9 s.
const RUN_TIMEOUT: Duration = Duration::from_secs(11);

/// The results of a member's tests and their age in milliseconds, or `None` if they did not end in time.
pub(in crate::daemon) type Results = Option<(u64, Vec<DoctorCheck>)>;

/// Runs the tests, and keeps their results between requests.
pub(in crate::daemon) struct Doctor {
    member: Arc<MemberHandle>,
    /// The configuration at the start. The tests read only settings that need a restart.
    file: Config,
    own: SharedQuery<Option<Vec<DoctorCheck>>>,
    cluster: SharedQuery<DoctorReport>,
}

impl Doctor {
    pub(super) fn new(member: Arc<MemberHandle>, file: &Config) -> Self {
        let file = Config { services: Vec::new(), ..file.clone() };
        Self { member, file, own: SharedQuery::default(), cluster: SharedQuery::default() }
    }

    /// Returns the results of all members.
    pub(super) async fn report(self: Arc<Self>, freshness: Freshness) -> DoctorReport {
        let max_age = if freshness == Freshness::Recent { READ_ONLY_REUSE } else { Duration::ZERO };
        let run = Arc::clone(&self).collect_results(max_age);
        let (age, report) = self.cluster.wait(&self.member.runtime, max_age, run).await;
        DoctorReport { age_ms: report.age_ms + age.as_millis() as u64, ..DoctorReport::clone(&report) }
    }

    /// Answers a peer's [`peer_rpc::Examine`] in the background.
    pub(in crate::daemon) fn answer_examine(
        self: &Arc<Self>,
        max_age_ms: u64,
        reply: Responder<Json<Results>>,
    ) {
        let results = Arc::clone(self).own_results(Duration::from_millis(max_age_ms));
        self.member.runtime.spawn(async move { reply.send(&Json(results.await)) });
    }

    /// Answers a peer's [`peer_rpc::DescribeHost`] in the background.
    pub(in crate::daemon) fn answer_describe_host(&self, reply: Responder<Json<HostInfo>>) {
        self.member.runtime.spawn_blocking(move || reply.send(&Json(HostInfo::read())));
    }

    /// Answers a peer's [`peer_rpc::WatchProbes`] or [`peer_rpc::WatchSegments`] in the background.
    pub(in crate::daemon) fn answer_watch_probes(
        &self,
        kind: ProbeKind,
        watch: Watch,
        reply: Responder<Option<[bool; 2]>>,
    ) {
        self.member.runtime.spawn_blocking(move || reply.send(&watch.run(kind).ok()));
    }

    async fn collect_results(self: Arc<Self>, max_age: Duration) -> DoctorReport {
        let mut runs = JoinSet::new();
        for id in self.member.shared.status.load().cluster.members.iter().map(|member| member.id) {
            if id != self.member.local {
                let doctor = Arc::clone(&self);
                let request = peer_rpc::Examine(max_age.as_millis() as u64);
                runs.spawn(async move {
                    (id, doctor.member.ask_peer(id, request, RUN_TIMEOUT).await.and_then(|reply| reply.0))
                });
            }
        }
        let mut results = BTreeMap::from([(self.member.local, Arc::clone(&self).own_results(max_age).await)]);
        while let Some(Ok((id, result))) = runs.join_next().await {
            results.insert(id, result);
        }
        // A lost member's own site reports it. If that is unreachable, its members are untested.
        let status = self.member.shared.status.load();
        let absent = status.absent_sites();
        let untested = status.remote_sites.iter().filter(|(_, site)| absent.contains(site.as_str()));
        results.extend(untested.map(|(id, _)| (*id, None)));
        phalanx_doctor::merge(results)
    }

    async fn own_results(self: Arc<Self>, max_age: Duration) -> Results {
        let run = self.own.wait(&self.member.runtime, max_age, Arc::clone(&self).examine());
        let (age, checks) = tokio::time::timeout(RUN_TIMEOUT, run).await.ok()?;
        Some((age.as_millis() as u64, Option::clone(&checks)?))
    }

    /// Runs this member's tests.
    async fn examine(self: Arc<Self>) -> Option<Vec<DoctorCheck>> {
        let (peers, disagreements, _) = tokio::join!(
            self.test_channels(),
            self.member.firewall_disagreements(),
            tokio::time::timeout(PATH_TEST_TIMEOUT, self.until_vips_settle())
        );
        let (reply, checks) = oneshot::channel();
        // Unlike the blocking pool, a thread of its own does not delay the daemon's exit.
        let thread = std::thread::Builder::new().name("doctor".to_owned());
        thread
            .spawn(move || {
                reply.send(phalanx_doctor::examine(
                    &self.facts(peers, disagreements),
                    &*self.member.forwarder,
                    &*self,
                ))
            })
            .ok()?;
        checks.await.ok()
    }

    /// Waits while VIPs may be moving, because the tests would take the next holder for a rival.
    async fn until_vips_settle(&self) {
        let history = self.member.shared.problems.history();
        // The moves of source addresses are recorded late, in batches, so their causes count too.
        let kinds = [EventKind::Vip, EventKind::Catalog, EventKind::Member, EventKind::Problem];
        let changed_at = || kinds.into_iter().filter_map(|kind| history.last_at(kind)).max();
        while let Some(at) = changed_at().filter(|at| at.elapsed() < VIPS_SETTLE) {
            tokio::time::sleep_until((at + VIPS_SETTLE).into()).await;
        }
    }

    /// Tests gossip, hand-offs and QUIC with each peer.
    async fn test_channels(self: &Arc<Self>) -> Vec<Peer> {
        let (reply, channels) = oneshot::channel();
        let handoff_port = self.file.cluster.handoff_port;
        let _ = self.member.requests.send(Request::TestPaths(PathTestRequest { handoff_port, reply })).await;
        let (view, mut requests) = (Arc::clone(&self.member.shared.status.load().view), JoinSet::new());
        for member in view.members.iter().filter(|member| member.id != self.member.local) {
            let doctor = Arc::clone(self);
            let member = member.clone();
            requests.spawn(async move { (doctor.test_quic(member.id).await, member) });
        }
        let channels = tokio::time::timeout(PATH_TEST_TIMEOUT, channels).await;
        let (channels, mut peers) = (channels.ok().and_then(Result::ok).unwrap_or_default(), Vec::new());
        while let Some(Ok((quic, member))) = requests.join_next().await {
            let (channels, quic_mtu) =
                (channels.get(&member.id).copied(), self.member.peers.path_mtu(member.id));
            peers.push(Peer { member, channels, quic, quic_mtu });
        }
        peers.sort_unstable_by_key(|peer| peer.member.id);
        peers
    }

    async fn test_quic(&self, peer: MemberId) -> Quic {
        let (sent_ms, sent) = (wall_ms(), Instant::now());
        match self.member.peers.ask(peer, peer_rpc::DescribeHost(), Limits::DEFAULT).await {
            Ok(Json(host)) => Quic::Replied { host, sent_ms, round_trip: sent.elapsed() },
            Err(NoReply::Unsupported) => Quic::Refused,
            Err(NoReply::Silent(_)) => Quic::Silent,
        }
    }

    /// Collects what the daemon knows. Blocks.
    fn facts(&self, peers: Vec<Peer>, firewall_disagreements: Vec<FirewallDisagreement>) -> Facts {
        let (status, advertisements) =
            (self.member.shared.status.load(), self.member.shared.advertiser.current());
        let services = status.services.iter().filter(|service| !status.configured.is_foreign(service));
        let mut services: Vec<_> = services.cloned().collect();
        // The check `quic` names an unreachable site, and the silence of its backends says nothing more.
        for site in
            self.member.shared.problems.subjects(Code::SiteUnreachable).into_iter().filter_map(|one| one.site)
        {
            for service in &mut services {
                service.backends.retain(|backend| backend.site != site);
            }
        }
        let mut vips = advertisements.statuses();
        vips.retain(|vip| !advertisements.is_of_other_sites(vip.address));
        Facts {
            firewall_disagreements,
            config: Config { services, ..self.file.clone() },
            kubernetes_vips: status
                .configured
                .kubernetes_services()
                .iter()
                .map(|service| service.address)
                .collect(),
            peers,
            lost: status
                .lost
                .iter()
                .filter(|(id, ..)| !status.remote_sites.contains_key(id))
                .map(|(id, address, _)| (*id, *address))
                .collect(),
            unresolved: status.unresolved.iter().copied().collect(),
            checks: self.member.shared.checks.statuses(),
            vips,
            peerings: self.member.shared.bgp.peerings(),
            arp_budget: Arc::clone(self.member.shared.advertiser.arp_budget()),
            advertises: advertisements.is_enabled(),
            owns_flows: status
                .view
                .get(self.member.local)
                .is_none_or(|own| !own.is_in_force() || own.metadata.weight > 0),
            problems: self.member.own_problems(),
        }
    }
}

impl Witness for Doctor {
    fn watch(
        &self,
        peer: MemberId,
        kind: ProbeKind,
        watch: Watch,
    ) -> std::sync::mpsc::Receiver<Option<[bool; 2]>> {
        let (peers, (reply, result)) = (self.member.peers.clone(), std::sync::mpsc::channel());
        self.member.runtime.spawn(async move {
            let arrived = match kind {
                ProbeKind::Datagrams => peers.ask(peer, peer_rpc::WatchProbes(watch), Limits::DEFAULT).await,
                ProbeKind::Segments => peers.ask(peer, peer_rpc::WatchSegments(watch), Limits::DEFAULT).await,
            };
            reply.send(arrived.ok().flatten())
        });
        result
    }
}
