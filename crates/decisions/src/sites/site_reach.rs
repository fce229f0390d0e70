//! Decides which sites a member reaches, and words the problems of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use phalanx_admin::{ClusterProblem, SiteLink, SiteStatus};
use phalanx_config::{BackendSites, OwnerSite, ServiceSpec};
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::BackendKey;

use crate::actions::name_lookup::list;
use crate::condition;
use crate::problems::{Code, Condition, Severity, Subject, named};

/// The problems about a member that follow from its site being unreachable.
const EFFECTS: [Code; 10] = [
    Code::MemberDown,
    Code::SeedSilent,
    Code::HandOffsBlocked,
    Code::TransferPortBlocked,
    Code::TransferIncomplete,
    Code::LinkUnstable,
    Code::MemberUnstable,
    Code::PeerSlow,
    Code::CatalogLags,
    Code::BackendsDiffer,
];

/// A present or lost member, as this one sees it.
#[derive(Clone, Debug)]
pub struct SiteMember {
    /// Its ID.
    pub id: MemberId,
    /// The name of its site.
    pub site: String,
    /// `Down` if it is lost.
    pub liveness: Liveness,
    /// The round-trip time of the QUIC connection, if one is open.
    pub round_trip: Option<Duration>,
    /// Its forwarder answers this member's echoes. Its liveness proves no direct path, because third members relay probes.
    pub answers_echoes: bool,
}

/// How one member of each site sees all sites.
pub type SiteReports = BTreeMap<String, Vec<SiteStatus>>;

/// The shortest time between two requests for the [`SiteReports`]. QUIC sends its keep-alive as often on an idle connection.
pub const ASK_EVERY: Duration = Duration::from_secs(2);

/// With more sites than this, a member asks less often.
const FEW_SITES: usize = 5;

/// How long a member uses the [`SiteReports`] of this many sites before it asks again. Each site's report lists all sites,
/// so the time grows with the square of their number, which keeps the traffic constant.
pub fn report_lifetime(sites: usize) -> Duration {
    ASK_EVERY * (sites.pow(2) / FEW_SITES.pow(2)).max(1) as u32
}

/// What a member knows first-hand.
pub struct SiteReach<'a> {
    /// This member's site.
    pub own_site: &'a str,
    /// The known members, live or lost.
    pub members: Vec<SiteMember>,
    /// The sites that services name, or none once this member has seen a member of another site. Until then, it cannot tell
    /// a stopped site from a cut WAN.
    pub unmet: BTreeSet<&'a str>,
    /// The sites that an operator has drained.
    pub drained: BTreeSet<&'a str>,
    /// The sites whose last member has left with `--reset`. Their absence is no problem.
    pub retired: BTreeSet<&'a str>,
    /// The sites whose servers answer although their members do not. See [`DeadSites`](super::dead_sites::DeadSites).
    pub dead: BTreeSet<&'a str>,
}

