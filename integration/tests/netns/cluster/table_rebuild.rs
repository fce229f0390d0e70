//! A member keeps doing its other work while it rebuilds its backend tables.

use std::fmt::Write as _;
use std::fs;

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{Site, until};

/// Services whose tables take ten seconds or more to compute, because every backend has a weight of its own. The test
/// does not wait for them.
fn expensive_services() -> String {
    let mut text = String::new();
    for service in 1..=200 {
        let _ = writeln!(
            text,
            "[[service]]\nname = \"s{service}\"\naddress = \"198.18.0.{service}\"\nport = 80\nmethod = \"ipip\""
        );
        for backend in 1..=200 {
            let _ =
                writeln!(text, "[[service.backend]]\naddress = \"198.19.0.{backend}\"\nweight = {backend}");
        }
    }
    text
}

#[test]
fn failover_does_not_wait_for_a_rebuild() {
    let mut site = Site::builder(2).backends(1).forwarder(ForwarderKind::Xdp).pinned().start();
    // The control task publishes a row table after it has installed the plan with it.
    let rows_owned = |site: &Site| site.ask(1, "/v1/members")["members"][0]["rows_owned"].as_u64();
    until("the members share the rows", || rows_owned(&site).is_some_and(|rows| (1..65_536).contains(&rows)));

    let threads = format!("/proc/{}/task", site.pid(1).expect("a process"));
    let is_computing = || {
        let mut threads = fs::read_dir(&threads).expect("the member's threads").flatten();
        threads
            .any(|thread| fs::read(thread.path().join("comm")).is_ok_and(|name| name == b"phalanx-slots\n"))
    };
    site.configure(1, &(site.web() + &expensive_services()));
    site.member(1).reload().expect("SIGHUP");
    until("the rebuild begins", is_computing);
    site.kill(2);
    until("the survivor owns all rows", || rows_owned(&site) == Some(65_536));
    assert!(is_computing(), "the failover waited for the rebuild");
    assert!(!site.log(1).contains("configuration reloaded"), "the reload is reported before it is in force");
}
