//! Members that are killed, paused or restarted while at least a third of the connections depend on their flow records.

use std::time::Duration;

use phalanx_flow::Method;
use phalanx_integration::{
    at, deviating, lossless_with_a_third_deviating, lossy, site, without_pins, without_replication,
};
use phalanx_lab::{LabAction, LabOptions, Topology};

/// The lab's default number of long-lived connections.
const CONNECTIONS: u32 = 2000;
/// A lighter load, for tests in which the number of connections does not matter.
const FEWER: u32 = 600;

fn one_of_three_killed() -> LabOptions {
    site(CONNECTIONS, &deviating(&[at(2.0, LabAction::Kill(2))]))
}

fn routed(options: LabOptions, method: Method) -> LabOptions {
    LabOptions { topology: Topology::Routed, method: Some(method), ..options }
}

#[test]
fn one_of_three_members_killed_breaks_nothing_on_a_lan() {
    lossless_with_a_third_deviating(one_of_three_killed());
}

#[test]
fn one_of_three_members_killed_breaks_connections_without_replication_on_a_lan() {
    lossy(without_replication(one_of_three_killed()));
}

#[test]
fn one_of_three_members_killed_breaks_nothing_over_ipip() {
    lossless_with_a_third_deviating(routed(one_of_three_killed(), Method::IpIp));
}

#[test]
fn one_of_three_members_killed_breaks_connections_without_replication_over_ipip() {
    lossy(without_replication(routed(one_of_three_killed(), Method::IpIp)));
}

#[test]
fn one_of_three_members_killed_breaks_nothing_over_gue() {
    lossless_with_a_third_deviating(routed(one_of_three_killed(), Method::Gue));
}

/// The second member is killed after the first has been confirmed down (2 s) and its flows have new backups.
fn two_of_four_killed() -> LabOptions {
    let events = deviating(&[at(2.0, LabAction::Kill(2)), at(7.0, LabAction::Kill(3))]);
    LabOptions { members: 4, ..site(CONNECTIONS, &events) }
}

#[test]
fn two_of_four_members_killed_five_seconds_apart_break_nothing_on_a_lan() {
    lossless_with_a_third_deviating(two_of_four_killed());
}

#[test]
fn two_of_four_members_killed_five_seconds_apart_break_connections_without_replication() {
    lossy(without_replication(two_of_four_killed()));
}

#[test]
fn two_of_four_members_killed_five_seconds_apart_break_nothing_over_ipip() {
    lossless_with_a_third_deviating(routed(two_of_four_killed(), Method::IpIp));
}

/// A tenth of the connections lose both their owner and their first backup, and survive only through a second backup.
/// Two of five is a minority, so the survivors do not wait to rule out that they were partitioned themselves.
fn two_of_five_killed_at_once(backups: u32) -> LabOptions {
    let events = deviating(&[at(6.0, LabAction::Kill(2)), at(6.0, LabAction::Kill(3))]);
    let options = site(FEWER, &events);
    LabOptions {
        members: 5,
        cluster_lines: format!("backups = {backups}"),
        // While the cluster forms, previous holders also receive records, and keep them for the linger time. That must
        // have passed, or those copies would hide a missing second backup.
        service_lines: "linger = \"2s\"".to_owned(),
        // These clients get no reply until both members are confirmed down (2 s). They retransmit after 3.2 or 6.4 s
        // (RFC 6298 §5.5).
        duration: options.duration.map(|duration| duration + Duration::from_secs(3)),
        ..options
    }
}

#[test]
fn two_of_five_members_killed_at_once_break_nothing_with_two_backups() {
    lossless_with_a_third_deviating(two_of_five_killed_at_once(2));
}

#[test]
fn two_of_five_members_killed_at_once_break_connections_with_one_backup() {
    let report = lossy(two_of_five_killed_at_once(1));
    assert!(report.broken >= 10, "about 5 % of the connections deviate and lose both holders");
}

/// The host's links go down too, so it sends nothing, not even ICMP errors.
fn one_of_three_crashed() -> LabOptions {
    site(FEWER, &deviating(&[at(2.0, LabAction::Crash(2))]))
}

#[test]
fn host_crash_breaks_nothing() {
    lossless_with_a_third_deviating(routed(one_of_three_crashed(), Method::IpIp));
}

fn simultaneous_drain_and_kill() -> LabOptions {
    let moment = 2.0;
    site(FEWER, &deviating(&[at(moment, LabAction::DrainBackend(2)), at(moment, LabAction::Kill(2))]))
}

#[test]
fn simultaneous_drain_and_kill_break_nothing() {
    lossless_with_a_third_deviating(simultaneous_drain_and_kill());
}

#[test]
fn simultaneous_drain_and_kill_break_connections_without_replication() {
    lossy(without_replication(simultaneous_drain_and_kill()));
}

fn one_stopped_for_five_seconds() -> LabOptions {
    let pause = Duration::from_secs(5);
    let options = site(FEWER, &deviating(&[at(2.0, LabAction::Pause(2, pause))]));
    LabOptions { duration: options.duration.map(|duration| duration + pause), ..options }
}

/// The negative control of `each_change::ecmp::paused_daemon_breaks_nothing`.
#[test]
fn five_second_pause_breaks_connections_without_replication() {
    lossy(without_replication(one_stopped_for_five_seconds()));
}

fn one_restarted_at_once() -> LabOptions {
    LabOptions {
        // On a busy machine, a restarted member must not give up on its seeds. If it formed its own cluster, it could
        // not ask the others for records, and deviating connections would break.
        cluster_lines: "bootstrap_wait = \"5s\"".to_owned(),
        ..site(FEWER, &deviating(&[at(2.0, LabAction::Restart(2))]))
    }
}

#[test]
fn immediate_restart_breaks_nothing() {
    lossless_with_a_third_deviating(without_pins(one_restarted_at_once()));
}

#[test]
fn immediate_restart_breaks_connections_without_replication() {
    lossy(without_replication(without_pins(one_restarted_at_once())));
}
