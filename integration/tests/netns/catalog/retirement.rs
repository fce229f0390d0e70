//! A member that starts after it has retired, or beside another program that has its VIP.

use std::fs;
use std::time::Duration;

use phalanx_integration::{Site, ip, text, until};

use super::{document, exported, with_catalog};

const SILENT_FOR: Duration = Duration::from_millis(500);

fn has_services(site: &Site, id: u32) -> bool {
    site.ask(id, "/v1/services")["services"][0].is_object()
}

/// Waits until the running members have joined and list only this problem, and asserts that they serve nobody.
#[track_caller]
fn assert_serves_nobody(site: &mut Site, problem: &str) {
    site.converge();
    until(problem, || site.problem_codes() == [problem.to_owned()].into());
    assert!(site.ids().all(|id| !has_services(site, id)));
    assert!(site.client().connect(site.vip(80), SILENT_FOR).is_err());
}

fn retire(site: &mut Site, id: u32) {
    site.run_ok(id, &["leave", "--reset", "--wait"]);
    until("the member has exited", || site.member_mut(id).poll_exit().expect("poll").is_some());
}

#[test]
fn retired_members_serve_nobody_until_an_apply() {
    let mut site = with_catalog(Site::builder(2));
    let applied = exported(&site, 1);
    site.open().assert_works();
    retire(&mut site, 2);
    retire(&mut site, 1);

    // Member 2 has not seen its site retire.
    site.spawn(1);
    site.spawn(2);
    assert_serves_nobody(&mut site, "member_retired");
    assert_eq!(exported(&site, 2), applied, "the catalog is unchanged");

    // An emptied member learns of the retirement with the services.
    site.kill(2);
    site.detach(2);
    fs::remove_dir_all(site.member(2).state_dir()).expect("remove");
    site.spawn(2);
    assert_serves_nobody(&mut site, "member_retired");
    assert_eq!(exported(&site, 2), applied);

    assert!(site.run_ok(2, &["apply", &document(&site, &[2])]).contains("retired members serve again"));
    assert_eq!(site.backends_in_use(), [2].into());
    site.restart_all();
    assert_eq!(site.backends_in_use(), [2].into());
}

#[test]
fn retirement_beside_another_program_and_the_return_name_the_blocks_and_drains() {
    let mut site = with_catalog(Site::builder(1));
    site.run_ok(1, &["block", "203.0.113.9"]);
    site.run_ok(1, &["drain", &site.backend_address(1)]);
    let drain = format!("the drain of backend {}", site.backend_address(1));
    let assert_names_both =
        |said: &str| assert!(said.contains("the block of 203.0.113.9") && said.contains(&drain), "{said}");

    let vip = format!("{} dev eth0", site.vip(80).ip());
    ip(&site.host(1).netns, &format!("address add {vip}"));
    assert_names_both(&site.run_refused(1, &["leave", "--reset", "--wait"]));
    let forced = site.phalanx(1, &["leave", "--reset", "--wait", "--force"]);
    assert!(forced.status.success(), "{forced:?}");
    assert_names_both(&text(&forced.stderr));
    until("the member has exited", || site.member_mut(1).poll_exit().expect("poll").is_some());

    ip(&site.host(1).netns, &format!("address del {vip}"));
    site.spawn(1);
    assert_serves_nobody(&mut site, "member_retired");
    assert_names_both(&site.run_ok(1, &["apply", &document(&site, &[1, 2])]));
    assert_eq!(site.backends_in_use(), [2].into());
}

#[test]
fn retired_member_takes_no_flows_from_a_peer_that_serves() {
    let mut site = with_catalog(Site::builder(2));
    retire(&mut site, 2);
    site.route(&[1]);
    site.spawn(2);
    until("the member has joined", || site.ask(1, "/v1/members")["members"][1]["state"] == "active");
    until("the member says why", || site.problem_codes() == ["member_retired".to_owned()].into());
    assert!(!has_services(&site, 2));
    assert_eq!(site.ask(1, "/healthz")["safe_to_lose"], false);
    assert_eq!(site.backends_in_use(), [1, 2].into());

    site.run_ok(1, &["undrain", "--member", "2"]);
    assert!(has_services(&site, 2));
    site.converge();
    assert_eq!(site.backends_in_use(), [1, 2].into());
}

#[test]
fn vip_of_another_program_is_taken_only_on_request_or_if_a_peer_serves_it() {
    let mut site = with_catalog(Site::builder(2));
    let assign = format!("address add {} dev eth0", site.vip(80).ip());
    ip(&site.host(1).netns, &assign);

    // A restart in a cluster that serves the VIP changes nothing.
    site.kill(1);
    site.spawn(1);
    site.converge();
    until("the member has its service", || has_services(&site, 1));
    assert!(!site.problem_codes().contains("vip_suspended"));

    site.kill_all();
    site.ids().for_each(|id| site.detach(id));
    site.spawn(1);
    site.spawn(2);
    assert_serves_nobody(&mut site, "vip_suspended");

    // Another service leaves the VIP alone.
    let services = fs::read_to_string(document(&site, &[1])).expect("read");
    let trial =
        services.replace("\"web\"", "\"trial\"").replace(&site.vip(80).ip().to_string(), "203.0.113.77");
    let path = site.directory.path().join("trial.toml");
    fs::write(&path, trial).expect("write");
    site.run_ok(2, &["apply", &path.display().to_string()]);
    assert!(site.client().connect(site.vip(80), SILENT_FOR).is_err());

    site.run_ok(2, &["apply", &document(&site, &[1, 2])]);
    assert_eq!(site.backends_in_use(), [1, 2].into());
}

#[test]
fn first_start_takes_no_vip_from_a_host_without_a_member() {
    let mut site = Site::builder(2).on_link().state_dirs().build();
    site.file.member_lines = "answer_arp = true".to_owned();
    let assign = |verb| format!("address {verb} {} dev eth0", site.vip(80).ip());
    let (add, delete) = (assign("add"), assign("delete"));
    site.ids().for_each(|id| site.configure(id, &site.web()));

    // keepalived's master is member 2's machine.
    ip(&site.host(2).netns, &add);
    site.spawn(1);
    until("the VIP is suspended", || site.problem_codes().contains("vip_suspended"));
    assert!(!has_services(&site, 1));
    let reload = site.phalanx(1, &["reload"]);
    assert!(text(&reload.stderr).contains("service web is still not in force"), "{reload:?}");

    ip(&site.host(2).netns, &delete);
    until("the member has joined", || site.ask(1, "/v1/members")["members"][0]["state"] == "active");
    site.run_ok(1, &["undrain", "--member", "1"]);
    until("the member advertises the VIP", || site.log(1).contains("VIP advertised"));

    // A member's answer is no alarm.
    site.spawn(2);
    site.until_settled();
    let started = site.log(2).lines().find(|line| line.contains("services=")).map(str::to_owned);
    assert!(started.as_ref().is_some_and(|line| line.contains("services=1")), "{started:?}");
}
