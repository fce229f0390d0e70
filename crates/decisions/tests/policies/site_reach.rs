use super::*;
use phalanx_config::OwnerSite;
use phalanx_decisions::sites::site_reach::{
    SiteMember, SiteReach, SiteReports, mark_explained, report_lifetime,
};
use phalanx_decisions::sites::used_paths::carries_clients;
use phalanx_status::{Severity, condition};

/// Each member is its site's letter and its state: connected (`.`), reached only by echoes (`e`), alive only by gossip (`g`),
/// suspected (`?`) or lost (`x`). The first one is the local member.
fn reach(members: &str) -> SiteReach<'_> {
    let member = |(id, text): (u32, &str)| SiteMember {
        id: MemberId(id),
        site: text[..1].to_owned(),
        liveness: match &text[1..] {
            "?" => Liveness::Suspect,
            "x" => Liveness::Down,
            _ => Liveness::Alive,
        },
        round_trip: text.ends_with('.').then(|| Duration::from_millis(10) * id),
        answers_echoes: text.ends_with('e'),
    };
    SiteReach {
        own_site: &members[..1],
        members: (1..).zip(members.split(' ')).map(member).collect(),
        unmet: BTreeSet::new(),
        drained: BTreeSet::new(),
        retired: BTreeSet::new(),
        dead: BTreeSet::new(),
    }
}

fn reports(peers: &[&str]) -> SiteReports {
    peers
        .iter()
        .map(|members| (members[..1].to_owned(), reach(members).sites([], &SiteReports::new())))
        .collect()
}

#[test]
fn site_is_reachable_only_by_a_direct_path() {
    for (members, peers, reachable, counts, round_trip_ms, problem) in [
        ("a. b. b.", &[][..], Some(true), [2, 2, 0], Some(20.0), ""),
        ("a. bx b.", &[], Some(true), [1, 1, 1], Some(30.0), ""),
        ("a. be", &[], Some(true), [1, 1, 0], None, ""),
        ("a. bx b?", &[], Some(false), [1, 0, 1], None, "or the link to it is down"),
        ("a. bg", &[], Some(false), [1, 1, 0], None, "transfer_port"),
        ("a. bg c.", &["c. a. b."], Some(false), [1, 1, 0], None, "but site c does"),
        ("a. bx c.", &["c. a. bx"], Some(false), [0, 0, 1], None, "no other site serves"),
        ("a. a.", &["a. a. bx bx"], Some(false), [0, 0, 2], None, "no member of site b, so"),
        ("a.", &[], None, [0, 0, 0], None, "no known member advertises"),
    ] {
        let reach = reach(members);
        let sites = reach.sites(["b"], &reports(peers));
        assert_eq!((sites[0].reachable, sites[0].round_trip_ms), (Some(true), None), "{members}");
        let site = &sites[1];
        assert_eq!((site.reachable, site.round_trip_ms), (reachable, round_trip_ms), "{members}");
        assert_eq!([site.members, site.alive, site.lost], counts, "{members}");
        let cluster = Cluster::with(".", ".", |service| service.sites = vec!["b".to_owned()]);
        let found = reach.conditions(&sites, OwnerSite::Entry, &cluster.effective.services);
        assert_eq!(found.len(), usize::from(!problem.is_empty()), "{members}");
        assert!(found.iter().all(|one| one.detail.contains(problem)), "{members}: {found:?}");
    }
}

#[test]
fn unreachable_site_explains_only_the_silence_of_its_own_members() {
    let reach = reach("a. bx cx c.");
    let mut found = reach.conditions(&reach.sites(["spare"], &SiteReports::new()), OwnerSite::Entry, &[]);
    for (code, id) in [(Code::MemberDown, 2), (Code::MemberDown, 3), (Code::PeerIncompatible, 2)] {
        found.push(condition!((code, phalanx_status::Subject::member(id)), Severity::Warning, "", ""));
    }
    let problems = Problems::default();
    problems.reporter().report(test_epoch(), found);
    let mut list = problems.list(LOCAL);
    mark_explained(&mut list, &[], |id| reach.members[id.0 as usize - 1].site.clone());
    let marks: Vec<_> = list.iter().map(|problem| problem.unreachable_site.as_deref()).collect();
    assert_eq!(marks, [None, Some("b"), None, None]);
}

