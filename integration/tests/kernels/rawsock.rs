//! What depends on the kernel's packet sockets: the delay of a packet, and frames that they cannot deliver.

use std::net::{SocketAddr, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use phalanx_integration::veth_fixture::ip;

use crate::network_fixture::{
    Daemon, GuestSite, Host, MEMBER, NEIGHBOUR4, PORT, VIP4, unchecked_service, within,
};

/// A timer delays a packet by at least a tick, which is 4 ms on Debian and 1 ms at best.
const SHORTEST_TICK: Duration = Duration::from_millis(1);

/// The guest's clock counts instructions, so the load of the host does not change these times.
#[test]
fn round_trip_waits_for_no_timer_tick() {
    let (site, _member) = udp_site();
    let direct = median_round_trip(&site, NEIGHBOUR4);
    let forwarded = median_round_trip(&site, VIP4);
    println!("median round trip: {direct:?} directly, {forwarded:?} through the member");
    assert!(forwarded < direct + SHORTEST_TICK / 2, "{forwarded:?}, and {direct:?} without the member");
}

/// Before Linux 6.2, a packet socket cannot describe merged UDP datagrams. It drops them, and its ring may stall.
#[test]
fn forwarding_continues_after_merged_datagrams() {
    const SEGMENT: usize = 100;
    let (site, member) = udp_site();
    let offloads = site.router.output(Command::new("ethtool").args(["-K", "member", "tx", "on"]), "");
    assert!(offloads.status.success(), "{offloads:?}");
    let server = socket(&site.neighbour, VIP4, PORT);
    let sender = socket(&site.router, "0.0.0.0", 0);
    sender.connect(server.local_addr().expect("an address")).expect("connect");
    within(30, "the member forwards", || sender.send(&[0]).is_ok() && server.recv(&mut [0]).is_ok());
    phalanx_linux::set_option(&sender, libc::SOL_UDP, libc::UDP_SEGMENT, &(SEGMENT as libc::c_int))
        .expect("UDP GSO");
    let send_merged = || sender.send(&[0; 3 * SEGMENT]).expect("send merged datagrams");
    let is_deliverable = phalanx_linux::is_kernel_at_least(6, 2);
    let has_stalled = || member.log().contains("receive ring stalled");
    if !is_deliverable {
        within(30, "the member removes its ring", || {
            send_merged();
            has_stalled()
        });
    }

    send_merged();
    sender.send(b"last").expect("send");

    let mut segments = 0;
    let mut datagram = [0; 3 * SEGMENT];
    loop {
        let length = server.recv(&mut datagram).expect("the last datagram arrives");
        if &datagram[..length] == b"last" {
            break;
        }
        segments += usize::from(length == SEGMENT);
    }
    let (_, metrics) = member.get("/metrics").expect("metrics");
    let has_dropped = !metrics.lines().any(|line| line == "phalanx_drops_total{reason=\"malformed\"} 0");
    let expected = if is_deliverable { (3, false, false) } else { (0, true, true) };
    assert_eq!((segments, has_dropped, has_stalled()), expected);
}

/// A site whose member forwards UDP to the neighbour.
fn udp_site() -> (GuestSite, Daemon) {
    let site = GuestSite::with_veth();
    let service = unchecked_service(VIP4, &[NEIGHBOUR4]).replace("method =", "protocol = \"udp\"\nmethod =");
    let member = site.start(&site.member, &site.config(MEMBER, "rawsock", &["eth0"], &service));
    (site, member)
}

fn socket(host: &Host, address: &str, port: u16) -> UdpSocket {
    let address = SocketAddr::new(ip(address), port);
    let socket = host.netns.enter(|| UdpSocket::bind(address)).expect("enter").expect("bind");
    socket.set_read_timeout(Some(Duration::from_secs(5))).expect("a timeout");
    socket
}

/// The client sends each request as soon as the previous reply has arrived.
fn median_round_trip(site: &GuestSite, address: &str) -> Duration {
    const ROUND_TRIPS: usize = 101;
    let server = socket(&site.neighbour, address, PORT);
    let client = socket(&site.client, "0.0.0.0", 0);
    client.connect(server.local_addr().expect("an address")).expect("connect");
    let round_trip = || {
        let start = Instant::now();
        client.send(&[0])?;
        let (_, from) = server.recv_from(&mut [0])?;
        server.send_to(&[0], from)?;
        client.recv(&mut [0]).map(|_| start.elapsed())
    };
    within(30, "a request is answered", || round_trip().is_ok());
    let mut times: Vec<_> = (0..ROUND_TRIPS).map(|_| round_trip().expect("a round trip")).collect();
    times.sort_unstable();
    times[ROUND_TRIPS / 2]
}
