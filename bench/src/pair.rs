//! The README's two members, or one HAProxy or nftables in their place, with HTTP servers and clients.
//!
//! ```text
//!   client ══ bridge ══╤═ first member's host: a member, HAProxy or nftables
//!                      ├─ second member, which only Phalanx has
//!                      └─ two backends with nginx
//! ```

mod cpu_time;

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::postgresql::{self, Server, create_pgbench_tables};
use phalanx_integration::{KillOnDrop, Site, ip, nft, open_directory, stdout_of, until};
use phalanx_lab::network::{INTERFACE, SERVICE_PORT};
use tempfile::TempDir;

pub use self::cpu_time::{Cost, Work, cpu_at_rest, keep_off_the_balancers_cpu};
use crate::cpu;
use crate::http::nginx;
use crate::references::install_dnat;

/// The port on the first machine's own address at which an HAProxy stands for the host's other traffic.
const OTHER_PORT: u16 = 8080;

/// The clients that share the rate, so that one slow request does not hold up the others.
const CLIENTS: u32 = 8;

/// A request that takes longer has failed.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What spreads the clients over the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Balancer {
    /// HAProxy in TCP mode.
    Haproxy,
    /// nftables with DNAT and masquerading.
    Nftables,
    /// Members with this method, ARP or NDP, and tables of the default sizes.
    Phalanx(&'static str),
}

/// How a network differs from the README's.
#[derive(Clone, Copy, Debug, Default)]
pub struct Variant {
    /// There are three members.
    pub third_member: bool,
    /// The VIP is an IPv6 address.
    pub ipv6: bool,
    /// The balancer chooses the server with the fewest connections. nftables cannot.
    pub least_connections: bool,
    /// The balancers' machines have ufw, and the first also runs a program of its own.
    pub ufw: bool,
    /// The first backend also runs PostgreSQL.
    pub database: bool,
}

/// A network with a load balancer that checks two HTTP servers.
#[derive(Debug)]
pub struct Pair {
    haproxy: Option<KillOnDrop>,
    _database: Option<(Server, TempDir)>,
    _servers: Vec<KillOnDrop>,
    site: Site,
    completed: AtomicU64,
    failed: AtomicU64,
}

/// The totals since the start.
#[derive(Clone, Debug)]
pub struct Sample {
    /// When they were read.
    pub at: Instant,
    /// The CPU time of both daemons, or of HAProxy.
    pub cpu: Duration,
    /// The number of times that their threads have slept.
    pub wake_ups: u64,
    /// The CPU time and the wake-ups by the name of the thread.
    pub threads: BTreeMap<String, (Duration, u64)>,
    /// The requests that got a response.
    pub completed: u64,
    /// The requests that did not.
    pub failed: u64,
}

impl Pair {
    /// Starts the balancer, in the network that `forwarder` needs.
    pub fn start(
        balancer: Balancer,
        variant: Variant,
        forwarder: ForwarderKind,
        program: &Path,
    ) -> Result<Self> {
        let mut pair = Self::without_balancer(variant, forwarder, program)?;
        let site = &mut pair.site;
        let vip = site.vip(SERVICE_PORT);
        if variant.ufw {
            site.ids().for_each(|id| enable_ufw(site, id));
        }
        if balancer == Balancer::Nftables || forwarder == ForwarderKind::Xdp {
            let forwarding = [("net/ipv4/ip_forward", "1"), ("net/ipv6/conf/all/forwarding", "1")];
            site.ids().try_for_each(|id| site.host(id).netns.sysctl(&forwarding))?;
        }
        let mut listeners = Vec::new();
        if variant.ufw {
            listeners.push(SocketAddr::new(site.host(1).address(variant.ipv6), OTHER_PORT));
        }
        match balancer {
            Balancer::Phalanx(method) => start_members(site, method, variant),
            Balancer::Nftables => start_nftables(site, variant)?,
            Balancer::Haproxy => {
                ip(&site.host(1).netns, &format!("address add {} dev {INTERFACE} nodad", vip.ip()));
                listeners.push(vip);
                listeners.extend(variant.database.then(|| site.vip(postgresql::PORT)));
            }
        }
        if !listeners.is_empty() {
            pair.haproxy = Some(start_haproxy(site, &listeners, variant)?);
        }
        pair.until_served();
        Ok(pair)
    }

    /// Sends `rate` requests per second for `time`, each on a new connection. Clients that fall behind send fewer.
    pub fn send_requests(&self, rate: u32, time: Duration) -> Result<()> {
        let start = Instant::now();
        let Some(gap) = Duration::from_secs(1).checked_div(rate) else { return Ok(()) };
        let netns = self.site.client();
        let vip = self.site.vip(SERVICE_PORT);
        let (completed, failed) = (&self.completed, &self.failed);
        let client = |first: u32| {
            let mut due = gap * first;
            while due.max(start.elapsed()) < time {
                thread::sleep(due.saturating_sub(start.elapsed()));
                let count = if request(vip).is_ok() { completed } else { failed };
                count.fetch_add(1, Ordering::Relaxed);
                due += gap * CLIENTS;
            }
        };
        // A new thread is in the network namespace of the one that has spawned it.
        netns.enter(|| {
            thread::scope(|scope| {
                for first in 0..CLIENTS {
                    scope.spawn(move || client(first));
                }
            });
        })
    }