#[test]
fn drain_of_an_unreachable_site_needs_force() {
    let cluster = Cluster::new(".", ".");
    let drain = |site: &str, force| {
        let order = Order { site: Some(site.to_owned()), force, ..Order::default() };
        ActionContext { unreachable_sites: vec!["b".to_owned()], ..cluster.actions() }
            .prepare_drain(&order, Vec::new)
    };
    assert!(format!("{:?}", drain("b", false).unwrap_err()).contains("site b is unreachable"));
    assert_eq!(drain("b", true).unwrap().0[0].subject, OverrideSubject::Site("b".to_owned()));
    assert!(format!("{:?}", drain("c", true).unwrap_err()).contains("the sites are b"));
}

#[test]
fn reports_of_many_sites_are_requested_less_often() {
    assert_eq!([0, 3, 7, 10, 30].map(|sites| report_lifetime(sites).as_secs()), [2, 2, 2, 8, 72]);
}

/// A service of `sites`, with two backends at site a and the third at site b.
pub(super) fn backends_at_two_sites(backends: &str, sites: &[&str]) -> Cluster {
    Cluster::with(backends, ".", |service| {
        service.method = Method::Gue;
        service.sites = sites.iter().map(ToString::to_string).collect();
        for (backend, site) in service.backends.iter_mut().zip(["a", "a", "b"]) {
            site.clone_into(&mut backend.site);
        }
    })
}

#[test]
fn path_to_another_site_carries_clients_only_without_owners_or_backends_here() {
    let peer = IpAddr::from([10, 2, 0, 11]);
    // The backends, this member's weight, the mode, and whether clients depend on the paths to a backend here, and to a backend
    // and a member at the other site.
    for (backends, weight, owner_site, expected) in [
        ("x..", 1, OwnerSite::Entry, [true, false, false]),
        ("xx.", 1, OwnerSite::Entry, [true, true, false]),
        ("...", 0, OwnerSite::Entry, [true, false, true]),
        ("...", 1, OwnerSite::Any, [true; 3]),
    ] {
        let Cluster { mut view, effective, health, .. } = backends_at_two_sites(backends, &[]);
        let remote = MemberView { id: MemberId(2), address: (peer, 7946).into(), ..view.members[0].clone() };
        view.members.push(remote);
        for (member, site) in view.members.iter_mut().zip(["a", "b"]) {
            member.metadata = Arc::new(Metadata { site: site.to_owned(), weight, ..Metadata::default() });
        }
        let found = [backend(0).address, backend(2).address, peer]
            .map(|host| carries_clients(host, LOCAL, &view, owner_site, &effective.services, &health));
        assert_eq!(found, expected, "{backends}, {weight}, {owner_site:?}");
    }
}

#[test]
fn site_that_a_started_member_has_not_met_is_unreachable() {
    let cluster = backends_at_two_sites("...", &["b"]);
    for (unmet, reachable, words) in
        [(&["a", "b"][..], Some(false), "have met none"), (&[], None, "advertises VIP")]
    {
        let reach = SiteReach { unmet: unmet.iter().copied().collect(), ..reach("a.") };
        let sites = reach.sites(["b"], &SiteReports::new());
        assert_eq!([sites[0].reachable, sites[1].reachable], [Some(true), reachable]);
        let found = reach.conditions(&sites, OwnerSite::Local, &cluster.effective.services);
        assert!(matches!(&found[..], [only] if only.detail.contains(words)), "{found:?}");
    }
}

