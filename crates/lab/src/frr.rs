//! Runs FRR on the routers of the fabric topology, and optionally on each member's host.
//!
//! ```text
//!   member ══ its address, the VIPs ══► rack router ══ the same, slowly ══► upstream router ══ the VIPs ══► other sites
//!          ◄═════ default route ═══════             ◄═══ default route ════
//! ```
//! All sessions have BFD with FRR's default timers, which detect a failure in 0.9 s. A site's two rack routers exchange
//! the members' addresses, so that each still reaches a member whose uplink to it is down. They exchange no VIPs, whose
//! packets would loop between them whenever both lose their routes at once.

use std::fs::{self, File};
use std::net::IpAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::netns::Netns;
use super::network::fabric::{RackRouter, UPLINKS, inter_site_link, peer_link, uplink};
use super::network::{Host, World, clients_of};

/// Lines that the `[member]` section needs for FRR on the member's host (docs/set-up/routing-daemon.md).
pub(crate) const MEMBER_LINES: &str = "route_table = 254\n";

const START: &str = include_str!("frr/start.sh");
const MEMBER_ASN: usize = 65_001;
/// The upstream routers are one backbone, so an AS path is equally long at every site.
const UPSTREAM_ASN: usize = 65_000;
/// The AS number of the first site's rack routers. Those of further sites follow.
const RACK_ASN: usize = 65_201;

/// The lines that all hosts have. The kernel removes a link that goes down from its next-hop groups, and FRR 8.4 reuses
/// such a group without restoring it, so groups are off.
const COMMON: &str = "\
no zebra nexthop kernel enable
ip prefix-list default permit 0.0.0.0/0
ip prefix-list members permit 10.1.0.0/16 ge 32
ip prefix-list services permit 192.0.2.0/24 ge 32
route-map services permit 10
 match ip address prefix-list services
exit
";

/// The FRR processes of all hosts. They are killed on drop.
#[derive(Debug)]
pub(crate) struct Daemons {
    hosts: Vec<Frr>,
    /// The number of routes that [`Self::send_update`] has added.
    updates: u8,
}

impl Daemons {
    /// Starts FRR on each router, with configurations and logs in `directory`.
    pub(crate) fn start(world: &World, directory: &Path) -> Result<Self> {
        ensure!(
            Path::new("/usr/lib/frr/bgpd").exists(),
            "the fabric topology needs FRR, which is not installed: apt-get install frr"
        );
        let mut hosts = Vec::new();
        for (site, router) in world.routers().enumerate() {
            hosts.push(Frr::start(router, directory, &upstream_config(world, site))?);
        }
        for router in &world.rack_routers {
            hosts.push(Frr::start(&router.netns, directory, &rack_config(world, router))?);
        }
        Ok(Self { hosts, updates: 0 })
    }

    /// Starts FRR on each member's host.
    pub(crate) fn start_on_members(&mut self, world: &World, directory: &Path, bfd: bool) -> Result<()> {
        for host in &world.members {
            self.hosts.push(Frr::start(&host.netns, directory, &member_config(host, bfd))?);
        }
        Ok(())
    }

    /// Sets the minimum time between two updates from a rack router to its upstream router (RFC 4271 §9.2.1.1).
    pub(crate) fn set_advertisement_interval(&self, router: &RackRouter, interval: Duration) -> Result<()> {
        let upstream = router.upstream_link().upper;
        self.configure(router, &format!("neighbor {upstream} advertisement-interval {}", interval.as_secs()))
    }

    /// Makes a rack router advertise an unrelated route. Its next update then waits for the advertisement interval.
    pub(crate) fn send_update(&mut self, router: &RackRouter) -> Result<()> {
        self.updates = self.updates.wrapping_add(1);
        self.configure(router, &format!("network 203.0.113.{}/32", self.updates))
    }

    fn configure(&self, router: &RackRouter, line: &str) -> Result<()> {
        let name = router.netns.name();
        let frr = self.hosts.iter().find(|frr| frr.host == name);
        let frr = frr.with_context(|| format!("FRR on {name} has exited"))?;
        // The path is relative, because a socket path is limited to 107 bytes (unix(7)).
        let output = Command::new("vtysh")
            .args(["--vty_socket", ".", "-d", "bgpd", "-c", "configure", "-c", "router bgp", "-c", line])
            .current_dir(&frr.directory)
            .output()
            .context("cannot run vtysh")?;
        let reply = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success(), "FRR on {name} refused `{line}`: {}", reply.trim());
        Ok(())
    }

    /// Removes the hosts on which FRR has exited, and returns a message for each.
    pub(crate) fn poll_exit(&mut self) -> Result<Vec<String>> {
        let mut ended = Vec::new();
        for at in (0..self.hosts.len()).rev() {
            if let Some(status) = self.hosts[at].child.try_wait()? {
                let frr = self.hosts.swap_remove(at);
                let log = fs::read_to_string(frr.directory.with_extension("log")).unwrap_or_default();
                let last = log.lines().last().unwrap_or_default();
                ended.push(format!("FRR on {} exited with {status}: {last}", frr.host));
            }
        }
        Ok(ended)
    }
}

