//! Runs the forwarder conformance suite and the packet fixtures against the BPF programs of both hooks. Needs root.
//!
//! ```text
//!  BPF_PROG_TEST_RUN ─► phalanx (on `us`) ─► the verdict and the resulting frame
//!  `router` ══ veth ══ `us`: frames that user space sends (too big, TTL, held fragments), and in the live harness all of them
//! ```
//! Both ends of the pair are in one network namespace, which goes with the test's thread.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::rc::Rc;
use std::time::{Duration, Instant};

use phalanx_flow::checksum;
use phalanx_flow::decide::Outcome;
use phalanx_flow::packet::{Link, parse};
use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder::{Counters, FlowTable as _, Forwarder, Plan, RowSet};
use phalanx_forwarder_xdp::{Config, Hook, XdpForwarder, attach_pass};
use phalanx_integration::veth_fixture::receive_one;
use phalanx_linux::{Address, Mac, Netlink, NextHop, Route, Veth, prepare_xdp_peer};
use phalanx_testkit::conformance::fixtures::{self, Case};
use phalanx_testkit::conformance::frames::{self, OUR_MAC, ROUTER_MAC};
use phalanx_testkit::conformance::{self, Emitted, Harness, world};
use socket2::{Domain, Protocol, Socket, Type};

/// The next hop of the kernel's routes to clients, which distinguishes its packets from the forwarder's frames.
const CLIENTS_MAC: [u8; 6] = [2, 0, 0, 0, 0, 3];
/// The timeout for expected frames on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for unexpected frames.
const QUIET: Duration = Duration::from_millis(30);
/// A packet waits at most a second for its next hop (`crates/forwarder-xdp/src/slow_path/punted_packets.rs`).
const PUNT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Leaves room for the hand-off headers.
const MTU: u32 = 2_000;

/// XDP actions (`include/uapi/linux/bpf.h`).
const XDP_DROP: u32 = 1;
const XDP_PASS: u32 = 2;
const XDP_TX: u32 = 3;
/// The same for tc (`include/uapi/linux/pkt_cls.h`).
const TC_ACT_SHOT: u32 = 2;
const TC_ACT_UNSPEC: u32 = u32::MAX;
const TC_ACT_REDIRECT: u32 = 7;

/// Fixtures that cannot be run against an XDP program, each with the reason.
const NOT_EXPRESSIBLE: &[(&str, &str)] = &[(
    "a frame that ends in the Ethernet header is passed to the kernel",
    "neither a link nor BPF_PROG_TEST_RUN takes a frame shorter than an Ethernet header (bpf_prog_test_run_xdp, packet_snd)",
)];

/// The method by which frames reach the program.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InputMethod {
    TestRun,
    Live,
}

/// The XDP forwarder on the interface `us`, and its router.
struct Xdp {
    // Fields are dropped in this order: the forwarder before its interface.
    forwarder: XdpForwarder,
    _pass: OwnedFd,
    router: Socket,
    interface: u32,
    netlink: Netlink,
    hook: Hook,
    input_method: InputMethod,
}

impl Xdp {
    fn start(hook: Hook, plan: Plan, limits: TableLimits, input_method: InputMethod) -> Self {
        let mut netlink = Netlink::open().expect("netlink");
        netlink
            .create_veth(&Veth {
                name: "us",
                peer: "router",
                peer_netns: None,
                mtu: Some(MTU),
                mac: Some(Mac(OUR_MAC)),
                peer_mac: Some(Mac(ROUTER_MAC)),
            })
            .expect("a veth pair");
        let us = netlink.link("us").expect("us").index;
        let router = netlink.link("router").expect("router").index;
        netlink.set_mtu(router, MTU).expect("MTU");
        std::fs::write("/proc/sys/net/ipv6/conf/router/disable_ipv6", "1").expect("sysctl");
        std::fs::write("/proc/sys/net/ipv6/conf/us/accept_dad", "0").expect("sysctl");
        for index in [us, router] {
            netlink.set_up(index).expect("up");
        }
        for (own, prefix, gateway, clients, length) in [
            (world::OUR_ADDRESS, 24, "10.0.0.254", "10.9.0.0", 16),
            ("fd00::1", 64, "fd00::fe", "2001:db8:9::", 48),
        ] {
            let ip = |text: &str| -> IpAddr { text.parse().expect("an address") };
            netlink.add_address(&Address { index: us, address: ip(own), prefix }).expect("address");
            netlink.set_neighbour(us, ip(gateway), Mac(CLIENTS_MAC)).expect("neighbour");
            let route = Route::new(ip(clients), length, vec![NextHop::via(us, ip(gateway))]);
            netlink.add_route(&route).expect("route");
        }
        if !plan.nat_replies.is_empty() {
            // Without forwarding the program cannot look routes up, and would leave all NAT replies to user space.
            for (setting, value) in [
                ("ipv4/conf/us/forwarding", "1"),
                ("ipv6/conf/us/forwarding", "1"),
                ("ipv4/conf/us/send_redirects", "0"),
                ("ipv4/conf/all/send_redirects", "0"),
            ] {
                std::fs::write(format!("/proc/sys/net/{setting}"), value).expect("sysctl");
            }
        }
        let pass = attach_pass(router).expect("a program on the router's end");
        prepare_xdp_peer("us").expect("offloads");
        let config = Config {
            hook,
            interfaces: vec!["us".to_owned()],
            limits,
            data_address: world::OUR_ADDRESS.parse().expect("an address"),
            pins: None,
            object: None,
            asks_firewall: false,
        };
        let forwarder = XdpForwarder::start(&config, plan).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(forwarder.hooks()[0].1.as_str(), if hook == Hook::Tc { "tc" } else { "xdp" });
        Self {
            forwarder,
            _pass: pass,
            router: packet_socket(router),
            interface: us,
            netlink,
            hook,
            input_method,
        }
    }

