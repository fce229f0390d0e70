//! The members name the faults of their environment, and the lab's checker fails when they do not.

use std::time::Duration;

use phalanx_integration::{at, run, run_lab, site};
use phalanx_lab::environment::{Channel, Direction, FAULT_LENGTH, Fault};
use phalanx_lab::network::{INTERFACE, World};
use phalanx_lab::{Lab, LabAction, LabOptions, Report, Topology};

/// Returns the options of a run with little traffic, in which each fault lasts for `length`, 5 s after the previous one.
fn options(faults: &[Fault], length: Duration) -> LabOptions {
    let period = length.as_secs_f64() + 5.0;
    let event =
        |(index, fault): (u32, &Fault)| at(f64::from(index) * period, LabAction::Environment(*fault, length));
    let events: Vec<_> = (0..).zip(faults).map(event).collect();
    LabOptions { short_rate: 10, interval: Duration::from_secs(1), ..site(20, &events) }.with_problem_check()
}

fn assert_named(options: LabOptions) {
    let (count, report) = (options.events.len(), run(options));
    assert_eq!(report.problems, [""; 0]);
    let faults = report.problem_check.expect("a check").faults;
    assert_eq!(faults.iter().filter(|fault| fault.named_after_s.is_some()).count(), count);
}

/// Runs the lab in a network that `prepare` has changed without the checker's knowledge.
fn run_in(options: LabOptions, prepare: impl FnOnce(&World)) -> Report {
    let lab = Lab::new(options).expect("a lab");
    prepare(lab.world());
    let report = run_lab(lab);
    println!("{report}");
    report
}

#[test]
fn faults_on_the_clients_path_are_named() {
    let faults = [Fault::FilterSources(None), Fault::SmallMemberMtu(2), Fault::DropReplyRoute(1)];
    assert_named(options(&faults, Duration::from_secs(33)));
}

#[test]
fn faults_of_some_clients_and_of_a_members_routes_are_named() {
    let faults = [Fault::DropSomeClients(1), Fault::DropMemberRoutes(2)];
    assert_named(LabOptions { topology: Topology::Arp, ..options(&faults, Duration::from_secs(33)) });
}

#[test]
fn blocked_ports_and_a_backend_that_answers_arp_are_named() {
    let faults = [
        Fault::BackendArp(1),
        Fault::Block(Channel::Quic, Direction::In, 1),
        Fault::Block(Channel::HandOffs, Direction::Out, 2),
        Fault::Block(Channel::Gossip, Direction::In, 3),
    ];
    assert_named(LabOptions { topology: Topology::Arp, ..options(&faults, FAULT_LENGTH) });
}

#[test]
fn unreached_member_and_lossy_link_are_named() {
    let faults = [Fault::IsolateFromRouter(1), Fault::LossyLink(2)];
    let options = LabOptions { topology: Topology::Arp, ..options(&faults, Duration::from_secs(33)) };
    assert_named(options);
}

#[test]
fn hung_disk_is_named() {
    assert_named(options(&[Fault::HangDisk(2)], Duration::from_secs(12)));
}

#[test]
fn checker_fails_when_clients_fail_and_no_member_can_tell_why() {
    let report = run_in(options(&[Fault::SmallBackendMtu(1)], FAULT_LENGTH), |world| {
        world.backends[0].netns.sysctl(&[("net/ipv4/icmp_echo_ignore_all", "1")]).expect("sysctl");
    });
    let unnamed = report.problems.iter().filter(|it| it.starts_with("clients failed")).count();
    assert_eq!((unnamed, report.problems.len()), (3, 3));
}

/// Makes the path to the first backend a black hole for the whole run.
fn lower_backend_mtu(world: &World) {
    let mut netlink = world.backends[0].netns.netlink().expect("netlink");
    let index = netlink.link(INTERFACE).expect("a link").index;
    netlink.set_mtu(index, 1400).expect("MTU");
}

#[test]
fn checker_fails_when_a_problem_outlasts_its_cause() {
    let report = run_in(options(&[Fault::SmallBackendMtu(1)], Duration::from_secs(25)), lower_backend_mtu);
    assert!(matches!(&report.problems[..], [only] if only.contains("outlasted small-backend-mtu 1")));
}

#[test]
fn quiet_run_fails_only_if_there_is_a_problem() {
    let quiet = LabOptions { duration: Some(Duration::from_secs(25)), ..options(&[], Duration::ZERO) };
    let report = run(quiet.clone());
    assert_eq!((report.broken, report.problems.len()), (0, 0));
    let report = run_in(quiet, lower_backend_mtu);
    assert!(matches!(&report.problems[..], [only] if only.starts_with("path_mtu_black_hole")));
}
