//! Anycast over several sites by BGP, as docs/set-up/sites.md describes.

use std::time::Duration;

use phalanx_integration::{at, lossless};
use phalanx_lab::{LabAction, LabOptions, Report, Topology, scenario};

fn announced(count: u32, then: &[phalanx_lab::ScheduledAction]) -> LabOptions {
    LabOptions { topology: Topology::Bgp, ..super::sites(count, then) }
}

#[test]
fn clients_of_a_crashed_site_enter_at_another() {
    let report = lossless(announced(3, &[at(2.0, LabAction::CrashSite(1))]));
    assert!(
        report.crossings().expect("several sites") > 0.1,
        "the crashed site's clients must cross to another site"
    );
}

#[test]
fn partitioned_sites_serve_their_own_clients() {
    lossless(announced(2, &[at(2.0, LabAction::CutSite(1, Duration::from_secs(3)))]));
}

#[test]
fn reserve_site_takes_over_from_a_crashed_site() {
    let options = announced(2, &[at(3.0, LabAction::CrashSite(1))]);
    lossless(LabOptions { reserve_site: Some(2), ..options });
}

/// Returns the time until withdrawal of the event that begins with `what`.
fn withdrawn_ms(report: &Report, what: &str) -> Option<f64> {
    report.events.iter().find(|event| event.what.starts_with(what)).expect("the event").withdrawn_ms
}

#[test]
fn five_faults_break_nothing() {
    let events = scenario::anycast_scenario(3);
    let report = lossless(LabOptions { events, duration: None, ..announced(3, &[]) });
    for what in ["kill", "pause", "drain site", "crash site"] {
        assert!(withdrawn_ms(&report, what).is_some(), "the router kept its route after {what}");
    }
}

/// BIRD on a hung member's host keeps BFD up, which is the negative control of the test above.
#[test]
fn route_table_follows_a_site_drain_but_not_a_hung_member() {
    let length = Duration::from_secs(3);
    let events = [at(2.0, LabAction::DrainSite(1, length)), at(9.0, LabAction::Pause(2, length))];
    let report = lossless(LabOptions { member_bird: true, ..announced(2, &events) });
    assert!(withdrawn_ms(&report, "drain site").is_some());
    // A member that resumes withdraws its routes until it has joined again.
    assert!(withdrawn_ms(&report, "pause").is_none_or(|millis| millis >= 3000.0));
}
