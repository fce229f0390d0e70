//! The settings for failed backends, and a member's start beside one. The backends are a database's primary and its
//! replica: both accept connections, and a check passes only on the one that has the role.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use phalanx_integration::{FLOWS, SOON, Site, answers, udp_answers, until};
use phalanx_lab::fault_injection::{LinkFault, v4_addresses};

const PORT: u16 = 5432;
const QUICK: &str = "interval = \"200ms\"\nrise = 1\nfall = 1";

/// Returns a site whose first backend is the primary.
fn site(members: u32, ipv6: bool) -> Site {
    let site = Site::builder(members).ipv6(ipv6).build();
    (0..2).for_each(|backend| site.serve(backend, PORT));
    set_primary(&site, 0, true);
    site
}

/// The file whose existence makes a backend pass its check.
fn role(site: &Site, backend: usize) -> PathBuf {
    site.directory
        .path()
        .join(format!("primary-{}", site.world.backends[backend].address(site.vip(PORT).is_ipv6())))
}

fn set_primary(site: &Site, backend: usize, is_primary: bool) {
    let role = role(site, backend);
    if is_primary { std::fs::write(role, "") } else { std::fs::remove_file(role) }.expect("the role's file");
}

/// Returns a TCP and a UDP service with these lines, and with a check that has `check_lines`. The check is `script`,
/// followed by a test of the role.
fn services(site: &Site, lines: &str, script: &str, check_lines: &str) -> String {
    let test = format!("{script} test -e {}/primary-$PHALANX_BACKEND", site.directory.path().display());
    let check = format!(
        "[service.health]\nkind = \"script\"\ncommand = [\"/bin/sh\", \"-c\", \"{test}\"]\ntimeout = \"20s\"\n{check_lines}"
    );
    ["tcp", "udp"]
        .map(|protocol| site.service(protocol, PORT, &format!("protocol = \"{protocol}\"\n{lines}\n{check}")))
        .concat()
}

fn until_all(site: &Site, field: &str, expected: bool) {
    until(&format!("{field} is {expected} on all members"), || {
        site.ids().all(|member| {
            let services = site.ask(member, "/v1/services");
            (0..2).all(|service| services["services"][service][field] == expected)
        })
    });
}

fn until_health(site: &Site, expected: [&str; 2]) {
    for member in site.ids() {
        (0..2).for_each(|service| site.until_health(member, service, expected));
    }
}

fn is_refused(site: &Site) -> bool {
    site.world.client.connect(site.vip(PORT), SOON).is_err_and(|error| {
        error.downcast_ref().map(std::io::Error::kind) == Some(ErrorKind::ConnectionRefused)
    })
}

/// Returns true if a SYN gets neither a SYN-ACK nor a reset.
fn waits(site: &Site) -> bool {
    site.world
        .client
        .connect(site.vip(PORT), Duration::from_millis(300))
        .is_err_and(|error| error.downcast_ref().map(std::io::Error::kind) == Some(ErrorKind::TimedOut))
}

fn warnings(site: &Site) -> String {
    site.ask(1, "/v1/status")["warnings"].to_string()
}

#[test]
fn service_without_a_primary_refuses_clients_and_ends_their_connections() {
    for ipv6 in [false, true] {
        let mut site = site(2, ipv6);
        site.start(&services(
            &site,
            "all_down = \"refuse\"",
            "",
            &format!("{QUICK}\non_failure = \"reset\""),
        ));
        let connections = site.connect(PORT);
        let datagrams = site.udp_flows(PORT);
        assert_eq!((answers(&connections), udp_answers(&datagrams)), (vec![Some(0); FLOWS], vec![0; FLOWS]));

        set_primary(&site, 0, false);
        until_all(&site, "refuses", true);
        assert!((0..FLOWS).all(|_| is_refused(&site)), "IPv6: {ipv6}");
        for socket in datagrams.iter().chain(&site.udp_flows(PORT)) {
            until("a datagram is answered with an ICMP error", || {
                let result = socket.send(&[0]).and_then(|_| socket.recv(&mut [0]));
                result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
            });
        }
        until("the connections are reset", || answers(&connections) == [None; FLOWS]);
        assert!(warnings(&site).contains("refuses new connections"));
        assert_eq!(site.metric(1, "phalanx_service_refusing", "tcp"), 1.0);

        set_primary(&site, 1, true);
        until_all(&site, "refuses", false);
        assert_eq!(
            (answers(&site.connect(PORT)), udp_answers(&datagrams)),
            (vec![Some(1); FLOWS], vec![1; FLOWS])
        );
        assert!(!warnings(&site).contains("refuses"));
    }
}

