//! Faults during which every daemon keeps running: clients are served, or a problem says why not. Needs root.

use std::fs::File;
use std::process::Command;
use std::time::{Duration, Instant};

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{Site, ip, text, until};
use phalanx_lab::network::{INTERFACE, SERVICE_PORT};
use serde_json::Value;

/// Starts members that answer ARP, on one segment with a client and two serving backends.
fn lan(members: u32) -> Site {
    let mut site = Site::builder(members).on_link().state_dirs().build();
    site.file.member_lines = "answer_arp = true".to_owned();
    (0..2).for_each(|backend| site.serve(backend, SERVICE_PORT));
    site.start(&site.service("web", SERVICE_PORT, "health = { kind = \"tcp\" }"));
    until("clients are served", || is_served(&site));
    site
}

/// Opens enough connections that every member owns some.
fn is_served(site: &Site) -> bool {
    (0..16).all(|_| site.client().connect(site.vip(SERVICE_PORT), Duration::from_millis(900)).is_ok())
}

/// Returns the entries of a list in a member's response that have this code.
fn with_code(site: &Site, id: u32, list: &str, code: &str) -> Vec<Value> {
    let response = site.ask(id, &format!("/v1/{list}"));
    response[list].as_array().into_iter().flatten().filter(|one| one["code"] == code).cloned().collect()
}

#[test]
fn member_without_routes_stays_out_until_they_return() {
    let site = lan(3);
    let holder = site.agreed_holder(Duration::from_secs(1));
    let other = holder % 3 + 1;
    let is_ready = || site.ask(holder, "/healthz")["ready"] == true;
    let count = || {
        let all = site.ask(holder, "/v1/events?limit=2000");
        let is_own = |one: &&Value| one["seen_by"].as_array().is_some_and(|ids| ids.contains(&holder.into()));
        all["events"].as_array().into_iter().flatten().filter(is_own).count()
    };
    let before = count();
    ip(&site.host(holder).netns, "route flush table main");
    until("the others have failed over", || !with_code(&site, other, "problems", "member_down").is_empty());
    until("the others serve the client", || is_served(&site));
    // A member that is alone regains its lease after some seconds, so the test must outlast that.
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(12) {
        assert!(!is_ready() && is_served(&site), "after {:?}", began.elapsed());
        std::thread::sleep(Duration::from_millis(200));
    }
    assert_eq!(with_code(&site, holder, "events", "backends_unreachable").len(), 1, "it begins only once");
    assert_eq!(with_code(&site, holder, "problems", "member_isolated").len(), 1);
    assert!(count() - before <= 10, "{}", site.run_ok(holder, &["events"]));

    ip(&site.host(holder).netns, &format!("route add 10.0.1.0/24 dev {INTERFACE}"));
    site.until_settled();
    assert_eq!(with_code(&site, holder, "problems", "backends_unreachable"), [] as [Value; 0]);
    for code in ["member_down", "backend_unhealthy", "service_fails_open"] {
        assert!(!site.log(holder).contains(code), "the member has reported {code}");
    }
}

#[test]
fn service_without_a_backend_is_in_the_list_the_log_the_events_and_the_metric() {
    const CODE: &str = "service_has_no_backend";
    let mut site = Site::builder(1).backends(1).build();
    site.start(&site.web());
    let traces = || {
        let lines = site.log(1).lines().filter(|line| line.contains(CODE)).count();
        let metric = site.metric(1, "phalanx_problems", CODE) as usize;
        [
            with_code(&site, 1, "problems", CODE).len(),
            metric,
            with_code(&site, 1, "events", CODE).len(),
            lines,
        ]
    };
    site.run_ok(1, &["drain", "web", &site.backend_address(1), "--force"]);
    until("the problem begins", || traces() == [1, 1, 1, 1]);
    site.run_ok(1, &["undrain", "web", &site.backend_address(1)]);
    until("the problem ends", || traces() == [0, 0, 2, 2]);
}

