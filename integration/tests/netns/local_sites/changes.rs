//! A change, a failure or a new name stays at its site.

use phalanx_integration::within;

use super::*;

#[test]
fn site_changes_only_its_own_services_and_reports_their_health() {
    let mut sites = Sites::build(2);
    for id in [1, 3] {
        sites.spawn(id);
    }
    eventually("the sites have met", || {
        [1, 3].iter().all(|id| sites.daemons.ask(*id, "/v1/members")["members"][1]["ready"] == true)
    });
    sites.apply(1, &web_a().replace("web-a", "web"));
    drop(sites.open(1, VIP_A, 'a'));
    eventually("only handshakes show the clients", || {
        let usage = &sites.daemons.ask(3, "/v1/services?wait=true")["services"][0]["usage"];
        usage["active"] == 0 && usage["finishing"] == 0 && usage["handshakes"]["completed"].as_u64() > Some(0)
    });
    let same_name = sites.file(&web_b().replace("web-b", "web"));
    assert_has(&sites.daemons.run_refused(3, &["apply", &same_name]), "clients in the last minute");
    assert_has(&sites.daemons.run_refused(3, &["apply", &same_name, "--site", "b", "--force"]), "for site a");

    sites.daemons.run_ok(3, &["apply", &sites.file(&web_b()), "--site", "b", "--prune"]);
    let exported = sites.daemons.run_ok(1, &["export", "--site", "b"]);
    assert!(exported.contains("10.2.0.100") && !exported.contains("10.1.0.100"), "{exported}");
    let status = |name: &str| sites.daemons.get(1, &format!("/healthz/services/{name}")).expect("a reply").0;
    assert_eq!(["web", "web-b", "other"].map(status), [200, 503, 404]);
}

#[test]
fn anycast_site_withdraws_its_route_only_while_another_has_a_healthy_backend() {
    let mut sites = Sites::start();
    let web = service("web", &format!("{ANYCAST}:80"), "l2", &[1, 2], "");
    sites.apply(1, &web.replace("kind = 'tcp'", "kind = 'tcp', target = 'backend'"));
    let until_routed_by = |sites: &Sites, members: &[u32]| {
        eventually(&format!("members {members:?} have the route"), || {
            sites.daemons.ask(1, "/v1/services")["vips"][0]["routed_by"] == Value::from(members)
        });
    };
    until_routed_by(&sites, &[1, 2, 3, 4]);
    eventually("site b's backends are healthy", || {
        [3, 4].iter().all(|id| sites.daemons.backend_status(*id, 0, 2)["health"] == "healthy")
    });
    let stopped = Instant::now();
    sites.servers.truncate(2);
    until_routed_by(&sites, &[1, 2]);
    assert!(stopped.elapsed() >= Duration::from_secs(8), "a short failure would have withdrawn the route");
    sites.servers.clear();
    until_routed_by(&sites, &[1, 2, 3, 4]);
}

/// Follows the steps of docs/set-up/sites.md.
#[test]
fn site_is_renamed_without_disturbing_the_other() {
    let mut sites = Sites::start();
    sites.apply(1, &(web_a() + &web_b()));
    let pool = sites.open(1, VIP_A, 'a');
    sites.daemons.run_ok(1, &["drain", "--site", "b", "--force"]);
    for id in 3..=4 {
        sites.daemons.run_ok(id, &["leave", "--wait", "--force"]);
        sites.daemons.kill(id);
    }
    for id in 3..=4 {
        sites.configure(id, |text| text.replace("site = 'b'", "site = 'lyon'"));
        sites.daemons.spawn(id);
    }
    sites.settle();
    sites
        .daemons
        .run_ok(1, &["apply", &sites.file(&(web_a() + &web_b().replace("'b'", "'lyon'"))), "--force"]);
    sites.daemons.run_ok(1, &["undrain", "--site", "b"]);
    sites.open(2, VIP_B, 'b');
    assert_answered(&pool, 'a');
    eventually("no problem names a site", || !sites.problems(1).contains("site_unreachable"));
    assert_eq!(sites.daemons.ask(1, "/v1/members")["sites"].as_array().map(Vec::len), Some(2));
}

