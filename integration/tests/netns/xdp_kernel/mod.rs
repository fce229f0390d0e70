//! Tests how the loaded XDP program and user space interact: punts, tables, events and counters. Needs root.

mod cache;
mod interfaces;
mod many_backends;
mod nat;
mod packets;
mod promotion;
mod service_options;
mod slot_table;
mod source_index;
mod tuple_filter;
mod two_cpus;

use std::collections::{HashMap, HashSet};
use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use phalanx_flow::decide::Outcome;
use phalanx_flow::{FlowEvent, FlowFlags, FlowKey, FlowState, Record};
use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder::{Drop as Reason, FlowTable as _, Forwarder, RowSet, Upserted};
use phalanx_forwarder_xdp::object::map_sizes;
use phalanx_forwarder_xdp::{Config, StartError, XdpForwarder, pinned_entries};
use phalanx_integration::open_directory;
use phalanx_lab::bpffs::Pins;
use phalanx_lab::netns::Netns;
use phalanx_linux::{Mac, Veth, merge_received, prepare_xdp_peer};
use phalanx_testkit::conformance::frames::{OUR_MAC, frame};
use phalanx_testkit::conformance::world::{OUR_ADDRESS, World, backends, ip};
use socket2::{Domain, Socket, Type};

use self::two_cpus::{Lockstep, run_on_two_cpus};

/// XDP actions (`include/uapi/linux/bpf.h`).
const XDP_DROP: u32 = 1;
const XDP_PASS: u32 = 2;
const XDP_TX: u32 = 3;
const XDP_REDIRECT: u32 = 4;

/// A forwarder on eth0, and the other end of its veth pair.
struct VethForwarder {
    forwarder: XdpForwarder,
    wire: Socket,
    interface: u32,
    netns: Netns,
}

fn start(limits: TableLimits) -> VethForwarder {
    start_pinned(limits, None)
}

/// Starts a forwarder whose programs and maps outlive it if `pins` is set.
fn start_pinned(limits: TableLimits, pins: Option<PathBuf>) -> VethForwarder {
    let netns = Netns::new("host").expect("a namespace");
    let mut netlink = netns.netlink().expect("netlink");
    let veth = Veth {
        name: "eth0",
        peer: "peer0",
        peer_netns: None,
        mtu: None,
        mac: Some(Mac(OUR_MAC)),
        peer_mac: None,
    };
    netlink.create_veth(&veth).expect("a veth");
    let [interface, peer] = ["eth0", "peer0"].map(|name| {
        let index = netlink.link(name).expect("link").index;
        netlink.set_up(index).expect("up");
        index
    });
    netns
        .enter(|| prepare_xdp_peer("peer0").and_then(|()| merge_received("peer0")))
        .expect("enter")
        .expect("offloads");
    let forwarder = forwarder(&netns, limits, pins);
    let wire = netns.enter(|| packet_socket(peer)).expect("enter");
    VethForwarder { forwarder, wire, interface, netns }
}

fn forwarder(netns: &Netns, limits: TableLimits, pins: Option<PathBuf>) -> XdpForwarder {
    try_forwarder(netns, &["eth0"], limits, pins).expect("the forwarder starts")
}

fn try_forwarder(
    netns: &Netns,
    interfaces: &[&str],
    limits: TableLimits,
    pins: Option<PathBuf>,
) -> Result<XdpForwarder, StartError> {
    for name in interfaces {
        netns.enter(|| prepare_xdp_peer(name)).expect("enter").expect("offloads");
    }
    let config = Config {
        hook: phalanx_forwarder_xdp::Hook::Xdp,
        interfaces: interfaces.iter().map(|name| (*name).to_owned()).collect(),
        limits,
        data_address: ip(OUR_ADDRESS),
        pins,
        object: None,
        asks_firewall: false,
    };
    let forwarder = netns.enter(|| XdpForwarder::start(&config, World::default().plan())).expect("enter")?;
    forwarder.renew_lease(Duration::from_secs(60));
    Ok(forwarder)
}

