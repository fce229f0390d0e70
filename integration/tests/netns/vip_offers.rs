//! Members advertise only the VIPs that the cluster can serve, by ARP or NDP and by routes. Needs root.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Output};
use std::thread::sleep;
use std::time::Duration;

use phalanx::lab::member::{BackendLine, ClusterFile, Member, write_key};
use phalanx::lab::metrics;
use phalanx::lab::network::{SERVICE_PORT, World, WorldOptions};
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::manual_cluster::{cluster_file, directory, hosts};
use phalanx_integration::{PrintLogsOnPanic, SOON, program, until};
use phalanx_netlink::{Address, Family};
use serde_json::{Value, json};
use tempfile::TempDir;

const BOTH_METHODS: &str = "answer_arp = true\nroute_table = 100";
const WITHDRAW: &str = "all_down = \"withdraw\"\n";

/// Two members, a backend and a client on one segment.
struct Site {
    members: Vec<Member>,
    file: ClusterFile,
    key: PathBuf,
    ipv6: bool,
    world: World,
    _logs: PrintLogsOnPanic,
    _directory: TempDir,
}

impl Site {
    /// Starts the members, each with its lines for `[member]`. The service `web` is on VIP 0.
    fn start(forwarder: ForwarderKind, ipv6: bool, member_lines: [&str; 2]) -> Self {
        let world = World::build(WorldOptions { ipv6, xdp: forwarder == ForwarderKind::Xdp, ..hosts(3, 1) })
            .expect("a site: these tests need root");
        let directory = directory();
        let path = directory.path();
        let address = world.backends[0].address(ipv6);
        let file = ClusterFile {
            seeds: world.members[..2].iter().map(|host| host.v4).collect(),
            service: vip(ipv6, 0),
            service_lines: WITHDRAW.to_owned(),
            backends: vec![BackendLine { number: 1, address, weight: 100, drain: false, site: None }],
            forwarder,
            forwarder_lines: "max_flows = 4096\npin_dir = \"\"".to_owned(),
            ..cluster_file(&world)
        };
        let key = path.join("cluster.key");
        write_key(&key).expect("a key");
        let members = world.members[..2].iter();
        let members =
            members.map(|host| Member::new(host.number, host.netns.clone(), &program(), path)).collect();
        let _logs = PrintLogsOnPanic(path.to_owned());
        let mut site = Self { members, file, key, ipv6, world, _logs, _directory: directory };
        for (id, lines) in (1..).zip(member_lines) {
            site.configure(id, lines, "");
            site.members[id - 1].start().expect("start");
        }
        until("both members are active, and one answers", || {
            [1, 2].iter().all(|id| {
                let members = site.ask(*id, "/v1/members");
                let is_active = |at: usize| members["members"][at]["state"] == "active";
                is_active(0) && is_active(1) && site.status(*id, 0)["answered_by"].is_u64()
            })
        });
        site
    }

    fn configure(&self, id: usize, member_lines: &str, services: &str) {
        let file = ClusterFile { member_lines: member_lines.to_owned(), ..self.file.clone() };
        let text = file.to_toml(id as u32, self.world.members[id - 1].v4, 100, &self.key) + services;
        self.members[id - 1].configure(&self.members[id - 1].with_socket(&text)).expect("write");
    }

    /// Reloads a member with further services.
    fn reload(&self, id: usize, services: &str) {
        self.configure(id, BOTH_METHODS, services);
        self.members[id - 1].reload().expect("SIGHUP");
    }

    fn service(&self, number: u8, port: u16, lines: &str) -> String {
        format!(
            "\n[[service]]\nname = \"s{number}-{port}\"\naddress = \"{}\"\nport = {port}\nmethod = \"l2\"\n{lines}\
             [[service.backend]]\naddress = \"{}\"\n",
            vip(self.ipv6, number),
            self.backend()
        )
    }

    fn backend(&self) -> String {
        self.world.backends[0].address(self.ipv6).to_string()
    }

    fn ask(&self, id: usize, path: &str) -> Value {
        metrics::ask(&self.world.members[id - 1].netns, path).unwrap_or_default()
    }