#[test]
fn site_whose_servers_drop_the_source_prefix_sends_pollers_away_until_they_admit_it() {
    let sites = Sites::start();
    sites.apply(1, &(web_a() + &web_b()));
    let status = |id: u32, query: &str| {
        sites.daemons.get(id, &format!("/healthz/services/{query}")).expect("a reply").0
    };
    eventually("both sites serve", || {
        status(1, "web-a") == 200 && status(3, "web-b") == 200 && status(4, "web-b") == 200
    });

    let rules =
        "table ip prefix { chain c { type filter hook input priority 0; ip saddr 10.2.0.224/29 drop; }; }";
    for backend in &sites.backends[2..] {
        nft(&backend.netns, rules);
    }
    let client = sites.client(2);
    eventually("both members of site b send pollers away", || {
        assert_eq!(status(1, "web-a"), 200);
        assert!(client.connect(VIP_B.parse().expect("a socket"), Duration::from_millis(1500)).is_err());
        status(3, "web-b") == 503 && status(4, "web-b") == 503
    });
    assert_eq!(status(3, "web-b?backends=ignore"), 200);

    // The clients have left, so their failures drop out of the evidence after 48 s.
    let left = Instant::now();
    within(Duration::from_secs(90), Duration::from_secs(1), "the evidence is gone", || {
        assert_eq!([status(3, "web-b"), status(4, "web-b")], [503; 2]);
        left.elapsed() > Duration::from_secs(60)
    });

    for backend in &sites.backends[2..] {
        nft(&backend.netns, "delete table ip prefix");
    }
    eventually("site b serves again", || status(3, "web-b") == 200 && status(4, "web-b") == 200);
}

#[test]
fn one_name_stands_for_the_service_of_each_site() {
    let sites = Sites::start();
    let addresses = format!("site_addresses = {{ a = '10.1.0.100', b = '10.2.0.100' }}\n{SOURCES}");
    let web = service("web", VIP_A, "snat", &[1, 2], &addresses).replace("address = '10.1.0.100'\n", "");
    let run = |id, command: &str| sites.daemons.run_ok(id, &command.split(' ').collect::<Vec<_>>());
    let count = |command: &str, list: &str| {
        json(&sites, 1, &command.split(' ').collect::<Vec<_>>())[list].as_array().map(Vec::len)
    };
    run(3, &format!("apply {} --site b", sites.file(&web)));
    assert_eq!(count("services", "services"), Some(1));
    sites.apply(1, &web);
    let pools = [sites.open(1, VIP_A, 'a'), sites.open(2, VIP_B, 'b')];
    let exported = run(1, "export");
    assert_eq!(exported.matches("[[service]]").count(), 1, "{exported}");
    assert_eq!(json(&sites, 3, &["apply", &sites.file(&exported), "--prune"])["changed"], false);

    eventually("both sites' connections are listed", || {
        count("connections --service web", "connections") == Some(20)
    });
    assert_eq!(count("connections --service web-b", "connections"), Some(10));
    assert_eq!(count("top --service web", "clients"), Some(2));
    let events = run(1, "events --service web");
    assert!(events.contains("web-a") && events.contains("web-b"), "{events}");
    assert_has(&run(1, "rebalance web --dry-run"), "site b:");
    assert_eq!([1, 3].map(|id| sites.daemons.get(id, "/healthz/services/web").expect("a reply").0), [200; 2]);
    drop(pools);

    for (set, clear, list) in [
        ("drain 10.1.0.21 --wait", "undrain web 10.1.0.21 --wait", "overrides"),
        ("block 198.51.100.7 --service web", "unblock 198.51.100.7 --service web", "blocks"),
    ] {
        run(3, set);
        assert_eq!(count("status", list), Some(2), "{set}");
        run(1, clear);
        assert_eq!(count("status", list).unwrap_or_default(), 0, "{clear}");
    }
    run(3, "backend remove web 10.2.0.22 --wait");
    assert!(!run(1, "export").contains("10.2.0.22\""));
    run(1, "service remove web --force");
    assert_eq!(count("services", "services"), Some(0));
}