    /// Resets the forwarder with a new plan, because reloading the program for every fixture would take minutes.
    /// Returns true if the tables are empty. Fragment state and the presumed state of reused tuples remain, since a
    /// visit does not show them.
    fn reset(&self, plan: Plan) -> bool {
        self.forwarder.install(plan).expect("a plan");
        let mut keys = Vec::new();
        self.forwarder.visit(&RowSet::All, &mut |record| keys.push(record.key));
        for key in keys {
            assert!(self.forwarder.remove(&key, 0, Duration::ZERO), "{key} is removed");
        }
        self.forwarder.flush_cache();
        let mut events = Vec::new();
        while self.forwarder.poll_events(&mut events, 1024) {}
        let counters = self.forwarder.counters();
        assert_eq!((counters.flows, counters.cached), (0, 0));
        counters.half_open == 0
    }

    /// Runs the program on a frame, and returns the frame that it transmits, if any.
    fn test_run(&self, frame: &[u8]) -> Option<Vec<u8>> {
        let passed = || self.forwarder.counters().outcome(Outcome::Passed);
        let before = passed();
        let (returned, after) = match self.forwarder.test_run(self.interface, frame) {
            Ok(result) => result,
            // Frames shorter than an Ethernet header cannot be tested this way, and are listed in `NOT_EXPRESSIBLE`.
            Err(error) if frame.len() < 14 => {
                assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{error}");
                return None;
            }
            // A test run with a socket buffer also needs a whole IP header.
            Err(error) if self.hook == Hook::Tc && error.kind() == io::ErrorKind::InvalidInput => {
                self.router.send(frame).expect("send");
                return None;
            }
            Err(error) => panic!("BPF_PROG_TEST_RUN: {error}"),
        };
        let returned = match (self.hook, returned) {
            (Hook::Xdp, action) => action,
            (Hook::Tc, TC_ACT_SHOT) => XDP_DROP,
            (Hook::Tc, TC_ACT_UNSPEC) => XDP_PASS,
            (Hook::Tc, TC_ACT_REDIRECT) => XDP_TX,
            (Hook::Tc, other) => panic!("the program returned {other}"),
        };
        match returned {
            XDP_DROP | XDP_PASS => {
                // A hand-off for no local service is counted as passed but dropped, because the kernel has no use for
                // it.
                let counted = passed() > before;
                assert!(counted || returned == XDP_DROP, "a frame is passed that is not counted as passed");
                assert!(returned == XDP_DROP || after == frame, "a frame that is passed is as it came");
                None
            }
            // Every frame leaves through its ingress interface, so the action is `XDP_TX` and never a redirect.
            XDP_TX => Some(after),
            other => panic!("the program returned {other}"),
        }
    }

