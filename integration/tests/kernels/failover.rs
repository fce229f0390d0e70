//! Two members share a VIP on a LAN through `answer_arp`, and the one that advertises it crashes.
//!
//! Before the crash, a reload adds a backend and sets the weight of the old one to 0. Every open connection then depends on its
//! flow record.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use phalanx_integration::veth_fixture::ip;
use phalanx_linux::Mac;
use serde_json::Value;

use crate::network_fixture::{Daemon, GuestSite, Host, MTU, NEIGHBOUR4, PORT, cable, service, within};

/// The VIP is in the LAN's subnet, so the router resolves it by ARP.
pub(crate) const VIP: &str = "10.9.1.100";
const NEW_BACKEND: &str = "10.9.1.22";
const CONNECTIONS: usize = 100;
/// Members confirm a failure after 2 s. The survivor must advertise the VIP earlier, as soon as it suspects one.
const FAILOVER_LIMIT: Duration = Duration::from_secs(2);
/// For a second after a change, the survivor of a crash would guess the previous backend, and need no record.
const CHANGE_SETTLES: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(20);

/// The kind of a member's interface.
#[derive(Clone, Copy)]
pub(crate) enum Link {
    Veth,
    /// A bond of two ports, with this mode and further options.
    Bond(&'static str),
    Vlan,
    Bridge,
}

#[test]
fn failover_breaks_nothing_with_raw_sockets() {
    assert_eq!(broken_by_failover("rawsock", Link::Veth, true), 0);
}

#[test]
fn failover_breaks_nothing_with_xdp() {
    assert_eq!(broken_by_failover("xdp", Link::Veth, true), 0);
}

#[test]
fn failover_breaks_nothing_on_a_bond() {
    assert_eq!(broken_by_failover("rawsock", Link::Bond("active-backup"), true), 0);
}

#[test]
fn failover_breaks_nothing_on_a_vlan() {
    assert_eq!(broken_by_failover("rawsock", Link::Vlan, true), 0);
}

#[test]
fn failover_without_replication_breaks_connections() {
    assert!(broken_by_failover("rawsock", Link::Veth, false) > 0);
}

/// Runs the scenario and returns the number of broken connections.
fn broken_by_failover(forwarder: &str, link: Link, replication: bool) -> usize {
    let site = GuestSite::new();
    site.neighbour.accept_vips(&[VIP]);
    let new_backend = Host::new("new-backend");
    site.plug(&new_backend, "eth0", "new-backend");
    new_backend.address("eth0", 1, 22);
    new_backend.accept_vips(&[VIP]);
    let _server = new_backend.serve();

    let mut members = [1, 2].map(|id| LanMember::start(&site, id, forwarder, link, replication));
    for member in &mut members {
        member.daemon.wait_ready().unwrap_or_else(|error| panic!("{error}"));
    }
    within(60, "both members are active", || {
        members.iter().all(|member| {
            let view = member.get("/v1/members");
            view["members"].as_array().into_iter().flatten().filter(|peer| peer["state"] == "active").count()
                == 2
        })
    });
    within(30, "the VIP is reachable", || site.client.upload(VIP, 1_000, 1).is_ok());

    let connect = |_| site.client.netns.connect(SocketAddr::new(ip(VIP), PORT), TIMEOUT).expect("connect");
    let mut streams: Vec<TcpStream> = (0..CONNECTIONS).map(connect).collect();
    for stream in &mut streams {
        stream.write_all(b"1").expect("send before the failover");
    }

    for member in &members {
        let config =
            format!("{}weight = 0\n[[service.backend]]\naddress = \"{NEW_BACKEND}\"\n", member.config);
        member.daemon.process.configure(&config).expect("write the configuration");
        member.daemon.process.reload().expect("reload");
    }
    within(30, "both members use the new backend", || {
        members.iter().all(|member| {
            let services = member.get("/v1/services");
            let mut backends = services["services"][0]["backends"].as_array().into_iter().flatten();
            backends.any(|backend| backend["address"] == NEW_BACKEND && backend["health"] == "healthy")
        })
    });
    std::thread::sleep(CHANGE_SETTLES);
    within(60, "either member may fail", || {
        !replication || members.iter().all(|member| member.get("/healthz")["safe_to_lose"] == true)
    });

    let [first, second] = &mut members;
    let (active, standby) =
        if advertised_mac(&site) == first.mac() { (first, second) } else { (second, first) };
    assert_eq!(advertised_mac(&site), active.mac());
    let crashed = Instant::now();
    active.crash(&site);
    // These segments go to the crashed member, so TCP has to retransmit them.
    let sent: Vec<_> = streams.iter_mut().map(|stream| stream.write_all(b"2")).collect();
    within(30, "the standby advertises the VIP", || advertised_mac(&site) == standby.mac());
    let failover = crashed.elapsed();
    assert!(failover < FAILOVER_LIMIT, "the failover took {failover:?}");

    let results = sent.into_iter().zip(streams).map(|(sent, stream)| sent.and_then(|()| finish(stream)));
    let broken = results.filter(|reply| !reply.as_ref().is_ok_and(|bytes| bytes == "2")).count();
    site.client.upload(VIP, 1_000, TIMEOUT.as_secs()).expect("a new connection after the failover");
    println!("failover after {failover:?}; {broken} of {CONNECTIONS} connections broken");
    broken
}

/// Closes the client's side and returns the server's byte count.
pub(crate) fn finish(mut stream: TcpStream) -> io::Result<String> {
    stream.shutdown(Shutdown::Write)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply)?;
    Ok(reply)
}

