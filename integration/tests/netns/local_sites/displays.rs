//! What a site shows and does while the other is cut off.

use super::*;

#[test]
fn cut_is_one_event_and_nothing_unknown_looks_healthy() {
    let sites = Sites::start();
    let with_remote_backends =
        service("web-a", VIP_A, "snat", &[1, 2], "sites = ['a']\nsource = '10.1.0.224/29'");
    sites.apply(1, &(with_remote_backends + &web_b()));
    let is_unknown = || sites.daemons.backend_status(1, 1, 0)["health_unknown"] == true;
    eventually("all backends are healthy", || {
        [(0, 2), (0, 3), (1, 0)].iter().all(|(service, backend)| {
            (1..=2).all(|id| sites.daemons.backend_status(id, *service, *backend)["health"] == "healthy")
        })
    });
    assert!(!is_unknown());
    // The lines of `phalanx events` that member 1 or 2 has recorded since the cut.
    let earlier = sites.daemons.run_ok(1, &["events", "--limit", "1000"]);
    let earlier = earlier.lines().last().and_then(|line| line.get(..19)).expect("a time").to_owned();
    let events = || -> Vec<String> {
        let text = sites.daemons.run_ok(1, &["events", "--limit", "1000"]);
        let lines = text.lines().skip(1).filter(|line| line.get(..19) > Some(earlier.as_str()));
        lines.filter(|line| !line.contains("  vip  ")).map(str::to_owned).collect()
    };

    sites.cut();
    eventually("both members of site a have lost site b", || {
        (1..=2).all(|id| sites.daemons.ask(id, "/v1/members")["lost"][1].is_object())
    });
    eventually(
        "the cut is one event",
        || matches!(&events()[..], [only] if only.contains("site a reach no member of site b")),
    );
    assert!(is_unknown());
    let recorded = sites.daemons.ask(1, "/v1/events").to_string();
    assert!(recorded.contains("member_down") && !recorded.contains("failed over"), "{recorded}");
    let doctor = text(&sites.daemons.phalanx(1, &["doctor"]).stdout);
    assert!(doctor.contains("site b is unreachable") && !doctor.contains("10.2.0.2"), "{doctor}");

    sites.heal();
    sites.settle();
    eventually("site b's backends are known again", || !is_unknown());
    eventually("each side has one event for the cut, and one for the heal", || {
        let events = events();
        events.len() == 4
            && events.iter().filter(|line| line.contains("resolved: site unreachable")).count() == 2
    });
}

#[test]
fn service_that_fails_open_sends_no_client_into_a_cut() {
    let sites = Sites::start();
    let web =
        service("web-a", VIP_A, "snat", &[1, 2], "sites = ['a']\nsource = '10.1.0.224/29'\nretries = 0");
    // Nothing listens on the port of the check.
    sites.apply(1, &web.replace("kind = 'tcp'", "kind = 'tcp', port = 99"));
    let served_by = || connect(&sites.client(1), VIP_A).as_ref().and_then(answer);
    eventually("the service fails open to both sites", || {
        sites.daemons.ask(1, "/v1/services")["services"][0]["fail_open"] == true && served_by() == Some('b')
    });
    sites.cut();
    eventually("site a has lost site b", || {
        (1..=2).all(|id| sites.daemons.ask(id, "/v1/members")["lost"][1].is_object())
    });
    eventually("forty clients in a row are served", || (0..40).all(|_| served_by() == Some('a')));
}