/// The negative control of the test above.
#[test]
fn service_that_fails_open_keeps_its_connections_and_reaches_the_replica() {
    let mut site = site(2, false);
    site.start(&services(&site, "", "", &format!("{QUICK}\non_failure = \"reset\"")));
    let connections = site.connect(PORT);
    set_primary(&site, 0, false);
    until_all(&site, "fail_open", true);
    assert!(answers(&site.connect(PORT)).contains(&Some(1)));
    assert_eq!(answers(&connections), [Some(0); FLOWS]);
}

#[test]
fn member_that_returns_from_isolation_resets_nothing_before_it_finds_its_peer() {
    let mut site = site(2, false);
    let check = "kind = \"tcp\"\ninterval = \"300ms\"\ntimeout = \"300ms\"\nrise = 4\non_failure = \"reset\"";
    site.start(&site.service("tcp", PORT, &format!("all_down = \"refuse\"\n[service.health]\n{check}")));
    site.route(&[1]);
    let connections = site.connect(PORT);
    let before = answers(&connections);
    assert!(before.iter().all(Option::is_some));
    site.until_settled();

    let (mut switch, port) = (site.world.router.netlink().expect("netlink"), site.host(2).port);
    LinkFault::Cut.begin(&mut switch, port).expect("a filter");
    site.until_health(2, 0, ["unhealthy"; 2]);
    // The isolation outlasts the wait for a silent peer.
    std::thread::sleep(Duration::from_secs(8));

    let split = LinkFault::Split(v4_addresses([site.host(1).v4].into_iter()));
    split.begin(&mut switch, port).expect("a filter");
    site.route(&[2]);
    LinkFault::Cut.end(&mut switch, port).expect("a filter");
    assert_eq!(answers(&connections), before);
}

/// Returns services whose check also fails on this member alone while the returned file exists.
fn services_with_a_local_fault(site: &Site, check_line: &str) -> (String, PathBuf) {
    let fault = site.directory.path().join("local-fault");
    let script = format!("test ! -e {} &&", fault.display());
    (services(site, "all_down = \"refuse\"", &script, &format!("{QUICK}\n{check_line}")), fault)
}

#[test]
fn starting_member_neither_resets_nor_drains_before_it_knows_its_peers() {
    let check = "on_failure = \"reset\"\non_recovery = \"manual\"";
    let mut site = site(2, false);
    site.start(&services(&site, "all_down = \"refuse\"", "", &format!("{QUICK}\n{check}")));
    site.route(&[1]);
    let connections = site.connect(PORT);
    site.until_settled();

    // Member 1 answers pings to the VIP, so member 2 forms no cluster of its own.
    site.kill(2);
    let mut switch = site.world.router.netlink().expect("netlink");
    let port = site.host(2).port;
    let split = LinkFault::Split(v4_addresses([site.host(1).v4].into_iter()));
    split.begin(&mut switch, port).expect("a filter");
    let (text, fault) = services_with_a_local_fault(&site, check);
    site.configure(2, &text);
    let earlier_log = site.log(2).len();
    site.spawn(2);
    until("member 2 lists its services", || site.ask(2, "/v1/services")["services"].is_array());
    site.until_health(2, 0, ["healthy", "unhealthy"]);
    std::fs::write(&fault, "").expect("write");
    site.until_health(2, 0, ["unhealthy"; 2]);
    // A vote is due every 0.2 s.
    std::thread::sleep(Duration::from_secs(1));
    let has_reset = site.log(2)[earlier_log..].contains("resetting its connections");

    std::fs::remove_file(&fault).expect("remove");
    split.end(&mut switch, port).expect("a filter");
    site.until_settled();
    until_health(&site, ["healthy", "unhealthy"]);
    assert_eq!((has_reset, is_refused(&site)), (false, false));
    assert_eq!(answers(&connections), [Some(0); FLOWS]);
}

#[test]
fn survivor_of_a_pair_still_resets_the_clients_of_a_demoted_primary() {
    let mut site = site(2, false);
    site.start(&services(&site, "all_down = \"refuse\"", "", &format!("{QUICK}\non_failure = \"reset\"")));
    site.kill(2);
    site.converge();
    let connections = site.connect(PORT);
    assert_eq!(answers(&connections), [Some(0); FLOWS]);
    set_primary(&site, 0, false);
    until("the connections are reset", || answers(&connections) == [None; FLOWS]);
}