#[test]
fn member_with_a_hung_disk_puts_changes_in_force() {
    let mut site = Site::builder(2).state_dirs().build();
    site.start("");
    apply(&site, &site.web());
    // Opening a FIFO blocks until it has a reader, as any call does on a hung disk.
    let log = site.member(2).state_dir().join("catalog.log");
    let _ = std::fs::remove_file(&log);
    assert!(Command::new("mkfifo").arg(&log).status().expect("mkfifo").success());
    let first = site.phalanx(1, &["backend", "add", "web", &site.backend_address(2), "--weight", "90"]);
    assert!(first.status.code() == Some(3) && text(&first.stderr).contains("not on disk"), "{first:?}");

    let began = Instant::now();
    site.phalanx(1, &["backend", "remove", "web", &site.backend_address(1)]);
    assert!(began.elapsed() < Duration::from_secs(4), "the command waited for a disk that is known to hang");
    assert_eq!(site.backends_in_use(), [2].into());
    until("the disk is a problem", || with_code(&site, 1, "problems", "state_not_stored").len() == 1);

    let reader = File::options().read(true).write(true).open(&log).expect("the FIFO");
    std::fs::remove_file(&log).expect("remove");
    until("the member has stored the catalog", || site.phalanx(1, &["problems"]).status.success());
    drop(reader);
    site.kill_all();
    site.spawn(2);
    until("it has the last change", || {
        site.ask(2, "/v1/services")["services"][0]["backends"][0]["weight"] == 90
    });
}

fn apply(site: &Site, services: &str) {
    let file = site.directory.path().join("services.toml");
    std::fs::write(&file, services).expect("write");
    site.run_ok(1, &["apply", file.to_str().expect("a path")]);
}

#[test]
fn host_that_dies_after_a_deployment_is_one_problem_and_one_event_of_each_kind() {
    let mut site = Site::builder(2).build();
    (0..2).for_each(|backend| site.serve(backend, SERVICE_PORT));
    site.start("");
    let check = "health = { kind = \"tcp\", port = 80 }";
    apply(
        &site,
        &(8001..=8120).map(|port| site.service(&format!("app{port}"), port, check)).collect::<String>(),
    );
    site.until_health(1, 119, ["healthy"; 2]);
    let host = site.backend_address(1);
    let events = |level: &str| {
        let all = site.ask(1, "/v1/events?limit=2000");
        let all = all["events"].as_array().into_iter().flatten();
        all.filter(|one| one["subject"]["backend"] == host && one["level"] == level)
            .cloned()
            .collect::<Vec<_>>()
    };
    let set_link = |state| ip(&site.world.backends[0].netns, &format!("link set {INTERFACE} {state}"));
    set_link("down");
    // The members have given up ARP by then.
    std::thread::sleep(Duration::from_secs(25));
    let problems = site.ask(1, "/v1/problems?wait=true")["problems"].take();
    assert_eq!(
        (problems.as_array().map(Vec::len), &problems[0]["seen_by"]),
        (Some(1), &[1, 2].into()),
        "{problems}"
    );
    let failure = events("warning");
    assert!(
        failure.iter().all(|one| one["text"].as_str().is_some_and(|text| text.starts_with("120 backends"))),
        "{failure:?}"
    );
    for kind in ["backend", "problem"] {
        let of_first = |one: &&Value| one["kind"] == kind && one["seen_by"][0] == 1;
        assert_eq!(failure.iter().filter(of_first).count(), 1, "{failure:?}");
    }
    set_link("up");
    until("one summary ends the failure", || {
        events("info").iter().filter(|one| one["summary"].is_object()).count() == 1
    });
}