/// Opens a packet socket that receives all frames on an interface.
fn packet_socket(interface: u32) -> Socket {
    let everything = (libc::ETH_P_ALL as u16).to_be();
    let socket =
        Socket::new(Domain::PACKET, Type::RAW, Some(i32::from(everything).into())).expect("a socket");
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: everything,
        sll_ifindex: interface.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let size = size_of::<libc::sockaddr_ll>() as u32;
    // SAFETY: `address` outlives the call, and `size` is its size.
    let bound = unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), size) };
    assert_eq!(bound, 0, "{}", std::io::Error::last_os_error());
    socket.set_read_timeout(Some(Duration::from_millis(10))).expect("a timeout");
    socket
}

/// Returns the client address and port of connection `number`.
fn client(number: u32) -> (IpAddr, u16) {
    (IpAddr::V4(Ipv4Addr::from(0x0a09_0000 + number / 50_000)), (10_000 + number % 50_000) as u16)
}

/// The client's first packet of connection `number`.
fn syn(number: u32) -> Vec<u8> {
    let (client, port) = client(number);
    frame(&format!("ip4 {client}>192.0.2.1 tcp {port}>80 S"))
}

/// The client's ACK that completes the handshake of connection `number`.
fn ack(number: u32) -> Vec<u8> {
    let (client, port) = client(number);
    frame(&format!("ip4 {client}>192.0.2.1 tcp {port}>80 A"))
}

fn key(number: u32) -> FlowKey {
    FlowKey::new(6, client(number), (ip("192.0.2.1"), 80)).expect("a key")
}

/// A half-open record as another member would replicate it. Its creation time and update count derive from `number`.
fn half_open(number: u32) -> Record {
    Record {
        key: key(number),
        backend: backends()[1],
        created_at: u64::from(number) + 1,
        update: number,
        state: FlowState::HalfOpen,
        flags: FlowFlags(0),
        idle_ms: 0,
        block: 0,
    }
}

fn established(number: u32) -> Record {
    Record { state: FlowState::Established, ..half_open(number) }
}

fn records(numbers: Range<u32>) -> Vec<Record> {
    numbers.map(established).collect()
}

impl VethForwarder {
    /// Runs the program on the SYNs of these connections.
    fn open(&self, numbers: Range<u32>) {
        self.process(numbers.map(syn));
    }

    /// Installs a forwarding plan in which every SYN generates an event for the daemon.
    fn enable_syn_events(&self) {
        self.forwarder.install(World { replicate_syn: true, ..World::default() }.plan()).expect("a plan");
    }

    /// Runs the program on these frames, inside the namespace so that it sees only the test's routes.
    fn process(&self, frames: impl Iterator<Item = Vec<u8>> + Send) {
        self.netns
            .enter(|| {
                for frame in frames {
                    self.forwarder.test_run(self.interface, &frame).expect("run");
                }
            })
            .expect("enter");
    }

    /// Returns the connections among `numbers` that have a record.
    fn known(&self, numbers: Range<u32>) -> Vec<u32> {
        numbers.filter(|number| self.forwarder.get(&key(*number)).is_some()).collect()
    }

    /// Returns true if the forwarder sends an IPv4 packet for the VIP within `within`.
    fn forwards_within(&self, within: Duration) -> bool {
        let start = Instant::now();
        let mut bytes = [0; 2048];
        while start.elapsed() < within {
            let Ok(length) = (&self.wire).read(&mut bytes) else { continue };
            let frame = &bytes[..length];
            // The packet is either unencapsulated or behind a tunnel header.
            let to_service = [30, 50].iter().any(|at| frame.get(*at..at + 4) == Some(&[192, 0, 2, 1]));
            if frame.get(12..14) == Some(&[8, 0]) && to_service {
                return true;
            }
        }
        false
    }

    /// Returns the program's XDP action for a SYN that is sent to this MAC address.
    fn returned(&self, to: [u8; 6]) -> u32 {
        let mut frame = syn(0);
        frame[..6].copy_from_slice(&to);
        let (returned, after) = self.forwarder.test_run(self.interface, &frame).expect("run");
        assert!(returned == XDP_TX || after == frame, "what is passed is as it came");
        returned
    }

    fn dropped(&self, reason: Reason) -> u64 {
        self.forwarder.counters().dropped(reason)
    }
}

