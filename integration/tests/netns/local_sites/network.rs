//! Sites a, b and c on one router, whose firewall stands for the WAN.
//!
//! Site N has the members 10.N.0.11 and .12, the backends 10.N.0.21 and .22, and the client 10.N.9.2. The router delivers a
//! client's packets for the anycast VIP to a member of its own site.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use phalanx_integration::builder::{self, MTU, host, plug};
use phalanx_integration::{
    Daemons, KillOnDrop, SMALL_TABLE, SiteDirectory, forwarder, ip, nft, program, within,
};
use phalanx_lab::netns::Netns;

pub(super) const ANYCAST: &str = "192.0.2.1";

/// Answers each byte with the backend's name, on the ports 80 to 89.
const SERVER: &str = "
import asyncio, sys
class Answer(asyncio.Protocol):
    def connection_made(self, transport): self.transport = transport
    def data_received(self, data): self.transport.write(sys.argv[1].encode() * len(data))
loop = asyncio.new_event_loop()
for port in range(80, 90): loop.run_until_complete(loop.create_server(Answer, '0.0.0.0', port))
loop.run_forever()
";

/// A network namespace, and the process that gives it a path.
pub(crate) struct Host {
    pub(crate) netns: Arc<Netns>,
    pub(crate) process: KillOnDrop,
}

pub(crate) struct Router(pub(crate) Netns);

impl Router {
    pub(crate) fn new() -> Self {
        let netns = host("router", true);
        netns
            .sysctl(&[("net/ipv4/conf/all/rp_filter", "0"), ("net/ipv4/conf/default/rp_filter", "0")])
            .expect("sysctl");
        Self(netns)
    }

    /// Adds the host 10.`site`.`lan`.`number`, and its LAN if that is new.
    pub(crate) fn add_host(&self, site: u32, lan: u32, number: u32) -> Host {
        let bridge = format!("site{site}-{lan}");
        if !ip(&self.0, "-brief link show type bridge").contains(&format!("{bridge} ")) {
            builder::bridge((&self.0, &bridge), Some(&format!("02:00:00:00:{site:02x}:{lan:02x}")));
            ip(&self.0, &format!("address add 10.{site}.{lan}.1/24 dev {bridge}"));
        }
        let netns = host(&format!("host-{site}-{lan}-{number}"), false);
        let process = KillOnDrop(netns.spawn(Command::new("cat").stdin(Stdio::piped())).expect("cat"));
        let port = format!("to{site}-{lan}-{number}");
        plug((&self.0, &bridge), &port, (&netns, "eth0"), MTU);
        ip(&netns, &format!("address add 10.{site}.{lan}.{number}/24 dev eth0"));
        ip(&netns, &format!("route add default via 10.{site}.{lan}.1"));
        Host { netns: Arc::new(netns), process }
    }
}

/// Members 1 and 2 are at site a, 3 and 4 at site b, and so on.
pub(super) struct Sites {
    pub(super) daemons: Daemons,
    pub(super) router: Router,
    pub(super) backends: Vec<Host>,
    pub(super) servers: Vec<Option<KillOnDrop>>,
    clients: Vec<Host>,
}

impl Sites {
    pub(super) fn build(count: u32) -> Self {
        let router = Router::new();
        let mut members = Vec::new();
        let mut backends = Vec::new();
        let mut servers = Vec::new();
        let mut clients = Vec::new();
        for site in 1..=count {
            for number in 1..=2 {
                members.push(router.add_host(site, 0, 10 + number).netns);
                let backend = router.add_host(site, 0, 20 + number);
                let name = format!("{}{number}", name_of(site));
                servers.push(Some(KillOnDrop(
                    backend
                        .netns
                        .spawn(Command::new("python3").args(["-c", SERVER, &name]))
                        .expect("python3"),
                )));
                backends.push(backend);
            }
            clients.push(router.add_host(site, 9, 2));
            ip(&router.0, &format!("rule add from 10.{site}.0.0/16 table {site}"));
            ip(&router.0, &format!("route add {ANYCAST} via 10.{site}.0.11 table {site}"));
        }
        let daemons = Daemons::new(members, &program(), SiteDirectory::temporary());
        Self { daemons, router, backends, servers, clients }
    }

    /// Starts two sites.
    pub(super) fn start() -> Self {
        let mut sites = Self::build(2);
        for id in 1..=4 {
            sites.spawn(id);
        }
        sites.settle();
        sites
    }

    pub(super) fn spawn(&mut self, id: u32) {
        self.configure(id, |text| text);
        self.daemons.spawn(id);
    }

    /// Writes a member's file, which `edit` changes first. Only the later sites know the first.
    pub(super) fn configure(&self, id: u32, edit: impl FnOnce(String) -> String) {
        let text = edit(settings(&self.daemons, id));
        self.daemons.member(id).configure(&text).expect("write");
    }