#[test]
fn vip_without_members_is_no_problem_while_all_its_sites_are_drained() {
    let cluster = backends_at_two_sites("...", &["b", "c"]);
    for (drained, problems) in [(&["a", "b"][..], 1), (&["b", "c"], 0)] {
        let reach = SiteReach { drained: drained.iter().copied().collect(), ..reach("a.") };
        let sites = reach.sites([], &SiteReports::new());
        let found = reach.conditions(&sites, OwnerSite::Local, &cluster.effective.services);
        assert_eq!(found.len(), problems, "{drained:?}: {found:?}");
    }
}

#[test]
fn unreachable_site_explains_the_failed_checks_of_its_backends() {
    let (reach, cluster) = (reach("a. bx"), backends_at_two_sites("x.x", &[]));
    let name = &cluster.service().name;
    for (subject, expected) in [
        (phalanx_status::Subject::backend(name, backend(0)), None),
        (phalanx_status::Subject::backend(name, backend(2)), Some("b")),
        (phalanx_status::Subject::host(backend(2).address), Some("b")),
    ] {
        let mut found = reach.conditions(&reach.sites([], &SiteReports::new()), OwnerSite::Local, &[]);
        found.push(condition!((Code::BackendUnhealthy, subject), Severity::Warning, "", "").at_once());
        let problems = Problems::default();
        problems.reporter().report(test_epoch(), found);
        let mut list = problems.list(LOCAL);
        mark_explained(&mut list, &cluster.effective.services, |_| String::new());
        assert_eq!(list.iter().find_map(|problem| problem.unreachable_site.as_deref()), expected);
    }
}

#[test]
fn drain_warns_if_a_site_begins_to_use_remote_backends() {
    for (backends, sites, warns) in [
        ("...", "a", false),
        (".d.", "a", true),
        (".x.", "a", true),
        ("xd.", "a", false),
        (".d.", "b", false),
    ] {
        let cluster = backends_at_two_sites(backends, &[sites]);
        let order = Order { backend: Some(backend(0).to_string()), ..Order::default() };
        let actions = ActionContext { has_local_sites: true, ..cluster.actions() };
        let (_, done) = actions.prepare_drain(&order, Vec::new).unwrap();
        assert_eq!(done.warnings.concat().contains("cross the WAN"), warns, "{backends} at {sites}");
    }
}

#[test]
fn dead_site_is_critical_if_it_has_clients_that_no_other_site_takes() {
    for (dead, drained, sites, is_critical) in [
        (&["b"][..], &[][..], &["b"][..], true),
        (&[], &[], &["b"], false),
        (&["b"], &["b"], &["b"], false),
        (&["b"], &[], &["a", "b"], false),
    ] {
        let reach = SiteReach {
            dead: dead.iter().copied().collect(),
            drained: drained.iter().copied().collect(),
            ..reach("a. bx bx")
        };
        let cluster = Cluster::with(".", ".", |service| {
            service.sites = sites.iter().map(|site| (*site).to_owned()).collect()
        });
        let found = reach.conditions(
            &reach.sites([], &SiteReports::new()),
            OwnerSite::Local,
            &cluster.effective.services,
        );
        assert_eq!(found[0].detail.contains("nobody serves"), is_critical, "{dead:?} {drained:?} {sites:?}");
    }
}

#[test]
fn absence_of_a_retired_site_is_no_problem() {
    let cluster = Cluster::with(".", ".", |service| service.sites = vec!["b".to_owned()]);
    for members in ["a.", "a. b?"] {
        let problems = |retired: &[&'static str]| {
            let reach = SiteReach { retired: retired.iter().copied().collect(), ..reach(members) };
            let sites = reach.sites(["b"], &SiteReports::new());
            reach.conditions(&sites, OwnerSite::Local, &cluster.effective.services).len()
        };
        assert_eq!([problems(&[]), problems(&["b"])], [1, 0], "{members}");
    }
}
