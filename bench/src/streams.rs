//! Real TCP connections through a load balancer: the rate and round-trip time of one, their CPU time, `pgbench`, and `wrk`.
//!
//! ```text
//!   client ── router ══ bridge ══╤═ first member's host: the load balancer
//!                                ├─ second member, which only Phalanx has
//!                                └─ backend
//! ```

mod endpoints;
mod requests;

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result};
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::postgresql::{self, Server, create_pgbench_tables, pgbench};
use phalanx_integration::{KillOnDrop, Site, hosts, ip, open_directory, stdout_of, until};
use phalanx_lab::network::{INNER_MTU, INTERFACE, SERVICE_PORT, World, WorldOptions};
use tempfile::TempDir;

pub use self::endpoints::Direction;
pub use self::requests::Requests;
use crate::http::nginx;
use crate::references::install_dnat;
use crate::{SoftirqThreads, cpu};

/// The name, the port and the `snat` source prefix of each service.
const SERVICES: [(&str, u16, &str); 2] =
    [("stream", SERVICE_PORT, "192.0.2.224/28"), ("database", postgresql::PORT, "192.0.2.208/28")];

/// The source prefix of a server on a member's host. Members answer ARP for it.
const ON_LINK_SOURCE: &str = "10.0.1.224/28";

/// Where the server runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// On a host of its own.
    Apart,
    /// On the host of this one of three members. The first receives the VIP's packets, or runs HAProxy.
    OnMember(u32),
}

/// What lies between the client and the server.
#[derive(Clone, Copy, Debug)]
pub enum Balancer {
    /// Nothing: the client connects to the backend's own address.
    None,
    /// nftables DNAT.
    Dnat,
    /// HAProxy in TCP mode, with its defaults.
    Haproxy,
    /// Two members. With `gue`, the backend runs the program's `phalanx decap`.
    Phalanx {
        /// The forwarding method.
        method: &'static str,
        /// The services have `log_connections`.
        logs: bool,
    },
}

/// What the backend runs.
#[derive(Clone, Copy, Debug)]
pub enum Servers {
    /// PostgreSQL, and the server for transfers and round trips.
    Streams,
    /// nginx, for [`Testbed::requests`].
    Http,
}

/// A network with a load balancer and a server.
#[derive(Debug)]
pub struct Testbed {
    /// HAProxy or the decapsulator.
    helper: Option<KillOnDrop>,
    nginx: Option<KillOnDrop>,
    _database: Option<Server>,
    _directory: TempDir,
    site: Site,
    target: SocketAddr,
    softirq: SoftirqThreads,
}

impl Testbed {
    /// Builds the network that `forwarder` needs. With XDP, its links merge no packets, for any balancer.
    pub fn start(
        forwarder: ForwarderKind,
        program: &Path,
        balancer: Balancer,
        servers: Servers,
        placement: Placement,
    ) -> Result<Self> {
        let xdp = forwarder == ForwarderKind::Xdp;
        let is_shared = placement != Placement::Apart;
        let members = if is_shared { 3 } else { 2 };
        let mut world = World::build(WorldOptions {
            xdp,
            client_offloads: true,
            backend_rps: false,
            ..hosts(members, 1)
        })?;
        if let Placement::OnMember(member) = placement {
            world.share_host(1, member);
        }
        // The bridge stands for a switch, which has no firewall. The setting exists only with the br_netfilter module.
        let _ = world.router.sysctl(&[("net/bridge/bridge-nf-call-iptables", "0")]);
        // The lab gives a backend on the members' segment no room for a tunnel's headers.
        let backend = &*world.backends[0].netns;
        for (netns, interface) in [(backend, INTERFACE), (&world.router, backend.name())] {
            ip(netns, &format!("link set {interface} mtu {INNER_MTU}"));
        }
        let directory = open_directory();
        let (nginx, database) = match servers {
            Servers::Http => (Some(nginx(&world.backends[0], directory.path())?), None),
            Servers::Streams => {
                // On a shared machine, HAProxy may listen on the same port. With DSR, the servers must listen on the VIP too.
                let address = if is_shared { world.backends[0].v4 } else { Ipv4Addr::UNSPECIFIED.into() };
                endpoints::serve(backend.listen((address, SERVICE_PORT).into(), 16)?)?;
                let own = ["-h", &address.to_string()];
                let database =
                    Server::with_rules(backend, directory.path(), "host all all all trust\n", &own);
                create_pgbench_tables(backend, world.backends[0].v4);
                (None, Some(database))
            }
        };
        let mut site = Site::builder(members).forwarder(forwarder).program(program).build_on(world);
        site.route(&[1]);
        let mut target = site.vip(SERVICE_PORT);
        let mut helper = None;
        match balancer {
            Balancer::None => target.set_ip(site.world.backends[0].v4),
            Balancer::Dnat => {
                route_replies(&site);
                enable_forwarding(&site)?;
                install_dnat(
                    &site.world,
                    site.world.service(),
                    &SERVICES.map(|(_, port, _)| port),
                    [site.world.backends[0].v4].into_iter(),
                )?;
            }
            Balancer::Haproxy => helper = Some(start_haproxy(&site)?),
            Balancer::Phalanx { method, logs } => {
                if method.ends_with("nat") {
                    if is_shared {
                        site.file.member_lines = "answer_arp = true".to_owned();
                    } else {
                        route_replies(&site);
                    }
                    if method == "nat" || xdp {
                        enable_forwarding(&site)?;
                    }
                } else if method == "gue" {
                    let mut decap = Command::new(program);
                    helper = Some(KillOnDrop(site.world.backends[0].netns.spawn(decap.arg("decap"))?));
                }
                let services = SERVICES.map(|(name, port, source)| {
                    let source = if is_shared { ON_LINK_SOURCE } else { source };
                    let source =
                        if method == "snat" { format!("source = {source:?}") } else { String::new() };
                    let lines = if logs { source + "\nlog_connections = true" } else { source };
                    site.service(name, port, &lines).replace("\"l2\"", &format!("{method:?}"))
                });
                site.start(&services.concat());
            }
        }
        let softirq = SoftirqThreads::find();
        let testbed =
            Self { helper, nginx, _database: database, _directory: directory, site, target, softirq };
        until(&format!("{balancer:?} carries a connection"), || match servers {
            Servers::Http => testbed.connect().is_ok(),
            Servers::Streams => testbed.round_trips(Duration::ZERO).is_ok(),
        });
        Ok(testbed)
    }

