//! The forwarder's frames are dropped on tc ingress, so that the kernel never handles them too, even while no forwarder
//! runs.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use phalanx_forwarder::Forwarder as _;
use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder_rawsock::{Config, RawsockForwarder};
use phalanx_integration::veth_fixture::{INTERFACE, Wire, ip, seen};
use phalanx_integration::{open_directory, program};
use phalanx_linux::{BpfFilter, BpfInstruction, Mac, Reachability, Tcx};
use phalanx_testkit::conformance::Emitted;
use phalanx_testkit::conformance::frames::{ROUTER_MAC, frame};
use phalanx_testkit::conformance::world::World;

/// Enough frames to rule out a chance result.
const FRAMES: usize = 100;

fn syns(from_port: usize) -> Vec<Vec<u8>> {
    let line = |port| format!("ip4 10.9.0.1>192.0.2.1 tcp {port}>80 S");
    (from_port..from_port + FRAMES).map(|port| frame(&line(port))).collect()
}

/// Sends SYNs, and returns how many frames the forwarder sent and how many the kernel forwarded.
fn copies(wire: &Wire, from_port: usize, expected: usize, count: &dyn Fn() -> u64) -> (usize, u64) {
    let before = wire.by_kernel();
    let emitted = wire.exchange(&syns(from_port), expected, count);
    let ours = emitted.iter().filter(|emitted| matches!(emitted, Emitted::Frame(_))).count();
    assert_eq!(ours, emitted.len(), "nothing goes to the clients");
    (ours, wire.by_kernel() - before)
}

fn tcx(wire: &Wire) -> Tcx {
    wire.host().enter(Tcx::open).expect("enter").expect("tcx")
}

/// Lists the interface's drop programs by kind: "drop" for a member, and "left" for a member that has left.
fn drops(wire: &Wire) -> Vec<String> {
    let programs = tcx(wire).programs(wire.index()).expect("programs");
    programs.iter().map(|program| program.name[4..8].to_owned()).collect()
}

/// Handles of the filters on clsact.
fn filters(wire: &Wire) -> Vec<u32> {
    let mut netlink = wire.host().netlink().expect("netlink");
    // The kernel also lists an entry with handle 0 for each priority.
    let filters = netlink.filters(wire.index()).unwrap_or_default();
    filters.into_iter().map(|filter| filter.handle).filter(|handle| *handle != 0).collect()
}

pub(super) fn start(wire: &Wire) -> RawsockForwarder {
    let world = World { backend: 1, ..World::default() };
    let config = Config {
        limits: TableLimits { flows: 4096, half_open: 4096, cached: 64 },
        ..Config::new(vec![INTERFACE.to_owned()], ip("10.0.0.1"))
    };
    let start = || RawsockForwarder::start(&config, world.plan());
    let forwarder = wire.host().enter(start).expect("enter").expect("the forwarder starts");
    forwarder.set_next_hops(world.next_hops(wire.index()));
    forwarder.renew_lease(Duration::from_secs(600));
    forwarder
}

#[test]
fn forwarding_host_sends_no_duplicates() {
    let wire = Wire::new();
    let forwarder = start(&wire);
    let count = || seen(&forwarder.counters());
    assert_eq!(copies(&wire, 1000, FRAMES, &count), (FRAMES, 0));
    // Traffic for other addresses is forwarded only by the kernel.
    let foreign = vec![frame("ip4 10.9.0.1>192.0.2.77 tcp 1>80 S"); FRAMES];
    assert_eq!(wire.exchange(&foreign, 0, &count), []);
    assert_eq!(wire.by_kernel(), FRAMES as u64);
    // Negative control: without the drop program, every packet is sent twice.
    let [program] = &tcx(&wire).programs(wire.index()).expect("programs")[..] else { panic!("one drop") };
    tcx(&wire).detach(wire.index(), program.id).expect("detach");
    assert_eq!(copies(&wire, 2000, FRAMES, &count), (FRAMES, FRAMES as u64));
}

