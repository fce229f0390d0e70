//! Packets of every kind are translated in both directions, while requests and replies pass different members.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::ip;
use phalanx_integration::network::{FAMILIES, Family, Network};
use phalanx_integration::{forwarder, received_packets, until};
use phalanx_lab::netns::Netns;

use super::echo::{Connection, pattern, start_server};
use super::{NatSite, service, web, web_backends, web_services};

/// Enough for hundreds of full segments.
const BULK: usize = 300_000;
/// The VIP's port and the backend's port of a UDP service with a server, and of one without.
const UDP: (u16, u16) = (53, 5353);
const CLOSED: (u16, u16) = (54, 5454);
/// Enough flows for each member to own some.
const FLOWS: usize = 8;

#[test]
fn translates_an_applied_service() {
    let mut site = NatSite::new();
    // The members answer for no address until a service brings a gateway.
    site.start("", "");
    let udp = |family: Family| {
        [UDP, CLOSED]
            .map(|(port, to)| service(family, port, "protocol = \"udp\"", &[(family.far(), to).into()]))
            .concat()
    };
    let file = site.directory.path().join("services.toml");
    std::fs::write(&file, web_services(0..3) + &FAMILIES.map(udp).concat()).unwrap();
    site.run_ok(1, &["apply", file.to_str().unwrap()]);
    site.until_healthy(6);
    site.until_settled();
    for family in FAMILIES {
        let holder = site.split_directions(family);
        let network = &site.network;
        for backend in web_backends(family) {
            Connection::open_to(&network.client, web(family), backend).assert_echoes(BULK, "full MTU");
        }
        assert_eq!(network.gateway_member(family), Some(holder));
        if family == Family::V6 {
            assert!(ip(&network.near, &format!("neighbour show {}", family.gateway())).contains("router"));
        }
        if forwarder() == ForwarderKind::Rawsock {
            keeps_replies_merged(network, family);
        }
        routes_other_traffic(network, family);
        carries_datagrams(network, family);
        reports_closed_ports(network, family);
        discovers_path_mtus(network, family);
    }
}

/// The router gets far fewer packets than the download has segments. It segments them for the client, who verifies the
/// checksums.
fn keeps_replies_merged(network: &Network, family: Family) {
    const BYTES: usize = 4 << 20;
    let connection = Connection::open_to(&network.client, web(family), web_backends(family)[0]);
    let counts = || [&network.router, &network.client].map(|netns| received_packets(netns, "eth0"));
    let before = counts();
    connection.assert_echoes(BYTES, "merged replies");
    let [router, client] = [0, 1].map(|at| counts()[at] - before[at]);
    assert!(router + BYTES as u64 / 1500 / 2 < client, "{family:?}: {router} and {client} packets");
}

/// The server sees the backend's own address, so the member has not translated these packets.
fn routes_other_traffic(network: &Network, family: Family) {
    let address = SocketAddr::new(family.client(), 8080);
    let _server = start_server(&network.client, address);
    Connection::open(&network.near, address).assert_echoes(BULK, "a backend's own connection");
}

fn carries_datagrams(network: &Network, family: Family) {
    let server = udp_socket(&network.far, family.far(), UDP.1);
    for length in [100, 4000] {
        for _ in 0..FLOWS {
            let (client, sent) = (udp_client(network, family, UDP.0), pattern(length));
            client.send(&sent).unwrap();
            let request = receive(&server)
                .unwrap_or_else(|error| panic!("{family:?} request of {length} bytes: {error}"));
            assert!(request == (sent.clone(), client.local_addr().unwrap()));
            server.send_to(&sent, request.1).unwrap();
            let reply = receive(&client)
                .unwrap_or_else(|error| panic!("{family:?} reply of {length} bytes: {error}"));
            assert!(reply == (sent, client.peer_addr().unwrap()));
        }
    }
}

/// A kernel reports an ICMP error only to the socket whose addresses and ports the error quotes.
fn reports_closed_ports(network: &Network, family: Family) {
    for _ in 0..FLOWS {
        let client = udp_client(network, family, CLOSED.0);
        client.send(b"request").unwrap();
        assert_eq!(
            receive(&client),
            Err(ErrorKind::ConnectionRefused),
            "{family:?}: the backend's port is closed"
        );

        let (server, client) =
            (udp_socket(&network.far, family.far(), UDP.1), udp_client(network, family, UDP.0));
        client.send(b"request").unwrap();
        server.connect(receive(&server).unwrap().1).unwrap();
        drop(client);
        server.send(b"reply").unwrap();
        assert_eq!(
            receive(&server),
            Err(ErrorKind::ConnectionRefused),
            "{family:?}: the client's port is closed"
        );
    }
}

/// Narrows the path in each direction, first at routers and then further at the members. Neither end knows of that, so
/// each must learn the MTU from an ICMP error.
fn discovers_path_mtus(network: &Network, family: Family) {
    let narrow = |netns: &Netns, to: IpAddr, path: &str, mtu: u16| {
        ip(netns, &format!("route add {to} {path} mtu lock {mtu}"));
    };
    let transfer = |upload: u16, download: u16| {
        let has_learned =
            |netns, to: IpAddr, mtu| ip(netns, &format!("route get {to}")).contains(&format!("mtu {mtu}"));
        until(&format!("{family:?}: the client learns MTU {upload}, and the backend {download}"), || {
            let connection = Connection::open_to(&network.client, web(family), web_backends(family)[2]);
            connection.assert_echoes(BULK, &format!("MTU {upload} up and {download} down"));
            has_learned(&network.client, family.vip(), upload)
                && has_learned(&network.far, family.client(), download)
        });
    };
    narrow(&network.inner_router, family.far(), "dev eth1", 1400);
    narrow(&network.router, family.client(), "dev eth1", 1380);
    transfer(1400, 1380);
    for member in &network.members {
        narrow(member, family.far(), &format!("via {}", family.address(2, 2)), 1320);
        narrow(member, family.client(), &format!("via {}", family.router()), 1300);
    }
    transfer(1320, 1300);
}

pub(super) fn udp_socket(netns: &Netns, address: IpAddr, port: u16) -> UdpSocket {
    let socket = netns.enter(|| UdpSocket::bind((address, port))).unwrap().unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    socket
}

fn udp_client(network: &Network, family: Family, port: u16) -> UdpSocket {
    let socket = udp_socket(&network.client, family.client(), 0);
    socket.connect((family.vip(), port)).unwrap();
    socket
}

pub(super) fn receive(socket: &UdpSocket) -> Result<(Vec<u8>, SocketAddr), ErrorKind> {
    let mut buffer = [0; 8192];
    let (length, from) = socket.recv_from(&mut buffer).map_err(|error| error.kind())?;
    Ok((buffer[..length].to_vec(), from))
}
