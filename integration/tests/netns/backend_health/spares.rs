//! Spare backends in a cluster. The first backend is regular, and the second one is the spare.

use std::net::TcpStream;
use std::path::PathBuf;

use phalanx_integration::{FLOWS, Site, answers, udp_answers, until};

const PORT: u16 = 80;
const REGULAR: u8 = 0;
const SPARE: u8 = 1;

fn site(members: u32, ipv6: bool) -> Site {
    let site = Site::builder(members).ipv6(ipv6).build();
    (0..2).for_each(|backend| site.serve(backend, PORT));
    site
}

/// Returns a TCP and a UDP service, and the file whose existence makes their regular backend fail its check.
fn services(site: &Site, flag: &str) -> (String, PathBuf) {
    let flag = site.directory.path().join(flag);
    let services = ["tcp", "udp"].map(|protocol| {
        let check = format!(
            "protocol = \"{protocol}\"\n[service.health]\nkind = \"script\"\ninterval = \"200ms\"\ntimeout = \"10s\"\n\
             command = [\"/usr/bin/test\", \"!\", \"-e\", {flag:?}]"
        );
        site.service(protocol, PORT, &check)
            + "spare = true\n[service.backend.health]\nkind = \"tcp\"\nport = 80\ntimeout = \"10s\"\n"
    });
    (services.concat(), flag)
}

fn until_spares_are_used(site: &Site, expected: bool) {
    until(&format!("uses_spares is {expected} on all members"), || {
        site.ids().all(|member| {
            let services = site.ask(member, "/v1/services");
            services["services"]
                .as_array()
                .is_some_and(|all| all.iter().all(|one| one["uses_spares"] == expected))
        })
    });
}

/// Opens connections, and asserts that they all reach `backend`.
#[track_caller]
fn connect_to(site: &Site, backend: u8) -> Vec<TcpStream> {
    let connections = site.connect(PORT);
    assert_eq!(answers(&connections), [Some(backend); FLOWS]);
    connections
}

fn spare_stands_in(ipv6: bool) {
    let mut site = site(2, ipv6);
    let (services, flag) = services(&site, "down");
    site.start(&services.replace("protocol = \"tcp\"", "on_move = \"keep\""));
    let early_tcp = connect_to(&site, REGULAR);
    let early_udp = site.udp_flows(PORT);
    assert_eq!(udp_answers(&early_udp), [REGULAR; FLOWS]);

    std::fs::write(&flag, "").expect("write");
    until_spares_are_used(&site, true);
    let on_spare = connect_to(&site, SPARE);
    until("the UDP flows move", || udp_answers(&early_udp) == [SPARE; FLOWS]);
    let spare = format!("{} (spare)", site.world.backends[1].address(ipv6));
    let table = site.run_ok(1, &["services"]);
    assert!(table.contains("tcp (on spares)") && table.contains(&spare), "{table}");
    let ends = [on_spare[0].local_addr().expect("an address"), site.vip(PORT)].map(|end| end.to_string());
    let explained = site.run_ok(1, &["explain", &ends[0], &ends[1]]);
    assert!(explained.contains(&format!("recorded     {spare}")), "{explained}");
    let warns =
        || site.ask(1, "/v1/status")["warnings"].to_string().contains("new connections go to its spares");
    assert!(warns());

    std::fs::remove_file(&flag).expect("remove");
    until_spares_are_used(&site, false);
    connect_to(&site, REGULAR);
    assert_eq!(udp_answers(&site.udp_flows(PORT)), [REGULAR; FLOWS]);
    assert_eq!(answers(&early_tcp), [Some(REGULAR); FLOWS]);
    assert_eq!(answers(&on_spare), [Some(SPARE); FLOWS]);
    assert_eq!(udp_answers(&early_udp), [SPARE; FLOWS]);
    assert!(!warns());
}

#[test]
fn spare_stands_in_for_a_failed_backend() {
    for ipv6 in [false, true] {
        spare_stands_in(ipv6);
    }
}

#[test]
fn spare_loses_its_connections_when_the_regular_backend_returns() {
    let mut site = site(2, false);
    let (services, flag) = services(&site, "down");
    site.start(&services);
    std::fs::write(&flag, "").expect("write");
    until_spares_are_used(&site, true);
    let on_spare = connect_to(&site, SPARE);

    std::fs::remove_file(&flag).expect("remove");
    until_spares_are_used(&site, false);
    until("the spare's connections have ended", || answers(&on_spare) == [None; FLOWS]);
    let on_regular = connect_to(&site, REGULAR);
    assert_eq!(answers(&on_regular), [Some(REGULAR); FLOWS]);
}

