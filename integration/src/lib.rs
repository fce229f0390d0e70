//! Clusters in network namespaces: real processes, real clients and servers.
//!
//! The tests need root and the program (`cargo build --bin phalanx`). Run them with cargo-nextest, which keeps the timing-sensitive
//! ones apart, or with `--test-threads=1`; `docs/contributing/testing.md` has the commands. A failing test prints the end of the members' logs,
//! and `PHALANX_KEEP=DIR` keeps all logs and configurations, in one directory per test.
//!
//! Members use the [`forwarder()`] of the run, unless a test names one.

pub mod bgp_router;
pub mod builder;
mod bulk_transfer;
pub mod clients;
mod command;
mod fixture;
mod forwarder;
pub mod http;
pub mod kubernetes;
pub mod many_services;
pub mod network;
pub mod postgresql;
pub mod server;
pub mod veth_fixture;
pub mod wan;

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_forwarder::ForwarderKind;
use phalanx_lab::netns::Netns;
use phalanx_lab::network::Host;
use phalanx_lab::{Lab, LabAction, LabOptions, Report, ScheduledAction};

pub use self::bulk_transfer::transfer_both_ways;
pub use self::command::{ip, nft, output, received_packets, stdout_of, text};
pub use self::fixture::{
    Connection, Daemons, FLOWS, MANY, Site, SiteBuilder, SiteDirectory, answers, backend_line, backends,
    directory, hosts, udp_answers,
};
pub use self::forwarder::{SMALL_TABLE, assert_hook, forwarder};

/// The timeout for conditions that should hold soon. It is generous because the machine may be busy.
pub const SOON: Duration = Duration::from_secs(30);

/// Polls until `done` returns true.
///
/// # Panics
/// If that takes longer than [`SOON`]. The message includes `what`.
pub fn until(what: &str, done: impl FnMut() -> bool) {
    within(SOON, Duration::from_millis(10), what, done);
}

/// Polls every `period` until `done` returns true.
///
/// # Panics
/// If that takes longer than `limit`. The message includes `what`.
pub fn within(limit: Duration, period: Duration, what: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < limit, "not within {limit:?}: {what}");
        sleep(period);
    }
}

/// Returns the directory in which `PHALANX_KEEP` asks the current test to keep its files.
fn kept_directory() -> Option<PathBuf> {
    let test = std::thread::current().name().unwrap_or("main").replace("::", "-");
    std::env::var_os("PHALANX_KEEP").map(|directory| PathBuf::from(directory).join(test))
}

/// Returns the binary under test: `PHALANX_PROGRAM`, or the output of `cargo build --bin phalanx`.
///
/// # Panics
/// If the binary does not exist.
pub fn program() -> PathBuf {
    let target = std::env::var_os("CARGO_TARGET_DIR")
        .map_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join("../target"), PathBuf::from);
    let program =
        std::env::var_os("PHALANX_PROGRAM").map_or_else(|| target.join("debug/phalanx"), PathBuf::from);
    program.canonicalize().unwrap_or_else(|error| {
        panic!(
            "the members' program {} is not there ({error}): run `cargo build --bin phalanx` first, or name another in \
             PHALANX_PROGRAM",
            program.display()
        )
    })
}

/// Returns the options that most tests start from: three members with the run's forwarder, three backends,
/// `connections` long-lived connections and some short ones. The run ends 4 s after the last event.
pub fn site(connections: u32, events: &[ScheduledAction]) -> LabOptions {
    /// Long enough to suspect a member (0.8 s), confirm it down (2 s) and transfer its flows on a busy machine.
    const AFTER_LAST: Duration = Duration::from_secs(4);
    let last = events.iter().map(|event| event.at).max().unwrap_or_default();
    LabOptions {
        forwarder: forwarder(),
        forwarder_lines: SMALL_TABLE.to_owned(),
        connections,
        duration: Some(last + AFTER_LAST),
        events: events.to_vec(),
        program: Some(program()),
        keep: kept_directory(),
        ..LabOptions::default()
    }
}

/// Starts a lab with one XDP member and one backend, and returns it with the backend's listener. `keep` overrides the
/// directory for the member's files. `prepare` runs on the member's host before the member starts.
///
/// # Panics
/// If the site cannot be built.
pub fn xdp_site(keep: Option<&Path>, prepare: impl Fn(&Host)) -> (Lab, TcpListener) {
    let options = site(0, &[]);
    small_site(
        LabOptions {
            forwarder: ForwarderKind::Xdp,
            keep: keep.map(Path::to_owned).or(options.keep.clone()),
            ..options
        },
        prepare,
    )
}

