//! Verifies bulk transfers over kernel TCP with the default offloads on every interface. This covers merged (GSO)
//! frames and partial checksums, with every forwarding method and through a hand-off.
//!
//! ```text
//!  client 10.0.0.100 ─┐                      ┌─ member 1, 10.0.0.1 (hands off)     every link 1,500 bytes
//!                     ├──── one segment ─────┼─ member 2, 10.0.0.2
//!  backend 10.0.0.50 ─┘                      └─ …
//! ```

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use phalanx_flow::decide::Outcome;
use phalanx_flow::{BackendId, MemberSlot, Method};
use phalanx_forwarder::{Counters, Forwarder as _, NextHop, NextHops, Plan, PlanBackend};
use phalanx_forwarder_rawsock::{Config, RawsockForwarder};
use phalanx_integration::builder::{MTU, add_address, bridge, plug};
use phalanx_integration::veth_fixture::ip;
use phalanx_integration::{received_packets, start_decapsulator};
use phalanx_lab::netns::Netns;
use phalanx_linux::{Address, Mac, NextHop as Hop, Route, is_kernel_at_least, switch_offloads_off};
use phalanx_testkit::conformance::world::World;

const GUE_PORT: u16 = 6080;
const INTERFACE: &str = "eth0";
/// The client uploads this many bytes, and then downloads [`DOWNLOAD_BYTES`].
const UPLOAD_BYTES: usize = 8 << 20;
const DOWNLOAD_BYTES: usize = 1 << 20;
/// A connection without progress for this long is broken.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Payload of a full segment of 1,500 bytes.
const SEGMENT: u64 = 1448;

/// The parameters of a bulk TCP transfer.
#[derive(Clone, Copy, Debug)]
struct TransferOptions {
    method: Method,
    /// The backend's address.
    backend: &'static str,
    /// Packets enter at a member that is not the flow's owner, and are handed off to the owner.
    handed_off: bool,
    /// The client's interface has segmentation and checksum offloads enabled.
    offloads: bool,
}

/// A host on the test's Ethernet segment.
struct Host {
    netns: Netns,
    index: u32,
    mac: [u8; 6],
}

fn host(switch: &Netns, number: u8) -> Host {
    let netns = Netns::new(&format!("host{number}")).expect("these tests need root");
    netns
        .sysctl(&[
            ("net/ipv6/conf/default/accept_dad", "0"),
            ("net/ipv4/conf/all/rp_filter", "0"),
            ("net/ipv4/conf/default/rp_filter", "0"),
        ])
        .expect("sysctl");
    let mac = [2, 0, 0, 0, 1, number];
    plug((switch, "bridge"), &format!("port{number}"), (&netns, INTERFACE), MTU);
    let mut netlink = netns.netlink().expect("netlink");
    let index = netlink.link(INTERFACE).expect("eth0").index;
    netlink.set_mac(index, Mac(mac)).expect("a MAC address");
    for address in [format!("10.0.0.{number}"), format!("fd00::{number}")] {
        add_address((&netns, INTERFACE), ip(&address));
    }
    Host { netns, index, mac }
}

/// Returns the test plan with a single backend, as `member` sees it.
fn plan(options: TransferOptions, member: u16) -> Plan {
    let world = World { row: if options.handed_off { vec![2, 1] } else { vec![1, 2] }, ..World::default() };
    let backend = ip(options.backend);
    let port = if options.method == Method::Gue { GUE_PORT } else { 0 };
    let source = if backend.is_ipv4() { format!("10.0.0.{member}") } else { format!("fd00::{member}") };
    Plan {
        local: MemberSlot(member - 1),
        backends: vec![PlanBackend {
            id: BackendId::new(backend, options.method, port),
            source: ip(&source),
        }],
        ..world.plan()
    }
}

