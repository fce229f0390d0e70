use super::site_reach::backends_at_two_sites;
use super::*;
use phalanx_admin::{BackendCondition, ChangeLevel, Event, EventKind};
use phalanx_decisions::sites::service_health::{ClientHealth, SiteState, judge_clients};
use phalanx_decisions::sites::site_events::{mark_explained, outages};
use phalanx_status::history::event;

#[test]
fn site_serves_while_a_regular_backend_of_its_own_is_healthy_and_undrained() {
    // The first two backends are at site a. The results are with and without the condition on the backends.
    for (backends, sites, is_ready, is_drained, expected) in [
        ("x..", &["a"][..], true, false, [true, true]),
        ("xd.", &["a"], true, false, [false, true]),
        ("...", &[], true, false, [true, true]),
        ("...", &["b"], true, false, [false, false]),
        ("...", &["a"], true, true, [false, false]),
        ("...", &["a"], false, false, [false, false]),
    ] {
        let cluster = backends_at_two_sites(backends, sites);
        let state = SiteState {
            site: "a",
            is_ready,
            is_drained,
            services: &cluster.effective.services,
            health: &cluster.health,
            clients_fail: false,
        };
        let serving = [BackendCondition::Required, BackendCondition::Ignored]
            .map(|condition| state.service_health(&cluster.service().name, condition).unwrap().serving);
        assert_eq!(serving, expected, "{backends} at {sites:?}");
        assert_eq!(state.service_health("other", BackendCondition::Ignored).is_none(), is_ready);

        let state = SiteState { clients_fail: true, ..state };
        let serving = [BackendCondition::Required, BackendCondition::Ignored]
            .map(|condition| state.service_health(&cluster.service().name, condition).unwrap().serving);
        assert_eq!(serving, [false, expected[1]], "{backends} at {sites:?}, whose clients fail");
    }
}

#[test]
fn clients_of_a_site_fail_only_if_none_of_its_backends_serves_them() {
    use ClientHealth::{Failing, FailingIfPrefixIsSilent, NotFailing};
    const WORKS: (u64, usize) = (10, 0);
    const FAILS: (u64, usize) = (0, 10);
    const IDLE: (u64, usize) = (0, 0);
    // The first two backends are at site a.
    for (backends, method, counts, was_failing, expected) in [
        ("...", Method::Snat, [WORKS; 3], false, NotFailing),
        ("...", Method::Snat, [IDLE; 3], false, NotFailing),
        ("...", Method::Snat, [FAILS, FAILS, IDLE], false, Failing),
        ("...", Method::Gue, [FAILS, FAILS, WORKS], false, Failing),
        ("...", Method::Snat, [FAILS, WORKS, IDLE], false, NotFailing),
        ("...", Method::Snat, [WORKS, WORKS, FAILS], false, NotFailing),
        (".x.", Method::Snat, [FAILS, IDLE, WORKS], false, Failing),
        ("...", Method::Snat, [IDLE; 3], true, FailingIfPrefixIsSilent),
        ("...", Method::Snat, [IDLE, IDLE, WORKS], true, FailingIfPrefixIsSilent),
        ("...", Method::Snat, [(10, 1), (10, 1), IDLE], true, FailingIfPrefixIsSilent),
        ("...", Method::Snat, [WORKS, IDLE, IDLE], true, NotFailing),
        ("...", Method::Gue, [IDLE; 3], true, NotFailing),
        ("xx.", Method::Snat, [FAILS, FAILS, IDLE], true, NotFailing),
    ] {
        let cluster = Cluster::with(backends, ".", |service| {
            service.method = method;
            for (backend, site) in service.backends.iter_mut().zip(["a", "a", "b"]) {
                site.clone_into(&mut backend.site);
            }
        });
        let evidence = evidence(cluster.service(), counts);
        let clients = judge_clients("a", cluster.service(), &cluster.health, &evidence, was_failing);
        assert_eq!(clients, expected, "{backends} {method:?} {counts:?} {was_failing}");
    }
}

#[test]
fn backend_without_a_site_serves_every_site_unless_it_is_a_spare() {
    for spare in [false, true] {
        let cluster = Cluster::with("x.", ".", |service| service.backends[1].spare = spare);
        let services = &cluster.effective.services;
        let state = SiteState {
            site: "a",
            is_ready: true,
            is_drained: false,
            services,
            health: &cluster.health,
            clients_fail: false,
        };
        assert_eq!(
            state.service_health(&services[0].name, BackendCondition::Required).unwrap().serving,
            !spare
        );
    }
}

#[test]
fn cut_explains_only_the_events_of_its_site_at_its_time() {
    // Site b is cut off (`C`) and returns (`H`). Its backend fails (`f`) or recovers (`r`), a backend of site a fails (`a`),
    // its member is down (`m`), and `.` takes a minute.
    let cluster = backends_at_two_sites("...", &[]);
    let of_backend = |at| phalanx_status::Subject::backend(&cluster.service().name, backend(at));
    for (recorded, lasts, unexplained) in [
        ("fmC.rH", false, "CH"),
        ("f.aC.fHr.r", false, "faCHr"),
        ("C.Hf", false, "CHf"),
        ("fC.f", true, "C"),
        ("fC.f", false, "Cf"),
        ("fmr", false, "fmr"),
    ] {
        let mut at_ms = 0;
        let mut events = Vec::new();
        for letter in recorded.chars() {
            at_ms += if letter == '.' { 60_000 } else { 1000 };
            let (kind, code, subject) = match letter {
                '.' => continue,
                'C' | 'H' => {
                    (EventKind::Problem, Some(Code::SiteUnreachable), phalanx_status::Subject::site("b"))
                }
                'm' => (EventKind::Problem, Some(Code::MemberDown), phalanx_status::Subject::member(3)),
                'a' => (EventKind::Backend, None, of_backend(0)),
                _ => (EventKind::Backend, None, of_backend(2)),
            };
            let level = if "Hr".contains(letter) { ChangeLevel::Info } else { ChangeLevel::Warning };
            let code = code.map(|code| code.name().to_owned());
            events.push(Event { at_ms, subject, code, ..event(kind, level, &letter.to_string()) });
        }
        let found = outages(&events, |_| lasts);
        mark_explained(&mut events, &found, &cluster.effective.services, |_| "b".to_owned());
        events.retain(|event| event.unreachable_site.is_none());
        assert_eq!(events.iter().map(|event| &*event.text).collect::<String>(), unexplained, "{recorded}");
    }
}