/// Starts a lab with one member, one backend and otherwise `options`, and returns it with the backend's listener.
/// `prepare` runs on the member's host before the member starts.
///
/// # Panics
/// If the site cannot be built.
pub fn small_site(options: LabOptions, prepare: impl Fn(&Host)) -> (Lab, TcpListener) {
    let mut lab = Lab::new(LabOptions { members: 1, backends: 1, traffic: false, ..options }).expect("a lab");
    prepare(&lab.world().members[0]);
    let server = lab.world().backends[0].netns.listen(lab.world().target(), 128).expect("a server");
    start_members(&mut lab);
    (lab, server)
}

/// Starts a lab's initial members, and asserts that each has the hook of its forwarder.
///
/// # Panics
/// If the members form no cluster, or the assertion fails.
pub fn start_members(lab: &mut Lab) {
    lab.start_members().unwrap_or_else(|error| panic!("the members did not start: {error:#}"));
    for host in lab.world().members.iter().take(lab.options().members as usize) {
        assert_hook(&host.netns, lab.options().forwarder_of(host.number));
    }
}

/// Runs the scenario of a lab whose members have not started yet.
///
/// # Panics
/// If the site cannot be run.
pub fn run_lab(mut lab: Lab) -> Report {
    start_members(&mut lab);
    lab.run_started().unwrap_or_else(|error| panic!("the lab failed: {error:#}"))
}

/// Disables replication, for a negative control: the connections that break show that the test can fail.
pub fn without_replication(options: LabOptions) -> LabOptions {
    LabOptions { replication: false, ..options }
}

/// Disables pinning, so that a member with tc or XDP loses its records with its daemon, as one with raw sockets does.
pub fn without_pins(options: LabOptions) -> LabOptions {
    LabOptions { forwarder_lines: format!("{}\npin_dir = \"\"", options.forwarder_lines), ..options }
}

/// An event `seconds` after the connections are open.
pub fn at(seconds: f64, action: LabAction) -> ScheduledAction {
    ScheduledAction { at: Duration::from_secs_f64(seconds), action }
}

/// Prepends events that add two backends and drain one within the first second. About two thirds of the existing
/// connections then *deviate*: they are not on their hashed backend, and depend on their flow records.
pub fn deviating(then: &[ScheduledAction]) -> Vec<ScheduledAction> {
    let mut events = vec![
        at(0.3, LabAction::AddBackend(None)),
        at(0.5, LabAction::AddBackend(None)),
        at(0.8, LabAction::DrainBackend(1)),
    ];
    events.extend_from_slice(then);
    events
}

/// Runs the lab and prints the report, which appears in the output of a failing test.
///
/// # Panics
/// If the site cannot be built or run.
pub fn run(options: LabOptions) -> Report {
    checked(options, |_| ())
}

/// Runs the lab, prints the report, and passes it to `check`. On a panic, also prints the end of each member's log.
fn checked(mut options: LabOptions, check: impl FnOnce(&Report)) -> Report {
    let temporary = directory();
    let keep = options.keep.get_or_insert_with(|| temporary.path().to_owned());
    let _logs = PrintLogsOnPanic(keep.clone());
    let report = run_lab(Lab::new(options).unwrap_or_else(|error| panic!("no lab: {error:#}")));
    println!("{report}\n");
    check(&report);
    report
}

/// Prints the end of each log in a directory if it is dropped during a panic.
#[derive(Debug)]
pub struct PrintLogsOnPanic(pub PathBuf);

impl Drop for PrintLogsOnPanic {
    fn drop(&mut self) {
        const LINES: usize = 60;
        if !std::thread::panicking() {
            return;
        }
        let mut logs: Vec<PathBuf> =
            std::fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
        logs.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
        logs.sort();
        for log in logs {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            println!("--- the end of {}:", log.file_name().unwrap_or_default().display());
            for line in &lines[lines.len().saturating_sub(LINES)..] {
                println!("{line}");
            }
        }
    }
}

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // Killing fails only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts `phalanx decap` with a device `decap` of this `--kind`, and waits until the device is up.
///
/// # Panics
/// If the device does not come up.
pub fn start_decapsulator(host: &Netns, kind: &str, gue_port: u16) -> KillOnDrop {
    let mut command = Command::new(program());
    command.args(["decap", "--device", "decap", "--kind", kind, "--gue-port", &gue_port.to_string()]);
    let process = KillOnDrop(host.spawn(&mut command).expect("the decapsulator"));
    let mut netlink = host.netlink().expect("netlink");
    until("the decapsulator's device is up", || netlink.link("decap").is_ok_and(|link| link.up));
    process
}