fn start(
    options: TransferOptions,
    member: u16,
    host: &Host,
    others: &[&Host],
    backend: &Host,
) -> RawsockForwarder {
    let config = Config::new(vec![INTERFACE.to_owned()], ip(&format!("10.0.0.{member}")));
    let start = || RawsockForwarder::start(&config, plan(options, member));
    let forwarder = host.netns.enter(start).expect("enter").expect("the forwarder starts");
    let to = |other: &Host| {
        Some(NextHop {
            interface: host.index,
            source_mac: host.mac,
            destination_mac: other.mac,
            mtu: 1500,
            group: 0,
        })
    };
    forwarder.set_next_hops(NextHops {
        members: others.iter().map(|other| to(other)).chain([None, None]).collect(),
        backends: vec![to(backend)],
        ..NextHops::default()
    });
    forwarder.renew_lease(Duration::from_secs(600));
    forwarder
}

/// Generates pseudo-random bytes, so that misplaced data is detected.
fn pattern(length: usize, seed: u32) -> Vec<u8> {
    let mut state = seed;
    let next = || {
        // The xorshift random number generator (Marsaglia 2003).
        state ^= state << 13;
        state ^= state >> 17;
        state ^= state << 5;
        state.to_le_bytes()
    };
    std::iter::repeat_with(next).flatten().take(length).collect()
}

fn assert_same(label: &str, got: &[u8], wanted: &[u8]) {
    let differs = got.iter().zip(wanted).position(|(got, wanted)| got != wanted);
    assert_eq!(
        (got.len(), differs),
        (wanted.len(), None),
        "{label}: length, and the first byte that differs"
    );
}

fn serve(listener: &TcpListener) -> Vec<u8> {
    listener.set_nonblocking(true).expect("nonblocking");
    let start = Instant::now();
    let (mut stream, _) = loop {
        match listener.accept() {
            Ok(accepted) => break accepted,
            Err(error) => assert!(start.elapsed() < TIMEOUT, "no client came: {error}"),
        }
        std::thread::sleep(Duration::from_millis(1));
    };
    stream.set_nonblocking(false).expect("blocking");
    stream.set_read_timeout(Some(TIMEOUT)).expect("timeout");
    let mut got = Vec::new();
    stream.read_to_end(&mut got).expect("the upload");
    // The client has sent its FIN, so from here on the forwarder sees only ACKs.
    stream.write_all(&pattern(DOWNLOAD_BYTES, 2)).expect("the download");
    got
}

fn call(service: SocketAddr) -> Vec<u8> {
    let mut stream = TcpStream::connect_timeout(&service, TIMEOUT).expect("connect");
    stream.set_read_timeout(Some(TIMEOUT)).expect("timeout");
    stream.set_write_timeout(Some(TIMEOUT)).expect("timeout");
    stream.write_all(&pattern(UPLOAD_BYTES, 1)).expect("the upload");
    stream.shutdown(Shutdown::Write).expect("shutdown");
    let mut got = Vec::new();
    stream.read_to_end(&mut got).expect("the download");
    got
}

