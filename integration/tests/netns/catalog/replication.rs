//! Members that miss a change: stopped, away or partitioned.

use phalanx_integration::{Site, until};
use phalanx_lab::fault_injection::{LinkFault, v4_addresses};
use serde_json::json;

use super::{LAGGING, assert_reports, document, exported, with_catalog};

#[test]
fn paused_member_is_named_and_a_returning_one_catches_up_before_it_is_ready() {
    let mut site = with_catalog(Site::builder(3).api_only());
    site.member_mut(3).pause().expect("SIGSTOP");
    assert_reports(&site.phalanx(1, &["apply", &document(&site, &[2])]), LAGGING, "member 3");
    site.member_mut(3).resume().expect("SIGCONT");
    until("member 3 has the change", || exported(&site, 3) == exported(&site, 1));
    site.converge();

    site.kill(3);
    site.converge();
    assert_reports(&site.phalanx(2, &["apply", &document(&site, &[1])]), 0, "member 3 is down");
    site.route(&[3]);
    site.spawn(3);
    until("member 3 is ready", || site.ask(3, "/healthz")["ready"] == true);
    assert_eq!(exported(&site, 3), exported(&site, 2));
    assert_eq!(site.backends_in_use(), [1].into());
    let log = site.log(3);
    assert!(log.rfind("service changed") < log.rfind("this member is active"), "{log}");
}

#[test]
fn partition_with_changes_on_both_sides_ends_with_the_later_side_and_reports_the_other() {
    let mut site = with_catalog(Site::builder(3).api_only());
    let split = LinkFault::Split(v4_addresses(site.world.members[..2].iter().map(|host| host.v4)));
    let (mut router, port) = (site.world.router.netlink().expect("netlink"), site.host(3).port);
    split.begin(&mut router, port).expect("a partition");
    until("each side has lost the other", || {
        [(1, 2), (3, 1)].iter().all(|(id, count)| {
            site.ask(*id, "/v1/members")["members"].as_array().is_some_and(|all| all.len() == *count)
        })
    });

    let (first, second) = (site.backend_address(1), site.backend_address(2));
    for (member, backend, weight) in
        [(1, &first, "10"), (3, &first, "30"), (3, &second, "31"), (2, &second, "20")]
    {
        site.run_ok(member, &["backend", "add", "web", backend, "--weight", weight]);
    }
    assert_ne!(exported(&site, 1), exported(&site, 3));

    split.end(&mut router, port).expect("the end of the partition");
    site.converge();
    let expected = json!([{ "address": first, "weight": 10 }, { "address": second, "weight": 20 }]);
    until("all members have the later side's service", || {
        site.ids().all(|id| exported(&site, id)[0]["backend"] == expected)
    });
    assert!(site.ids().any(|id| site.log(id).contains("catalog change overwritten")));
    let conflicts = |id| site.ask(id, "/v1/services")["catalog"]["conflicts"].to_string();
    until("all members report the loser", || {
        site.ids().all(|id| conflicts(id).contains("on member 3 (revision"))
    });
    assert!(site.run_ok(1, &["history"]).contains("on member 3, overwritten"));
    site.run_ok(3, &["acknowledge"]);
    assert!(site.ids().all(|id| conflicts(id) == "[]"));
}
