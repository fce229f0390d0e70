//! Method `snat` with servers on the members' own hosts, which listen only on their own addresses.

mod bridges;
mod foreign_filters;
mod patroni;
mod recipes;

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use phalanx_flow::encap::hand_off_overhead;
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::ip;
use phalanx_integration::network::{FAMILIES, Family, Network};
use phalanx_integration::server::Server;
use phalanx_integration::{
    Daemons, SOON, SiteDirectory, forwarder, nft, output, program, stdout_of, text, until,
};
use phalanx_lab::member::HASH_SEED;
use phalanx_lab::metrics;
use phalanx_lab::netns::Netns;
use serde_json::Value;

use super::echo::{Connection, start_server};
use super::{NatSite, web_backends, web_services};

const PAGE: &str = include_str!("../../../../../docs/set-up/shared-machines.md");
const PORT: u16 = 5000;
const SERVER_PORT: u16 = 5432;
/// The number of a host that is no member.
const APART: u8 = 21;
/// Enough for hundreds of full segments.
const BULK: usize = 500_000;
/// With this many connections to a server, each member owns some, but for a chance of one in a thousand.
const EACH: usize = 12;

/// Tests the reverse path, and admits the server's port only from the prefixes and only on `eth0`.
const FIREWALL: &str = "table inet strict {
    chain paths { type filter hook prerouting priority 10; tcp dport 5432 iifname != lo fib saddr . iif oif missing drop; }
    chain input {
        type filter hook input priority 0;
        iifname eth0 ip saddr 10.0.1.224/29 accept
        iifname eth0 ip6 saddr fd00:1::e0/125 accept
        tcp dport 5432 drop
    }
}";

/// Members on one LAN, with strict reverse path filters.
struct Machines {
    daemons: Daemons,
    network: Network,
}

fn set_port(switch: &Netns, id: u32, state: &str) {
    ip(switch, &format!("link set port1-{} {state}", 10 + id));
}

impl Machines {
    fn new(count: u32) -> Self {
        let network = Network::build(count);
        let daemons =
            Daemons::new(network.members.clone(), &program(), SiteDirectory::temporary().with_pins());
        Self { daemons, network }
    }

    fn host(&self, id: u32) -> &Netns {
        &self.network.members[id as usize - 1]
    }

    /// Starts an echo server on each machine, in both families.
    fn serve(&self) -> Vec<Server> {
        let sockets = self.daemons.ids().flat_map(|id| FAMILIES.map(|family| (id, server(family, id))));
        sockets.map(|(id, socket)| start_server(self.host(id), socket)).collect()
    }

    fn start(&mut self, services: &str) {
        let seeds: Vec<String> = self.daemons.ids().map(|id| Family::V4.member(id).to_string()).collect();
        for id in self.daemons.ids() {
            let text = format!(
                "[member]\nid = {id}\nseeds = {seeds:?}\nanswer_arp = true\n\
                 [cluster]\nname = \"shared\"\nkey_file = \"cluster.key\"\nhash_seed = \"{HASH_SEED}\"\n\
                 [forwarder]\nkind = \"{}\"\nmax_flows = 4096\npin_dir = \"{}\"\n\
                 [admin]\nlisten = \"{}\"\n{services}",
                forwarder().as_str(),
                self.daemons.directory.pin_dir(id).display(),
                metrics::ADMIN,
            );
            let member = self.daemons.member(id);
            member.configure(&member.with_state_dir(&member.with_socket(&text))).unwrap();
            self.daemons.spawn(id);
        }
        self.daemons.until_settled();
    }

    fn plug_in(&self, id: u32) {
        set_port(&self.network.switch, id, "up");
    }

    fn cut_power(&mut self, id: u32) {
        self.daemons.cut_power(id, || set_port(&self.network.switch, id, "down"));
    }

