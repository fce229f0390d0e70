//! Machines whose interface is a bridge, as on a hypervisor or a container host. A bridge has no native XDP.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use phalanx_integration::builder::{MTU, add_address, cable, host, plug, veth};
use phalanx_integration::network::{FAMILIES, Family, set_bridge_netfilter};
use phalanx_integration::server::Server;
use phalanx_integration::{ip, nft, output, program, text, until};
use phalanx_lab::netns::Netns;

use super::{EACH, Machines, assert_alive, findings, on_members, open_to, services, vip};
use crate::nat::echo::{Connection, start_server};

/// The VIP and port of [`floating_ip`].
const FLOATING: ([u8; 4], u16) = ([10, 0, 1, 101], 80);

/// Admits no TCP segment that connection tracking does not know, except to the servers and the services.
const STATEFUL_FIREWALL: &str = "table inet host {
    chain input {
        type filter hook input priority 0;
        ct state established,related accept
        iifname lo accept
        tcp dport != { 5000, 5432 } drop
    }
}";

/// Builds machines whose `eth0` is a bridge with the port `uplink`. `br_netfilter` is off.
fn bridged(count: u32) -> Machines {
    let site = Machines::new(count);
    site.network.use_bridges();
    site
}

/// Starts a service on the members, with these further lines, and returns its servers.
fn floating_ip(site: &mut Machines, lines: &str) -> Vec<Server> {
    let any = SocketAddr::from(([0, 0, 0, 0], FLOATING.1));
    let servers = site.daemons.ids().map(|id| start_server(site.host(id), any)).collect();
    site.daemons.ids().for_each(|id| set_bridge_netfilter(site.host(id), true));
    site.start(&on_members("l2", FLOATING.0[3], lines));
    servers
}

#[test]
fn floating_ip_serves_clients_with_bridge_netfilter() {
    let mut site = bridged(2);
    let _servers = floating_ip(&mut site, "health = { kind = \"tcp\" }");
    for id in site.daemons.ids() {
        until("the member guards its server", || nft(site.host(id), "list tables").contains("phalanx-guard"));
    }
    for _ in 0..2 * EACH {
        Connection::connect(&site.network.client, FLOATING.into()).0.assert_echoes(100, "a client");
    }
}

/// The address of the server in the container on machine `id`.
fn in_container(id: u32) -> SocketAddr {
    ([172, 17, id as u8, 2], 8080).into()
}

/// Turns `br_netfilter` on, and starts a container on each machine that publishes the floating IP's port as Docker does.
fn publish_containers(site: &Machines) -> Vec<(Netns, Server)> {
    let publish = |id| {
        let (machine, container, server) = (site.host(id), host("container", false), in_container(id));
        let gateway = [172, 17, id as u8, 1].into();
        cable((machine, "docker0"), (&container, "eth0"), MTU);
        add_address((machine, "docker0"), gateway);
        add_address((&container, "eth0"), server.ip());
        ip(&container, &format!("route add default via {gateway}"));
        let rule = format!(
            "type nat hook prerouting priority -100; fib daddr type local tcp dport 80 dnat to {server};"
        );
        nft(machine, &format!("table ip docker {{ chain prerouting {{ {rule} }}; }}"));
        set_bridge_netfilter(machine, true);
        let server = start_server(&container, server);
        (container, server)
    };
    site.daemons.ids().map(publish).collect()
}

#[test]
fn connections_to_published_ports_are_balanced_and_survive_a_drain() {
    let mut site = bridged(2);
    let _containers = publish_containers(&site);
    site.start(&on_members("l2", FLOATING.0[3], ""));
    let connections =
        [1, 2].map(|id| Connection::open_to(&site.network.client, FLOATING.into(), in_container(id)));
    for member in ["1", "2"] {
        site.daemons.run_ok(1, &["drain", "--member", member]);
        let other = in_container(if member == "1" { 2 } else { 1 });
        until("only the other container gets connections", || {
            (0..EACH).all(|_| Connection::open(&site.network.client, FLOATING.into()).backend == other)
        });
        assert_alive(&connections, 100, "a machine is drained");
        site.daemons.run_ok(1, &["undrain", "--member", member]);
    }
}

#[test]
fn guests_reach_only_the_active_machines_published_port() {
    let mut site = bridged(2);
    let _containers = publish_containers(&site);
    let guest_on = |id| {
        let guest = host("guest", false);
        plug((site.host(id), "eth0"), "guest", (&guest, "eth0"), 1600);
        add_address((&guest, "eth0"), Family::V4.address(1, 30 + id as u8));
        guest
    };
    let guests = [1, 2].map(guest_on);
    let health = "health = { kind = \"tcp\", target = \"backend\" }";
    let _checked = [1, 2].map(|id| start_server(site.host(id), ([0, 0, 0, 0], FLOATING.1).into()));
    site.start(&on_members("l2", FLOATING.0[3], &format!("active = \"one\"\n{health}")));
    until("all clients reach the same container", || {
        let active = Connection::connect(&site.network.client, FLOATING.into()).0.backend;
        let reaches_active = |guest| Connection::connect(guest, FLOATING.into()).0.backend == active;
        [1, 2].map(in_container).contains(&active) && guests.iter().all(reaches_active)
    });
}

