//! Coexistence with third-party tc programs, and the drop filter that a member leaves behind.

use std::time::{Duration, Instant};

use phalanx_forwarder::Forwarder as _;
use phalanx_forwarder_rawsock::{Config, RawsockForwarder, cancel_drop_after_leaving, drop_after_leaving};
use phalanx_integration::veth_fixture::{INTERFACE, Wire, ip, seen};
use phalanx_linux::{BpfFilter, BpfInstruction, LoadedProgram, Tcx};
use phalanx_testkit::conformance::frames::frame;
use phalanx_testkit::conformance::world::World;

const FRAMES: usize = 20;

/// A third-party program that passes every frame to the kernel (`TC_ACT_OK`).
const ACCEPT: BpfInstruction = BpfInstruction { code: 0x06, jt: 0, jf: 0, k: 0 };

fn syns() -> Vec<Vec<u8>> {
    (1000..1000 + FRAMES).map(|port| frame(&format!("ip4 10.9.0.1>192.0.2.1 tcp {port}>80 S"))).collect()
}

fn start() -> RawsockForwarder {
    let world = World { backend: 1, ..World::default() };
    let config = Config::new(vec![INTERFACE.to_owned()], ip("10.0.0.1"));
    RawsockForwarder::start(&config, world.plan()).expect("the forwarder starts")
}

/// Sends SYNs, and returns how many frames the forwarder sent and how many the kernel forwarded.
fn copies(wire: &Wire, forwarder: &RawsockForwarder) -> (usize, u64) {
    forwarder.set_next_hops(World { backend: 1, ..World::default() }.next_hops(wire.index()));
    forwarder.renew_lease(Duration::from_secs(600));
    let before = wire.by_kernel();
    let ours = wire.exchange(&syns(), FRAMES, &|| seen(&forwarder.counters())).len();
    (ours, wire.by_kernel() - before)
}

/// Adds a third-party filter with the highest priority.
fn add_filter(wire: &Wire) {
    let mut netlink = wire.host().netlink().expect("netlink");
    netlink.ensure_clsact(wire.index()).expect("clsact");
    let filter = BpfFilter { index: wire.index(), priority: 1, handle: 1, program: vec![ACCEPT] };
    netlink.replace_bpf_filter(&filter).expect("add");
}

fn add_program(wire: &Wire) {
    let attach = || {
        let program = LoadedProgram::load("other", &[ACCEPT], None).expect("load");
        Tcx::open().expect("tcx").attach_first(wire.index(), &program).expect("attach");
    };
    wire.host().enter(attach).expect("enter");
}

#[test]
fn third_party_accept_programs_cause_no_duplicates() {
    let wire = Wire::new();
    add_filter(&wire);
    add_program(&wire);
    let forwarder = wire.host().enter(start).expect("enter");
    assert_eq!(copies(&wire, &forwarder), (FRAMES, 0));
    // The forwarder detects a program that was later attached ahead of its own.
    add_program(&wire);
    assert_eq!(
        copies(&wire, &forwarder),
        (FRAMES, FRAMES as u64),
        "negative control: the kernel now forwards duplicates"
    );
    assert_eq!(forwarder.repair_ingress_filters(), [""; 0]);
    assert_eq!(copies(&wire, &forwarder), (FRAMES, 0));
}

/// The capabilities are those of the chart and of the systemd unit.
#[test]
fn member_without_sys_admin_runs_before_tcx_programs() {
    let wire = Wire::new();
    add_program(&wire);
    let run =
        |body: &(dyn Fn() + Sync)| wire.host().enter(|| (drop_capabilities(false), body())).expect("enter");
    let forwarder = wire.host().enter(|| (drop_capabilities(false), start()).1).expect("enter");
    assert_eq!(copies(&wire, &forwarder), (FRAMES, 0));
    add_program(&wire);
    assert_eq!(copies(&wire, &forwarder), (FRAMES, FRAMES as u64), "negative control");
    run(&|| assert_eq!(forwarder.repair_ingress_filters(), [""; 0]));
    assert_eq!(copies(&wire, &forwarder), (FRAMES, 0));
    let count =
        || wire.host().enter(|| Tcx::open()?.programs(wire.index())).expect("enter").expect("programs").len();
    assert_eq!(count(), 3);
    drop(forwarder);
    assert_eq!(count(), 2);
}

