//! A cluster over several sites: links with a delay between them, which break; clients whose packets enter elsewhere; a site that dies.

use std::time::Duration;

use phalanx::config::ForwarderKind;
use phalanx::lab::{Action, Event, LabOptions, Topology};
use phalanx_integration::{at, lossless, lossy, site, twin};

mod bgp;
mod crossings;
mod wireguard;

/// Half of what a connection waits for an answer from another site.
const DELAY: Duration = Duration::from_millis(20);

fn sites(count: u32, then: &[Event]) -> LabOptions {
    let mut events = vec![at(0.3, Action::AddBackend(None)), at(0.6, Action::DrainBackend(1))];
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
fn a_site_is_cut_off_its_clients_enter_elsewhere_and_another_one_dies_and_nothing_breaks() {
    let length = Duration::from_secs(2);
    let events = [
        at(1.0, Action::Reroute(1, length)),
        at(4.0, Action::CutSite(2, length)),
        at(9.0, Action::Reroute(1, length)),
        at(12.0, Action::MuteSite(2, length)),
        at(17.0, Action::CrashSite(3)),
    ];
    let report = lossless(LabOptions { duration: Some(Duration::from_secs(24)), ..sites(3, &events) });
    let stall = |what: &str| {
        let event = report.events.iter().find(|event| event.what.starts_with(what)).expect("the event");
        event.stall_max_ms.expect("connections")
    };
    // The delay is there, and so are the cuts: what began while clients entered elsewhere has its backend there.
    let there_and_back = 2.0 * DELAY.as_secs_f64() * 1e3;
    let length = length.as_secs_f64() * 1e3;
    assert!(
        stall("reroute") >= there_and_back && stall("cut site") >= length && stall("mute site") >= length
    );
}

/// With its twin: as long as owners stand anywhere, and connections go to any backend, packets cross all the time.
#[test]
fn while_routes_stay_packets_stay_in_their_site() {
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
    // One crosses only on a tuple that was used before, or while its owner is suspected.
    assert!(syns_at_entry * 10 < syns_anywhere, "SYNs: {syns_at_entry} {syns_anywhere}");
}

/// One pause in 14 is longer than two seconds. Were the way abroad kept after it, a packet would cross 0.7 times.
#[test]
fn after_a_silence_packets_stay_in_their_site_again() {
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
fn links_that_lose_packets_make_connections_from_elsewhere_wait_and_break_none() {
    let options = sites(2, &[at(1.0, Action::Reroute(1, Duration::from_secs(3)))]);
    let report = lossless(LabOptions { site_loss: 3, duration: Some(Duration::from_secs(5)), ..options });
    let rerouted = report.events.iter().find(|event| event.what.starts_with("reroute")).expect("the event");
    // Linux sends a segment again after 200 ms at the earliest.
    assert!(rerouted.stall_max_ms >= Some(200.0), "{:?}", rerouted.stall_max_ms);
}

#[test]
fn the_same_with_xdp() {
    let options = sites(2, &[at(2.0, Action::CrashSite(2))]);
    lossless(LabOptions {
        forwarder: ForwarderKind::Xdp,
        duration: Some(Duration::from_secs(10)),
        ..options
    });
}

#[test]
fn without_replication_a_site_that_dies_takes_connections_with_it() {
    lossy(twin(sites(2, &[at(2.0, Action::CrashSite(2))])));
}