    /// Returns the next frame sent by `us`, if one arrives before `until`.
    fn receive(&self, until: Instant) -> Option<Emitted> {
        loop {
            let left = until.saturating_duration_since(Instant::now());
            self.router
                .set_read_timeout(Some(left.max(Duration::from_millis(1))))
                .expect("a timeout for receiving");
            match receive_one(&self.router, &mut [0; 4096]) {
                Ok(bytes) => {
                    if let Some(emitted) = classify(bytes) {
                        return Some(emitted);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => panic!("receive: {error}"),
            }
            if Instant::now() >= until {
                return None;
            }
        }
    }
}

/// Classifies a frame as the forwarder's or as a packet to a client. Returns `None` for the kernel's own multicast.
fn classify(frame: Vec<u8>) -> Option<Emitted> {
    if frame[0] & 1 != 0 {
        None
    } else if frame[..6] == CLIENTS_MAC {
        Some(Emitted::ToClient(frame[14..].to_vec()))
    } else {
        Some(Emitted::Frame(frame))
    }
}

/// Opens a packet socket on the router's end that receives only incoming frames.
fn packet_socket(interface: u32) -> Socket {
    /// `PACKET_IGNORE_OUTGOING` (`include/uapi/linux/if_packet.h`).
    const IGNORE_OUTGOING: libc::c_int = 23;
    let everything = i32::from((libc::ETH_P_ALL as u16).to_be());
    // Use protocol 0 until the socket is bound, so that it receives nothing from other interfaces.
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(0))).expect("a packet socket");
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: everything as u16,
        sll_ifindex: interface.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let one: libc::c_int = 1;
    // SAFETY: `one` and `address` outlive the calls, and are passed with their sizes.
    unsafe {
        for option in [IGNORE_OUTGOING, libc::PACKET_AUXDATA] {
            let set = libc::setsockopt(
                socket.as_raw_fd(),
                libc::SOL_PACKET,
                option,
                (&raw const one).cast(),
                size_of_val(&one) as u32,
            );
            assert_eq!(set, 0, "{}", io::Error::last_os_error());
        }
        let bound = libc::bind(socket.as_raw_fd(), (&raw const address).cast(), size_of_val(&address) as u32);
        assert_eq!(bound, 0, "{}", io::Error::last_os_error());
    }
    socket
}

/// A forwarder that is shared by several cases.
struct SharedHarness(Rc<Xdp>);

impl Harness for SharedHarness {
    fn forwarder(&self) -> &dyn Forwarder {
        &self.0.forwarder
    }

    fn interface(&self) -> u32 {
        self.0.interface
    }

    fn exchange(&mut self, frames: &[Vec<u8>], expected: usize) -> Vec<Emitted> {
        let mut emitted = Vec::new();
        let before = self.0.forwarder.counters();
        for frame in frames {
            match self.0.input_method {
                InputMethod::TestRun => emitted.extend(self.0.test_run(frame).map(Emitted::Frame)),
                InputMethod::Live => {
                    self.0.router.send(frame).expect("send");
                }
            }
        }
        let until = Instant::now() + TIMEOUT;
        while emitted.len() < expected
            && let Some(more) = self.0.receive(until)
        {
            emitted.push(more);
        }
        // Wait until user space has sent or dropped every punted packet. Only fragments that lack their first fragment
        // stay there.
        let until = Instant::now() + PUNT_TIMEOUT;
        let is_done = || {
            let after = self.0.forwarder.counters();
            let dropped = |counters: &Counters| -> u64 { counters.drops.iter().sum() };
            let held = after.outcome(Outcome::Held) - before.outcome(Outcome::Held);
            after.punted - before.punted == held || expected > 0 || dropped(&after) > dropped(&before)
        };
        while !is_done() && Instant::now() < until {
            emitted.extend(self.0.receive(Instant::now() + QUIET));
        }
        while let Some(more) = self.0.receive(Instant::now() + QUIET) {
            emitted.push(more);
        }
        emitted
    }
}

impl Drop for Xdp {
    fn drop(&mut self) {
        self.forwarder.shutdown();
        self.netlink.delete_link(self.interface).expect("the pair is deleted");
    }
}