impl SiteReach<'_> {
    /// Lists the members' sites, those that are only `configured`, and those that only the peers know.
    pub fn sites<'a>(
        &'a self,
        configured: impl IntoIterator<Item = &'a str>,
        reports: &'a SiteReports,
    ) -> Vec<SiteStatus> {
        let mut names: BTreeSet<&str> = configured.into_iter().collect();
        names.extend(self.members.iter().map(|member| &*member.site));
        names.extend(reports.values().flatten().map(|site| &*site.name));
        names.extend(&self.unmet);
        names.remove("");
        let mut sites: Vec<SiteStatus> = names.into_iter().map(|name| self.site(name, reports)).collect();
        // Each site's links are those that one of its members has reported. For this site, they are this member's own.
        let own = sites.clone();
        for site in &mut sites {
            let report = if site.name == self.own_site { Some(&own) } else { reports.get(&site.name) };
            let others = report.into_iter().flatten().filter(|other| other.name != site.name);
            let link = |to: &SiteStatus| {
                Some(SiteLink {
                    to: to.name.clone(),
                    reachable: to.reachable?,
                    round_trip_ms: to.round_trip_ms,
                })
            };
            site.links = others.filter_map(link).collect();
        }
        sites
    }

    /// Returns a condition for each unreachable one of `sites`, and for each VIP whose sites have no members and are not all drained.
    pub fn conditions(
        &self,
        sites: &[SiteStatus],
        owner_site: OwnerSite,
        services: &[ServiceSpec],
    ) -> Vec<Condition> {
        let mut found = Vec::new();
        let expected = sites.iter().filter(|site| !self.retired.contains(site.name.as_str()));
        for unreachable in expected.filter(|site| site.reachable == Some(false)) {
            let site = &unreachable.name;
            let unserved = self.unserved(site, services);
            let detail = if unserved.is_empty() {
                self.describe(unreachable, sites, owner_site, services)
            } else {
                format!(
                    "no member of site {site} responds, although its servers do, so its members are down and nobody serves the \
                     clients of {}; start them, or move the clients and run `phalanx drain --site {site} --force`",
                    list(&unserved)
                )
            };
            let about = (Code::SiteUnreachable, Subject::site(site));
            let condition = condition!(about, Severity::Warning, "site unreachable", detail, %site)
                .with_changing_figures();
            let condition = if unserved.is_empty() { condition } else { condition.while_clients_fail() };
            // Only a site whose members are all lost is reported without delay. Otherwise a member may just have joined
            // and have no connection yet, or a third site's report may be outdated.
            let is_lost = unreachable.members == 0 && unreachable.lost > 0;
            found.push(if is_lost { condition.at_once() } else { condition });
        }
        let has_members =
            |name: &String| sites.iter().any(|site| site.name == *name && site.reachable.is_some());
        let orphans =
            services.iter().filter(|one| !one.sites.is_empty() && !one.sites.iter().any(has_members));
        // An operator has moved the clients of a drained site away, and may have switched it off.
        let is_unused =
            |site: &String| self.drained.contains(site.as_str()) || self.retired.contains(site.as_str());
        let orphans = orphans.filter(|one| !one.sites.iter().all(is_unused));
        for (vip, service) in orphans.map(|service| (service.address, service)).collect::<BTreeMap<_, _>>() {
            let detail = format!(
                "no known member advertises VIP {vip}: service {} is only for these sites, of which this member knows no member: {}",
                service.name,
                list(&service.sites)
            );
            found.push(condition!((Code::VipNotAdvertised, Subject::vip(vip)), Severity::Warning, "no member advertises VIP", detail, %vip));
        }
        found
    }

    /// Returns the services whose clients fail because the members of `site` are down.
    fn unserved(&self, site: &str, services: &[ServiceSpec]) -> Vec<String> {
        if !self.dead.contains(site) || self.drained.contains(site) {
            return Vec::new();
        }
        services.iter().filter(|one| one.has_only_site(site)).map(|service| service.name.clone()).collect()
    }

    /// Counts a site's members, and says whether this member reaches the site directly.
    fn site(&self, name: &str, reports: &SiteReports) -> SiteStatus {
        let all = || self.members.iter().filter(|member| member.site == name);
        let count = |liveness| all().filter(|member| member.liveness == liveness).count() as u32;
        let is_own = name == self.own_site;
        let round_trip = all().filter_map(|member| member.round_trip).min().filter(|_| !is_own);
        let members = count(Liveness::Alive) + count(Liveness::Suspect);
        let mut lost = count(Liveness::Down);
        if members + lost == 0 {
            // This member may have started after the site was lost.
            let reported = reports.values().flatten().filter(|site| site.name == name);
            lost = reported.map(|site| site.lost).max().unwrap_or_default();
        }
        // Liveness alone proves no direct path, because third members relay gossip's probes.
        let is_reached = is_own || round_trip.is_some() || all().any(|member| member.answers_echoes);
        SiteStatus {
            name: name.to_owned(),
            members,
            alive: count(Liveness::Alive),
            lost,
            reachable: (members + lost > 0 || self.unmet.contains(name)).then_some(is_reached),
            round_trip_ms: round_trip.map(|time| time.as_micros() as f64 / 1e3),
            ..SiteStatus::default()
        }
    }

    /// Words the problem of an unreachable `site`: its likely cause, and its effect on clients and on changes.
    fn describe(
        &self,
        site: &SiteStatus,
        sites: &[SiteStatus],
        owner_site: OwnerSite,
        services: &[ServiceSpec],
    ) -> String {
        let name = &site.name;
        let members: Vec<String> =
            self.members.iter().filter(|one| one.site == *name).map(|one| named(one.id)).collect();
        let members = if members.is_empty() { String::new() } else { format!(" ({})", list(&members)) };
        // If a third site still reaches the site, only the direct link has failed.
        let third =
            sites.iter().find(|other| other.links.iter().any(|link| link.to == *name && link.reachable));
        let (cause, changes) = match third.filter(|_| site.members > 0) {
            Some(third) => (
                format!("but site {} does, so only the direct link has failed", third.name),
                "through the other sites",
            ),
            None if site.alive > 0 => (
                "although its gossip arrives, so cluster.transfer_port is blocked, or the path MTU is below the 1228 bytes \
                 (with IPv6 1248) that QUIC needs"
                    .to_owned(),
                "when it returns",
            ),
            None if site.members + site.lost == 0 => (
                "and have met none since they started, so that site or the link to it is down, \
                 or no seed connects the two"
                    .to_owned(),
                "when it returns",
            ),
            None => ("so that site or the link to it is down".to_owned(), "when it returns"),
        };
        let effect = match owner_site {
            OwnerSite::Any => {
                "new connections to reachable backends work, and open ones continue unless their owner and backup were both there"
            }
            OwnerSite::Local => "they still serve their own clients from the backends that they reach",
            OwnerSite::Entry => {
                "connections that enter at their site and have a reachable backend still work, but get no backup there"
            }
        };
        // All sites that have lost this one use the same sentence, so that it is listed once.
        let together: Vec<String> = sites
            .iter()
            .filter(|other| other.reachable == Some(true))
            .map(|other| other.name.clone())
            .collect();
        let who = if third.is_none() && site.alive == 0 && together.len() > 1 {
            format!("sites {}", list(&together))
        } else {
            format!("site {}", self.own_site)
        };
        let mut detail = format!(
            "members of {who} reach no member of site {name}{members}, {cause}; {effect}; changes of services and overrides reach it {changes}"
        );
        let only_there =
            services.iter().filter(|service| matches!(&service.sites[..], [only] if only == name));
        let only_there: Vec<String> = only_there.map(|service| service.name.clone()).collect();
        if !only_there.is_empty() {
            detail += &format!("; no other site serves {}", list(&only_there));
        }
        detail
    }
}