    /// Reads the totals.
    pub fn sample(&self) -> Result<Sample> {
        let members = self.site.ids().filter_map(|id| self.site.pid(id));
        let pids: Vec<u32> = members.chain(self.haproxy.iter().map(|child| child.0.id())).collect();
        Ok(Sample {
            at: Instant::now(),
            cpu: pids.iter().copied().map(cpu::of_process).sum::<Result<_>>()?,
            wake_ups: pids.iter().copied().map(cpu::wake_ups).sum(),
            threads: cpu::by_thread(&pids),
            completed: self.completed.load(Ordering::Relaxed),
            failed: self.failed.load(Ordering::Relaxed),
        })
    }

    fn without_balancer(variant: Variant, forwarder: ForwarderKind, program: &Path) -> Result<Self> {
        let members = if variant.third_member { 3 } else { 2 };
        let site =
            Site::builder(members).forwarder(forwarder).program(program).ipv6(variant.ipv6).on_link().build();
        // The bridge stands for a switch, which has no firewall. The setting exists only with the br_netfilter module.
        let _ = site.world.router.sysctl(&[("net/bridge/bridge-nf-call-iptables", "0")]);
        let servers = site.world.backends.iter().map(|host| nginx(host, site.directory.path()));
        let servers = servers.collect::<Result<_>>()?;
        let database = variant.database.then(|| {
            let (backend, directory) = (&site.world.backends[0], open_directory());
            let server = Server::start(&backend.netns, directory.path());
            create_pgbench_tables(&backend.netns, backend.v4);
            (server, directory)
        });
        Ok(Self {
            haproxy: None,
            _database: database,
            _servers: servers,
            site,
            completed: 0.into(),
            failed: 0.into(),
        })
    }

    fn until_served(&self) {
        let vip = self.site.vip(SERVICE_PORT);
        until("a request is served", || matches!(self.site.client().enter(|| request(vip)), Ok(Ok(()))));
    }
}

fn start_members(site: &mut Site, method: &str, variant: Variant) {
    site.file.member_lines = "answer_arp = true".to_owned();
    site.file.forwarder_lines.clear();
    let mut lines = String::new();
    if method == "snat" {
        let prefix = if variant.ipv6 { "fd00:1::e0/125" } else { "10.0.1.224/29" };
        lines += &format!("source = {prefix:?}\n");
    } else {
        for backend in &site.world.backends {
            backend
                .netns
                .sysctl(&[("net/ipv4/conf/all/arp_ignore", "1"), ("net/ipv4/conf/all/arp_announce", "2")])
                .expect("sysctl");
            ip(&backend.netns, &format!("address add {} dev lo", site.file.service));
        }
    }
    if variant.least_connections {
        lines += "balance = \"least_connections\"\n";
    }
    let mut services = site.service("web", SERVICE_PORT, &format!("{lines}health = {{ kind = \"http\" }}"));
    if variant.database {
        services += &site.service_on(0..1, "database", postgresql::PORT, &lines);
    }
    site.start(&services.replace("\"l2\"", &format!("{method:?}")));
}

fn start_nftables(site: &Site, variant: Variant) -> Result<()> {
    let (host, vip) = (&site.host(1).netns, site.file.service);
    ip(host, &format!("address add {vip} dev {INTERFACE} nodad"));
    let backends = || site.world.backends.iter().map(|backend| backend.address(variant.ipv6));
    install_dnat(&site.world, vip, &[SERVICE_PORT], backends())?;
    install_dnat(&site.world, vip, &[postgresql::PORT], backends().take(1))?;
    nft(
        host,
        "table inet source { chain c { type nat hook postrouting priority srcnat; ct status dnat masquerade; }; }",
    );
    Ok(())
}

fn start_haproxy(site: &Site, listeners: &[SocketAddr], variant: Variant) -> Result<KillOnDrop> {
    let mut text = "global\n maxconn 9000\n nbthread 1\ndefaults\n mode tcp\n timeout connect 5s\n timeout client 1m\n timeout server 1m\n".to_owned();
    if variant.least_connections {
        text += " balance leastconn\n";
    }
    let backends = &site.world.backends;
    for listener in listeners {
        text += &format!("listen port{0}\n bind {1}:{0}\n", listener.port(), listener.ip());
        if listener.port() == postgresql::PORT {
            text += &format!(" server backend {}:{}\n", backends[0].address(variant.ipv6), postgresql::PORT);
            continue;
        }
        text += " option httpchk\n";
        for backend in backends {
            text += &format!(
                " server backend{} {}:{SERVICE_PORT} check\n",
                backend.number,
                backend.address(variant.ipv6)
            );
        }
    }
    let file = site.directory.path().join("haproxy.cfg");
    std::fs::write(&file, text)?;
    let mut command = Command::new("haproxy");
    command.args(["-db", "-f"]).arg(file).stdin(Stdio::null());
    Ok(KillOnDrop(site.host(1).netns.spawn(&mut command).context("this workload needs HAProxy")?))
}

/// Enables ufw on a machine, with the ports of the services and of the cluster. It writes to copies of its directories.
fn enable_ufw(site: &Site, id: u32) {
    let copies = open_directory();
    let script = format!(
        "cp -a /etc/ufw /etc/default \"$0\" && mount --bind \"$0/ufw\" /etc/ufw && mount --bind \"$0/default\" /etc/default \
         && mount -t tmpfs tmpfs /run && ufw allow {SERVICE_PORT},{},{OTHER_PORT}/tcp && ufw allow 6081,7946,7947/udp \
         && ufw default allow routed && ufw --force enable",
        postgresql::PORT
    );
    stdout_of(
        &site.host(id).netns,
        Command::new("unshare").args(["--mount", "sh", "-c", &script]).arg(copies.path()),
    );
}

fn request(server: SocketAddr) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    ensure!(response.starts_with(b"HTTP/1.1 200"), "the response is not nginx's");
    Ok(())
}