/// Runs the lab and asserts that no connection broke.
///
/// # Panics
/// If a connection broke, failed to open or did not close normally, or if the lab reported another problem.
pub fn lossless(options: LabOptions) -> Report {
    let wanted = u64::from(options.connections + options.uploads);
    checked(options, |report| assert_lossless(report, wanted))
}

/// Asserts that at least `wanted` connections were opened, and that none broke.
///
/// # Panics
/// If the assertion fails.
pub fn assert_lossless(report: &Report, wanted: u64) {
    assert_eq!(report.broken, 0, "broken connections: {:?}", report.broken_causes);
    assert_eq!(report.problems, [""; 0], "problems other than broken connections");
    assert!(!report.interrupted);
    assert!(report.opened >= wanted, "{} connections opened, {wanted} wanted", report.opened);
    let lost_with_server: u64 = report.drawn_services.iter().map(|service| service.lost_with_server).sum();
    assert_eq!((report.opened, report.completed + lost_with_server), (report.attempted, report.attempted));
}

/// Like [`lossless`], but also asserts that at least a third of the open connections deviated at the first membership
/// change. Otherwise a stateless load balancer would pass too.
///
/// If the assertion fails.
pub fn lossless_with_a_third_deviating(options: LabOptions) -> Report {
    let report = lossless(options);
    let share = report.deviating_share.expect("a share");
    assert!(share >= 1.0 / 3.0, "only {share} of the live connections deviate: this run proves nothing");
    report
}

/// Runs the lab and asserts that connections broke, and that there was no other problem.
///
/// # Panics
/// If no connection broke, or the lab reported a problem.
pub fn lossy(options: LabOptions) -> Report {
    checked(options, |report| {
        assert!(
            report.broken > 0,
            "nothing broke: the test that this negative control belongs to proves nothing"
        );
        assert_eq!(report.problems, [""; 0], "problems other than broken connections");
    })
}

/// Asserts that [`LabAction::Upgrade`] reached every member, and that a third of the open connections deviated each time.
///
/// # Panics
/// If the assertion fails.
pub fn assert_every_member_was_upgraded(report: &Report) {
    for id in 1..=report.members {
        let what = format!("upgrade {id}");
        let window = report.events.iter().find(|event| event.what == what);
        let share = window.unwrap_or_else(|| panic!("no {what}")).deviating_share.expect("a share");
        assert!(share >= 1.0 / 3.0, "only {share} of the live connections deviate at {what}");
    }
}

/// Replaces the first `from` with `to` in the configuration file of member `id` in `directory`.
///
/// # Panics
/// If the file cannot be read or written, or does not have `from`.
pub fn configuration(directory: &Path, id: u32, from: &str, to: &str) {
    let file = directory.join(format!("member{id}.toml"));
    let text = std::fs::read_to_string(&file).expect("the member's configuration");
    assert!(text.contains(from), "{from} is not in\n{text}");
    std::fs::write(&file, text.replacen(from, to, 1)).expect("write");
}

/// Polls the lab until `done` returns true.
///
/// # Panics
/// If that takes longer than `within`.
pub fn poll_until(lab: &mut Lab, within: Duration, what: &str, mut done: impl FnMut(&Lab) -> bool) {
    let start = Instant::now();
    loop {
        lab.poll().expect("poll");
        if done(lab) {
            return;
        }
        assert!(start.elapsed() < within, "{what}: not within {within:?}; problems: {:?}", lab.problems());
        sleep(Duration::from_millis(20));
    }
}

/// The ID of an unprivileged user and group (Debian's nobody and nogroup).
pub const NOBODY: u32 = 65_534;

/// A temporary directory that every user may enter and write to.
///
/// # Panics
/// If it cannot be made.
pub fn open_directory() -> tempfile::TempDir {
    let directory = tempfile::Builder::new()
        .prefix("phalanx-integration-")
        .permissions(PermissionsExt::from_mode(0o777))
        .tempdir_in("/tmp")
        .expect("a directory");
    // The umask may have cleared some permission bits.
    std::fs::set_permissions(directory.path(), PermissionsExt::from_mode(0o777)).expect("chmod");
    directory
}