/// A switch floods frames for an unknown MAC address. If members forwarded each other's flooded frames, every packet to
/// such a backend would cause a storm.
#[test]
fn flooded_frames_are_not_forwarded() {
    let wire = Wire::new();
    let forwarder = start(&wire);
    let count = || seen(&forwarder.counters());
    for other in [[2, 0, 0, 0, 0, 9], [0xff; 6]] {
        let mut flooded = syns(1000);
        flooded.iter_mut().for_each(|frame| frame[..6].copy_from_slice(&other));
        assert_eq!(wire.exchange(&flooded, 0, &count), []);
    }
    assert_eq!(wire.by_kernel(), 0);
    // Control: the same frames are forwarded if they are addressed to our MAC address.
    assert_eq!(copies(&wire, 1000, FRAMES, &count), (FRAMES, 0));
}

#[test]
fn shutdown_removes_only_its_own_drop_program() {
    let wire = Wire::new();
    let mut netlink = wire.host().netlink().expect("netlink");
    netlink.ensure_clsact(wire.index()).expect("clsact");
    // An operator's filter that returns `TC_ACT_UNSPEC`, which passes the frame to the next filter.
    let program = vec![BpfInstruction { code: 0x06, jt: 0, jf: 0, k: u32::MAX }];
    let filter = BpfFilter { index: wire.index(), priority: 1, handle: 1, program };
    netlink.add_bpf_filter(&filter).expect("add");
    let forwarder = start(&wire);
    assert_eq!((drops(&wire), filters(&wire)), (vec!["drop".to_owned()], vec![1]));
    let count = || seen(&forwarder.counters());
    assert_eq!(copies(&wire, 1000, FRAMES, &count), (FRAMES, 0));
    forwarder.shutdown();
    assert_eq!((drops(&wire), filters(&wire)), (vec![], vec![1]));
    assert_eq!(copies(&wire, 2000, 0, &|| 0), (0, FRAMES as u64), "the kernel has these packets again");
}

#[test]
fn forwarders_in_one_process_have_separate_drop_programs() {
    let (one, other) = (Wire::new(), Wire::new());
    let first = start(&one);
    let second = start(&other);
    drop(first);
    assert_eq!((drops(&one).len(), drops(&other).len()), (0, 1));
    drop(second);
    assert_eq!(drops(&other).len(), 0);
}

const CONFIGURATION: &str = r#"[member]
id = 1
address = "10.0.0.1"

[cluster]
name = "alone"
key_file = "cluster.key"
hash_seed = "00112233445566778899aabbccddeeff"
bootstrap_wait = "500ms"

[forwarder]
interfaces = ["eth0"]

[[service]]
name = "web"
address = "192.0.2.1"
port = 80
method = "l2"

[[service.backend]]
address = "10.0.0.50"
"#;

/// A member's process, which is killed on drop.
struct Member(Child);