/// Permanently drops `CAP_SYS_ADMIN` from the calling thread, and on request `CAP_BPF`, without which it cannot use tcx.
fn drop_capabilities(drops_bpf: bool) {
    /// The capability numbers are from include/uapi/linux/capability.h.
    const SYS_ADMIN: u32 = 21;
    const BPF: u32 = 39;
    // _LINUX_CAPABILITY_VERSION_3, and 0 for the calling thread. The data is two records of effective, permitted and
    // inheritable sets.
    let mut header = [0x2008_0522_u32, 0];
    let mut data = [0_u32; 6];
    // SAFETY: with version 3, capget(2) writes and capset(2) reads two records, which is the size of `data`.
    let results = unsafe {
        let read = libc::syscall(libc::SYS_capget, header.as_mut_ptr(), data.as_mut_ptr());
        data[0] &= !(1 << SYS_ADMIN);
        data[3] &= !(u32::from(drops_bpf) << (BPF - 32));
        (read, libc::syscall(libc::SYS_capset, header.as_mut_ptr(), data.as_ptr()))
    };
    assert_eq!(results, (0, 0), "{}", std::io::Error::last_os_error());
}

#[test]
fn without_tcx_the_drop_filter_comes_first_and_is_restored() {
    let wire = Wire::new();
    add_filter(&wire);
    let body = || {
        drop_capabilities(true);
        let forwarder = start();
        let mut netlink = phalanx_linux::Netlink::open().expect("netlink");
        let filters = netlink.filters(wire.index()).expect("filters");
        let handles: Vec<u32> =
            filters.iter().map(|filter| filter.handle).filter(|handle| *handle != 0).collect();
        assert!(handles.len() == 2 && handles[1] == 1, "{handles:x?}");
        assert_eq!(copies(&wire, &forwarder), (FRAMES, 0));

        netlink.delete_clsact(wire.index()).expect("delete");
        assert_eq!(
            copies(&wire, &forwarder),
            (FRAMES, FRAMES as u64),
            "negative control: the kernel now forwards duplicates"
        );
        assert_eq!(forwarder.repair_ingress_filters(), [""; 0]);
        assert_eq!(copies(&wire, &forwarder), (FRAMES, 0));
    };
    wire.host().enter(body).expect("enter");
}

#[test]
fn program_that_cannot_be_preceded_is_reported() {
    let wire = Wire::new();
    add_program(&wire);
    let body = || {
        drop_capabilities(true);
        start().repair_ingress_filters()
    };
    let named = wire.host().enter(body).expect("enter");
    assert!(named.len() == 1 && named[0].contains("tcx") && named[0].contains(INTERFACE), "{named:?}");
}

#[test]
fn repair_during_a_leave_keeps_the_temporary_drop_filter() {
    let wire = Wire::new();
    let leave = || {
        let forwarder = start();
        let (hand_off, life) = ((ip("10.0.0.1"), 6081), Duration::from_secs(600));
        drop_after_leaving(&[INTERFACE.to_owned()], [ip("192.0.2.1")], None, hand_off, Vec::new(), life)
            .expect("a filter");
        forwarder.repair_ingress_filters();
        forwarder.shutdown();
    };
    wire.host().enter(leave).expect("enter");
    let before = wire.by_kernel();
    wire.exchange(&syns(), 0, &|| 0);
    assert_eq!(wire.by_kernel(), before);
}

#[test]
fn drop_filter_left_after_leaving_expires() {
    let wire = Wire::new();
    let hand_off = (ip("10.0.0.1"), 6081);
    let leave = |life| {
        let leave = || {
            drop_after_leaving(&[INTERFACE.to_owned()], [ip("192.0.2.1")], None, hand_off, Vec::new(), life)
        };
        wire.host().enter(leave).expect("enter").expect("a drop");
    };
    let forwarded = || {
        let before = wire.by_kernel();
        wire.exchange(&syns(), 0, &|| 0);
        wire.by_kernel() - before
    };
    leave(Duration::from_secs(600));
    assert_eq!(forwarded(), 0);
    wire.host().enter(|| cancel_drop_after_leaving(hand_off)).expect("enter").expect("forgotten");
    assert_eq!(forwarded(), FRAMES as u64);

    leave(Duration::from_millis(1500));
    assert_eq!(forwarded(), 0);
    let start = Instant::now();
    while forwarded() == 0 {
        assert!(start.elapsed() < Duration::from_secs(20), "it does not end");
    }
}
