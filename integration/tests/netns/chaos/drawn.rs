//! Short runs of `phalanx lab --chaos SEED --draw`. Together the seeds draw every topology, forwarder and address family.
//! They need a release build in `PHALANX_PROGRAM`.

use std::time::Duration;

use phalanx_integration::{lossless, run, site};
use phalanx_lab::LabOptions;

const RUN: Duration = Duration::from_secs(60);

fn drawn(seed: u64) -> LabOptions {
    LabOptions { short_rate: 12, duration: Some(RUN), ..site(60, &[]) }.with_draw(seed).with_chaos(seed)
}

fn breaks_nothing(seed: u64, network: &str, services: usize) {
    let options = drawn(seed);
    assert_eq!(options.describe_draw(), network);
    let report = lossless(options);
    let used = report.drawn_services.iter().filter(|service| service.attempted >= RUN.as_secs());
    assert_eq!(used.count(), services, "{:?}", report.drawn_services);
}

#[test]
fn arp_with_all_forwarders() {
    breaks_nothing(21, "arp, one site, tc, rawsock and xdp, IPv6, services in the catalog", 7);
}

#[test]
fn bgp_with_raw_sockets() {
    breaks_nothing(7, "bgp, one site, rawsock, IPv4, services in the catalog", 7);
}

#[test]
fn lan_with_xdp() {
    breaks_nothing(55, "lan, one site, xdp, IPv4, services in files", 6);
}

#[test]
fn three_routed_sites_with_raw_sockets() {
    breaks_nothing(18, "routed, 3 sites with owners at the entry, rawsock, IPv4, services in files", 4);
}

/// Negative control: the servers of the service with source NAT refuse some SYNs.
#[test]
fn clients_are_refused_without_retries() {
    let mut options = LabOptions { short_rate: 40, duration: Some(Duration::from_secs(35)), ..drawn(57) };
    assert_eq!(options.describe_draw(), "arp, one site, tc, IPv4, services in files");
    options.drawn.iter_mut().for_each(|service| service.retries = 0);
    let report = run(options);
    let broken = report.drawn_services.iter().filter(|service| service.broken > 0);
    assert!(broken.map(|service| &service.name).eq(["tcp-snat"]), "{:?}", report.drawn_services);
    assert!(!report.has_passed());
    let chaos = report.chaos.expect("a report of chaos");
    assert_eq!(chaos.explained + chaos.unexplained, report.broken);
}

/// The members' links have no room for hand-offs, which chaos has not caused.
#[test]
fn problem_without_a_cause_fails_the_run() {
    let options = drawn(14);
    let options = LabOptions {
        cluster_lines: format!("{}\nhandoff_fragment = false", options.cluster_lines),
        mtu: 1500,
        duration: Some(Duration::from_secs(20)),
        ..options
    };
    let report = run(options);
    assert!(report.problems.iter().any(|it| it.starts_with("path_mtu_too_small")), "{:?}", report.problems);
}
