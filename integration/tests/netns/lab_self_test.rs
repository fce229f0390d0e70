//! Tests the lab's own measurements without any member. The router uses ECMP directly over the backends.

use std::time::Duration;

use phalanx_lab::{self as lab, LabAction, LabOptions, ScheduledAction, Topology};

fn options() -> LabOptions {
    LabOptions {
        direct: true,
        connections: 300,
        short_rate: 20,
        interval: Duration::from_millis(100),
        duration: Some(Duration::from_secs(2)),
        ..LabOptions::default()
    }
}

#[test]
fn undisturbed_lab_breaks_nothing_in_any_topology() {
    for (topology, ipv6, client_offloads) in [
        (Topology::Lan, false, true),
        (Topology::Lan, true, true),
        (Topology::Routed, false, false),
        (Topology::Routed, true, true),
    ] {
        let report =
            lab::run(LabOptions { topology, ipv6, client_offloads, uploads: 5, ..options() }).expect("run");
        assert_eq!((report.broken, report.problems.len()), (0, 0), "{report}");
        assert!(report.opened >= 305 && report.completed == report.opened, "{report}");
        assert!(report.bytes > 1_000_000, "{report}");
    }
}

#[test]
fn affinity_check_fails_when_a_router_spreads_each_client() {
    for ipv6 in [false, true] {
        let report = lab::run(LabOptions { affinity: true, ipv6, ..options() }).expect("run");
        let affinity = report.affinity.as_ref().expect("an affinity report");
        assert_eq!((report.broken, affinity.clients), (0, 250), "{report}");
        assert!(affinity.split_clients.len() >= 20, "{report}");
        assert!(matches!(&report.problems[..], [only] if only.contains("reached two backends")), "{report}");
    }
}

#[test]
fn backend_crash_breaks_only_its_connections() {
    let crash = ScheduledAction { at: Duration::from_millis(500), action: LabAction::CrashBackend(2) };
    let report = lab::run(LabOptions { events: vec![crash], short_rate: 0, ..options() }).expect("run");
    // About a third, depending on the router's hash.
    assert!((60..=140).contains(&report.broken), "{report}");
    assert_eq!(report.completed + report.broken, 300, "{report}");
    assert!(report.broken_causes.keys().all(|cause| cause.starts_with("client: ")), "{report}");
}