#[test]
fn packet_without_next_hop_waits_in_user_space() {
    let site = start(TableLimits { flows: 1024, half_open: 1024, cached: 1024 });
    site.open(0..1);
    assert!(!site.forwards_within(Duration::from_millis(100)), "there is no next hop yet");
    let counters = site.forwarder.counters();
    // The program does no FIB lookup for an `l2` backend.
    assert_eq!((counters.fib_lookups, counters.punted), (0, 1));
    site.forwarder.set_next_hops(World::default().next_hops(site.interface));
    assert!(site.forwards_within(Duration::from_millis(500)), "it was lost");
    assert_eq!(site.dropped(Reason::NoNextHop), 0);
    // With next hops installed, no further packet is punted.
    site.open(1..2);
    assert_eq!(site.forwarder.counters().punted, 1);
}

#[test]
fn packet_whose_next_hop_never_resolves_is_dropped_and_counted() {
    let site = start(TableLimits { flows: 1024, half_open: 1024, cached: 1024 });
    site.open(0..1);
    assert!(!site.forwards_within(Duration::from_millis(1_500)));
    assert_eq!(site.dropped(Reason::NoNextHop), 1);
}

#[test]
fn only_evicted_half_open_flows_count_as_evicted() {
    let limits = TableLimits { flows: 1024, half_open: 1024, cached: 1024 };
    let site = start(limits);
    site.forwarder.set_next_hops(World::default().next_hops(site.interface));
    site.open(0..100);
    let counters = site.forwarder.counters();
    assert_eq!((counters.half_open, counters.half_open_evicted), (100, 0));
    const FLOOD: u32 = 5_000;
    site.open(100..FLOOD);
    let counters = site.forwarder.counters();
    assert!(counters.half_open <= 1024 && counters.half_open > 256, "{}", counters.half_open);
    assert_eq!(counters.half_open_evicted, u64::from(FLOOD) - counters.half_open);
    // A retransmitted SYN neither counts as an eviction nor causes one.
    for _ in 0..1_000 {
        site.open(FLOOD - 1..FLOOD);
    }
    let after = site.forwarder.counters();
    assert_eq!(after.half_open_evicted, counters.half_open_evicted);
    assert_eq!((after.outcome(Outcome::New), after.outcome(Outcome::Hit)), (u64::from(FLOOD), 1_000));
}

#[test]
fn full_half_open_set_evicts_its_oldest_flow() {
    // The half-open table gets a single set of eight entries.
    let site = start(TableLimits { flows: 1024, half_open: 8, cached: 1024 });
    site.forwarder.set_next_hops(World::default().next_hops(site.interface));
    let evicted = || site.forwarder.counters().half_open_evicted;
    site.open(0..8);
    assert_eq!((site.known(0..8).len(), evicted()), (8, 0));
    site.open(8..10);
    assert_eq!((site.known(0..10), evicted()), ((2..10).collect(), 2), "the oldest two");
    // Establishing one flow and removing another frees two slots in the half-open table.
    site.process(std::iter::once(ack(5)));
    assert!(site.forwarder.remove(&key(7), 0, Duration::ZERO));
    let counters = site.forwarder.counters();
    assert_eq!((counters.flows, counters.half_open), (1, 6));
    site.open(10..12);
    assert_eq!((site.known(0..12), evicted()), (vec![2, 3, 4, 5, 6, 8, 9, 10, 11], 2), "no flow is evicted");
    site.open(12..15);
    assert_eq!((site.known(0..15), evicted()), (vec![5, 6, 8, 9, 10, 11, 12, 13, 14], 5), "the oldest three");
    // Replicated records evict the oldest flow too.
    assert_eq!(site.forwarder.upsert(&[half_open(15)]), [Upserted::Applied]);
    assert_eq!((site.known(0..16), evicted()), (vec![5, 8, 9, 10, 11, 12, 13, 14, 15], 6));
    let reported = site.forwarder.get(&key(15)).expect("it was just recorded");
    assert_eq!((reported.created_at, reported.update, reported.state), (16, 15, FlowState::HalfOpen));
    assert_eq!(reported.backend, half_open(15).backend);
}

