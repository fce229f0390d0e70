//! Method `snat`, with backends that have no route to the clients.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use phalanx_flow::FlowKey;
use phalanx_flow::encap::BareSegment;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::tcp_flags;
use phalanx_forwarder::rewrite::bare_packet;
use phalanx_integration::network::{FAMILIES, Family};
use phalanx_integration::{ip, text, until};
use phalanx_lab::netns::Netns;
use phalanx_linux::RoutedSender;
use serde_json::Value;

use super::echo::Connection;
use super::{MEMBERS, NatSite, other, web, web_backends, web_services};

pub(super) const ANSWER_ARP: &str = "answer_arp = true";

/// Enough for hundreds of full segments.
const BULK: usize = 300_000;

/// The source prefix, which is in the near backend's subnet.
pub(super) fn prefix(family: Family) -> IpNet {
    IpNet::new(family.address(2, 224), if family == Family::V4 { 28 } else { 125 }).unwrap()
}

/// Renders the services of both families with this method, and with a source prefix.
fn services(method: &str) -> String {
    FAMILIES.into_iter().fold(web_services(0..3), |text, family| {
        let gateway = format!("gateway = \"{}\"", family.gateway());
        let lines = format!("method = \"{method}\"\nsource = \"{}\"", prefix(family));
        text.replace(&format!("method = \"nat\"\n{gateway}"), &format!("{gateway}\n{lines}"))
    })
}

/// Like [`services`], without the gateways that are the backends' only way to the clients.
pub(super) fn source_nat_alone() -> String {
    services("snat")
        .lines()
        .filter(|line| !line.starts_with("gateway"))
        .flat_map(|line| [line, "\n"])
        .collect()
}

/// Opens connections until one reaches `backend`. Also returns the source that the backend sees.
pub(super) fn open_to(client: &Netns, family: Family, backend: SocketAddr) -> (Connection, SocketAddr) {
    let mut found = None;
    until(&format!("a connection reaches {backend}"), || {
        let (connection, source) = Connection::connect(client, web(family));
        assert!(prefix(family).contains(&source.ip()), "the backend sees {source}");
        found = (connection.backend == backend).then_some((connection, source));
        found.is_some()
    });
    found.unwrap()
}

/// Opens `count` connections to each backend of each family.
fn open_to_all(site: &NatSite, count: usize) -> Vec<Connection> {
    let backends =
        FAMILIES.into_iter().flat_map(|family| web_backends(family).map(|backend| (family, backend)));
    let repeated = backends.flat_map(|target| std::iter::repeat_n(target, count));
    repeated.map(|(family, backend)| open_to(&site.network.client, family, backend).0).collect()
}

fn assert_alive(connections: &[Connection], what: &str) {
    connections.iter().for_each(|connection| connection.assert_echoes(100, what));
}

#[test]
fn serves_unchanged_backends() {
    let mut site = NatSite::new();
    site.start(ANSWER_ARP, "");
    let file = site.directory.path().join("services.toml");
    std::fs::write(&file, source_nat_alone()).unwrap();
    let applied = site.run_ok(1, &["apply", file.to_str().unwrap()]);
    assert!(applied.contains("about 310000 open") && applied.contains("about 69000 open"), "{applied}");
    site.until_healthy(6);
    site.until_settled();
    for family in FAMILIES {
        let network = &site.network;
        for backend in web_backends(family) {
            let (connection, source) = open_to(&network.client, family, backend);
            connection.assert_echoes(BULK, "full MTU");
            finds_the_client(&site, &connection, source);
        }
        ignores_forged_replies(&site, family);
        ip(&network.near, &format!("route add {} via {}", family.vip(), family.address(2, 11)));
        open_to(&network.near, family, web_backends(family)[0])
            .0
            .assert_echoes(BULK, "a backend as its own client");
        discovers_path_mtus(&site, family);
    }
    doctor_tests_the_way_back(&site);

    std::fs::write(&file, source_nat_alone().replace("10.0.2.224/28", "10.0.2.208/28")).unwrap();
    let _open = open_to_all(&site, 1);
    until("a change of the prefix is refused", || {
        text(&site.phalanx(1, &["apply", "--dry-run", file.to_str().unwrap()]).stderr)
            .contains("its source changes")
    });
}

/// `connections` and `explain` on either member lead from the backend's view to the client.
fn finds_the_client(site: &NatSite, connection: &Connection, source: SocketAddr) {
    let [client, source, backend] =
        [connection.client(), source, connection.backend].map(|end| end.to_string());
    for id in MEMBERS {
        let mut listed = String::new();
        // A member warns of an incomplete list while it sends records in bulk, as it does after the backends change.
        until("the list is complete", || {
            listed = site.run_ok(id, &["connections", "--source", &source, "--backend", &backend]);
            !listed.contains("connections are moving")
        });
        let words: Vec<&str> = listed.lines().nth(1).unwrap_or_default().split_whitespace().collect();
        assert!(
            listed.ends_with("\n1 connection\n") && words[1] == client && words.last() == Some(&&*source),
            "{listed}"
        );
        let explained = site.run_ok(id, &["explain", &source, &backend]);
        assert!(
            explained.contains(&format!("becomes {source} -> {backend}")) && explained.contains(&client),
            "{explained}"
        );
    }
}