    /// Transfers data for `time`. Returns the bits per second, and the CPU time for each gigabyte.
    pub fn transfer(&self, direction: Direction, time: Duration) -> Result<(f64, Duration)> {
        let before = self.cpu()?;
        let (bytes, elapsed) = endpoints::transfer(self.connect()?, direction, time)?;
        let cpu = self.cpu()? - before;
        Ok((8.0 * bytes as f64 / elapsed.as_secs_f64(), cpu.div_f64(bytes.max(1) as f64 / 1e9)))
    }

    /// Exchanges single bytes for `time`. Returns the sorted round-trip times, and the CPU time for each.
    pub fn round_trips(&self, time: Duration) -> Result<(Vec<Duration>, Duration)> {
        let before = self.cpu()?;
        let mut times = endpoints::round_trips(self.connect()?, time)?;
        let cpu = (self.cpu()? - before) / times.len() as u32;
        times.sort_unstable();
        Ok((times, cpu))
    }

    /// Opens one connection after another for `time`, each for one round trip. Returns the CPU time for each.
    pub fn connections(&self, time: Duration) -> Result<Duration> {
        let (before, target) = (self.cpu()?, self.target);
        let count = self.site.client().enter(|| endpoints::connections(target, time))??;
        Ok((self.cpu()? - before) / count)
    }

    /// Runs `pgbench`'s read-only transactions for `time`, which is whole seconds. Returns their number per second.
    pub fn pgbench(&self, clients: u32, time: Duration) -> Result<f64> {
        let clients = format!("--client={clients}");
        let time = format!("--time={}", time.as_secs());
        let mut command = pgbench(self.target.ip(), &["--select-only", "--no-vacuum", &clients, &time]);
        let report = stdout_of(self.site.client(), &mut command);
        let rate =
            report.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
        rate.with_context(|| format!("pgbench reported no rate: {report}"))
    }

    fn connect(&self) -> Result<TcpStream> {
        Ok(self
            .site
            .client()
            .enter(|| TcpStream::connect_timeout(&self.target, Duration::from_secs(1)))??)
    }

    /// The CPU time of both ends and of all between them.
    fn cpu(&self) -> Result<Duration> {
        let children = self.helper.iter().chain(&self.nginx).map(|child| child.0.id());
        let others = children.chain([std::process::id()]).map(cpu::of_process).sum::<Result<Duration>>()?;
        Ok(self.members_cpu()? + others + self.softirq.cpu())
    }

    fn members_cpu(&self) -> Result<Duration> {
        self.site.ids().filter_map(|id| self.site.pid(id)).map(cpu::of_process).sum()
    }
}

/// Makes the first member's host the backend's router.
fn route_replies(site: &Site) {
    ip(&site.world.backends[0].netns, &format!("route replace default via {}", site.host(1).v4));
}

fn enable_forwarding(site: &Site) -> Result<()> {
    let redirects = format!("net/ipv4/conf/{INTERFACE}/send_redirects");
    let settings =
        [("net/ipv4/ip_forward", "1"), ("net/ipv4/conf/all/send_redirects", "0"), (&redirects, "0")];
    site.ids().try_for_each(|id| site.host(id).netns.sysctl(&settings))
}

fn start_haproxy(site: &Site) -> Result<KillOnDrop> {
    let host = &site.host(1).netns;
    let vip = site.vip(SERVICE_PORT).ip();
    let backend = site.world.backends[0].v4;
    ip(host, &format!("address add {vip} dev lo"));
    let file = site.directory.path().join("haproxy.cfg");
    let defaults = "global\n maxconn 100\ndefaults\n mode tcp\n timeout connect 5s\n timeout client 1m\n timeout server 1m\n";
    let listeners = SERVICES.map(|(name, port, _)| {
        format!("listen {name}\n bind {vip}:{port}\n server backend {backend}:{port}\n")
    });
    std::fs::write(&file, defaults.to_owned() + &listeners.concat())?;
    let mut command = Command::new("haproxy");
    command.args(["-db", "-f"]).arg(file).stdin(Stdio::null());
    Ok(KillOnDrop(host.spawn(&mut command).context("this workload needs HAProxy")?))
}
