//! With method `snat`, members drop the replies that do not fit their connection, and no others.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use phalanx_flow::FlowKey;
use phalanx_flow::encap::BareSegment;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::tcp_flags::{ACK, RST};
use phalanx_forwarder::rewrite::bare_packet;
use phalanx_integration::network::{FAMILIES, Family};
use phalanx_integration::{SOON, nft, until};
use phalanx_lab::netns::Netns;
use phalanx_linux::RoutedSender;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};

use super::source_nat::ANSWER_ARP;
use super::source_nat_servers::{PORT, open, services};
use super::{MEMBERS, NatSite, other, web};

/// Hundreds of blocks.
const BULK: usize = 16 << 20;

/// Starts a service of each family, and returns the listeners of its server.
fn start() -> (NatSite, [TcpListener; 2]) {
    let mut site = NatSite::new();
    site.start(ANSWER_ARP, &services(80, "", |family| vec![(family.near(), PORT).into()]));
    for host in [&site.network.client, &site.network.near] {
        // Fast Open in both roles, without cookies and for every listener.
        host.sysctl(&[("net/ipv4/tcp_fastopen", "1543")]).unwrap();
    }
    let listeners =
        FAMILIES.map(|family| site.network.near.listen((family.near(), PORT).into(), 128).unwrap());
    listeners.iter().for_each(|listener| listener.set_nonblocking(true).unwrap());
    (site, listeners)
}

fn foreign_replies(site: &NatSite, id: u32) -> u64 {
    site.metric(id, "phalanx_drops_total", "foreign_reply") as u64
}

/// Sends `length` bytes from one end to the other, which begins to read after `pause`.
fn transfer(mut from: &TcpStream, mut to: &TcpStream, length: usize, pause: Duration) {
    let sent: Vec<u8> = (0..=250).cycle().take(length).collect();
    let mut received = vec![0; length];
    from.set_write_timeout(Some(SOON)).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| from.write_all(&sent).unwrap());
        thread::sleep(pause);
        to.read_exact(&mut received).unwrap();
    });
    assert!(received == sent, "the data have changed");
}

fn transfer_both_ways([client, server]: &[TcpStream; 2], length: usize, pause: Duration) {
    thread::scope(|scope| {
        scope.spawn(|| transfer(client, server, length, pause));
        transfer(server, client, length, pause);
    });
}

/// Opens a connection whose SYN has data, and returns both ends.
fn open_fast(site: &NatSite, family: Family, listener: &TcpListener) -> [TcpStream; 2] {
    let vip = web(family);
    let client = site
        .network
        .client
        .enter(|| Socket::new(Domain::for_address(vip), Type::STREAM, None))
        .unwrap()
        .unwrap();
    client.send_to_with_flags(b"early", &vip.into(), libc::MSG_FASTOPEN).unwrap();
    let mut accepted = None;
    until("the server accepts", || {
        accepted = listener.accept().ok();
        accepted.is_some()
    });
    let ends = [client.into(), accepted.unwrap().0];
    ends.iter().for_each(|end: &TcpStream| end.set_read_timeout(Some(SOON)).unwrap());
    (&ends[1]).read_exact(&mut [0; 5]).unwrap();
    ends
}

/// Reads a counter of the host's TCP.
fn tcp_counter(host: &Netns, name: &str) -> u64 {
    let text = host.enter(|| std::fs::read_to_string("/proc/thread-self/net/netstat")).unwrap().unwrap();
    let mut lines = text.lines().map(str::split_whitespace);
    let mut counters = lines.next().unwrap().zip(lines.next().unwrap());
    counters.find(|(counter, _)| *counter == name).unwrap().1.parse().unwrap()
}

