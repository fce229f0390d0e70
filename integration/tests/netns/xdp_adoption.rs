//! Daemon restarts with XDP: the kernel keeps forwarding, and the new daemon adopts the pinned tables.
//!
//! Needs real root, not only a user namespace. In every run at least a third of the connections are not on their hashed
//! backend, and the negative controls without pins break connections.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{
    assert_every_member_was_upgraded, at, deviating, lossless_with_a_third_deviating, lossy, open_directory,
    output, poll_until, program, site, start_members, without_pins, without_replication,
};
use phalanx_lab::report::EventReport;
use phalanx_lab::{Lab, LabAction, LabOptions, Report, ScheduledAction};

const CONNECTIONS: u32 = 300;
/// The log message of a daemon that adopts pinned tables.
const ADOPTED: &str = "resuming from pinned maps";

fn xdp(events: &[ScheduledAction], keep: &Path) -> LabOptions {
    LabOptions {
        forwarder: ForwarderKind::Xdp,
        keep: Some(keep.to_owned()),
        // The default `max_flows` would allocate hundreds of megabytes.
        ..site(CONNECTIONS, events)
    }
}

/// A single member whose daemon is down for three seconds, while the router keeps sending to it.
fn alone_and_dead_for_three_seconds(keep: &Path) -> LabOptions {
    let events = deviating(&[at(2.0, LabAction::Kill(1)), at(5.0, LabAction::Join(Some(1)))]);
    LabOptions {
        members: 1,
        router_detect: Duration::from_secs(3600),
        // New connections would wait for the daemon, because a member without a lease picks no backend. Other tests
        // cover that.
        short_rate: 0,
        ..xdp(&events, keep)
    }
}

fn window<'a>(report: &'a Report, what: &str) -> &'a EventReport {
    report.events.iter().find(|event| event.what == what).expect("the event")
}

fn log(keep: &Path, member: u32) -> String {
    std::fs::read_to_string(keep.join(format!("member{member}.log"))).expect("the member's log")
}

#[test]
fn kernel_forwards_without_a_daemon_and_the_next_daemon_adopts_its_flows() {
    let keep = open_directory();
    let report = lossless_with_a_third_deviating(alone_and_dead_for_three_seconds(keep.path()));
    // Requests are 0.4 s apart, so a connection that waited for the daemon would stall for almost three seconds. Check
    // both windows, because such a stall could be attributed to either.
    for event in ["kill 1", "join 1"] {
        let longest = window(&report, event).stall_p99_ms.expect("connections were live");
        assert!(longest < 1_000.0, "packets did not go on while no daemon ran: {longest} ms, {event}");
    }
    assert!(log(keep.path(), 1).contains(ADOPTED));
}

#[test]
fn without_pins_forwarding_stops_with_the_daemon() {
    let keep = open_directory();
    let report = lossy(without_pins(alone_and_dead_for_three_seconds(keep.path())));
    // The stall is attributed to the window in which the daemon returns.
    let longest = window(&report, "join 1").stall_p99_ms.expect("connections were live");
    assert!(longest > 1_000.0, "only {longest} ms");
    assert!(!log(keep.path(), 1).contains(ADOPTED));
}

fn one_of_three_restarted(keep: &Path) -> LabOptions {
    LabOptions {
        cluster_lines: "bootstrap_wait = \"5s\"".to_owned(),
        // On a busy machine, the new daemon takes several seconds to load its programs.
        duration: Some(Duration::from_secs(14)),
        ..xdp(&deviating(&[at(2.0, LabAction::Restart(2))]), keep)
    }
}

#[test]
fn restarted_daemon_keeps_its_membership_and_flows() {
    let keep = open_directory();
    lossless_with_a_third_deviating(one_of_three_restarted(keep.path()));
    let log = log(keep.path(), 2);
    assert!(log.contains(ADOPTED), "{log}");
    // The daemon must resume as the same member, rather than join as a new one and receive its flows by transfer.
    assert!(!log.contains("discarding their flows"), "{log}");
}

#[test]
fn restart_without_pins_and_replication_breaks_connections() {
    let keep = open_directory();
    lossy(without_pins(without_replication(one_of_three_restarted(keep.path()))));
}

fn upgrade(keep: &Path) -> LabOptions {
    LabOptions {
        cluster_lines: "bootstrap_wait = \"5s\"".to_owned(),
        ..xdp(&deviating(&[at(2.0, LabAction::Upgrade(None))]), keep)
    }
}