    pub(super) fn settle(&self) {
        let running: Vec<u32> =
            self.daemons.ids().filter(|id| self.daemons.member(*id).is_running()).collect();
        eventually("the members list each other", || {
            running.iter().all(|id| {
                self.daemons.ask(*id, "/v1/members")["members"].as_array().map(Vec::len)
                    == Some(running.len())
            })
        });
        self.daemons.until_settled();
    }

    /// Writes a file of services, and returns its path.
    pub(super) fn file(&self, services: &str) -> String {
        let path = self.daemons.directory.path().join("services.toml");
        std::fs::write(&path, services).expect("write");
        path.display().to_string()
    }

    pub(super) fn apply(&self, id: u32, services: &str) {
        self.daemons.run_ok(id, &["apply", &self.file(services)]);
    }

    pub(super) fn cut(&self) {
        let rules =
            "ip saddr 10.1.0.0/16 ip daddr 10.2.0.0/16 drop; ip saddr 10.2.0.0/16 ip daddr 10.1.0.0/16 drop;";
        nft(
            &self.router.0,
            &format!("table ip wan {{ chain cut {{ type filter hook forward priority 0; {rules} }}; }}"),
        );
    }

    pub(super) fn heal(&self) {
        nft(&self.router.0, "delete table ip wan");
    }

    pub(super) fn client(&self, site: u32) -> Arc<Netns> {
        Arc::clone(&self.clients[site as usize - 1].netns)
    }

    /// Opens connections from a site's client, once a backend at site `served_by` answers.
    pub(super) fn open(&self, site: u32, socket: &str, served_by: char) -> Vec<TcpStream> {
        let mut streams = Vec::new();
        eventually(&format!("site {served_by} answers at {socket}"), || {
            let connect =
                |_| connect(&self.client(site), socket).filter(|stream| answer(stream) == Some(served_by));
            streams = (0..10).map_while(connect).collect();
            streams.len() == 10
        });
        streams
    }

    /// The codes of the cluster's problems, as a member lists them.
    pub(super) fn problems(&self, id: u32) -> BTreeSet<String> {
        let list = self.daemons.ask(id, "/v1/problems");
        let problems = list["problems"].as_array().expect("the problems");
        problems.iter().map(|problem| problem["code"].as_str().expect("a code").to_owned()).collect()
    }
}

pub(super) fn settings(daemons: &Daemons, id: u32) -> String {
    let site = id.div_ceil(2);
    let remote_seeds = if site == 1 { "" } else { "remote_seeds = ['10.1.0.11', '10.1.0.12']" };
    let kind = forwarder().as_str();
    let pins = if forwarder().is_in_kernel() { "pin_dir = ''" } else { "" };
    let text = format!(
        "[member]\nid = {id}\nname = 'lb{id}'\nsite = '{}'\nseeds = ['10.{site}.0.11', '10.{site}.0.12']\n{remote_seeds}\nanswer_arp = true\n\
         route_table = 100\n[cluster]\nname = 'sites'\nkey_file = 'cluster.key'\nhash_seed = '5d1f0c7a9b3e48d2a6c4e8f01b7d3a95'\n\
         owner_site = 'local'\n[forwarder]\nkind = '{kind}'\n{SMALL_TABLE}\n{pins}\n[admin]\nsocket = '{}'\n",
        name_of(site),
        daemons.member(id).socket().display(),
    );
    daemons.member(id).with_state_dir(&text)
}

/// Defines a service with the backends of `sites`.
pub(super) fn service(name: &str, socket: &str, method: &str, sites: &[u32], lines: &str) -> String {
    let (address, port) = socket.split_once(':').expect("a port");
    let backend =
        |site: u32, number| format!("{{ address = '10.{site}.0.{number}', site = '{}' }}", name_of(site));
    let backends: Vec<String> =
        sites.iter().flat_map(|site| [backend(*site, 21), backend(*site, 22)]).collect();
    format!(
        "[[service]]\nname = '{name}'\naddress = '{address}'\nport = {port}\nmethod = '{method}'\nhealth = {{ kind = 'tcp' }}\nbackend = [{}]\n{lines}\n",
        backends.join(", ")
    )
}

pub(super) fn connect(client: &Netns, socket: &str) -> Option<TcpStream> {
    client.connect(socket.parse().expect("a socket"), Duration::from_secs(5)).ok()
}

/// Returns the site of the backend that answers on a connection.
pub(super) fn answer(mut stream: &TcpStream) -> Option<char> {
    let mut name = [0; 2];
    stream.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
    stream.write_all(b"?").ok()?;
    stream.read_exact(&mut name).ok()?;
    Some(name[0].into())
}

/// Waits for something that may take several rounds of the WAN's gossip.
pub(super) fn eventually(what: &str, done: impl FnMut() -> bool) {
    within(Duration::from_secs(60), Duration::from_millis(300), what, done);
}

fn name_of(site: u32) -> String {
    ["a", "b", "c"].get(site as usize - 1).map_or_else(|| format!("site-{site}"), |name| (*name).to_owned())
}