impl Member {
    fn start(wire: &Wire, directory: &Path) -> Self {
        let log =
            std::fs::File::options().create(true).append(true).open(directory.join("log")).expect("log");
        let mut command = Command::new(program());
        command.arg("run").arg("--config").arg(directory.join("phalanx.toml"));
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("log")).stderr(log);
        Self(wire.host().spawn(&mut command).expect("the member starts"))
    }

    fn signal(&self, signal: i32) {
        // SAFETY: `kill` takes no pointers. The child has not been reaped, so its PID has not been reused.
        let result = unsafe { libc::kill(self.0.id().cast_signed(), signal) };
        assert_eq!(result, 0);
    }

    fn wait(&mut self) {
        self.0.wait().expect("wait");
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends SYNs until the member forwards them all.
fn wait_until_it_forwards(wire: &Wire, directory: &Path) {
    let start = Instant::now();
    while copies(wire, 3000, 0, &|| 0).0 < FRAMES {
        let log = || std::fs::read_to_string(directory.join("log")).unwrap_or_default();
        assert!(start.elapsed() < Duration::from_secs(20), "the member does not forward\n{}", log());
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Runs `phalanx detach` on the member's host, and returns its success and its output.
fn detach(wire: &Wire, directory: &Path) -> (bool, String) {
    let mut command = Command::new(program());
    command.arg("detach").arg("--config").arg(directory.join("phalanx.toml"));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let output = wire.host().spawn(&mut command).expect("spawn").wait_with_output().expect("wait");
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&text).into_owned())
}

/// A host with a member's configuration and a neighbour for its backend.
fn site() -> (Wire, tempfile::TempDir) {
    let wire = Wire::new();
    let mut netlink = wire.host().netlink().expect("netlink");
    netlink.set_neighbour(wire.index(), ip("10.0.0.50"), Mac(ROUTER_MAC)).expect("set");
    let directory = open_directory();
    phalanx_config::keys::generate(&directory.path().join("cluster.key")).expect("a key");
    std::fs::write(directory.path().join("phalanx.toml"), CONFIGURATION).expect("write");
    (wire, directory)
}

#[test]
fn drop_program_survives_sigkill_until_adopted_or_detached() {
    let (wire, directory) = site();
    let mut member = Member::start(&wire, directory.path());
    wait_until_it_forwards(&wire, directory.path());
    let mut netlink = wire.host().netlink().expect("netlink");
    let neighbour = netlink.neighbour(wire.index(), ip("10.0.0.50")).expect("get").expect("an entry");
    assert_eq!(neighbour.state, Reachability::Permanent, "an entry of the operator's stays as it is");
    assert_eq!(drops(&wire), ["drop"]);

    member.signal(libc::SIGKILL);
    member.wait();
    assert_eq!(drops(&wire), ["drop"]);
    assert_eq!(copies(&wire, 4000, 0, &|| 0), (0, 0), "neither a forwarder nor the kernel may forward");

    let mut member = Member::start(&wire, directory.path());
    let by_kernel = wire.by_kernel();
    wait_until_it_forwards(&wire, directory.path());
    assert_eq!(drops(&wire), ["drop"], "one, and no second");
    assert_eq!(copies(&wire, 5000, FRAMES, &|| 0), (FRAMES, 0));
    assert_eq!(wire.by_kernel(), by_kernel, "at no moment of the start did the kernel forward");
    let (is_done, text) = detach(&wire, directory.path());
    assert!(is_done && text.contains("the daemon is still running"), "{text}");
    assert_eq!(drops(&wire), ["drop"], "a running daemon keeps its filter");

    member.signal(libc::SIGKILL);
    member.wait();
    let (is_done, text) = detach(&wire, directory.path());
    assert!(is_done && text.contains("removed the tc ingress drop filter from eth0"), "{text}");
    assert_eq!(copies(&wire, 6000, 0, &|| 0), (0, FRAMES as u64), "the kernel has these packets again");
    let (is_done, text) = detach(&wire, directory.path());
    assert!(is_done && text.contains("nothing to detach"), "{text}");
}

#[test]
fn drop_program_stays_after_leave_until_restart_or_detach() {
    let (wire, directory) = site();
    let mut member = Member::start(&wire, directory.path());
    wait_until_it_forwards(&wire, directory.path());
    let by_kernel = wire.by_kernel();
    member.signal(libc::SIGTERM);
    while member.0.try_wait().expect("wait").is_none() {
        copies(&wire, 4000, 0, &|| 0);
    }
    assert_eq!(copies(&wire, 5000, 0, &|| 0), (0, 0));
    assert_eq!(wire.by_kernel(), by_kernel, "at no moment did the kernel forward");
    assert_eq!(drops(&wire), ["left"]);

    let mut member = Member::start(&wire, directory.path());
    wait_until_it_forwards(&wire, directory.path());
    assert_eq!(drops(&wire), ["drop"]);

    member.signal(libc::SIGTERM);
    member.wait();
    let (is_done, text) = detach(&wire, directory.path());
    assert!(is_done && text.contains("removed the tc ingress drop filter from eth0"), "{text}");
    assert_eq!(copies(&wire, 6000, 0, &|| 0), (0, FRAMES as u64), "the kernel has these packets again");
}