    /// Counts the addresses that a machine maps to its own MAC address.
    fn reflected(&self, id: u32) -> usize {
        let mac = self.host(id).netlink().unwrap().link("eth0").unwrap().mac.unwrap();
        ip(self.host(id), "neighbour show dev eth0").matches(&mac.to_string()).count()
    }

    fn has_egress_filter(&self, id: u32) -> bool {
        stdout_of(self.host(id), Command::new("tc").args(["filter", "show", "dev", "eth0", "egress"]))
            .contains("mirred")
    }

    /// Waits until the machines together return the replies to all source addresses.
    fn until_reflected(&self, ids: &[u32]) {
        // With XDP, a peer takes them.
        if forwarder() != ForwarderKind::Xdp || ids.len() == 1 {
            until("each source address has an entry", || {
                ids.iter().map(|id| self.reflected(*id)).sum::<usize>() >= 16
            });
        }
    }
}

/// Returns the block of code on a page of the manual that contains `words`.
fn block(page: &'static str, words: &str) -> &'static str {
    let mut blocks = page.split("```").skip(1).step_by(2);
    let block = blocks.find(|block| block.contains(words)).unwrap_or_else(|| panic!("no block has {words}"));
    block.split_once('\n').expect("a language").1
}

fn server(family: Family, id: u32) -> SocketAddr {
    (family.member(id), SERVER_PORT).into()
}

fn vip(family: Family) -> SocketAddr {
    (family.vip(), PORT).into()
}

/// Renders the service of each family, with the hosts of these numbers as its backends.
fn services(hosts: &[u8], lines: &str) -> String {
    let service = |family: Family| {
        let backend =
            |host: &u8| format!("{{ address = \"{}\", port = {SERVER_PORT} }}", family.address(1, *host));
        format!(
            "[[service]]\nname = \"db{}\"\naddress = \"{}\"\nport = {PORT}\nmethod = \"snat\"\nsource = \"{}/{}\"\n\
             backend = [{}]\n{lines}\n",
            if family == Family::V4 { 4 } else { 6 },
            family.vip(),
            family.address(1, 224),
            if family == Family::V4 { 29 } else { 125 },
            hosts.iter().map(backend).collect::<Vec<_>>().join(", "),
        )
    };
    FAMILIES.map(service).concat()
}

/// Renders a service with `backends = "members"`, whose VIP has this number.
fn on_members(method: &str, number: u8, lines: &str) -> String {
    format!(
        "[[service]]\nname = \"{method}\"\naddress = \"10.0.1.{number}\"\nport = 80\nmethod = \"{method}\"\n\
         backends = \"members\"\n{lines}\n"
    )
}

/// Opens [`EACH`] connections in each family to the server of the host with this number.
fn open_to(client: &Netns, host: u8) -> Vec<Connection> {
    let mut connections = Vec::new();
    for family in FAMILIES {
        let wanted = connections.len() + EACH;
        for _ in 0..40 * EACH {
            let (connection, _) = Connection::connect(client, vip(family));
            if connection.backend.ip() == family.address(1, host) {
                connections.push(connection);
            }
            if connections.len() == wanted {
                break;
            }
        }
        assert_eq!(connections.len(), wanted, "connections to host {host}");
    }
    connections
}

fn assert_alive(connections: &[Connection], length: usize, what: &str) {
    connections.iter().for_each(|connection| connection.assert_echoes(length, what));
}

/// Runs `phalanx doctor`, and returns the details of a check's findings with this outcome.
fn findings(daemons: &Daemons, check: &str, outcome: &str) -> Vec<String> {
    let report: Value =
        serde_json::from_slice(&daemons.command(1, &["doctor", "--json"]).output().unwrap().stdout).unwrap();
    let check =
        report["checks"].as_array().unwrap().iter().find(|one| one["name"] == check).expect("the check");
    let findings =
        check["findings"].as_array().unwrap().iter().filter(|finding| finding["outcome"] == outcome);
    findings.map(|finding| finding["detail"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn clients_everywhere_pass_strict_firewalls() {
    let mut site = Machines::new(2);
    let apart = site.network.add_host(APART);
    let _servers = site.serve();
    let _apart = FAMILIES.map(|family| start_server(&apart, (family.address(1, APART), SERVER_PORT).into()));
    site.daemons.ids().for_each(|id| drop(nft(site.host(id), FIREWALL)));
    site.start(&services(&[11, 12, APART], ""));
    site.until_reflected(&[1, 2]);

    let other_host =
        || site.daemons.ids().map(|id| site.daemons.metric(id, "phalanx_other_host_total", "")).sum::<f64>();
    let before = other_host();
    for client in [&site.network.client, site.host(1), site.host(2)] {
        for host in [11, 12, APART] {
            assert_alive(&open_to(client, host), 20_000, client.name());
        }
    }
    // The switch floods a few frames. Each of the 144 connections to a machine would add several more.
    assert!(other_host() - before < 50.0, "{} frames count as another host's", other_host() - before);

    let setting = |name: &str| {
        let path = format!("/proc/sys/net/ipv4/conf/eth0/{name}");
        site.host(1).enter(|| std::fs::read_to_string(&path)).unwrap().unwrap()
    };
    assert_eq!(setting("accept_local"), "0\n");
    assert_ne!(setting("rp_filter"), "2\n");
}

#[test]
fn connections_survive_the_daemon_beside_their_server() {
    let mut site = Machines::new(2);
    let _servers = site.serve();
    site.start(&services(&[11], "health = { kind = \"tcp\", on_failure = \"reset\" }"));
    let mut connections = open_to(&site.network.client, 11);
    connections.extend(open_to(site.host(1), 11));

    site.daemons.member_mut(1).leave().unwrap();
    until("the member has left", || {
        assert_alive(&connections, 100, "the member leaves");
        site.daemons.has_left(1)
    });
    assert_eq!((site.reflected(1), site.has_egress_filter(1)), (0, false));
    connections.extend(open_to(&site.network.client, 11));
    site.daemons.spawn(1);
    site.daemons.until_settled();
    until("the member has entries", || site.reflected(1) > 0 || forwarder() == ForwarderKind::Xdp);
    assert_eq!(site.reflected(2), 0, "a host without a server");
    assert_alive(&connections, 100, "the member has joined");

    site.daemons.kill(1);
    until("the peer's announcements replace the entries", || {
        assert_alive(&connections, 100, "the member is killed");
        site.reflected(1) == 0
    });
    connections.extend(open_to(&site.network.client, 11));
    assert_alive(&connections, 100, "the member is gone");
}

#[test]
fn member_whose_checks_alone_fail_steps_aside_and_never_uses_the_spare() {
    let mut site = Machines::new(2);
    let _servers = site.serve();
    let health =
        "health = { kind = \"tcp\", interval = \"500ms\", timeout = \"500ms\", on_recovery = \"manual\" }";
    let both = services(&[11, 12], health).replace(".12\"", ".12\", spare = true");
    site.start(&both[..both.rfind("[[service]]").expect("the service for IPv6")]);
    let rule = "type filter hook input priority 0; ip saddr 10.0.1.12 tcp dport 5432 reject with tcp reset;";
    nft(site.host(1), &format!("table ip checks {{ chain c {{ {rule} }}; }}"));
    let until_reaching_only_the_primary = |what: &str, has_stepped_aside: bool| {
        until(what, || {
            let backend = Connection::connect(&site.network.client, vip(Family::V4)).0.backend;
            assert_eq!(backend, server(Family::V4, 1));
            site.daemons.problem_codes().contains("backends_unreachable") == has_stepped_aside
        });
    };
    until_reaching_only_the_primary("the member steps aside", true);
    nft(site.host(1), "delete table ip checks");
    until_reaching_only_the_primary("the member returns", false);
    assert_eq!(site.daemons.backend_status(2, 0, 0)["drain"], false);
    assert!(!site.daemons.problem_codes().contains("failover_disputed"));
}

#[test]
fn last_machine_serves_alone() {
    let mut site = Machines::new(2);
    let _servers = site.serve();
    nft(site.host(1), FIREWALL);
    site.start(&services(&[11], ""));
    let connections = open_to(&site.network.client, 11);
    site.cut_power(2);
    assert_alive(&connections, 100, "the other machine has lost power");
    site.until_reflected(&[1]);
    let punted = || {
        let (_, text) = site.daemons.get(1, "/metrics").unwrap();
        metrics::samples(&text)
            .filter(|(name, _)| name.starts_with("phalanx_punted_total"))
            .map(|(_, count)| count)
            .sum::<f64>()
    };
    let before = punted();
    assert_alive(&connections, BULK, "one machine is left");
    let passed = punted() - before;
    assert!(passed < 100.0 || forwarder() == ForwarderKind::Xdp, "{passed} packets have passed the daemon");

    assert_alive(&open_to(site.host(1), 11), 20_000, "a program on the last machine");

    // Negative control: this qdisc has no egress, and the firewall blocks a route to the hairpin.
    let tc = |arguments: &str| {
        output(site.host(1), Command::new("tc").args(arguments.split(' '))).status.success()
    };
    until("the qdisc is replaced", || tc("qdisc del dev eth0 clsact") && tc("qdisc add dev eth0 ingress"));
    until("the member reports it", || {
        text(&site.daemons.phalanx(1, &["problems"]).stdout).contains("qdisc ingress")
    });
    let is_accepted = || site.network.client.connect(vip(Family::V4), Duration::from_millis(500)).is_ok();
    assert!(!(0..8).any(|_| is_accepted()));
    assert!(tc("qdisc del dev eth0 ingress"));
    site.until_reflected(&[1]);
    assert_alive(&connections, 100, "the member has restored its filter");

    site.daemons.kill(1);
    assert!(site.has_egress_filter(1));
    site.daemons.detach(1);
    assert_eq!((site.reflected(1), site.has_egress_filter(1)), (0, false));
}

#[test]
fn segments_of_the_own_server_leave_room_for_a_hand_off() {
    const MTU: u32 = 1400;
    let mut site = Machines::new(1);
    ip(site.host(1), &format!("link set eth0 mtu {MTU}"));
    site.start(&services(&[11], ""));
    site.until_reflected(&[1]);
    for family in FAMILIES {
        let listener = site.host(1).listen(server(family, 1), 8).unwrap();
        let _client = site.network.client.connect(vip(family), SOON).unwrap();
        let mut mss = None;
        until("the server has the connection", || {
            mss = listener.accept().and_then(|(stream, _)| socket2::SockRef::from(&stream).tcp_mss()).ok();
            mss.is_some()
        });
        // The route alone would leave no room for a hand-off.
        let headers = if family == Family::V4 { 40 } else { 60 };
        assert!(mss.unwrap() + headers + u32::from(hand_off_overhead(4)) <= MTU, "{family:?}: {mss:?}");
    }
}

#[test]
fn own_server_sends_no_big_tcp() {
    let mut site = Machines::new(1);
    ip(site.host(1), "link set eth0 gso_max_size 185000");
    site.start(&services(&[11], ""));
    until("the limit is lowered", || ip(site.host(1), "-d link show eth0").contains("gso_max_size 65536"));
}

/// With `l2`, members take each other's frames for balanced ones. With `gue`, the outer packets are for the same address.
#[test]
fn other_methods_share_the_machines_but_not_the_vip() {
    let mut site = Machines::new(2);
    let _servers = site.serve();
    let any = SocketAddr::from(([0, 0, 0, 0], 80));
    let _web = [1, 2].map(|id| start_server(site.host(id), any));
    site.daemons.ids().for_each(|id| drop(nft(site.host(id), FIREWALL)));
    let checked = "health = { kind = \"tcp\" }";
    site.start(
        &[services(&[11, 12], ""), on_members("l2", 101, checked), on_members("gue", 102, checked)].concat(),
    );
    site.until_reflected(&[1, 2]);
    for client in [&site.network.client, site.host(1)] {
        for host in [11, 12] {
            assert_alive(&open_to(client, host), 20_000, client.name());
        }
        for number in [101, 102].repeat(2 * EACH) {
            Connection::connect(client, ([10, 0, 1, number], 80).into()).0.assert_echoes(100, "the web site");
        }
    }
    assert_eq!(site.daemons.problem_codes().into_iter().collect::<Vec<_>>(), [""; 0]);

    let file = site.daemons.directory.path().join("web.toml");
    std::fs::write(&file, on_members("l2", 100, "").replacen("\"l2\"", "\"web\"", 1)).unwrap();
    let refusal = site.daemons.run_refused(1, &["apply", file.to_str().unwrap()]);
    assert!(refusal.contains("give web method \"snat\""), "{refusal}");
}

#[test]
fn short_pause_of_a_daemon_resets_no_connection_to_its_server() {
    let mut site = Machines::new(2);
    let _web = [1, 2].map(|id| start_server(site.host(id), ([0, 0, 0, 0], 80).into()));
    site.start(&on_members("l2", 101, "health = { kind = \"tcp\", on_failure = \"reset\" }"));
    site.daemons.ids().for_each(|id| site.daemons.until_health(id, 0, ["healthy", "healthy"]));
    let connect = |_| Connection::connect(&site.network.client, ([10, 0, 1, 101], 80).into()).0;
    let connections: Vec<Connection> = (0..2 * EACH).map(connect).collect();

    site.daemons.member_mut(2).pause().unwrap();
    site.daemons.until_health(1, 0, ["healthy", "unhealthy"]);
    // Long enough for the probes of a reset, and well below the confirmation time.
    std::thread::sleep(Duration::from_millis(400));
    site.daemons.member_mut(2).resume().unwrap();
    site.daemons.until_health(1, 0, ["healthy", "healthy"]);
    assert_alive(&connections, 100, "after the pause");
}

/// The other floating IP keeps each host a backend, whose frames from members count as balanced already.
#[test]
fn members_reach_a_vip_whose_floating_ip_has_become_source_nat() {
    let mut site = Machines::new(2);
    let _servers = site.serve();
    let _web = [1, 2].map(|id| start_server(site.host(id), ([0, 0, 0, 0], 80).into()));
    site.start(&on_members("l2", 101, ""));
    let file = site.daemons.directory.path().join("services.toml");
    let apply = |services: &str| {
        std::fs::write(&file, services).unwrap();
        site.daemons.run_ok(1, &["apply", "--prune", "--force", file.to_str().unwrap()]);
    };
    let floating = on_members("l2", 100, "").replacen("\"l2\"", "\"web\"", 1);
    apply(&floating);
    let has_vip = |id| ip(site.host(id), "address show dev lo").contains("10.0.1.100/");
    until("both hosts have the VIP", || has_vip(1) && has_vip(2));
    Connection::connect(&site.network.client, ([10, 0, 1, 100], 80).into())
        .0
        .assert_echoes(100, "the floating IP");

    apply(&services(&[11, 12], ""));
    site.until_reflected(&[1, 2]);
    until("neither host has the VIP", || !has_vip(1) && !has_vip(2));
    for client in [&site.network.client, site.host(1), site.host(2)] {
        assert_alive(&open_to(client, 11), 100, client.name());
    }

    // The floating IP cannot return in a member's file either.
    let config = site.daemons.config_path(1);
    std::fs::write(&config, std::fs::read_to_string(&config).unwrap() + &floating).unwrap();
    let reload = site.daemons.command(1, &["reload"]).output().unwrap();
    assert_eq!(reload.status.code(), Some(2), "{reload:?}");
    let refusal = String::from_utf8_lossy(&reload.stderr);
    assert!(refusal.contains("service web puts VIP 10.0.1.100 on that host's lo"), "{refusal}");
}

/// A lone member has no peer whose probes would arrive from the LAN.
#[test]
fn doctor_tests_the_own_server_through_its_firewall() {
    let mut site = Machines::new(1);
    let _servers = site.serve();
    site.start(&services(&[11], "health = { kind = \"tcp\" }"));
    site.until_reflected(&[1]);
    until("doctor passes", || site.daemons.phalanx(1, &["doctor"]).status.success());
    nft(
        site.host(1),
        "table inet local { chain input { type filter hook input priority 0; iifname != lo tcp dport 5432 drop; }; }",
    );
    let failures = findings(&site.daemons, "source_prefix", "failed");
    assert!(failures.len() == 2 && failures[0].contains("accepts no SYN"), "{failures:?}");
}

#[test]
fn doctor_finds_the_default_route_beside_routes_for_bogons() {
    let mut site = Machines::new(2);
    for prefix in ["203.0.113.0/24", "192.0.0.0/24", "2001:db8::/32", "3fff::/20"] {
        ip(site.host(1), &format!("route add blackhole {prefix}"));
    }
    site.start(&services(&[11], ""));
    assert_eq!(findings(&site.daemons, "clients", "failed"), [""; 0]);

    // Negative control: a route for the bogons is no default route either.
    for prefix in ["203.0.113.0/24", "192.0.0.0/24"] {
        ip(site.host(1), &format!("route replace {prefix} via 10.0.1.1"));
    }
    ip(site.host(1), "route del default");
    let failures = findings(&site.daemons, "clients", "failed");
    assert!(failures.len() == 1 && failures[0].contains("no IPv4 default route"), "{failures:?}");
}

/// The status port passes every check, while the servers do not listen where the clients' packets arrive.
#[test]
fn doctor_tries_the_services_own_port() {
    let mut site = Machines::new(2);
    let listen = |site: &Machines, address: IpAddr, port| {
        [1, 2].map(|id| start_server(site.host(id), (address, port).into()))
    };
    let any = IpAddr::from([0_u16; 8]);
    let _status = listen(&site, any, 8008);
    let checked = "health = { kind = \"tcp\", port = 8008 }";
    site.start(
        &[services(&[11, 12], checked), on_members("l2", 101, checked), on_members("gue", 102, checked)]
            .concat(),
    );
    until("doctor names each server", || {
        let refusals = findings(&site.daemons, "backends", "failed");
        refusals.len() >= 4
            && refusals.iter().all(|detail| detail.contains("refuses connections to 10.0.1.10"))
    });
    assert_eq!(findings(&site.daemons, "source_prefix", "failed").len(), 4);

    let _servers = (site.serve(), listen(&site, any, 80));
    until("doctor passes", || site.daemons.phalanx(1, &["doctor"]).status.success());

    nft(
        site.host(2),
        "table inet local { chain input { type filter hook input priority 0; tcp dport 80 drop; }; }",
    );
    let silent = findings(&site.daemons, "backends", "untested");
    assert!(
        !silent.is_empty() && silent.iter().all(|detail| detail.contains("does not answer a SYN")),
        "{silent:?}"
    );
}

#[test]
fn doctor_tries_the_own_port_of_a_nat_backend() {
    let mut site = NatSite::new();
    // The second backend's server has the status port. Nothing listens on the first one's port of the IPv4 service.
    let services = web_services(0..1)
        .replace("kind = \"tcp\"", "kind = \"tcp\"\nport = 8081")
        .replacen("8080", "8079", 1);
    site.start("", &services);
    site.until_healthy(2);
    let failures = findings(&site, "backends", "failed");
    let refusal = format!("refuses connections to {}:8079", web_backends(Family::V4)[0].ip());
    assert!(failures.len() == 1 && failures[0].ends_with(&refusal), "{failures:?}");
    assert_eq!(findings(&site, "backends", "passed").len(), 1);
}