/// Returns the `[bgp]` section that all members share.
pub(crate) fn speaker_section(bfd: bool) -> String {
    let peers = UPLINKS.map(|interface| {
        format!("[[bgp.peer]]\ninterface = \"{interface}\"\nasn = \"external\"\nbfd = {bfd}\n")
    });
    format!(
        "\n[bgp]\nasn = {MEMBER_ASN}\ninstall_default_route = true\nadvertise_address = true\n{}",
        peers.concat()
    )
}

/// The daemons of one host.
#[derive(Debug)]
struct Frr {
    host: String,
    directory: PathBuf,
    child: Child,
}

impl Frr {
    fn start(netns: &Netns, directory: &Path, configuration: &str) -> Result<Self> {
        let directory = directory.join(format!("frr-{}", netns.name()));
        // A kept directory may have the sockets of an earlier run.
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir(&directory)?;
        fs::write(directory.join("frr.conf"), format!("{COMMON}{configuration}"))
            .context("cannot write the FRR configuration")?;
        let log = File::create(directory.with_extension("log"))?;
        // FRR changes its user, which clears the parent-death signal (prctl(2)). A PID namespace ends it instead.
        let mut command = Command::new("unshare");
        command.args(["--pid", "--mount", "--kill-child", "bash", "-c", START]).current_dir(&directory);
        // Ctrl-C must reach only the lab, which needs the routers until its connections have closed.
        command.process_group(0);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(Self { host: netns.name().to_owned(), directory, child: netns.spawn(&mut command)? })
    }
}

impl Drop for Frr {
    fn drop(&mut self) {
        // Killing fails only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn upstream_config(world: &World, site: usize) -> String {
    let mut text = router_bgp(UPSTREAM_ASN, clients_of(site).0(1));
    for router in world.rack_routers_of(site) {
        let lines = ["remote-as external", "bfd", "default-originate", "prefix-list default out"];
        text += &neighbour(router.upstream_link().lower, &lines);
    }
    for other in (0..world.options.sites as usize).filter(|other| *other != site) {
        let lines = ["remote-as internal", "bfd", "next-hop-self", "prefix-list services out"];
        text += &neighbour(inter_site_link(other, site), &lines);
    }
    text
}

fn rack_config(world: &World, router: &RackRouter) -> String {
    let upstream = router.upstream_link();
    let mut text = router_bgp(RACK_ASN + router.site, upstream.lower);
    text += &neighbour(upstream.upper, &["remote-as external", "bfd"]);
    let lines = ["remote-as internal", "bfd", "next-hop-self", "prefix-list members out"];
    text += &neighbour(peer_link(router.site, 1 - router.side), &lines);
    for host in world.members.iter().filter(|host| host.site == router.site) {
        let lines = ["remote-as external", "bfd", "prefix-list default out"];
        text += &neighbour(uplink(host.number, router.side).lower, &lines);
    }
    text
}

fn member_config(host: &Host, bfd: bool) -> String {
    let address = host.v4;
    // The routers do not advertise the uplinks' addresses, so the host's packets must come from the member's.
    let mut text =
        format!("route-map source permit 10\n set src {address}\nexit\nip protocol bgp route-map source\n");
    text += &router_bgp(MEMBER_ASN, address);
    let lines: &[&str] = if bfd { &["remote-as external", "bfd"] } else { &["remote-as external"] };
    for side in 0..UPLINKS.len() {
        text += &neighbour(uplink(host.number, side).upper, lines);
    }
    text + &format!(" network {address}/32\n redistribute kernel route-map services\n")
}

fn router_bgp(asn: usize, id: IpAddr) -> String {
    format!("router bgp {asn}\n bgp router-id {id}\n no bgp network import-check\n")
}

fn neighbour(address: IpAddr, lines: &[&str]) -> String {
    lines.iter().chain(&["timers connect 1"]).map(|line| format!(" neighbor {address} {line}\n")).collect()
}
