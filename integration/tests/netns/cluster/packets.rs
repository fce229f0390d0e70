//! Packet sizes, address families, scoring functions, caches and entry points.

use std::time::Duration;

use phalanx_flow::Method;
use phalanx_integration::{at, deviating, lossless_with_a_third_deviating, lossy, site, without_replication};
use phalanx_lab::{LabAction, LabOptions, Report, Topology};

const CONNECTIONS: u32 = 600;

fn killed() -> LabOptions {
    site(CONNECTIONS, &deviating(&[at(2.0, LabAction::Kill(2))]))
}

fn routed(method: Method, options: LabOptions) -> LabOptions {
    LabOptions { topology: Topology::Routed, method: Some(method), ..options }
}

/// Uploads full-size segments over links that have no room for encapsulation.
fn uploads() -> LabOptions {
    LabOptions {
        uploads: 20,
        mtu: 1500,
        interval: Duration::from_millis(100),
        // Short connections rarely deviate. Keep them few, so that the deviating share reliably exceeds a third.
        short_rate: 10,
        ..site(200, &deviating(&[at(1.5, LabAction::Kill(2))]))
    }
}

#[test]
fn uploads_with_an_mtu_of_1500_everywhere_break_nothing_on_a_lan() {
    let report = lossless_with_a_third_deviating(uploads());
    assert!(report.bytes > 20 << 20, "{} bytes are too few for uploads", report.bytes);
}

#[test]
fn uploads_with_an_mtu_of_1500_everywhere_break_nothing_over_ipip() {
    let report = lossless_with_a_third_deviating(routed(Method::IpIp, uploads()));
    assert!(report.bytes > 20 << 20, "{} bytes are too few for uploads", report.bytes);
}

#[test]
fn uploads_of_a_client_without_offloads_break_nothing_over_ipip() {
    lossless_with_a_third_deviating(LabOptions { client_offloads: false, ..routed(Method::IpIp, uploads()) });
}

#[test]
fn uploads_break_nothing_when_icmp_is_filtered_and_packets_may_be_fragmented() {
    lossless_with_a_third_deviating(LabOptions {
        filter_icmp: true,
        service_lines: "fragment = true".to_owned(),
        ..routed(Method::IpIp, uploads())
    });
}

#[test]
fn uploads_break_nothing_when_icmp_is_filtered_and_mss_is_lowered() {
    lossless_with_a_third_deviating(LabOptions {
        filter_icmp: true,
        server_mss: Some(1400),
        ..routed(Method::IpIp, uploads())
    });
}

/// Negative control for the ICMP filter tests: the client never learns that its segments are too large for the tunnel.
#[test]
fn uploads_break_when_icmp_is_filtered_without_a_workaround() {
    let report = lossy(LabOptions {
        filter_icmp: true,
        uploads: 10,
        connections: 10,
        short_rate: 0,
        duration: Some(Duration::from_secs(33)),
        events: Vec::new(),
        ..routed(Method::IpIp, uploads())
    });
    assert!(report.broken <= 10, "small requests get through: {report}");
}

#[test]
fn ipv6_breaks_nothing_on_a_lan() {
    lossless_with_a_third_deviating(LabOptions { ipv6: true, ..killed() });
}

#[test]
fn ipv6_breaks_nothing_over_gue() {
    lossless_with_a_third_deviating(LabOptions { ipv6: true, ..routed(Method::Gue, killed()) });
}

#[test]
fn crc8_scoring_breaks_nothing() {
    lossless_with_a_third_deviating(LabOptions { scoring: "crc8-highest".to_owned(), ..killed() });
}

#[test]
fn crc8_scoring_breaks_connections_without_replication() {
    lossy(without_replication(LabOptions { scoring: "crc8-highest".to_owned(), ..killed() }));
}

#[test]
fn caches_reduce_hand_offs_and_break_nothing() {
    // With four members, half of the packets enter at a member that does not hold their flow. SYNs and FINs are handed
    // off even with a cache, so the test uses few, busy connections.
    let options = |cache: &str| LabOptions {
        members: 4,
        cache: cache.to_owned(),
        short_rate: 10,
        interval: Duration::from_millis(100),
        ..site(200, &deviating(&[at(2.0, LabAction::Kill(2))]))
    };
    let without = lossless_with_a_third_deviating(options("off"));
    assert_eq!(without.verdicts.get("cache_hit"), None);
    // A cache leaves about 30 % of the hand-offs on an idle machine, and more if a starved member loses its lease.
    let handed_off = |report: &Report| report.verdicts.get("handed_off").copied().unwrap_or(0);
    let without = handed_off(&without);
    for cache in ["all", "learned"] {
        let with = lossless_with_a_third_deviating(options(cache));
        assert!(with.verdicts.get("cache_hit").is_some_and(|hits| *hits > 0), "{:?}", with.verdicts);
        let with = handed_off(&with);
        assert!(with * 4 < without * 3, "{cache}: {with} and {without}");
    }
}

/// With two members, each is the backup of the other's flows. All packets enter at member 2.
fn enter_by_the_backup(interval: Duration) -> LabOptions {
    let events = deviating(&[
        at(1.0, LabAction::Enter(Some(2))),
        // After four idle timeouts, only member 1 is left to provide the records, as either owner or backup.
        at(9.0, LabAction::Kill(2)),
        at(9.0, LabAction::Enter(None)),
    ]);
    LabOptions {
        members: 2,
        interval,
        service_lines: "idle_timeout = \"2s\"".to_owned(),
        // Short connections would not test the timeout.
        short_rate: 0,
        ..site(CONNECTIONS, &events)
    }
}

#[test]
fn flow_entering_at_its_backup_survives_that_members_crash() {
    lossless_with_a_third_deviating(enter_by_the_backup(Duration::from_millis(400)));
}

#[test]
fn flow_entering_at_its_backup_is_lost_without_replication() {
    lossy(without_replication(enter_by_the_backup(Duration::from_millis(400))));
}

/// The clients are silent for three idle timeouts, so that the records are dormant.
#[test]
fn dormant_flow_entering_at_its_backup_survives_that_members_crash() {
    lossless_with_a_third_deviating(enter_by_the_backup(Duration::from_secs(6)));
}
