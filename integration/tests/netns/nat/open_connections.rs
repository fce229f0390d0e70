//! With method `snat`, a connection is open until its server says otherwise.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::process::Output;
use std::thread;
use std::time::Duration;

use phalanx_integration::network::{FAMILIES, Family};
use phalanx_integration::{SOON, nft, until};

use super::source_nat::ANSWER_ARP;
use super::source_nat_servers::{PORT, open, services};
use super::{MEMBERS, NatSite};

/// Makes `services` the catalog's only ones.
fn apply(site: &NatSite, services: &str) -> Output {
    let file = site.directory.path().join("services.toml");
    std::fs::write(&file, services).unwrap();
    site.phalanx(1, &["apply", "--prune", file.to_str().unwrap()])
}

/// Starts a service of each family with these settings, and returns both ends of `count` connections to each.
fn connections(site: &mut NatSite, lines: &str, count: usize) -> Vec<[TcpStream; 2]> {
    site.start(ANSWER_ARP, "");
    let applied = apply(site, &services(80, lines, |family| vec![(family.near(), PORT).into()]));
    assert!(applied.status.success(), "{applied:?}");
    let mut connections = Vec::new();
    for family in FAMILIES {
        let listener = site.network.near.listen((family.near(), PORT).into(), 128).unwrap();
        listener.set_nonblocking(true).unwrap();
        connections.extend((0..count).map(|_| open(site, SocketAddr::new(family.vip(), 80), &listener)));
    }
    connections
}

/// A figure of the cluster's usage, over all services.
fn usage(site: &NatSite, figure: &str) -> u64 {
    let services = site.ask(1, "/v1/services?wait=true");
    services["services"].as_array().unwrap().iter().filter_map(|one| one["usage"][figure].as_u64()).sum()
}

#[test]
fn drain_waits_for_half_closed_and_dormant_connections() {
    let mut site = NatSite::new();
    let connections = connections(&mut site, "linger = \"1s\"\nidle_timeout = \"4s\"", 2);
    for [client, _] in connections.iter().step_by(2) {
        client.shutdown(Shutdown::Write).unwrap();
    }
    // The clients' firewall drops the probes, so only the servers can show that the connections are open.
    nft(
        &site.network.client,
        "table inet t { chain c { type filter hook input priority 0; tcp flags & syn == syn drop; }; }",
    );
    until("all connections are dormant", || usage(&site, "dormant") == 4);
    let pruned = apply(&site, &services(81, "", |family| vec![(family.far(), PORT).into()]));
    let refusal = String::from_utf8_lossy(&pruned.stderr);
    assert!(!pruned.status.success() && refusal.contains("2 open connections (2 dormant)"), "{refusal}");

    for family in FAMILIES {
        let server = family.near().to_string();
        let drain = site.phalanx(1, &["drain", &server, "--force", "--wait", "--timeout", "6s"]);
        let progress = String::from_utf8_lossy(&drain.stderr);
        assert!(
            !drain.status.success() && progress.contains("1 active, 1 closing (1 half-closed)"),
            "{progress}"
        );
    }
    for [mut client, mut server] in connections {
        server.write_all(b"late").unwrap();
        drop(server);
        let mut reply = String::new();
        client.read_to_string(&mut reply).unwrap();
        assert_eq!(reply, "late");
    }
    for family in FAMILIES {
        site.run_ok(1, &["drain", &family.near().to_string(), "--force", "--wait", "--timeout", "20s"]);
    }
}

/// The server's connection tracking forgets a half-closed connection, by default after a minute.
#[test]
fn half_closed_connection_passes_the_servers_strict_firewall() {
    const REPLY: usize = 200_000;
    let mut site = NatSite::new();
    let near = &site.network.near;
    nft(
        near,
        "table inet t { chain c { type filter hook input priority 0; meta l4proto tcp ct state invalid drop; }; }",
    );
    near.sysctl(&[("net/netfilter/nf_conntrack_tcp_timeout_close_wait", "1")]).unwrap();
    let connections = connections(&mut site, "linger = \"1s\"", 2);
    for [client, _] in &connections {
        client.shutdown(Shutdown::Write).unwrap();
    }
    for family in FAMILIES {
        let drain =
            site.phalanx(1, &["drain", &family.near().to_string(), "--force", "--wait", "--timeout", "4s"]);
        assert!(!drain.status.success(), "{drain:?}");
    }
    for [mut client, mut server] in connections {
        server.set_write_timeout(Some(SOON)).unwrap();
        thread::scope(|scope| {
            scope.spawn(move || server.write_all(&vec![7; REPLY]).unwrap());
            assert_eq!(client.read_to_end(&mut Vec::new()).unwrap(), REPLY);
        });
    }
}

#[test]
fn full_table_admits_only_connections_that_get_a_record() {
    /// Together they take longer than a handshake counts as pending.
    const TIMEOUTS: usize = 10;
    const TIMEOUT: Duration = Duration::from_millis(400);
    let mut site = NatSite::new();
    site.max_flows = 1024;
    let service = |port: u16| services(port, "", |family| vec![(family.near(), PORT + port).into()]);
    site.start(ANSWER_ARP, &(service(80) + &service(81)));
    let vip = |port| SocketAddr::new(Family::V4.vip(), port);
    let listen = |port| site.network.near.listen((Family::V4.near(), PORT + port).into(), 4096).unwrap();
    let (busy_server, _other_server) = (listen(80), listen(81));
    let client = &site.network.client;
    let records = || MEMBERS.map(|id| site.metric(id, "phalanx_flow_table_used_records", "") as usize);

    // This connection's handshake completes only when the table is full.
    nft(
        client,
        "table inet t { chain c { type filter hook output priority 0; tcp dport 81 tcp flags & syn == 0 drop; }; }",
    );
    let mut slow = client.connect(vip(81), SOON).unwrap();
    // The server accepts none of these, so they stay half-closed.
    let (mut opened, mut timeouts) = (0, 0);
    while timeouts < TIMEOUTS {
        match client.enter(|| TcpStream::connect_timeout(&vip(80), TIMEOUT)).unwrap() {
            Ok(_) => opened += 1,
            Err(_) => timeouts += 1,
        }
        assert!(opened < 2 * site.max_flows, "no SYN is dropped");
    }
    assert!(opened > site.max_flows / 2, "{opened}");
    until("both members have a record of each connection", || records() == [opened; 2]);
    until("the members report the shortage", || {
        site.ask(1, "/v1/problems").to_string().contains("flow_table_full")
    });

    nft(client, "delete table inet t");
    slow.write_all(b"once").unwrap();
    until("the slow connection is active", || usage(&site, "active") == 1);
    drop(busy_server);
    until("only the slow connection has a record", || records() == [1; 2]);
}