#[test]
fn returning_primary_stays_drained_until_it_is_undrained() {
    for (on_recovery, stays_drained) in [("manual", true), ("auto", false)] {
        let mut site = site(2, false);
        site.start("");
        let document = site.directory.path().join("services.toml");
        let check = format!("{QUICK}\non_recovery = \"{on_recovery}\"");
        let text = services(&site, "all_down = \"refuse\"", "", &check);
        // Only the file can define a script, so `apply` is tried with the same settings and another check.
        let applied = site.service(
            "applied",
            PORT + 1,
            &format!(
                "all_down = \"refuse\"\n[service.health]\nkind = \"tcp\"\nretry_interval = \"100ms\"\n{check}"
            ),
        );
        std::fs::write(&document, applied).expect("write");
        site.ids().for_each(|member| site.reload(member, &text));
        site.run_ok(1, &["apply", &document.to_string_lossy()]);
        until("the applied service refuses", || {
            site.ask(2, "/v1/services")["services"][2]["refuses"] == true
        });
        assert_eq!(site.run_ok(1, &["export"]).contains("on_recovery = \"manual\""), stays_drained);
        until_health(&site, ["healthy", "unhealthy"]);

        set_primary(&site, 0, false);
        until_all(&site, "refuses", true);
        set_primary(&site, 1, true);
        until("the failed primary is drained", || {
            site.ids().all(|member| site.backend_status(member, 0, 0)["drain"] == stays_drained)
        });
        set_primary(&site, 0, true);
        until_health(&site, ["healthy"; 2]);
        assert_eq!(
            answers(&site.connect(PORT)) == [Some(1); FLOWS],
            stays_drained,
            "the promoted replica is not drained"
        );
        assert_eq!(warnings(&site).contains("phalanx undrain tcp"), stays_drained);

        site.run_ok(1, &["undrain", "tcp", &site.backend_address(1)]);
        assert!(answers(&site.connect(PORT)).contains(&Some(0)));
        assert!(!warnings(&site).contains("phalanx undrain tcp"));
    }
}

#[test]
fn second_primary_is_reported_and_by_default_gets_no_connection() {
    let mut site = site(2, false);
    let text = services(&site, "primary_only = true\nsingle_primary = false", "", QUICK);
    site.start(&text);
    until_health(&site, ["healthy", "unhealthy"]);
    let is_reported = |site: &Site| site.problem_codes().contains("several_primaries");
    assert!(!is_reported(&site));
    set_primary(&site, 1, true);
    until("the second primary is reported", || is_reported(&site));
    assert!(answers(&site.connect(PORT)).contains(&Some(1)), "negative control");

    // Only the TCP service has another default.
    let single = text.replace("single_primary = false", "");
    site.ids().for_each(|member| site.reload(member, &single));
    until("connections wait", || waits(&site));
    assert!((0..8).all(|_| waits(&site)));
    let status = |name: &str| site.get(1, &format!("/healthz/services/{name}")).expect("a reply").0;
    assert_eq!(["tcp", "udp"].map(status), [503, 200]);
    until("the problem names the wait", || warnings(&site).contains("so new connections wait"));
    set_primary(&site, 0, false);
    until_health(&site, ["unhealthy", "healthy"]);
    assert_eq!(answers(&site.connect(PORT)), [Some(1); FLOWS]);
    until("the problem has ended", || !is_reported(&site));
}

#[test]
fn switchover_is_a_change_of_roles_and_its_wait_is_in_the_connection_log() {
    let mut site = site(2, false);
    // The promoted server passes checks for a while before it is healthy.
    let checks = QUICK.replace("rise = 1", "rise = 8");
    let dead = site.directory.path().join("dead").display().to_string();
    let text = services(
        &site,
        "primary_only = true\nlog_connections = true",
        &format!("test -e {dead}-$PHALANX_BACKEND && exec sleep 60;"),
        &checks,
    )
    .replace("20s", "1s");
    site.start(&text);
    until_health(&site, ["healthy", "unhealthy"]);
    let status = site.run_ok(1, &["status"]);
    assert!(status.contains("unhealthy backends: none\nbackends that lack their service's role"), "{status}");

    set_primary(&site, 1, true);
    until("connections wait", || (0..8).all(|_| waits(&site)));
    let (client, waited) = std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(Duration::from_millis(1500));
            set_primary(&site, 0, false);
        });
        let began = Instant::now();
        (site.world.client.connect(site.vip(PORT), SOON).expect("a connection"), began.elapsed())
    });
    let client = format!("client={} ", client.local_addr().expect("an address"));
    let lines = || -> Vec<String> {
        let log: String = site.ids().map(|member| site.log(member)).collect();
        log.lines().filter(|line| line.contains(&client)).map(str::to_owned).collect()
    };
    until("the wait has a line", || !lines().is_empty());
    let lines = lines();
    let duration_ms =
        lines[0].split_once("duration_ms=").and_then(|(_, rest)| rest.strip_suffix(" end=writer_undecided"));
    let logged = Duration::from_millis(duration_ms.expect(&lines[0]).parse().expect("a number"));
    assert!(lines.len() == 1 && logged.abs_diff(waited) < waited / 2, "{lines:?} after {waited:?}");

    let events = || site.run_ok(1, &["events", "--service", "tcp"]);
    let [old, new] = [1, 2].map(|number| format!("backend {} of service tcp", site.backend_address(number)));
    until("the demotion is an event", || events().contains(&format!("{old} lacks the primary's role")));
    // A failure's summary would follow within this time.
    std::thread::sleep(Duration::from_secs(4));
    let events = events();
    assert!(events.contains(&format!("{new} now has the primary's role")), "{events}");
    assert!(!events.contains("has ended") && !events.contains("is unhealthy"), "{events}");

    std::fs::write(format!("{dead}-{}", site.backend_address(1)), "").expect("the file");
    until("the replica is down", || !site.run_ok(1, &["status"]).contains("lack their service's role"));
}