/// The MAC address that the router has for the VIP.
pub(crate) fn advertised_mac(site: &GuestSite) -> Option<Mac> {
    let entry = site.router.netlink().neighbour(site.router.index("br0"), ip(VIP));
    entry.expect("read the neighbour table").and_then(|entry| entry.mac)
}

struct LanMember {
    daemon: Daemon,
    host: Host,
    /// The router's ends of the veth pairs that connect this member.
    ports: Vec<String>,
    /// Ends inside the section of the only backend.
    config: String,
}

impl LanMember {
    fn start(site: &GuestSite, id: u8, forwarder: &str, link: Link, replication: bool) -> Self {
        let host = Host::new(&format!("member{id}"));
        let ports = attach(site, &host, link, &format!("m{id}"));
        host.address("eth0", 1, 10 + id);
        let member = format!(
            "id = {id}\naddress = \"10.9.1.1{id}\"\nseeds = [\"10.9.1.11\", \"10.9.1.12\"]\nanswer_arp = true"
        );
        let config = site
            .config(&member, forwarder, &["eth0"], &service(VIP, "l2", &[NEIGHBOUR4]))
            .replace("[cluster]\n", &format!("[cluster]\nreplication = {replication}\n"));
        Self { daemon: site.spawn(&host, &config), host, ports, config }
    }

    fn get(&self, path: &str) -> Value {
        self.daemon.get(path).and_then(|(_, body)| serde_json::from_str(&body).ok()).unwrap_or_default()
    }

    fn mac(&self) -> Option<Mac> {
        self.host.netlink().link("eth0").expect("eth0").mac
    }

    /// Cuts the cables as well, because a pinned XDP program outlives its daemon.
    fn crash(&mut self, site: &GuestSite) {
        for port in &self.ports {
            site.router.netlink().set_down(site.router.index(port)).expect("cut a cable");
        }
        self.daemon.process.kill().expect("kill the member");
    }
}

/// Gives `host` an `eth0` of this kind on the LAN, and returns the names of the router's ports.
pub(crate) fn attach(site: &GuestSite, host: &Host, link: Link, port: &str) -> Vec<String> {
    let mut ports = vec![port.to_owned()];
    match link {
        Link::Veth => site.plug(host, "eth0", port),
        Link::Bond(mode) => {
            ports.push(format!("{port}b"));
            site.plug(host, "port0", &ports[0]);
            site.plug(host, "port1", &ports[1]);
            host.ip(&format!(
                "link add eth0 mtu {MTU} type bond mode {mode} miimon 100\n\
                 link set port0 master eth0\n\
                 link set port1 master eth0"
            ));
        }
        Link::Vlan => {
            cable((host, "port0"), (&site.router, port), MTU);
            site.router.ip(&format!(
                "link set {port} up\n\
                 link add {port}.7 link {port} type vlan id 7\n\
                 link set {port}.7 master br0 up"
            ));
            host.ip("link set port0 up\nlink add eth0 link port0 type vlan id 7");
        }
        Link::Bridge => {
            site.plug(host, "port0", port);
            host.ip("link add eth0 type bridge mcast_snooping 0\nlink set port0 master eth0 up");
        }
    }
    ports
}