    /// Returns a member's entry for a VIP in `/v1/services`.
    fn status(&self, id: usize, number: u8) -> Value {
        self.ask(id, "/v1/services")["vips"][usize::from(number)].clone()
    }

    fn until_reason(&self, id: usize, number: u8, reason: &str) {
        until(reason, || {
            self.status(id, number)["reason"].as_str().is_some_and(|text| text.contains(reason))
        });
    }

    fn has_route(&self, id: usize, number: u8) -> bool {
        let family = if self.ipv6 { Family::V6 } else { Family::V4 };
        let routes =
            self.world.members[id - 1].netns.netlink().expect("netlink").routes(family).expect("routes");
        routes.iter().any(|route| route.table == 100 && route.destination == vip(self.ipv6, number))
    }

    fn until_routes(&self, number: u8, present: bool) {
        until("the routes follow", || [1, 2].iter().all(|id| self.has_route(*id, number) == present));
    }

    fn until_safe(&self) {
        until("both are safe to lose", || {
            [1, 2].iter().all(|id| self.ask(*id, "/healthz")["safe_to_lose"] == true)
        });
    }

    fn was_withdrawn(&self, id: usize, number: u8) -> bool {
        self.ask(id, "/v1/changes")
            .to_string()
            .contains(&format!("VIP {} is withdrawn", vip(self.ipv6, number)))
    }

    fn phalanx(&self, id: usize, words: &[&str]) -> Output {
        let socket = self.members[id - 1].socket();
        Command::new(program()).args(words).arg("--socket").arg(socket).output().expect("run")
    }

    fn serve(&self, number: u8) -> TcpListener {
        let (netns, address) = (&self.world.backends[0].netns, vip(self.ipv6, number));
        let mut netlink = netns.netlink().expect("netlink");
        let index = netlink.link("lo").expect("lo").index;
        let prefix = if self.ipv6 { 128 } else { 32 };
        netlink.add_address(&Address { index, address, prefix }).expect("an address");
        let listener = netns.listen(SocketAddr::new(address, SERVICE_PORT), 64).expect("a server");
        listener.set_nonblocking(false).expect("a listener that waits");
        listener
    }

    fn connect(&self, number: u8, timeout: Duration) -> Option<TcpStream> {
        self.world.members[2]
            .netns
            .connect(SocketAddr::new(vip(self.ipv6, number), SERVICE_PORT), timeout)
            .ok()
    }
}

/// Returns an unused address in the segment's subnet.
fn vip(ipv6: bool, number: u8) -> IpAddr {
    if ipv6 {
        Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, 0x200 + u16::from(number)).into()
    } else {
        Ipv4Addr::new(10, 0, 1, 200 + number).into()
    }
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn new_vips_wait_for_every_member() {
    // More VIPs than gossip's list of exceptions can hold.
    new_vips_wait(ForwarderKind::Rawsock, false, 30);
}

#[test]
fn new_vips_wait_for_every_member_with_xdp_and_ipv6() {
    new_vips_wait(ForwarderKind::Xdp, true, 4);
}

fn new_vips_wait(forwarder: ForwarderKind, ipv6: bool, count: u8) {
    let site = Site::start(forwarder, ipv6, [BOTH_METHODS; 2]);
    let _servers = [site.serve(0), site.serve(count)];
    let address = SocketAddr::new(vip(ipv6, 0), 81);
    let _silent = site.world.backends[0].netns.listen(address, 64).expect("a server that never replies");
    site.until_routes(0, true);
    // The new port on the VIP in use has a check that times out, so its backend stays unknown.
    let slow_check = "[service.health]\nkind = \"http\"\ninterval = \"60s\"\ntimeout = \"60s\"\n";
    let mut services = site.service(0, 81, &format!("{WITHDRAW}{slow_check}"));
    services.extend((1..=count).map(|number| site.service(number, SERVICE_PORT, "")));

    site.reload(1, &services);
    site.until_reason(1, count, "member 2 does not have the same services");
    assert!(site.connect(count, Duration::from_millis(1500)).is_none());
    assert!(
        (1..=count)
            .all(|number| site.status(1, number)["answered_by"].is_null() && !site.has_route(1, number))
    );
    assert!(site.ask(1, "/healthz")["notes"].to_string().contains("more): the VIP is new"));
    assert!(site.status(1, 0)["answered_by"].is_u64());
    assert_eq!(site.status(1, 0)["answered_by"], site.status(2, 0)["answered_by"]);

    // Negative control: with the services on both members, the VIPs work.
    site.reload(2, &services);
    site.until_routes(count, true);
    until("a member answers", || site.connect(count, Duration::from_secs(1)).is_some());
    assert!((0..10).all(|_| site.connect(count, SOON).is_some()));
    until("the API lists both routes", || site.status(1, count)["routed_by"] == json!([1, 2]));

    site.reload(1, "");
    until("the member that still has the VIPs answers", || {
        (1..=count).all(|number| site.status(2, number)["answered_by"] == 2)
    });
    assert!(!site.was_withdrawn(1, 0) && !site.was_withdrawn(2, 0) && !site.was_withdrawn(2, count));
    until("negative control: the history shows withdrawals", || site.was_withdrawn(1, count));
}

