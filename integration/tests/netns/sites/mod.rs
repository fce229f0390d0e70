//! A cluster over several sites, with WAN delay, partitions, rerouted clients and site failures.

use std::time::Duration;

use phalanx_integration::{at, lossless, lossy, site, without_replication};
use phalanx_lab::{LabAction, LabOptions, OwnerSite, ScheduledAction, Topology};

mod bgp;
mod cross_site_counters;
mod partitions;
mod wireguard;

/// The one-way delay between sites.
const DELAY: Duration = Duration::from_millis(20);

fn sites(count: u32, then: &[ScheduledAction]) -> LabOptions {
    let mut events = vec![at(0.3, LabAction::AddBackend(None)), at(0.6, LabAction::DrainBackend(1))];
    events.extend_from_slice(then);
    LabOptions {
        topology: Topology::Routed,
        sites: count,
        site_delay: DELAY,
        members: 2 * count,
        ..site(400, &events)
    }
}

#[test]
fn reroutes_partitions_and_a_site_crash_break_nothing() {
    let length = Duration::from_secs(2);
    let events = [
        at(1.0, LabAction::Reroute(1, length)),
        at(4.0, LabAction::CutSite(2, length)),
        at(9.0, LabAction::Reroute(1, length)),
        at(12.0, LabAction::MuteSite(2, length)),
        at(17.0, LabAction::CrashSite(3)),
    ];
    let report = lossless(LabOptions { duration: Some(Duration::from_secs(24)), ..sites(3, &events) });
    let stall = |what: &str| {
        let event = report.events.iter().find(|event| event.what.starts_with(what)).expect("the event");
        event.stall_max_ms.expect("connections")
    };
    // The stalls show that the delay and the partitions took effect. Connections opened during a reroute have their
    // backend at the other site.
    let there_and_back = 2.0 * DELAY.as_secs_f64() * 1e3;
    let length = length.as_secs_f64() * 1e3;
    assert!(
        stall("reroute") >= there_and_back && stall("cut site") >= length && stall("mute site") >= length
    );
}

/// Includes a negative control: with owners and backends at any site, packets cross all the time.
#[test]
fn packets_stay_in_their_site_while_routes_are_stable() {
    let quiet = || LabOptions { duration: Some(Duration::from_secs(6)), members: 6, ..site(400, &[]) };
    let crossings = |cluster_lines: &str| {
        let options = LabOptions {
            topology: Topology::Routed,
            sites: 3,
            site_delay: DELAY,
            cluster_lines: cluster_lines.to_owned(),
            ..quiet()
        };
        let report = lossless(options);
        report.crossings().zip(report.syns_crossed).expect("several sites")
    };
    let ((at_entry, syns_at_entry), (anywhere, syns_anywhere)) =
        (crossings(""), crossings("backup_site = \"other\""));
    assert!(at_entry <= 0.06 && anywhere > 0.4, "{at_entry} {anywhere}");
    // A SYN crosses only if its tuple was used before, or while its owner is suspected.
    assert!(syns_at_entry * 10 < syns_anywhere, "SYNs: {syns_at_entry} {syns_anywhere}");
}

/// One pause in 14 is longer than two seconds. If flows kept using the remote site afterwards, packets would cross 0.7
/// times on average.
#[test]
fn packets_return_to_their_site_after_an_idle_period() {
    let report = lossless(LabOptions {
        members: 9,
        backends: 6,
        connections: 150,
        short_rate: 0,
        interval: Duration::from_millis(1_400),
        duration: Some(Duration::from_secs(40)),
        events: Vec::new(),
        ..sites(3, &[])
    });
    assert!(report.crossings().is_some_and(|crossings| crossings < 0.45), "{:?}", report.crossings());
}

#[test]
fn wan_loss_stalls_rerouted_connections_but_breaks_none() {
    let options = sites(2, &[at(1.0, LabAction::Reroute(1, Duration::from_secs(3)))]);
    let report = lossless(LabOptions { site_loss: 3, duration: Some(Duration::from_secs(5)), ..options });
    let rerouted = report.events.iter().find(|event| event.what.starts_with("reroute")).expect("the event");
    // Linux's minimum retransmission timeout is 200 ms.
    assert!(rerouted.stall_max_ms >= Some(200.0), "{:?}", rerouted.stall_max_ms);
}

#[test]
fn site_crash_breaks_nothing() {
    let options = sites(2, &[at(2.0, LabAction::CrashSite(2))]);
    lossless(LabOptions { duration: Some(Duration::from_secs(10)), ..options });
}

#[test]
fn site_crash_breaks_connections_without_replication() {
    lossy(without_replication(sites(2, &[at(2.0, LabAction::CrashSite(2))])));
}

/// The negative control is `"entry"`, whose backups are at the other site.
#[test]
fn local_sites_send_no_packet_to_each_other_through_a_crash_and_a_cut() {
    let crossings = |owner_site| {
        let events =
            vec![at(1.0, LabAction::Crash(1)), at(4.0, LabAction::CutSite(2, Duration::from_secs(3)))];
        let duration = Some(Duration::from_secs(10));
        lossless(LabOptions { owner_site, events, duration, ..sites(2, &[]) })
            .crossings()
            .expect("several sites")
    };
    let [local, entry] = [OwnerSite::Local, OwnerSite::Entry].map(crossings);
    assert!(local == 0.0 && entry > 0.0, "{local} {entry}");
}