/// Runs one transfer per address family, verifies every byte, and returns both members' counters.
fn transfer(options: TransferOptions) -> [Counters; 2] {
    let switch = Netns::new("switch").expect("these tests need root");
    bridge((&switch, "bridge"), None);
    let [client, first, second, backend] = [100, 1, 2, 50].map(|number| host(&switch, number));
    if !options.offloads {
        client.netns.enter(|| switch_offloads_off(INTERFACE)).expect("enter").expect("offloads off");
    }

    let services = [("192.0.2.1", 32, "10.0.0.1"), ("2001:db8::1", 128, "fd00::1")];
    let mut there = backend.netns.netlink().expect("netlink");
    let loopback = there.link("lo").expect("lo").index;
    let mut here = client.netns.netlink().expect("netlink");
    for (service, prefix, member) in services {
        there.add_address(&Address { index: loopback, address: ip(service), prefix }).expect("service");
        let hop = Hop::via(client.index, ip(member));
        here.add_route(&Route::new(ip(service), prefix, vec![hop])).expect("route");
    }
    let _decapsulator = match options.method {
        Method::L2 => None,
        _ => Some(start_decapsulator(&backend.netns, "auto", GUE_PORT)),
    };

    let members = [&first, &second];
    let forwarders =
        [start(options, 1, &first, &members, &backend), start(options, 2, &second, &members, &backend)];
    for (service, ..) in services {
        let service = SocketAddr::new(ip(service), 80);
        let label = format!("{options:?} {service}");
        let listener = backend.netns.enter(|| TcpListener::bind(service)).expect("enter").expect("bind");
        let (uploaded, downloaded) = std::thread::scope(|scope| {
            let server = scope.spawn(|| serve(&listener));
            let downloaded = client.netns.enter(|| call(service)).map_err(|error| error.to_string());
            let counted = || forwarders.each_ref().map(|forwarder| forwarder.counters());
            let downloaded = downloaded.unwrap_or_else(|error| panic!("{label}: {error}; {:?}", counted()));
            (server.join().expect("the server"), downloaded)
        });
        assert_same(&format!("{label}, upload"), &uploaded, &pattern(UPLOAD_BYTES, 1));
        assert_same(&format!("{label}, download"), &downloaded, &pattern(DOWNLOAD_BYTES, 2));
    }
    let counters = [forwarders[0].counters(), forwarders[1].counters()];
    let [entered, _] = &counters;
    let expected = if options.handed_off { Outcome::HandedOff } else { Outcome::Hit };
    assert!(entered.outcome(expected) > 100, "{options:?}: {entered:?}");
    if options.handed_off {
        assert_eq!(entered.outcome(Outcome::Hit), 0, "{entered:?}");
        assert!(counters[1].handoffs_in > 100, "{options:?}: {:?}", counters[1]);
    }
    for counters in &counters {
        assert_eq!(counters.dropped(phalanx_forwarder::Drop::Malformed), 0, "{counters:?}");
        assert_eq!(counters.dropped(phalanx_forwarder::Drop::Transmit), 0, "{counters:?}");
    }
    if options.method == Method::Gue && options.offloads && !options.handed_off && is_kernel_at_least(6, 2) {
        // The datagrams reach the decapsulator merged, and their segments reach the server merged.
        for interface in [INTERFACE, "decap"] {
            let packets = received_packets(&backend.netns, interface);
            assert!(packets < SEGMENTS / 2, "{options:?}: {packets} packets on {interface}");
        }
    }
    counters
}

/// The number of segments that both uploads would have without segmentation offload.
const SEGMENTS: u64 = 2 * UPLOAD_BYTES as u64 / SEGMENT;

fn packets(counters: &Counters) -> u64 {
    counters.outcomes.iter().sum()
}

fn options(method: Method, backend: &'static str, handed_off: bool) -> TransferOptions {
    TransferOptions { method, backend, handed_off, offloads: true }
}

#[test]
fn merged_frames_stay_whole_with_l2() {
    let [member, _] = transfer(options(Method::L2, "10.0.0.50", false));
    assert!(packets(&member) < SEGMENTS / 2, "no merged frames came: {member:?}");
    assert_eq!(member.segmented, 0, "{member:?}");
}

#[test]
fn merged_frames_are_segmented_for_ipip() {
    for backend in ["10.0.0.50", "fd00::50"] {
        let [member, _] = transfer(options(Method::IpIp, backend, false));
        assert!(member.segmented > 100, "no merged frames came: {member:?}");
        assert!(packets(&member) < SEGMENTS, "{member:?}");
    }
}

#[test]
fn merged_frames_are_segmented_for_gue() {
    for backend in ["10.0.0.50", "fd00::50"] {
        let [member, _] = transfer(options(Method::Gue, backend, false));
        assert!(member.segmented > 100, "no merged frames came: {member:?}");
    }
}

#[test]
fn merged_frames_are_segmented_for_hand_offs() {
    for method in [Method::L2, Method::IpIp, Method::Gue] {
        let [entered, owner] = transfer(options(method, "10.0.0.50", true));
        assert!(entered.segmented > 100, "no merged frames came: {entered:?}");
        assert!(owner.outcome(Outcome::Hit) > SEGMENTS / 2, "{owner:?}");
    }
}

/// Negative control: this shows that the other tests really counted merged frames.
#[test]
fn nothing_is_segmented_without_offloads() {
    for handed_off in [false, true] {
        let [member, _] =
            transfer(TransferOptions { offloads: false, ..options(Method::IpIp, "10.0.0.50", handed_off) });
        assert_eq!(member.segmented, 0, "{member:?}");
        assert!(packets(&member) > SEGMENTS, "{member:?}");
    }
}
