//! With method `snat`, members act on the servers' refusals, FINs and RSTs.

use std::io::{ErrorKind, Write as _};
use std::net::{SocketAddr, TcpStream};

use phalanx_flow::FlowKey;
use phalanx_flow::encap::BareSegment;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::tcp_flags;
use phalanx_forwarder::rewrite::bare_packet;
use phalanx_integration::network::{FAMILIES, Family};
use phalanx_integration::{SOON, until};
use phalanx_lab::metrics;
use phalanx_linux::RoutedSender;

use super::echo::Connection;
use super::source_nat::{ANSWER_ARP, prefix};
use super::{MEMBERS, NatSite};

/// The services' ports, each with those of its backends on the near host. Nothing listens on 9001 and 9002.
const RESTARTING: (u16, &[u16]) = (80, &[9001, 9002, 8080]);
const STOPPED: (u16, &[u16]) = (81, &[9001, 9002]);
const RESETTING: (u16, &[u16]) = (82, &[9003]);

#[test]
fn members_follow_the_servers() {
    let mut site = NatSite::new();
    let services =
        FAMILIES.map(|family| [RESTARTING, STOPPED, RESETTING].map(|ports| service(family, ports)));
    site.start(ANSWER_ARP, &services.concat().concat());
    for family in FAMILIES {
        tries_other_backends(&site, family);
        sends_its_copy_of_the_syn(&site, family);
        asks_a_server_that_has_sent_a_reset(&site, family);
    }
    for name in ["phalanx_syn_retries_total{cause=\"refused\"}", "phalanx_server_probes_ended_total"] {
        until(name, || {
            MEMBERS.iter().any(|id| {
                let (_, text) = site.get(*id, "/metrics").unwrap_or_default();
                metrics::samples(&text).any(|(sample, value)| sample == name && value > 0.0)
            })
        });
    }
}

/// Renders a service without health checks, whose reset records stay for long enough to be listed.
fn service(family: Family, (port, backends): (u16, &[u16])) -> String {
    let name = format!("port{port}-{family:?}").to_lowercase();
    let head = format!(
        "[[service]]\nname = \"{name}\"\naddress = \"{}\"\nport = {port}\nmethod = \"snat\"\nsource = \"{}\"\n\
         reset_linger = \"5m\"\n",
        family.vip(),
        prefix(family)
    );
    let backend = |port| format!("[[service.backend]]\naddress = \"{}\"\nport = {port}\n", family.near());
    backends.iter().fold(head, |text, port| text + &backend(port))
}

/// Waits until the records of these clients are listed in this state, with the backend at this port of the near host.
fn until_listed(site: &NatSite, family: Family, port: u16, clients: &[SocketAddr], state: &str) {
    let backend = SocketAddr::new(family.near(), port).to_string();
    until(&format!("the records of {clients:?} are {state}"), || {
        let listed = site.run_ok(1, &["connections", "--backend", &backend]);
        let has_state = |line: &str, client: &SocketAddr| {
            line.contains(&format!("{client} ")) && line.contains(&format!(" {state} "))
        };
        clients.iter().all(|client| listed.lines().any(|line| has_state(line, client)))
    });
}

/// The connections close at once, which must end their records although replication is still under way.
fn tries_other_backends(site: &NatSite, family: Family) {
    let connect = |_| {
        let (connection, _) = Connection::connect(&site.network.client, (family.vip(), RESTARTING.0).into());
        connection.assert_echoes(100, "after refusals");
        connection.client()
    };
    let clients: Vec<SocketAddr> = (0..12).map(connect).collect();
    until_listed(site, family, 8080, &clients, "closed");

    let stopped = (family.vip(), STOPPED.0).into();
    let refused = site.network.client.enter(|| TcpStream::connect_timeout(&stopped, SOON)).unwrap();
    assert_eq!(refused.map(drop).map_err(|error| error.kind()), Err(ErrorKind::ConnectionRefused));
}

/// No socket retransmits these SYNs. The client's kernel answers each SYN-ACK with a RST.
fn sends_its_copy_of_the_syn(site: &NatSite, family: Family) {
    let mut sender = site.network.client.enter(RoutedSender::open).unwrap().unwrap();
    let clients: Vec<SocketAddr> = (2_000..2_012).map(|port| (family.client(), port).into()).collect();
    for client in &clients {
        let key = FlowKey::new(TCP, (client.ip(), client.port()), (family.vip(), RESTARTING.0)).unwrap();
        let syn = BareSegment { key, sequence: 7, acknowledgment: 0, flags: tcp_flags::SYN };
        sender.send(&bare_packet(&syn)).unwrap();
    }
    until_listed(site, family, 8080, &clients, "reset");
}

fn asks_a_server_that_has_sent_a_reset(site: &NatSite, family: Family) {
    let listener = site.network.near.listen((family.near(), 9003).into(), 1).unwrap();
    listener.set_nonblocking(false).unwrap();
    let mut client = site.network.client.connect((family.vip(), RESETTING.0).into(), SOON).unwrap();
    let address = client.local_addr().unwrap();
    client.write_all(b"unread").unwrap();
    let (server, _) = listener.accept().unwrap();
    server.set_read_timeout(Some(SOON)).unwrap();
    server.peek(&mut [0]).unwrap();
    // A socket with unread data closes with a RST.
    drop(server);
    until_listed(site, family, 9003, &[address], "reset");
}
