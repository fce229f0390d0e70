//! Methods `nat` and `snat` from end to end, with the kernel's sockets as clients and servers. Each cluster serves both address
//! families.

mod echo;
mod failover;
mod gateway;
mod host_setup;
mod host_traffic;
mod missing_replies;
mod open_connections;
mod pgbench;
mod reply_check;
mod server_replies;
mod shared_hosts;
mod source_nat;
mod source_nat_servers;
mod translation;
mod visibility;

use std::net::{IpAddr, SocketAddr};
use std::ops::{Deref, DerefMut};
use std::time::{Duration, Instant};

use phalanx_integration::network::{FAMILIES, Family, Network};
use phalanx_integration::server::Server;
use phalanx_integration::{Daemons, SiteDirectory, forwarder, program, until};
use phalanx_lab::member::HASH_SEED;
use phalanx_lab::metrics;

use self::echo::start_server;

/// Two members and the servers of [`web_backends`].
struct NatSite {
    daemons: Daemons,
    /// The subnet on which the members talk to each other.
    cluster_subnet: u8,
    max_flows: usize,
    _servers: Vec<Server>,
    network: Network,
}

impl Deref for NatSite {
    type Target = Daemons;

    fn deref(&self) -> &Daemons {
        &self.daemons
    }
}

impl DerefMut for NatSite {
    fn deref_mut(&mut self) -> &mut Daemons {
        &mut self.daemons
    }
}

/// The IDs of the members.
const MEMBERS: [u32; 2] = [1, 2];

/// The longest time for which a member still answers for an address that it has given up.
const OVERLAP: Duration = Duration::from_secs(1);

impl NatSite {
    /// Builds the site, without starting the members.
    fn new() -> Self {
        let network = Network::build(MEMBERS.len() as u32);
        let hosts = [&network.near, &network.near, &network.far];
        let backends = FAMILIES.into_iter().flat_map(|family| hosts.into_iter().zip(web_backends(family)));
        Self {
            daemons: Daemons::new(
                network.members.clone(),
                &program(),
                SiteDirectory::temporary().with_pins(),
            ),
            cluster_subnet: 1,
            max_flows: 4096,
            _servers: backends.map(|(netns, address)| start_server(netns, address)).collect(),
            network,
        }
    }

    /// Writes the file of member `id`, with more lines for `[member]`.
    fn configure(&self, id: u32, member_lines: &str, services: &str) {
        let [address, one, two] = [id, 1, 2].map(|id| Family::V4.address(self.cluster_subnet, 10 + id as u8));
        let text = format!(
            "[member]\nid = {id}\naddress = \"{address}\"\nseeds = [\"{one}\", \"{two}\"]\n{member_lines}\n\
             [cluster]\nname = \"nat\"\nkey_file = \"cluster.key\"\nhash_seed = \"{HASH_SEED}\"\n\
             [forwarder]\nkind = \"{}\"\ninterfaces = [\"eth0\", \"eth1\"]\nmax_flows = {}\npin_dir = \"{}\"\n\
             [admin]\nlisten = \"{}\"\n{services}",
            forwarder().as_str(),
            self.max_flows,
            self.directory.pin_dir(id).display(),
            metrics::ADMIN,
        );
        let member = self.member(id);
        member.configure(&member.with_state_dir(&member.with_socket(&text))).unwrap();
    }

    fn start(&mut self, member_lines: &str, services: &str) {
        for id in MEMBERS {
            self.configure(id, member_lines, services);
            self.spawn(id);
        }
        self.until_settled();
    }

    fn reload(&self, id: u32, member_lines: &str, services: &str) {
        self.configure(id, member_lines, services);
        self.run_ok(id, &["reload"]);
    }

    /// Returns true if a member is ready, but not safe to lose.
    fn is_indispensable(&self, id: u32) -> bool {
        let health = self.ask(id, "/healthz");
        health["ready"] == true && health["safe_to_lose"] == false
    }

    /// Returns the member that answers for the gateway, according to member `id`.
    fn elected(&self, id: u32, family: Family) -> Option<u32> {
        self.answering(id, family.gateway())
    }

    fn answering(&self, id: u32, address: IpAddr) -> Option<u32> {
        let services = self.ask(id, "/v1/services");
        let vip = services["vips"].as_array()?.iter().find(|vip| vip["address"] == address.to_string())?;
        vip["answered_by"].as_u64().map(|id| id as u32)
    }

    /// Waits until the members agree on who holds the gateway, routes the VIP to the other one, and returns the holder.
    fn split_directions(&self, family: Family) -> u32 {
        let holder = self.sole_holder(&[family.gateway()]);
        self.network.route_vip(family, other(holder));
        holder
    }

    /// Waits until one member answers for both the gateway and the VIP, and returns it.
    fn holder(&self, family: Family) -> u32 {
        self.sole_holder(&[family.gateway(), family.vip()])
    }

    /// Waits until the members have agreed on one holder of `addresses` for longer than [`OVERLAP`], and returns it.
    ///
    /// Members that start together may each take an address before they know the other's offer. Both then answer for it, and a
    /// neighbour may learn either.
    fn sole_holder(&self, addresses: &[IpAddr]) -> u32 {
        let mut agreed: Option<(u32, Instant)> = None;
        until(&format!("one member answers for {addresses:?}"), || {
            let mut answers =
                MEMBERS.iter().flat_map(|id| addresses.iter().map(|address| self.answering(*id, *address)));
            let holder = answers.next().flatten().filter(|first| answers.all(|next| next == Some(*first)));
            if holder != agreed.map(|(id, _)| id) {
                agreed = holder.map(|id| (id, Instant::now()));
            }
            agreed.is_some_and(|(_, since)| since.elapsed() > OVERLAP)
        });
        agreed.unwrap().0
    }

    /// Waits until both members have passed a check of each of `count` backends.
    fn until_healthy(&self, count: usize) {
        until("the backends pass their checks", || {
            MEMBERS.iter().all(|id| {
                let (_, text) = self.get(*id, "/metrics").unwrap_or_default();
                let passed = metrics::samples(&text)
                    .filter(|(name, _)| name.starts_with("phalanx_health_checks") && name.contains("good"));
                passed.filter(|(_, value)| *value > 0.0).count() == count
            })
        });
    }
}

const fn other(member: u32) -> u32 {
    3 - member
}

fn web(family: Family) -> SocketAddr {
    SocketAddr::new(family.vip(), 80)
}

/// Two backends on one address, and one behind a router.
fn web_backends(family: Family) -> [SocketAddr; 3] {
    [(family.near(), 8080), (family.near(), 8081), (family.far(), 8080)].map(SocketAddr::from)
}

/// Renders the checked TCP service of each family, with these of its [`web_backends`].
fn web_services(backends: std::ops::Range<usize>) -> String {
    let lines = "[service.health]\nkind = \"tcp\"";
    FAMILIES.map(|family| service(family, 80, lines, &web_backends(family)[backends.clone()])).concat()
}

/// Renders a NAT service with more `lines`.
fn service(family: Family, port: u16, lines: &str, backends: &[SocketAddr]) -> String {
    let name = format!("port{port}-{family:?}").to_lowercase();
    let (vip, gateway) = (family.vip(), family.gateway());
    let head = format!(
        "[[service]]\nname = \"{name}\"\naddress = \"{vip}\"\nport = {port}\nmethod = \"nat\"\ngateway = \"{gateway}\"\n{lines}\n"
    );
    backends.iter().fold(head, |text, backend| {
        text + &format!("[[service.backend]]\naddress = \"{}\"\nport = {}\n", backend.ip(), backend.port())
    })
}