#[test]
fn role_that_may_be_empty_raises_no_problem_and_no_alert() {
    let mut site = Site::builder(1).build();
    let service = |name, port, lines: &str| {
        let check = "health = { kind = \"tcp\", target = \"backend\", interval = \"100ms\" }";
        site.service(name, port, &format!("all_down = \"refuse\"\n{check}\n{lines}"))
    };
    // The second service is the negative control.
    let services = service("sync", 81, "may_be_empty = true") + &service("plain", 82, "");
    site.start(&services);
    let problems = || site.ask(1, "/v1/problems").to_string();
    until("the plain service is a problem", || problems().contains("service plain has no usable backend"));
    site.until_health(1, 0, ["unhealthy"; 2]);
    assert!(!problems().contains("sync"), "{}", problems());
    let is_refusing = |name| site.metric(1, "phalanx_service_refusing", name) > 0.0;
    assert!(is_refusing("plain") && !is_refusing("sync"));
}

#[test]
fn applied_spare_takes_over_from_a_drained_backend() {
    let mut site = site(1, false);
    site.start("");
    let [regular, spare] = [0, 1].map(|index| site.world.backends[index].v4.to_string());
    site.run_ok(
        1,
        &["service", "add", "web", &site.vip(PORT).to_string(), "--method", "l2", "--backend", &regular],
    );
    site.run_ok(1, &["backend", "add", "web", &spare, "--spare"]);
    assert!(site.run_ok(1, &["export"]).contains("spare = true"));
    let open = connect_to(&site, REGULAR);

    until("the dry run counts the connections that the switchover resets", || {
        let done: serde_json::Value =
            serde_json::from_str(&site.run_ok(1, &["drain", &regular, "--dry-run", "--json"])).expect("JSON");
        done["forecast"]["stay"] == 0 && done["forecast"]["broken"] == FLOWS
    });
    assert!(site.run_ok(1, &["drain", &regular, "--json"]).contains("new connections go to its spares"));
    until_spares_are_used(&site, true);
    until("the connections are reset", || answers(&open) == [None; FLOWS]);
    connect_to(&site, SPARE);
    let refusal = site.phalanx(1, &["drain", &spare]);
    assert!(String::from_utf8_lossy(&refusal.stderr).contains("last usable backend"), "{refusal:?}");
}

#[test]
fn only_the_first_usable_spare_stands_in_if_configured() {
    let mut site = Site::builder(2).backends(3).build();
    (0..3).for_each(|backend| site.serve(backend, PORT));
    site.start("");
    let [regular, second, first] = [1, 2, 3].map(|number| site.backend_address(number));
    let apply = |which: &str| {
        let spares = [&first, &second]
            .map(|spare| format!("[[service.backend]]\naddress = \"{spare}\"\nspare = true\n"));
        let service = site.service_on(0..1, "db", PORT, &format!("spares = \"{which}\""));
        let path = site.directory.path().join("services.toml");
        std::fs::write(&path, service + &spares.concat()).expect("write");
        site.run_ok(1, &["apply", &path.display().to_string()]);
    };
    apply("first");
    connect_to(&site, 0);
    site.run_ok(1, &["drain", &regular]);
    connect_to(&site, 2);
    site.run_ok(1, &["drain", &first]);
    connect_to(&site, 1);
    site.run_ok(1, &["undrain", &first]);
    until("the members have agreed on the earlier spare", || {
        answers(&site.connect(PORT)) == [Some(2); FLOWS]
    });

    // Negative control.
    apply("all");
    let reached = answers(&site.connect(PORT));
    assert!(reached.contains(&Some(1)) && reached.contains(&Some(2)), "{reached:?}");
}

#[test]
fn writes_stay_on_the_substitute_through_a_deployment_until_it_is_drained() {
    let mut site = site(2, false);
    let check = "health = { kind = \"tcp\", interval = \"200ms\", on_recovery = \"stay\" }";
    site.start(&(site.service("db", PORT, check) + "spare = true\n"));
    let [regular, spare] = [1, 2].map(|number| site.backend_address(number));
    for (host, before, after) in [(&regular, REGULAR, SPARE), (&spare, SPARE, REGULAR)] {
        let open = connect_to(&site, before);
        let done = site.run_ok(1, &["drain", "--host", host, "--wait"]);
        assert_eq!(answers(&open), [None; FLOWS], "{done}");
        site.run_ok(1, &["undrain", "--host", host, "--wait"]);
        connect_to(&site, after);
        assert_eq!(site.backend_status(2, 0, 0)["standby"] == true, after == SPARE);
        until("a standby is no problem", || site.problem_codes().is_empty());
    }
}

#[test]
fn member_that_reaches_only_the_spare_yields() {
    let mut site = site(2, false);
    let [(common, _), (own, flag)] = ["never", "down"].map(|flag| services(&site, flag));
    site.start(&common);
    site.reload(1, &own);
    std::fs::write(flag, "").expect("write");
    until("the member is demoted", || {
        site.ask(1, "/v1/status")["health"].to_string().contains("no healthy regular backend")
    });
    until("the other member decides", || answers(&site.connect(PORT)) == [Some(REGULAR); FLOWS]);
}
