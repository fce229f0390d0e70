//! Tests a cluster whose backends fail their health checks.

use phalanx_integration::{at, run, site};
use phalanx_lab::{LabAction, LabOptions, Report};

/// Opens 300 connections to three health-checked backends, and disconnects backend 2 after a second. The check timeout
/// is long, so that the other backends stay healthy on a busy machine.
fn with_a_backend_cut_off(on_failure: &str) -> Report {
    let checks = format!(
        "[service.health]\nkind = \"tcp\"\ninterval = \"200ms\"\ntimeout = \"1s\"\nfall = 2\non_failure = \"{on_failure}\""
    );
    let events = [at(1.0, LabAction::CrashBackend(2))];
    let report =
        run(LabOptions { service_lines: checks, short_rate: 0, connections: 300, ..site(300, &events) });
    // About a third, depending on the hash.
    assert!((60..=140).contains(&report.broken), "{report}");
    assert_eq!(report.completed + report.broken, 300, "the other backends' connections go on: {report}");
    report
}

#[test]
fn failed_backend_connections_are_reset_if_configured() {
    let report = with_a_backend_cut_off("reset");
    assert!(report.broken_causes.keys().all(|cause| cause.contains("reset")), "{report}");
    let resets = report.verdicts.get("reset").copied().unwrap_or_default();
    assert!(resets >= report.broken, "{report}");
}

#[test]
fn failed_backend_connections_are_kept_if_configured() {
    let report = with_a_backend_cut_off("keep");
    assert!(report.broken_causes.keys().all(|cause| !cause.contains("reset")), "{report}");
}