#[test]
fn rolling_upgrade_adopts_flows_and_breaks_nothing() {
    let keep = open_directory();
    let report = lossless_with_a_third_deviating(upgrade(keep.path()));
    assert_every_member_was_upgraded(&report);
    for id in 1..=report.members {
        assert!(log(keep.path(), id).contains(ADOPTED), "member {id}");
    }
}

#[test]
fn rolling_upgrade_without_pins_and_replication_breaks_connections() {
    let keep = open_directory();
    lossy(without_pins(without_replication(upgrade(keep.path()))));
}

#[test]
fn daemon_returning_after_being_confirmed_down_breaks_nothing() {
    let keep = open_directory();
    let events = deviating(&[at(2.0, LabAction::Kill(2)), at(7.0, LabAction::Join(Some(2)))]);
    lossless_with_a_third_deviating(xdp(&events, keep.path()));
    assert!(log(keep.path(), 2).contains(ADOPTED));
}

#[test]
fn new_object_replaces_the_program_under_load() {
    let keep = open_directory();
    let object = keep.path().join("phalanx-xdp.o");
    std::fs::write(&object, phalanx_forwarder_xdp::object::OBJECT).expect("write");
    let options = LabOptions {
        forwarder_lines: format!("max_flows = 65536\nbpf_object = \"{}\"", object.display()),
        ..one_of_three_restarted(keep.path())
    };
    let upgrade = std::thread::spawn({
        let (object, keep) = (object, keep.path().to_owned());
        move || {
            // A member that logs that it is active has loaded the old object.
            let started = || {
                (1..=3).all(|id| {
                    std::fs::read_to_string(keep.join(format!("member{id}.log")))
                        .is_ok_and(|log| log.contains("this member is active"))
                })
            };
            let begun = Instant::now();
            while !started() {
                assert!(begun.elapsed() < Duration::from_secs(60), "a member does not become active");
                std::thread::sleep(Duration::from_millis(20));
            }
            // Trailing bytes change the BPF object file but not the program in it.
            let new = [phalanx_forwarder_xdp::object::OBJECT, b"another build"].concat();
            let draft = object.with_extension("new");
            std::fs::write(&draft, new).and_then(|()| std::fs::rename(&draft, &object)).expect("replace");
        }
    });
    lossless_with_a_third_deviating(options);
    upgrade.join().expect("the object was replaced");
    let log = log(keep.path(), 2);
    assert!(log.contains(ADOPTED) && log.contains("attached BPF program replaced"), "{log}");
}

/// Runs `phalanx detach` on member 1's host, with its configuration or its pin directory.
fn detach(lab: &Lab, option: &str, path: &Path) -> Output {
    output(&lab.world().members[0].netns, Command::new(program()).args(["detach", option]).arg(path))
}

#[test]
fn detach_is_refused_while_the_daemon_runs_and_cleans_up_afterwards() {
    let keep = open_directory();
    let mut lab = Lab::new(LabOptions {
        members: 1,
        traffic: false,
        router_detect: Duration::from_secs(3600),
        ..xdp(&[], keep.path())
    })
    .expect("a lab");
    start_members(&mut lab);
    let pins: PathBuf = keep.path().join("bpf/member1");
    let is_pinned = |name: &str| pins.join(name).exists();
    assert!(is_pinned("link-eth0") && is_pinned("stages"), "{pins:?}");

    let configuration = keep.path().join("member1.toml");
    let refused = detach(&lab, "--config", &configuration);
    let stderr_text = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(2), "{stderr_text}");
    assert!(
        stderr_text.contains("the daemon is still running") && stderr_text.lines().count() == 1,
        "{stderr_text}"
    );
    assert!(is_pinned("link-eth0"));

    lab.carry_out(LabAction::Kill(1)).expect("kill");
    assert!(is_pinned("link-eth0"), "a dead daemon leaves its programs");
    let done = detach(&lab, "--pin-dir", &pins);
    assert_eq!(done.status.code(), Some(0), "{done:?}");
    assert!(String::from_utf8_lossy(&done.stdout).contains("detached"));
    assert!(!pins.exists());
    let again = detach(&lab, "--config", &configuration);
    assert!(String::from_utf8_lossy(&again.stdout).contains("nothing to detach"), "{again:?}");

    // The kernel allows one program per interface, so a successful attach shows that ours is gone.
    let netns = &lab.world().members[0].netns;
    let interface = netns.netlink().expect("netlink").link("eth0").expect("eth0").index;
    let mut attached = Err(std::io::Error::other("not tried"));
    poll_until(&mut lab, Duration::from_secs(2), "the interface is free", |lab| {
        let netns = &lab.world().members[0].netns;
        attached = netns.enter(|| phalanx_forwarder_xdp::attach_pass(interface)).expect("enter");
        attached.is_ok()
    });
}