#[test]
fn drained_service_is_withdrawn_after_its_last_connection() {
    drained_service_is_withdrawn(ForwarderKind::Rawsock);
}

#[test]
fn drained_service_is_withdrawn_after_its_last_connection_with_xdp() {
    drained_service_is_withdrawn(ForwarderKind::Xdp);
}

fn drained_service_is_withdrawn(forwarder: ForwarderKind) {
    let site = Site::start(forwarder, false, [BOTH_METHODS; 2]);
    let listener = site.serve(0);
    site.until_safe();
    // Member 2 holds no flows, so only its peer can tell it that a connection is open.
    let output = site.phalanx(1, &["drain", "--member", "2"]);
    assert!(output.status.success() && stderr(&output).contains("have no backup"), "{output:?}");
    until("member 2 owns nothing", || site.ask(1, "/v1/members")["members"][1]["rows_owned"] == 0);
    let mut client = site.connect(0, SOON).expect("a connection");
    let (mut server, _) = listener.accept().expect("a connection");
    server.set_read_timeout(Some(SOON)).expect("a timeout");

    assert!(site.phalanx(1, &["drain", &site.backend(), "--force"]).status.success());
    sleep(Duration::from_secs(5));
    assert!(!site.was_withdrawn(1, 0) && !site.was_withdrawn(2, 0), "a connection is open");
    client.write_all(b"x").and_then(|()| server.read_exact(&mut [0])).expect("the connection works");

    drop((client, server));
    site.until_routes(0, false);
    site.until_reason(2, 0, "all backends of service web are drained");
    until("no member answers", || site.status(1, 0)["answered_by"].is_null());
    assert!(site.phalanx(1, &["undrain", &site.backend()]).status.success());
    site.until_routes(0, true);
}

#[test]
fn cluster_starts_from_one_file_without_services() {
    starts_without_services(ForwarderKind::Rawsock);
}

#[test]
fn cluster_starts_from_one_file_without_services_with_xdp() {
    starts_without_services(ForwarderKind::Xdp);
}