#[test]
fn failed_member_is_forgotten_by_its_successor_or_by_a_command() {
    let mut site = Site::builder(4).build();
    let configure = |site: &Site, id, name: u32| {
        site.configure_with(id, &site.web(), |text| {
            text.replacen("[member]\n", &format!("[member]\nname = \"lb{name}\"\n"), 1)
        });
    };
    site.file.seeds.truncate(3);
    for id in 1..=3 {
        configure(&site, id, id);
        site.spawn(id);
    }
    site.until_settled();
    assert!(site.run_refused(1, &["forget", "lb2"]).contains("is in the cluster"));
    let count = |site: &Site, code| with_code(site, 1, "problems", code).len();
    site.kill(3);
    until("the member is down", || count(&site, "member_down") == 1);

    configure(&site, 4, 3);
    site.spawn(4);
    until("its successor has replaced it", || {
        count(&site, "member_down") == 0 && count(&site, "seed_silent") > 0
    });
    site.file.seeds.truncate(2);
    for (id, name) in [(1, 1), (2, 2), (4, 3)] {
        configure(&site, id, name);
        site.run_ok(id, &["reload"]);
    }
    until("the corrected seeds are in force", || site.phalanx(1, &["problems"]).status.success());

    site.kill(4);
    until("both others list the successor as down", || {
        with_code(&site, 1, "problems", "member_down").iter().any(|one| one["seen_by"][1] == 2)
    });
    assert!(site.run_clean(2, &["forget", "lb3"]).starts_with("member lb3 ("));
    until("nothing is wrong", || site.phalanx(1, &["problems"]).status.success());
    assert!(site.run_refused(1, &["forget", "4"]).contains("is not listed as down"));

    site.kill(2);
    until("a seed is down", || site.ask(1, "/v1/members")["lost"][0]["id"] == 2);
    assert!(site.run_ok(1, &["forget", &site.host(2).v4.to_string()]).contains("member.seeds"));
}

#[test]
fn rebuilt_member_does_not_record_old_services_as_added() {
    let mut site = Site::builder(2).build();
    site.start("");
    apply(&site, &site.web());
    site.kill(2);
    site.spawn(2);
    site.until_settled();
    let events = site.ask(2, "/v1/events?service=web&kind=catalog")["events"].take();
    assert_eq!((events.as_array().map(Vec::len), &events[0]["seen_by"]), (Some(1), &[1].into()), "{events}");
    let warning = |name| text(&site.phalanx(1, &["events", "--kind", "leave", "--service", name]).stderr);
    assert!(warning("wbe").contains("there is no service wbe") && warning("web").is_empty());
}

#[test]
fn doctor_passes_right_after_a_new_vip() {
    let mut site = lan(2);
    // Each `doctor` also tests the earlier services.
    let mut servers = Vec::new();
    for last in 211..=214 {
        site.file.service = [10, 0, 1, last].into();
        servers.extend([0, 1].map(|backend| site.listen(backend, site.vip(SERVICE_PORT))));
        apply(&site, &site.service(&format!("web{last}"), SERVICE_PORT, ""));
        assert!(!text(&site.phalanx(1, &["doctor"]).stdout).contains("FAILED"));
        let advertised = format!("VIP advertised vip={} ", site.file.service);
        let changes: usize = site.ids().map(|id| site.log(id).matches(&advertised).count()).sum();
        assert_eq!(changes, 1, "it had another holder first");
    }
}

#[test]
fn packets_that_the_slow_path_of_xdp_loses_are_a_problem() {
    let mut site = Site::builder(1).backends(1).forwarder(ForwarderKind::Xdp).on_link().build();
    site.file.member_lines = "answer_arp = true".to_owned();
    site.start(&site.service("dns", 53, "protocol = \"udp\"").replace("\"l2\"", "\"ipip\""));
    let socket = site.udp_flows(53).remove(0);
    // A packet whose TTL expires takes the slow path, which a frozen thread does not serve.
    socket.set_ttl(1).expect("a TTL");
    let process = format!("/proc/{}", site.pid(1).expect("a daemon"));
    until("the problem begins", || {
        let frozen = crate::supervisor::Frozen::thread(process.as_ref(), "phalanx-punts");
        let began = Instant::now();
        while began.elapsed() < Duration::from_millis(300) {
            let _ = socket.send(&[0; 1400]);
        }
        drop(frozen);
        std::thread::sleep(Duration::from_secs(1));
        !with_code(&site, 1, "problems", "packets_lost").is_empty()
    });
    until("it ends", || with_code(&site, 1, "problems", "packets_lost").is_empty());
}
