//! Short runs of `phalanx lab --chaos` that check what the runs in `drawn` do not: routed links, affinity, source NAT
//! under more load, and a run with its negative controls.

mod drawn;
mod fabric;

use std::time::Duration;

use phalanx_flow::Method;
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{lossless, lossy, nft, run_lab, site, without_replication};
use phalanx_lab::{Lab, LabOptions, OwnerSite, Report, Topology};

/// On a LAN and over routed links, its first step after the opening ones kills a member's daemon.
const SEED: u64 = 3;
/// Time for about eight steps, including the opening ones that make connections deviate. Each step waits until the
/// cluster is safe to lose a member, which can take nine seconds on a busy machine.
const RUN: Duration = Duration::from_secs(40);
const STEPS: u64 = 4;
const CONNECTIONS: u32 = 400;

fn chaos(topology: Topology) -> LabOptions {
    LabOptions { topology, members: 4, duration: Some(RUN), ..site(CONNECTIONS, &[]) }.with_chaos(SEED)
}

fn breaks_nothing(options: LabOptions) {
    let report = lossless(options);
    if let Some(affinity) = report.affinity {
        assert!(affinity.compared >= affinity.clients, "too few connections were compared: {affinity:?}");
    }
    let chaos = report.chaos.expect("a report of chaos");
    assert!(chaos.steps >= STEPS, "{} steps in {RUN:?} show little", chaos.steps);
    let share = chaos.least_deviating_share.expect("a share");
    assert!(share >= 1.0 / 3.0, "only {share} of the live connections deviate: this run proves nothing");
}

#[test]
fn chaos_on_a_lan_breaks_nothing() {
    breaks_nothing(chaos(Topology::Lan));
}

#[test]
fn chaos_over_routed_links_breaks_nothing() {
    breaks_nothing(chaos(Topology::Routed));
}

/// The replies return through a router, which spreads them over the members.
#[test]
fn chaos_with_routed_source_nat_breaks_nothing() {
    breaks_nothing(LabOptions { method: Some(Method::Snat), ..chaos(Topology::Bgp) });
}

#[test]
fn chaos_with_source_nat_behind_firewalls_breaks_nothing() {
    breaks_nothing(behind_firewalls());
}

fn behind_firewalls() -> LabOptions {
    LabOptions { method: Some(Method::Snat), member_firewall: true, ..chaos(Topology::Arp) }
}

/// Negative control: the firewalls decide who is served.
#[test]
fn chaos_fails_if_the_firewalls_reject_some_clients() {
    let lab = Lab::new(behind_firewalls()).expect("a lab");
    for host in &lab.world().members {
        nft(
            &host.netns,
            "insert rule inet lab input tcp dport 80 numgen inc mod 50 == 49 reject with tcp reset",
        );
    }
    assert_unexplained(run_lab(lab));
}

#[test]
fn chaos_with_both_forwarders_source_nat_and_least_connections_breaks_nothing() {
    breaks_nothing(LabOptions {
        method: Some(Method::Snat),
        forwarder: ForwarderKind::Xdp,
        mixed_forwarders: true,
        ipv6: true,
        service_lines: "balance = \"least_connections\"\n".to_owned(),
        ..chaos(Topology::Lan)
    });
}

#[test]
fn chaos_with_backends_on_the_members_breaks_nothing() {
    breaks_nothing(LabOptions { method: Some(Method::Snat), shared_hosts: true, ..chaos(Topology::Lan) });
}

#[test]
fn chaos_at_local_sites_with_backends_on_the_members_breaks_nothing() {
    breaks_nothing(LabOptions {
        method: Some(Method::Snat),
        shared_hosts: true,
        ..local_sites(Topology::Bgp)
    });
}

fn local_sites(topology: Topology) -> LabOptions {
    LabOptions { sites: 2, owner_site: OwnerSite::Local, ..chaos(topology) }
}

#[test]
fn chaos_at_local_sites_breaks_nothing() {
    breaks_nothing(local_sites(Topology::Routed));
}

#[test]
fn chaos_at_local_sites_with_source_nat_breaks_nothing() {
    breaks_nothing(LabOptions { method: Some(Method::Snat), ..local_sites(Topology::Bgp) });
}

#[test]
fn chaos_with_affinity_breaks_nothing() {
    breaks_nothing(LabOptions { affinity: true, ..chaos(Topology::Lan) });
}

#[test]
fn chaos_breaks_connections_without_replication() {
    let report = lossy(without_replication(chaos(Topology::Lan)));
    // A member without the record guesses a backend, which resets the connection.
    let broken = &report.chaos.as_ref().expect("a report of chaos").broken;
    let mut resets = broken.iter().filter(|one| one.cause.contains("reset")).peekable();
    assert!(resets.peek().is_some(), "{broken:?}");
    for one in resets {
        let own = one.backend.map(|number| format!("backend {number}"));
        let is_other_backend =
            |sender: &String| sender.starts_with("backend") && Some(sender) != own.as_ref();
        assert!(matches!(&one.reset_by[..], [sender] if is_other_backend(sender)), "{one:?}");
    }
    assert_unexplained(report);
}

/// The router loses the hand-offs of some requests. The members' own probes have other sizes, so no member fails over.
#[test]
fn chaos_breaks_connections_with_a_fault_in_the_hand_off() {
    let lab = Lab::new(chaos(Topology::Routed)).expect("a lab");
    let port = phalanx_flow::encap::GENEVE_PORT;
    let rule = format!("udp dport {port} udp length 400-440 drop");
    let chain = format!("chain forward {{ type filter hook forward priority 0; {rule}; }}");
    for router in lab.world().routers() {
        nft(router, &format!("table inet planted {{ {chain}; }}"));
    }
    let report = run_lab(lab);
    println!("{report}");
    assert_unexplained(report);
}

/// Asserts that a negative control has failed, and that limits explain few of its broken connections.
fn assert_unexplained(report: Report) {
    assert!(!report.has_passed());
    let chaos = report.chaos.expect("a report of chaos");
    assert_eq!(chaos.explained + chaos.unexplained, report.broken);
    assert!(chaos.unexplained > 10 * chaos.explained, "limits explain too much:\n{chaos}");
}