#[test]
fn syn_seen_on_two_cpus_at_once_is_recorded_once() {
    const TIME: Duration = Duration::from_secs(4);
    const FLOWS: u32 = 40_000;
    let site = start(TableLimits { flows: 1024, half_open: 1 << 19, ..TableLimits::default() });
    site.forwarder.set_next_hops(World::default().next_hops(site.interface));
    let lockstep = Lockstep::until(Instant::now() + TIME);
    let run = |thread: usize| {
        site.process((0..FLOWS).map(syn).take_while(|_| lockstep.wait(thread)));
    };
    run_on_two_cpus(|| run(0), || run(1));
    let mut records = HashMap::<FlowKey, u32>::new();
    site.forwarder.visit_half_open(&mut |key, _| *records.entry(*key).or_default() += 1);
    assert!(records.len() > 100, "hardly any was processed twice: this test shows nothing");
    let twice = records.values().filter(|times| **times > 1).count();
    assert_eq!(twice, 0, "flows with two records, of {}", records.len());
    assert_eq!(site.forwarder.counters().half_open_evicted, 0);
}

#[test]
fn concurrent_reader_sees_no_torn_record() {
    const CHANGES: u32 = 200_000;
    // More flows than the single set holds, so that every slot is constantly overwritten.
    const FLOWS: u32 = 12;
    let site = start(TableLimits { flows: 1024, half_open: 8, cached: 1024 });
    let done = AtomicBool::new(false);
    let (mut whole, mut torn) = (0, 0);
    run_on_two_cpus(
        || {
            for number in 0..CHANGES {
                assert_eq!(site.forwarder.upsert(&[half_open(number % FLOWS)]), [Upserted::Applied]);
            }
            done.store(true, Ordering::Relaxed);
        },
        || {
            while !done.load(Ordering::Relaxed) {
                site.forwarder.visit_half_open(&mut |key, entry| {
                    let port = 10_000 + entry.update as u16;
                    let same = key.source_port == port.to_be_bytes()
                        && entry.created_at == u64::from(entry.update) + 1;
                    *if same { &mut whole } else { &mut torn } += 1;
                });
            }
        },
    );
    assert!(whole > 0, "nothing was read: this test shows nothing");
    assert_eq!(torn, 0, "of {whole}");
    assert_eq!(site.forwarder.counters().half_open_evicted, u64::from(CHANGES) - 8);
}

#[test]
fn half_open_flows_survive_a_daemon_restart() {
    let keep = open_directory();
    // The BPF file system's mount is private to this thread.
    let file_system = Pins::mount(keep.path()).expect("a BPF file system");
    let pins = file_system.of(1);
    let limits = TableLimits { flows: 1024, half_open: 1024, cached: 1024 };
    let mut site = start_pinned(limits, Some(pins.clone()));
    site.enable_syn_events();
    site.forwarder.set_next_hops(World::default().next_hops(site.interface));
    site.open(0..20);
    site.forwarder.leave_attached();
    site.forwarder = forwarder(&site.netns, limits, Some(pins.clone()));
    assert!(site.forwarder.adopted().is_some());
    let counters = site.forwarder.counters();
    assert_eq!((site.known(0..30), counters.half_open), ((0..20).collect(), 20));
    // Events for the previous daemon must be discarded. They may be minutes old, but would get the current time.
    assert_eq!(events(&site.forwarder), []);
    site.process((0..5).map(ack));
    // A SYN renews a half-open record that has been idle for a second, so the others get none.
    site.open(4..5);
    site.open(20..21);
    assert!(!events(&site.forwarder).is_empty());
    let counters = site.forwarder.counters();
    assert_eq!((counters.flows, counters.half_open, counters.half_open_evicted), (5, 16, 0));
    assert_eq!(
        (counters.outcome(Outcome::New), counters.outcome(Outcome::Recovered)),
        (22, 0),
        "one flow is created twice"
    );
    // Negative control: tables of a different size are not adopted, and their flows are lost.
    site.forwarder.leave_attached();
    site.forwarder = forwarder(&site.netns, TableLimits { half_open: 2048, ..limits }, Some(pins));
    assert!(site.forwarder.adopted().is_none() && site.known(0..30).is_empty());
}