#[test]
fn fault_of_all_backends_drains_none() {
    let mut site = site(2, false);
    set_primary(&site, 1, true);
    // After the fault, a backend has `rise` + `fall` intervals to follow its sibling.
    let check = "interval = \"500ms\"\nrise = 2\nfall = 2\non_recovery = \"manual\"";
    site.start(&services(&site, "all_down = \"refuse\"", "", check));
    until_health(&site, ["healthy"; 2]);
    (0..2).for_each(|backend| set_primary(&site, backend, false));
    until_all(&site, "refuses", true);
    // The members vote five times per second.
    std::thread::sleep(Duration::from_secs(2));
    (0..2).for_each(|backend| set_primary(&site, backend, true));
    until_health(&site, ["healthy"; 2]);
    let answers = answers(&site.connect(PORT));
    assert!(answers.contains(&Some(0)) && answers.contains(&Some(1)), "{answers:?}");
}

#[test]
fn failure_that_only_one_member_sees_drains_nothing() {
    let mut site = site(2, false);
    let check = format!("{QUICK}\non_recovery = \"manual\"");
    site.start(&services(&site, "", "", &check));
    site.reload(1, &services(&site, "", "false &&", &check));
    site.until_health(1, 0, ["unhealthy"; 2]);
    // The member has asked its peer several times when it demotes itself.
    until("the member is demoted", || site.ask(2, "/v1/members")["members"][0]["weight"] == 0);
    assert!(site.ids().all(|member| site.backend_status(member, 0, 0)["drain"] == false));
}

#[test]
fn member_that_misses_its_peer_drains_only_a_backend_that_a_sibling_outlives() {
    let mut site = site(2, false);
    site.start(&services(&site, "", "", &format!("{QUICK}\non_recovery = \"manual\"")));
    site.kill(2);
    let is_drained = || site.backend_status(1, 0, 0)["drain"] == true;
    // All checks fail, as they do on a member whose cable is pulled.
    set_primary(&site, 0, false);
    until("the peer is lost", || site.ask(1, "/v1/members")["lost"][0]["id"] == 2);
    site.until_health(1, 0, ["unhealthy"; 2]);
    std::thread::sleep(Duration::from_secs(2));
    assert!(!is_drained());
    set_primary(&site, 1, true);
    until("the former primary is drained", is_drained);
    assert!(
        site.run_refused(1, &["weight", "50", "tcp", &site.backend_address(1)]).contains("stays drained")
    );
}

#[test]
fn starting_member_never_picks_the_replica() {
    let mut site = site(1, false);
    // The replica's check has no result when the member becomes ready, and the next round is far away.
    let replica = site.world.backends[1].v4;
    let script = format!("sleep 1; [ $PHALANX_BACKEND != {replica} ] || sleep 15;");
    site.start(&services(&site, "", &script, "interval = \"5m\""));
    let connect =
        |_| site.world.client.connect(site.vip(PORT), Duration::from_millis(900)).expect("no SYN is dropped");
    assert_eq!(answers(&(0..FLOWS).map(connect).collect::<Vec<_>>()), [Some(0); FLOWS]);
    let replica = site.backend_status(1, 0, 1);
    assert_eq!((&replica["health"], &replica["awaits_check"]), (&"unchecked".into(), &true.into()));
}

#[test]
fn joining_member_takes_the_results_of_its_peer() {
    let mut site = site(2, false);
    site.start(&services(&site, "", "", QUICK));
    until_health(&site, ["healthy", "unhealthy"]);
    site.kill(2);
    site.configure(2, &services(&site, "", "sleep 18;", QUICK));
    site.spawn(2);
    site.until_settled();
    assert_eq!(answers(&site.connect(PORT)), [Some(0); FLOWS]);
    assert_eq!(site.backend_status(2, 0, 0)["awaits_check"], true, "the member has no result of its own");
}
