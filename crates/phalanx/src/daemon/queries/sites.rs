//! Lists the sites and the links between them, and reports the unreachable ones.
//!
//! With several sites, a member regularly asks one member of each how that one sees them, so that no client waits for the WAN.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use phalanx_admin::SiteStatus;
use phalanx_config::BackendSites;
use phalanx_control::overrides::Suspension;
use phalanx_control::planner::RowCounts;
use phalanx_decisions::sites::dead_sites::DeadSites;
use phalanx_decisions::sites::site_reach::{ASK_EVERY, SiteMember, SiteReach, SiteReports, report_lifetime};
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::MemberView;
use phalanx_status::lock;

use super::{MemberHandle, Status};
use crate::daemon::peer_rpc::{self, Json, Limits, Responder};

/// Shorter than the time in which a member can join and be confirmed down, so that its site is known by then.
const JUDGE_EVERY: Duration = Duration::from_millis(500);

/// What a member knows about the sites, beyond its status.
pub(in crate::daemon) struct SiteList {
    member: Arc<MemberHandle>,
    /// `cluster.sites`.
    configured: Vec<String>,
    /// The site of each member that this process has seen.
    sites: Mutex<HashMap<MemberId, String>>,
    reports: Mutex<SiteReports>,
}

impl SiteList {
    /// Spawns the tasks that keep the list up to date. They end with the runtime.
    pub(super) fn spawn(member: Arc<MemberHandle>, configured: Vec<String>) -> Arc<Self> {
        let list = Arc::new(Self { member, configured, sites: Mutex::default(), reports: Mutex::default() });
        tokio::spawn(Arc::clone(&list).judge());
        tokio::spawn(Arc::clone(&list).ask());
        list
    }

    /// Returns the site of a present or lost member, which is empty if it has none.
    pub(super) fn site_of(&self, id: MemberId) -> String {
        lock(&self.sites).get(&id).cloned().unwrap_or_default()
    }

    /// Returns all known sites, each with an estimate of the connections that its loss would break.
    pub(super) fn list(&self, status: &Status, rows: &HashMap<MemberId, RowCounts>) -> Vec<SiteStatus> {
        let of_services = status.all_sites.services.iter().flat_map(|service| &service.sites);
        let configured = self.configured.iter().chain(of_services).map(String::as_str);
        let configured = configured.chain(status.overrides.drained_sites(status.at));
        let mut sites = self.reach(status).sites(configured, &lock(&self.reports));
        for site in &mut sites {
            for MemberView { id, metadata, .. } in
                status.cluster.members.iter().filter(|one| one.metadata.site == site.name)
            {
                site.separate |= status.cluster.is_remote(*id);
                // The gossiped count may be a second old, so use the current one for this member.
                let unprotected =
                    if *id == self.member.local { status.unprotected } else { metadata.unprotected };
                site.loss_breaks += if site.separate {
                    // Owner and backup are both there, and both count the flow.
                    metadata.flows / u64::from(site.members.clamp(1, 2))
                } else {
                    rows.get(id).copied().unwrap_or_default().lost_with_site(metadata.flows, unprotected)
                };
            }
        }
        sites
    }

    /// Returns the names of the sites of which this member reaches no member.
    pub(in crate::daemon) fn unreachable(&self) -> Vec<String> {
        let status = self.member.shared.status.load();
        let sites = self.reach(&status).sites([], &lock(&self.reports));
        sites.into_iter().filter(|site| site.reachable == Some(false)).map(|site| site.name).collect()
    }

    /// Answers a peer with first-hand knowledge only, so that members cannot keep a forgotten site listed between them.
    pub(in crate::daemon) fn answer(&self, reply: Responder<Json<Vec<SiteStatus>>>) {
        reply.send(&Json(self.reach(&self.member.shared.status.load()).sites([], &SiteReports::new())));
    }