fn starts_without_services(forwarder: ForwarderKind) {
    let mut site = Site::start(forwarder, false, [BOTH_METHODS; 2]);
    let listener = site.serve(1);
    let file = ClusterFile { member_lines: BOTH_METHODS.to_owned(), ..site.file.clone() };
    let text = file.to_toml(1, site.world.members[0].v4, 100, &site.key);
    let is_shared = |line: &&str| !["id ", "address ", "interfaces "].iter().any(|key| line.starts_with(key));
    let lines = text.split_inclusive('\n').take_while(|line| !line.starts_with("[[service]]"));
    let shared: String = lines.filter(is_shared).collect();
    for member in &mut site.members {
        member.kill().expect("kill");
        member.configure(&member.with_socket(&shared)).expect("write");
    }
    site.members.iter_mut().for_each(|member| member.start().expect("start"));
    site.until_safe();
    let reload = |services: &str| {
        for (id, member) in (1..).zip(&site.members) {
            member.configure(&member.with_socket(&(shared.clone() + services))).expect("write");
            let output = site.phalanx(id, &["reload"]);
            assert!(output.status.success(), "{output:?}");
        }
    };
    let with_backend = site.service(1, SERVICE_PORT, "[service.health]\nkind = \"tcp\"\n");
    let without_backend = with_backend.split("[[service.backend]]").next().expect("a service");

    reload(without_backend);
    site.until_reason(1, 0, "has no backends");
    assert!(!site.has_route(1, 1));

    reload(&with_backend);
    site.until_routes(1, true);
    until("a member answers", || site.connect(1, Duration::from_secs(1)).is_some());
    let mut client = site.connect(1, SOON).expect("a connection");
    let is_client = |(_, from): &(TcpStream, SocketAddr)| client.local_addr().is_ok_and(|own| own == *from);
    let (mut server, _) =
        std::iter::from_fn(|| listener.accept().ok()).find(is_client).expect("a connection");
    server.set_read_timeout(Some(SOON)).expect("a timeout");

    reload(without_backend);
    until("new connections are dropped and counted", || {
        let is_counted = |host: &phalanx::lab::network::Host| {
            let (_, text) = metrics::get(&host.netns, "/metrics").expect("metrics");
            metrics::samples(&text).any(|(name, value)| name.contains("no_backend") && value > 0.0)
        };
        site.connect(1, Duration::from_millis(200)).is_none()
            && site.world.members[..2].iter().any(is_counted)
    });
    assert_eq!(site.ask(1, "/v1/services")["services"][0]["fail_open"], false);
    assert!(site.has_route(1, 1) && site.has_route(2, 1));
    client.write_all(b"x").and_then(|()| server.read_exact(&mut [0])).expect("the connection works");

    reload("");
    site.until_routes(1, false);
    site.until_safe();
}

#[test]
fn last_member_that_answers_arp_refuses_to_leave() {
    last_advertiser_refuses_to_leave("route_table = 100");
}

#[test]
fn last_member_with_a_route_refuses_to_leave() {
    last_advertiser_refuses_to_leave("answer_arp = true");
}

fn last_advertiser_refuses_to_leave(second_member: &str) {
    let site = Site::start(ForwarderKind::Rawsock, false, [BOTH_METHODS, second_member]);
    let risk = "no other member can advertise VIP 10.0.1.200";
    until("member 2 is safe to lose, and member 1 is not", || {
        site.ask(2, "/healthz")["safe_to_lose"] == true && site.ask(1, "/healthz")["reasons"] == json!([risk])
    });
    assert_eq!(site.ask(1, "/healthz")["safe_to_lose"], false);
    let output = site.phalanx(1, &["leave", "--wait"]);
    assert!(output.status.code() == Some(1) && stderr(&output).contains(risk), "{output:?}");
    assert!(site.has_route(1, 0));
    let output = site.phalanx(1, &["leave", "--wait", "--force"]);
    let said = stderr(&output) + &String::from_utf8_lossy(&output.stdout);
    assert!(said.contains("no other member advertises its VIPs"), "{output:?}");
}

#[test]
fn drained_member_answers_only_as_the_last_resort() {
    let mut site = Site::start(ForwarderKind::Rawsock, false, ["answer_arp = true"; 2]);
    site.until_safe();
    let first = site.status(1, 0)["answered_by"].as_u64().expect("a member") as usize;
    let other = 3 - first;
    assert!(site.phalanx(1, &["drain", "--member", &first.to_string()]).status.success());
    site.until_reason(first, 0, "this member is drained");
    until("the other member answers", || site.status(other, 0)["answered_by"] == other);

    site.members[other - 1].leave().expect("SIGTERM");
    until("the drained member answers", || site.status(first, 0)["answered_by"] == first);
}

/// Negative control of the refusals: a member with a successor leaves.
#[test]
fn member_leaves_if_another_can_advertise_its_vips() {
    let site = Site::start(ForwarderKind::Rawsock, false, [BOTH_METHODS; 2]);
    site.until_routes(0, true);
    site.until_safe();
    let output = site.phalanx(1, &["leave", "--wait"]);
    assert!(output.status.success(), "{output:?}");
}