fn ignores_forged_replies(site: &NatSite, family: Family) {
    let backend = web_backends(family)[0];
    let (connection, source) = open_to(&site.network.client, family, backend);
    let key = FlowKey::new(TCP, (backend.ip(), backend.port()), (source.ip(), source.port())).unwrap();
    let mut sender = site.network.near.enter(RoutedSender::open).unwrap().unwrap();
    for flags in
        [tcp_flags::RST, tcp_flags::FIN | tcp_flags::ACK, tcp_flags::SYN | tcp_flags::ACK, tcp_flags::SYN]
    {
        sender.send(&bare_packet(&BareSegment { key, sequence: 7, acknowledgment: 7, flags })).unwrap();
    }
    connection.assert_echoes(100, "forged replies");
    let listed = site.run_ok(1, &["connections", "--source", &source.to_string(), "--state", "established"]);
    assert!(listed.contains(&connection.client().to_string()), "{listed}");
}

/// Narrows the path in each direction, at routers and then at the members. Each end must learn the MTU from an ICMP error.
fn discovers_path_mtus(site: &NatSite, family: Family) {
    let network = &site.network;
    let narrow = |netns: &Netns, to: IpAddr, path: &str, mtu: u16| {
        ip(netns, &format!("route add {to} {path} mtu lock {mtu}"))
    };
    let transfer = |upload: u16, download: u16| {
        let has_learned =
            |netns, to: IpAddr, mtu| ip(netns, &format!("route get {to}")).contains(&format!("mtu {mtu}"));
        until(&format!("{family:?}: the client learns MTU {upload}, and the backend {download}"), || {
            let (connection, source) = open_to(&network.client, family, web_backends(family)[2]);
            connection.assert_echoes(BULK, &format!("MTU {upload} up and {download} down"));
            has_learned(&network.client, family.vip(), upload)
                && has_learned(&network.far, source.ip(), download)
        });
    };
    narrow(&network.inner_router, family.far(), "dev eth1", 1370);
    narrow(&network.router, family.client(), "dev eth1", 1350);
    transfer(1370, 1350);
    for member in &network.members {
        narrow(member, family.client(), &format!("via {}", family.router()), 1300);
    }
    transfer(1370, 1300);
}

fn doctor_tests_the_way_back(site: &NatSite) {
    let examine = || {
        let report: Value = serde_json::from_slice(&site.phalanx(1, &["doctor", "--json"]).stdout).unwrap();
        let checks = report["checks"].as_array().unwrap();
        checks.iter().find(|check| check["name"] == "source_prefix").expect("the check").clone()
    };
    let sound = examine();
    assert_eq!((&sound["passed"], &sound["failed"]), (&12.into(), &0.into()), "{sound}");
    let route = "blackhole 10.0.2.232/31";
    ip(&site.network.far, &format!("route add {route}"));
    until("doctor names the backend without a route", || {
        let check = examine().to_string();
        assert!(!check.contains("10.0.2.21:8080 of service port80-v4 accepts no"), "{check}");
        check.contains("10.0.3.21:8080 of service port80-v4 accepts no SYN from 10.0.2.232, 10.0.2.233, or")
    });
    ip(&site.network.far, &format!("route del {route}"));
}

/// With tc and XDP, the restarted daemon adopts the source index.
#[test]
fn connections_survive_each_member() {
    let mut site = NatSite::new();
    site.start(ANSWER_ARP, &source_nat_alone());
    let mut connections = open_to_all(&site, 6);
    for id in MEMBERS {
        site.kill(id);
        until("the other member has the VIP", || {
            assert_alive(&connections, "a member is killed");
            site.answering(other(id), Family::V4.vip()) == Some(other(id))
        });
        connections.extend(open_to_all(&site, 2));
        site.spawn(id);
        site.until_settled();
        assert_alive(&connections, "the member has joined again");
    }
    site.member_mut(1).leave().unwrap();
    until("the member has left", || {
        assert_alive(&connections, "a member leaves");
        site.has_left(1)
    });
    assert_alive(&connections, "the member has left");
}

#[test]
fn connections_survive_a_change_of_method() {
    let mut site = NatSite::new();
    site.start(ANSWER_ARP, &web_services(0..3));
    let mut connections = Vec::new();
    for method in ["nat", "snat", "nat"] {
        for id in MEMBERS {
            let targets = FAMILIES.into_iter().flat_map(|family| [web(family); 8]);
            connections.extend(targets.map(|vip| Connection::connect(&site.network.client, vip).0));
            site.reload(id, ANSWER_ARP, &services(method));
            assert_alive(&connections, &format!("member {id} has method {method}"));
        }
        let (connection, seen) = Connection::connect(&site.network.client, web(Family::V4));
        assert_eq!(seen == connection.client(), method == "nat");
    }
    site.until_settled();
    site.kill(1);
    assert_alive(&connections, "a member is killed");
}