fn events(forwarder: &XdpForwarder) -> Vec<FlowEvent> {
    let mut events = Vec::new();
    while forwarder.poll_events(&mut events, 4_096) {}
    events
}

/// Uses the default flow limits. The configuration's own tests check that these reach the forwarder.
#[test]
fn kernel_maps_have_the_configured_sizes() {
    let keep = open_directory();
    let file_system = Pins::mount(keep.path()).expect("a BPF file system");
    let pins = file_system.of(1);
    let limits = TableLimits { flows: 1_000_000, half_open: 65_536, cached: 3_000 };
    let _site = start_pinned(limits, Some(pins.clone()));
    for (name, entries) in map_sizes(&limits, 1).into_iter().filter(|(name, _)| *name != "SLOT_BLOCKS") {
        assert_eq!(pinned_entries(&pins, name), Some(entries), "{name}");
    }
    assert_eq!(pinned_entries(&pins, "FLOWS4"), Some(1_000_000));
    assert_eq!(pinned_entries(&pins, "NOTHING"), None);
}

/// A switch floods frames for unknown MAC addresses. If members forwarded them, they would forward each other's output.
#[test]
fn frame_for_another_mac_is_passed_and_counted() {
    const OTHER: [u8; 6] = [2, 0, 0, 0, 0, 9];
    let site = start(TableLimits { flows: 1024, half_open: 1024, cached: 1024 });
    let hops = World::default().next_hops(site.interface);
    site.forwarder.set_next_hops(hops.clone());
    assert_eq!(site.returned(OTHER), XDP_PASS);
    // The kernel sends multicast frames on its own (MLD, router solicitations), so the count is not exact.
    let passed = site.forwarder.counters().outcome(Outcome::Passed);
    assert_eq!(site.returned([0xff; 6]), XDP_PASS);
    let counters = site.forwarder.counters();
    assert_eq!((counters.other_host, counters.half_open), (1, 0), "{counters:?}");
    assert!(counters.outcome(Outcome::Passed) > passed, "the broadcast counts as passed");
    assert_eq!(site.returned(OUR_MAC), XDP_TX);
    let counters = site.forwarder.counters();
    assert_eq!((counters.other_host, counters.half_open), (1, 1), "{counters:?}");
    // After the interface's MAC address changes, the two addresses swap roles.
    let mut netlink = site.netns.netlink().expect("netlink");
    netlink.set_mac(site.interface, Mac(OTHER)).expect("a MAC address");
    site.forwarder.set_next_hops(hops);
    assert_eq!((site.returned(OTHER), site.returned(OUR_MAC)), (XDP_TX, XDP_PASS));
}

/// The ring has room for some 19,000 events of the 60,000 here.
#[test]
fn full_ring_counts_lost_events_and_a_scan_finds_every_flow() {
    const FLOWS: u32 = 60_000;
    // With a smaller half-open table, some of its sets would overflow.
    let site = start(TableLimits { flows: 1024, half_open: 1 << 19, ..TableLimits::default() });
    site.enable_syn_events();
    site.forwarder.set_next_hops(World::default().next_hops(site.interface));
    site.open(0..FLOWS);
    assert_eq!(site.forwarder.counters().half_open_evicted, 0);
    let reported: HashSet<FlowKey> = events(&site.forwarder).iter().map(|event| event.record.key).collect();
    let lost = site.forwarder.counters().events_lost;
    assert!(lost > 0, "the ring was not full: this test shows nothing");
    assert_eq!(reported.len() as u64 + lost, u64::from(FLOWS), "every event that is missing is counted");
    let mut found = HashSet::new();
    site.forwarder.visit(&RowSet::All, &mut |record| {
        // The control plane's scan looks for unreplicated flows.
        if !record.flags.has(FlowFlags::PROTECTED) {
            found.insert(record.key);
        }
    });
    assert_eq!(found.len(), FLOWS as usize, "the scan finds every flow, with or without an event");
    assert!(found.is_superset(&reported) && reported.len() < found.len());
}