/// Marks those of one member's problems that its `site_unreachable` explains.
pub fn mark_explained(
    problems: &mut [ClusterProblem],
    services: &[ServiceSpec],
    site_of: impl Fn(MemberId) -> String,
) {
    let unreachable = problems.iter().filter(|problem| problem.code == Code::SiteUnreachable.name());
    let unreachable: BTreeSet<String> =
        unreachable.filter_map(|problem| problem.subject.site.clone()).collect();
    if unreachable.is_empty() {
        return;
    }
    let sites = BackendSites::new(services);
    for problem in problems {
        let site = site_that_explains(&problem.code, &problem.subject, (services, &sites), &site_of);
        problem.unreachable_site = site.filter(|site| unreachable.contains(site));
    }
}

/// The services of all sites, and the sites of their backends.
pub(super) type Backends<'a> = (&'a [ServiceSpec], &'a BackendSites<'a>);

/// Returns the site that would cause a problem with this code and subject by being unreachable.
pub(super) fn site_that_explains(
    code: &str,
    subject: &Subject,
    backends: Backends<'_>,
    site_of: impl Fn(MemberId) -> String,
) -> Option<String> {
    if EFFECTS.iter().any(|effect| effect.name() == code) {
        subject.member.map(|id| site_of(MemberId(id)))
    } else if code == Code::BackendUnhealthy.name() {
        site_of_backend(backends, subject)
    } else {
        None
    }
}

/// Rewords a problem that only members of other sites report, so that no reader takes "this member" for the one asked.
pub fn name_reporters(problem: &mut ClusterProblem, is_elsewhere: impl Fn(MemberId) -> bool) {
    if !problem.seen_by.iter().all(|id| is_elsewhere(MemberId(*id))) {
        return;
    }
    let reporters = match problem.seen_by[..] {
        [only] => format!("member {}", named(only)),
        _ => "each reporting member".to_owned(),
    };
    problem.detail = problem.detail.replace("this member", &reporters);
}

/// Returns the site of the backend or host that `subject` names.
pub(super) fn site_of_backend((services, sites): Backends<'_>, subject: &Subject) -> Option<String> {
    let BackendKey { address, .. } = subject.backend.as_ref()?.parse().ok()?;
    let services =
        services.iter().filter(|one| subject.service.as_ref().is_none_or(|name| *name == one.name));
    let backend =
        services.flat_map(|service| &service.backends).find(|backend| backend.address == address)?;
    sites.of(backend).map(str::to_owned)
}