#[test]
fn every_reply_of_a_real_connection_fits_also_after_a_crash() {
    let (mut site, listeners) = start();
    let (client, server) = (&site.network.client, &site.network.near);
    let mut connections = Vec::new();
    for (family, listener) in FAMILIES.into_iter().zip(&listeners) {
        connections.extend([open(&site, web(family), listener), open_fast(&site, family, listener)]);
    }
    assert_eq!(tcp_counter(server, "TCPFastOpenPassive"), 2);
    // The clients' firewall drops the members' probes, so that no probe can repair a record.
    nft(
        client,
        "table inet probes { chain c { type filter hook input priority 0; tcp flags & syn == syn drop; }; }",
    );

    // Both ends wait behind a zero window, and then send keep-alives.
    transfer_both_ways(&connections[0], BULK, Duration::from_secs(2));
    let second = Duration::from_secs(1);
    for end in connections.iter().flatten() {
        SockRef::from(end)
            .set_tcp_keepalive(&TcpKeepalive::new().with_time(second).with_interval(second))
            .unwrap();
    }
    for name in ["TCPWinProbe", "TCPKeepAlive"] {
        until(name, || [client, server].iter().all(|host| tcp_counter(host, name) > 0));
    }

    let lossy = "table inet loss { chain c { type filter hook input priority 0; \
                 meta l4proto tcp numgen random mod 100 < 2 drop; }; }";
    for host in [client, server] {
        nft(host, lossy);
    }
    for connection in &connections {
        transfer_both_ways(connection, BULK / 4, Duration::ZERO);
    }
    for host in [client, server] {
        nft(host, "delete table inet loss");
        assert!(tcp_counter(host, "TCPFastRetrans") > tcp_counter(host, "TCPTimeouts"));
    }
    for [client, server] in &connections {
        transfer(client, server, BULK / 4, Duration::ZERO);
        SockRef::from(client).set_keepalive(false).unwrap();
    }
    assert_eq!(MEMBERS.map(|id| foreign_replies(&site, id)), [0, 0]);

    // The survivor has seen few of these segments, and the servers speak first.
    let holder = site.sole_holder(&[Family::V4.vip()]);
    site.kill(holder);
    for [client, server] in &connections {
        transfer(server, client, 1, Duration::ZERO);
    }
    until("the survivor has the VIP", || {
        site.answering(other(holder), Family::V4.vip()) == Some(other(holder))
    });
    for [client, server] in &connections {
        transfer(server, client, 1, Duration::ZERO);
    }
    assert_eq!(foreign_replies(&site, other(holder)), 0);
}

#[test]
fn foreign_reply_is_dropped_and_a_stray_reset_ends_nothing() {
    /// Half of the number space apart, so that at most one fits by chance.
    const NUMBERS: [u32; 2] = [0x1234_5678, 0x9234_5678];
    let (site, listeners) = start();
    let forge = |host: &Netns, from: SocketAddr, to: SocketAddr, flags| {
        let key = FlowKey::new(TCP, (from.ip(), from.port()), (to.ip(), to.port())).unwrap();
        let mut sender = host.enter(RoutedSender::open).unwrap().unwrap();
        for number in NUMBERS {
            sender
                .send(&bare_packet(&BareSegment { key, sequence: number, acknowledgment: number, flags }))
                .unwrap();
        }
    };
    let dropped = || MEMBERS.into_iter().map(|id| foreign_replies(&site, id)).sum::<u64>();
    for (family, listener) in FAMILIES.into_iter().zip(&listeners) {
        let connection = open(&site, web(family), listener);
        let [client, server] = &connection;
        transfer_both_ways(&connection, 1, Duration::ZERO);

        let before = dropped();
        forge(&site.network.near, server.local_addr().unwrap(), server.peer_addr().unwrap(), ACK);
        until("a member drops the reply", || dropped() > before);

        let address = client.local_addr().unwrap();
        forge(&site.network.client, address, web(family), RST);
        thread::sleep(Duration::from_secs(1));
        let listed = site.run_ok(1, &["connections", "--state", "established"]);
        assert!(listed.contains(&address.to_string()), "{listed}");
        transfer_both_ways(&connection, 1, Duration::ZERO);
    }
}
