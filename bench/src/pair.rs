//! The README's two members, or one HAProxy in their place, with clients that keep to a rate.
//!
//! ```text
//!   client ══ bridge ══╤═ first member's host: a member, or HAProxy
//!                      ├─ second member, which only Phalanx has
//!                      └─ two backends with nginx
//! ```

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
use phalanx_integration::{KillOnDrop, Site, ip, until};
use phalanx_lab::network::{INTERFACE, SERVICE_PORT};

use crate::cpu;
use crate::http::nginx;

const SERVICE_LINES: &str = "source = \"10.0.1.224/29\"\nhealth = { kind = \"http\" }";

/// The clients that share the rate, so that one slow request does not hold up the others.
const CLIENTS: u32 = 8;

/// A request that takes longer has failed.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A network with a load balancer that checks two HTTP servers.
#[derive(Debug)]
pub struct Pair {
    haproxy: Option<KillOnDrop>,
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
    /// Starts two members with source NAT, ARP, and tables of the default sizes.
    pub fn phalanx(forwarder: ForwarderKind, program: &Path) -> Result<Self> {
        let mut pair = Self::without_balancer(forwarder, program)?;
        let site = &mut pair.site;
        site.file.member_lines = "answer_arp = true".to_owned();
        site.file.forwarder_lines.clear();
        if forwarder == ForwarderKind::Xdp {
            site.ids().try_for_each(|id| site.host(id).netns.sysctl(&[("net/ipv4/ip_forward", "1")]))?;
        }
        let service = site.service("web", SERVICE_PORT, SERVICE_LINES).replace("\"l2\"", "\"snat\"");
        site.start(&service);
        pair.until_served();
        Ok(pair)
    }

    /// Starts HAProxy in TCP mode, in the network that `forwarder` needs.
    pub fn haproxy(forwarder: ForwarderKind, program: &Path) -> Result<Self> {
        let mut pair = Self::without_balancer(forwarder, program)?;
        let site = &pair.site;
        let vip = site.vip(SERVICE_PORT);
        let host = &site.host(1).netns;
        ip(host, &format!("address add {} dev {INTERFACE}", vip.ip()));
        let mut text = format!(
            "global\n maxconn 100\ndefaults\n mode tcp\n timeout connect 5s\n timeout client 1m\n timeout server 1m\n\
             listen web\n bind {vip}\n option httpchk\n"
        );
        for backend in &site.world.backends {
            text += &format!(" server backend{} {}:{SERVICE_PORT} check\n", backend.number, backend.v4);
        }
        let file = site.directory.path().join("haproxy.cfg");
        std::fs::write(&file, text)?;
        let mut command = Command::new("haproxy");
        command.args(["-db", "-f"]).arg(file).stdin(Stdio::null());
        pair.haproxy = Some(KillOnDrop(host.spawn(&mut command).context("this workload needs HAProxy")?));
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

    fn without_balancer(forwarder: ForwarderKind, program: &Path) -> Result<Self> {
        let site = Site::builder(2).forwarder(forwarder).program(program).on_link().build();
        // The bridge stands for a switch, which has no firewall. The setting exists only with the br_netfilter module.
        let _ = site.world.router.sysctl(&[("net/bridge/bridge-nf-call-iptables", "0")]);
        let servers = site.world.backends.iter().map(|host| nginx(host, site.directory.path()));
        let servers = servers.collect::<Result<_>>()?;
        Ok(Self { haproxy: None, _servers: servers, site, completed: 0.into(), failed: 0.into() })
    }

    fn until_served(&self) {
        let vip = self.site.vip(SERVICE_PORT);
        until("a request is served", || matches!(self.site.client().enter(|| request(vip)), Ok(Ok(()))));
    }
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
