//! Members with two routers that run FRR. The lab fails a run in which a client waits longer than 3 s for a fault.

use std::time::Duration;

use phalanx_integration::{at, deviating, lossless, run, site};
use phalanx_lab::{LabAction, LabOptions, Report, ScheduledAction, Topology};

/// Longer than a client may wait.
const FAULT: Duration = Duration::from_secs(5);
const ADVERTISEMENT_INTERVAL: Duration = Duration::from_secs(8);

fn fabric(then: &[ScheduledAction]) -> LabOptions {
    let options = site(100, &deviating(then));
    LabOptions {
        topology: Topology::Fabric,
        advertisement_interval: ADVERTISEMENT_INTERVAL,
        short_rate: 10,
        duration: options.duration.map(|duration| duration + FAULT),
        ..options
    }
}

fn three_faults() -> LabOptions {
    fabric(&[
        at(2.0, LabAction::CutUpstream(2, FAULT)),
        at(13.0, LabAction::ShutUplink(1, FAULT)),
        at(24.0, LabAction::HangRouter(1, FAULT)),
    ])
}

fn survives_three_faults(options: LabOptions) {
    let report = lossless(options);
    for what in ["cut upstream", "hang router"] {
        assert!(longest_stall(&report, what) >= 200.0, "no packet was lost after {what}");
    }
}

/// Returns the longest stall, in milliseconds, after the event that begins with `what`.
fn longest_stall(report: &Report, what: &str) -> f64 {
    let event = report.events.iter().find(|event| event.what.starts_with(what)).expect("the event");
    event.stall_max_ms.expect("connections")
}

#[test]
fn traffic_avoids_a_failed_router_or_uplink() {
    survives_three_faults(three_faults());
}

#[test]
fn traffic_avoids_a_failed_router_or_uplink_with_frr_on_the_members() {
    survives_three_faults(LabOptions { member_frr: true, ..three_faults() });
}

#[test]
fn hung_router_fails_the_run_without_bfd() {
    let report = run(LabOptions { bfd: false, ..fabric(&[at(2.0, LabAction::HangRouter(1, FAULT))]) });
    let names_the_fault =
        |problem: &String| problem.contains("after hang router 1 for 5s, and the limit is 3 s");
    assert!(report.problems.iter().any(names_the_fault), "{:?}", report.problems);
}

/// The drain begins when the interval after the first updates has passed, so that it has to wait a whole one.
#[test]
fn site_drain_waits_for_slow_advertisements() {
    let drain = at(10.0, LabAction::DrainSite(1, 2 * ADVERTISEMENT_INTERVAL));
    let duration = Some(Duration::from_secs(26));
    let report = lossless(LabOptions { sites: 2, members: 4, duration, ..fabric(&[drain]) });
    let withdrawn_ms = report.events.iter().find_map(|event| event.withdrawn_ms).expect("the traffic moves");
    assert!(withdrawn_ms > 3000.0, "the routers were too fast to show anything: {withdrawn_ms} ms");
}