/// Runs `body` on a thread in a network namespace of its own, which ends with the thread.
fn in_namespace(body: impl FnOnce() + Send + 'static) {
    let thread = std::thread::spawn(|| {
        // SAFETY: unshare changes only the calling thread's namespaces.
        let result = unsafe { libc::unshare(libc::CLONE_NEWNET) };
        assert_eq!(result, 0, "these tests need root: {}", io::Error::last_os_error());
        body();
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

fn cases() -> Vec<Case> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/flow/fixtures/packets.txt");
    fixtures::read(&std::fs::read_to_string(path).expect("the table")).1
}

#[test]
fn xdp_program_matches_every_fixture() {
    matches_every_fixture(Hook::Xdp);
}

#[test]
fn tc_program_matches_every_fixture() {
    matches_every_fixture(Hook::Tc);
}

fn matches_every_fixture(hook: Hook) {
    in_namespace(move || {
        let mut cases = cases();
        assert!(cases.len() >= 210, "{} cases", cases.len());
        if hook == Hook::Tc {
            // tc leaves tagged frames to the VLAN's interface.
            cases.retain(|case| case.frames.iter().all(|frame| !frame.contains("vlan")));
        }
        let mut running: Option<(TableLimits, Rc<Xdp>)> = None;
        let differing: Vec<(Case, Case)> = cases
            .into_iter()
            .filter_map(|case| {
                // Fragment state and counters survive a reset, so these cases need a new forwarder.
                let fragments = case.verdict.contains("fragmented")
                    || case.frames.iter().any(|frame| frame.contains(" id="));
                let played = fixtures::play(&case, &mut |plan, limits| match &running {
                    Some((same, xdp)) if *same == limits && !fragments && xdp.reset(plan.clone()) => {
                        Box::new(SharedHarness(Rc::clone(xdp)))
                    }
                    _ => {
                        // Drop the previous forwarder first, because the new one reuses its interface names.
                        running = None;
                        let xdp = Rc::new(Xdp::start(hook, plan, limits, InputMethod::TestRun));
                        running = Some((limits, Rc::clone(&xdp)));
                        Box::new(SharedHarness(xdp))
                    }
                });
                (case != played).then_some((case, played))
            })
            .collect();
        let names: Vec<&str> = differing.iter().map(|(case, _)| case.name.as_str()).collect();
        let listed: Vec<&str> = NOT_EXPRESSIBLE.iter().map(|(name, _)| *name).collect();
        let differences: String = differing
            .iter()
            .filter(|(case, _)| !listed.contains(&case.name.as_str()))
            .map(|(expected, played)| {
                format!(
                    "# {}\n  expected: {}\n  got:      {}\n  expected out: {:#?}\n  got out:      {:#?}\n",
                    expected.name, expected.verdict, played.verdict, expected.output, played.output
                )
            })
            .collect();
        assert_eq!(names, listed, "fixtures that differ, and those that may\n{differences}");
    });
}

#[test]
fn corrupted_fixture_is_detected() {
    in_namespace(|| {
        let mut case =
            cases().into_iter().find(|case| case.name.starts_with("a retransmitted SYN goes")).expect("it");
        let mut start = |plan, limits| -> Box<dyn Harness> {
            Box::new(SharedHarness(Rc::new(Xdp::start(Hook::Xdp, plan, limits, InputMethod::TestRun))))
        };
        assert_eq!(fixtures::play(&case, &mut start), case);
        case.output[0].replace_range(0..2, "04");
        assert_ne!(fixtures::play(&case, &mut start), case);
        case.output.pop();
        assert_ne!(fixtures::play(&case, &mut start), case);
    });
}

#[test]
fn xdp_forwarder_conforms_with_live_frames() {
    conforms_with_live_frames(Hook::Xdp);
}

#[test]
fn tc_forwarder_conforms_with_live_frames() {
    conforms_with_live_frames(Hook::Tc);
}

fn conforms_with_live_frames(hook: Hook) {
    in_namespace(move || {
        conformance::run(&mut |plan, limits| {
            Box::new(SharedHarness(Rc::new(Xdp::start(hook, plan, limits, InputMethod::Live))))
        });
    });
}

#[test]
fn tc_leaves_a_partial_checksum_to_the_receiver_of_a_hand_off() {
    /// The offset of the TCP checksum, and the length of a hand-off's headers.
    const CHECKSUM: usize = 50;
    const HAND_OFF: usize = 68;
    in_namespace(|| {
        let complete = frames::frame("ip4 10.9.0.7>192.0.2.1 tcp 40000>80 A len=100");
        let packet = parse(&complete[..], Link::Ethernet).expect("a packet");
        let key = packet.key;
        let sum =
            checksum::pseudo_header(4, &key.source, &key.destination, key.protocol, packet.l4_length.into());
        let mut partial = complete.clone();
        partial[CHECKSUM..][..2].copy_from_slice(&checksum::fold(sum).to_be_bytes());
        let world = world::World { row: vec![2, 3, 4], ..world::World::default() };
        let plan = world.plan();
        let limits = TableLimits { flows: 1024, half_open: 1024, cached: 1024 };
        let mut harness = SharedHarness(Rc::new(Xdp::start(Hook::Tc, plan, limits, InputMethod::Live)));
        harness.forwarder().set_next_hops(world.next_hops(harness.interface()));
        harness.forwarder().renew_lease(Duration::from_secs(60));
        let emitted = harness.exchange(std::slice::from_ref(&partial), 1);
        let [Emitted::Frame(hand_off)] = &emitted[..] else { panic!("{emitted:?}") };
        assert_eq!(hand_off[CHECKSUM + HAND_OFF..], partial[CHECKSUM..]);
    });
}