#[test]
fn check_warns_of_a_bridges_port() {
    let mut site = bridged(1);
    site.start("");
    let path = site.daemons.config_path(1);
    let warnings =
        || text(&output(site.host(1), Command::new(program()).args(["check", "--config"]).arg(&path)).stdout);
    assert!(!warnings().contains("is a port"), "{}", warnings());
    let file = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, file.replace("[forwarder]\n", "[forwarder]\ninterfaces = [\"uplink\"]\n")).unwrap();
    assert!(warnings().contains("uplink is a port of eth0: name eth0 instead"), "{}", warnings());
}

#[test]
fn checks_that_are_hidden_from_the_firewall_pass_with_bridge_netfilter() {
    let mut site = bridged(1);
    set_bridge_netfilter(site.host(1), true);
    let backend = site.network.add_host(21);
    backend
        .sysctl(&[("net/ipv4/conf/all/arp_ignore", "1"), ("net/ipv4/conf/all/arp_announce", "2")])
        .unwrap();
    ip(&backend, "address add 10.0.1.101/32 dev lo");
    let _server = Server::start(&backend, FLOATING.into(), |mut stream| {
        let _ = stream.read(&mut [0; 512])?;
        stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n")
    });
    site.start(
        "[[service]]\nname = \"web\"\naddress = \"10.0.1.101\"\nport = 80\nmethod = \"l2\"\n\
         backend = [{ address = \"10.0.1.21\" }]\n\
         health = { kind = \"http\", interval = \"100ms\", timeout = \"500ms\" }\n",
    );
    let rule =
        "type filter hook input priority 0; tcp dport 80 tcp flags & psh == psh reject with tcp reset;";
    nft(&backend, &format!("table ip restart {{ chain input {{ {rule} }}; }}"));
    until("a check is interrupted", || nft(site.host(1), "list tables").contains("phalanx_checks"));
    let passed = || site.daemons.metric(1, "phalanx_health_checks_total", "good");
    let before = passed();
    nft(&backend, "delete table ip restart");
    until("checks pass again", || passed() >= before + 5.0);
}

#[test]
fn host_reaches_a_vip_with_source_nat_through_its_stateful_firewall() {
    let mut site = bridged(2);
    let _servers = site.serve();
    nft(site.host(1), STATEFUL_FIREWALL);
    site.start(&services(&[12], ""));
    let host = site.host(1);
    let until_all_connect = |what: &str| {
        let connects = |family| host.connect(vip(family), Duration::from_millis(500)).is_ok();
        until(what, || FAMILIES.repeat(2 * EACH).into_iter().all(connects));
    };
    let connections = open_to(host, 12);

    set_bridge_netfilter(host, true);
    until_all_connect("all bridges call netfilter");
    assert_alive(&connections, 20_000, "all bridges call netfilter");

    set_bridge_netfilter(host, false);
    ip(host, "link set eth0 type bridge nf_call_iptables 1 nf_call_ip6tables 1");
    // The member reads the sysctls every second.
    std::thread::sleep(Duration::from_millis(1500));
    until_all_connect("only this bridge calls netfilter");
}

#[test]
fn guests_that_stop_leave_the_bridge_available() {
    let mut site = bridged(1);
    site.start(&services(&[11], ""));
    let mut netlink = site.host(1).netlink().unwrap();
    let bridge = netlink.link("eth0").unwrap().index;
    let guests = host("guests", false);
    // Each removal makes the member list the ports, of which the next is then removed.
    let start_guest = |number| {
        let port = format!("guest{number}");
        veth((site.host(1), &port), (&guests, &port), 1600);
        let index = netlink.link(&port).unwrap().index;
        netlink.set_master(index, Some(bridge)).unwrap();
        index
    };
    let ports: Vec<u32> = (0..100).map(start_guest).collect();
    for port in ports.into_iter().rev() {
        netlink.delete_link(port).unwrap();
    }
    let log = site.daemons.log(1);
    assert!(!log.contains("interface unavailable"), "{log}");
}

#[test]
fn doctor_finds_a_firewall_that_runs_before_the_forwarder() {
    let mut site = bridged(1);
    let _servers = floating_ip(&mut site, "health = { kind = \"tcp\" }");
    until("the probe passes", || {
        findings(&site.daemons, "firewall", "passed").iter().any(|detail| detail.contains("host's bridge"))
    });

    // The member's own probes and checks pass this rule.
    let router = site.network.router.netlink().unwrap().link("eth0").unwrap().mac.unwrap();
    let rule = format!("type filter hook prerouting priority -310; ether saddr {router} tcp dport 80 drop;");
    nft(site.host(1), &format!("table inet early {{ chain prerouting {{ {rule} }}; }}"));
    assert!(site.network.client.connect(FLOATING.into(), Duration::from_millis(300)).is_err());
    let failures = findings(&site.daemons, "firewall", "failed");
    assert!(failures.len() == 1 && failures[0].contains("does not reach the forwarder"), "{failures:?}");
}

#[test]
fn doctor_finds_a_firewall_that_drops_the_replies_to_its_host() {
    let mut site = bridged(2);
    let _servers = site.serve();
    nft(site.host(1), STATEFUL_FIREWALL);
    set_bridge_netfilter(site.host(1), true);
    site.start(&services(&[12], ""));
    let count = |outcome| {
        let details = findings(&site.daemons, "firewall", outcome);
        details.iter().filter(|detail| detail.starts_with("replies from")).count()
    };
    until("the host's connections pass", || count("passed") == FAMILIES.len());

    nft(site.host(1), "insert rule inet host input tcp sport 5000 drop");
    assert_eq!(count("failed"), FAMILIES.len());
}
