//! The lab's client-side link loss and its rollouts of services and health checks.

use std::time::Duration;

use phalanx_integration::{at, deviating, lossless_with_a_third_deviating, lossy, run, site};
use phalanx_lab::{LabAction, LabOptions, Report, ScheduledAction, ServiceUpdate, Topology};

const CONNECTIONS: u32 = 100;
/// When the change comes, in seconds. A busy machine needs this long for the three reloads before it.
const SETTLED: f64 = 3.0;
/// Longer than the lab's time limit for a failover of the VIP.
const CUT: Duration = Duration::from_secs(5);

fn options(topology: Topology, events: &[ScheduledAction]) -> LabOptions {
    let last = events.iter().map(|event| event.at).max().unwrap_or_default();
    let is_cut = events.iter().any(|event| matches!(event.action, LabAction::CutClientLink(..)));
    LabOptions {
        topology,
        members: 2,
        short_rate: 10,
        duration: Some(last + Duration::from_secs(2) + if is_cut { CUT } else { Duration::ZERO }),
        ..site(CONNECTIONS, &deviating(events))
    }
}

/// Returns the longest stall after the client-side link was cut.
fn stall(report: &Report) -> Duration {
    let cut = report.events.iter().find(|event| event.what.starts_with("cut client link")).expect("a cut");
    Duration::from_secs_f64(cut.stall_max_ms.expect("a stall") / 1000.0)
}

fn answering_member_loses_its_carrier(ipv6: bool) {
    let cut = [at(SETTLED, LabAction::CutClientLink(None, CUT))];
    // The lab reports a problem unless the other member takes over in time.
    lossless_with_a_third_deviating(LabOptions { ipv6, ..options(Topology::Arp, &cut) });
}

#[test]
fn every_service_change_breaks_nothing() {
    use ServiceUpdate::{
        AddCheck, AddPort, AddResetCheck, AddVip, ChangeCheck, RemoveCheck, RemoveServices, Rename,
    };
    let changes =
        [AddResetCheck, AddPort, AddVip, Rename, ChangeCheck, AddCheck, RemoveServices, RemoveCheck];
    // Each rollout of a configuration change postpones the next one.
    let events = changes.map(|change| at(SETTLED, LabAction::ChangeServices(change)));
    let report = lossless_with_a_third_deviating(options(Topology::Arp, &events));
    for change in ServiceUpdate::ALL {
        assert!(report.events.iter().any(|event| event.what == change.as_str()), "no {change:?}");
    }
}

#[test]
fn vip_fails_over_on_carrier_loss() {
    answering_member_loses_its_carrier(false);
}

#[test]
fn ipv6_vip_fails_over_on_carrier_loss() {
    answering_member_loses_its_carrier(true);
}

/// Negative control: a single member has nobody to take over.
#[test]
fn missing_failover_is_reported() {
    let cut = [at(1.0, LabAction::CutClientLink(None, CUT))];
    let report = run(LabOptions { members: 1, ..options(Topology::Arp, &cut) });
    let is_reported = report.problems.iter().any(|problem| problem.contains("no member took over the VIP"));
    assert!(is_reported, "{:?}", report.problems);
    assert!(stall(&report) > CUT / 2, "the cut did not stop the clients' packets");
}

#[test]
fn router_avoids_a_member_without_its_client_link() {
    let cut = [at(SETTLED, LabAction::CutClientLink(Some(1), CUT))];
    let router_detect = Duration::from_secs(1);
    let options = LabOptions { router_detect, ..options(Topology::Lan, &cut) };
    let stall = stall(&lossless_with_a_third_deviating(options));
    assert!((router_detect / 2..CUT).contains(&stall), "{stall:?}");
}

/// Negative control: the check that the lab adds is in force, and resets the connections of a backend that fails it.
#[test]
fn added_reset_check_breaks_connections_of_a_failing_backend() {
    let events = [
        at(1.0, LabAction::ChangeServices(ServiceUpdate::AddResetCheck)),
        at(1.5, LabAction::FailBackend(Some(2))),
    ];
    let options = options(Topology::Lan, &events);
    lossy(LabOptions { duration: Some(Duration::from_secs(10)), ..options });
}