    fn reach<'a>(&self, status: &'a Status) -> SiteReach<'a> {
        let present = status.cluster.members.iter().map(|member| SiteMember {
            id: member.id,
            site: member.metadata.site.clone(),
            liveness: member.liveness,
            round_trip: self.member.peers.round_trip(member.id),
            answers_echoes: status.view.get(member.id).is_some_and(|peer| !peer.is_unresponsive()),
        });
        let lost = status.lost.iter().filter(|(id, ..)| status.cluster.get(*id).is_none()).map(|(id, ..)| {
            SiteMember {
                id: *id,
                site: self.site_of(*id),
                liveness: Liveness::Down,
                round_trip: None,
                answers_echoes: false,
            }
        });
        let mut members: Vec<SiteMember> =
            present.chain(lost).filter(|member| !member.site.is_empty()).collect();
        members.sort_unstable_by_key(|member| member.id);
        let own_site = status.view.get(self.member.local).map_or("", |own| &own.metadata.site);
        let mut unmet = BTreeSet::new();
        if lock(&self.sites).values().all(|site| site == own_site) {
            unmet.extend(
                status.all_sites.services.iter().flat_map(|service| &service.sites).map(String::as_str),
            );
        }
        let named = status.all_sites.services.iter().flat_map(|service| &service.sites).map(String::as_str);
        let mut retired: BTreeSet<&str> = named.collect();
        retired.retain(|site| status.overrides.suspensions(site).any(|one| one == Suspension::Site));
        let drained = status.overrides.drained_sites(status.at).collect();
        SiteReach { own_site, members, unmet, drained, retired, dead: BTreeSet::new() }
    }

    /// Returns the argument of [`DeadSites::update`].
    fn absent<'a>(&self, status: &Status, sites: &'a [SiteStatus]) -> BTreeMap<&'a str, Option<Instant>> {
        let absent = sites.iter().filter(|site| site.reachable == Some(false) && site.members == 0);
        let mut absent: BTreeMap<&str, Option<Instant>> = absent.map(|site| (&*site.name, None)).collect();
        if absent.is_empty() {
            return absent;
        }
        let replies = self.member.check_replies(&status.services);
        let backend_sites = BackendSites::new(&status.all_sites.services);
        for service in status.services.iter() {
            for backend in &service.backends {
                if let Some(latest) = backend_sites.of(backend).and_then(|site| absent.get_mut(site))
                    && let Some(&reply) = replies.get(&(service.key(), service.backend_id(backend)))
                {
                    *latest = Some(latest.map_or(reply, |latest| latest.max(reply)));
                }
            }
        }
        absent
    }

    async fn judge(self: Arc<Self>) {
        let reporter = self.member.shared.problems.reporter();
        let mut dead_sites = DeadSites::default();
        loop {
            phalanx_status::next_tick(JUDGE_EVERY).await;
            let status = self.member.shared.status.load_full();
            let known = status.cluster.members.iter().filter(|member| member.known);
            lock(&self.sites).extend(known.map(|member| (member.id, member.metadata.site.clone())));
            let reach = self.reach(&status);
            let sites = reach.sites([], &lock(&self.reports));
            let reach =
                SiteReach { dead: dead_sites.update(Instant::now(), &self.absent(&status, &sites)), ..reach };
            let services = &status.all_sites.services;
            reporter
                .report(Instant::now(), reach.conditions(&sites, status.configured.owner_site(), services));
        }
    }

    /// Asks when the reports have expired, or this member's own links have changed.
    async fn ask(self: Arc<Self>) {
        let mut last_asked = Vec::new();
        let mut asked_at = Instant::now();
        loop {
            tokio::time::sleep(ASK_EVERY).await;
            let status = self.member.shared.status.load_full();
            let mut connected: Vec<&MemberView> = status.cluster.members.iter().collect();
            connected.retain(|peer| {
                !peer.metadata.site.is_empty() && self.member.peers.round_trip(peer.id).is_some()
            });
            // The longest-running member of a site knows the most lost members.
            connected.sort_by_key(|peer| std::cmp::Reverse((peer.suspected, peer.boot)));
            let asked: BTreeMap<&str, MemberId> =
                connected.iter().map(|peer| (&*peer.metadata.site, peer.id)).collect();
            let asked: Vec<MemberId> = asked.into_values().collect();
            if asked == last_asked && asked_at.elapsed() < report_lifetime(asked.len()) {
                continue;
            }
            last_asked.clone_from(&asked);
            asked_at = Instant::now();
            let replies = self.member.peers.ask_all(asked, peer_rpc::Sites(), Limits::DEFAULT).await;
            let reports = replies
                .into_iter()
                .filter_map(|(id, reply)| Some((self.site_of(id), reply.ok()?.0)))
                .collect();
            *lock(&self.reports) = reports;
        }
    }
}

impl Status {
    /// Counts the rows (hash buckets of flows) in which each member is currently the owner or a backup.
    pub(super) fn rows(&self) -> HashMap<MemberId, RowCounts> {
        let members = self.view.members.iter();
        let sites: HashMap<MemberId, &str> =
            members.map(|member| (member.id, &*member.metadata.site)).collect();
        self.table.row_counts(|member| sites.get(&member))
    }
}
