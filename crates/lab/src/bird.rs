//! Runs BIRD on each router, and optionally on each member's host. A router forwards to the members that advertise the
//! VIP.
//!
//! ```text
//!   member ══════════════════════════════════════ BGP, BFD ══► the router's BIRD ──► one route, a next hop for each member
//!   member ── route in table 100 ──► its BIRD ══ BGP, BFD ══►
//! ```

use std::fmt::Write as _;
use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};

use super::member::site_name;
use super::netns::Netns;
use super::network::{Host, World, clients_of};

/// Lines that the `[member]` section needs for BIRD on the member's host.
pub const MEMBER_LINES: &str = "route_table = 100\n";

/// The member's BIRD configuration, exactly as docs/set-up/routing-daemon.md shows it.
const MEMBER: &str = include_str!("bird/member.conf");
const MEMBER_ADDRESS: &str = "10.0.1.11";
const ROUTER_ADDRESS: &str = "10.0.1.1";

/// Replaces [`EXPORT`] on the members of a reserve site, as the same page shows.
const RESERVE: &str = include_str!("bird/reserve.conf");
const EXPORT: &str = "export all;";

/// Debian installs BIRD in /usr/sbin, which is only on root's `PATH`.
const PROGRAMS: [&str; 2] = ["bird", "/usr/sbin/bird"];

/// The BIRD processes of all hosts. They are killed on drop.
#[derive(Debug)]
pub struct Birds(Vec<Bird>);

impl Birds {
    /// Starts BIRD on each router, and if asked on each member's host, with configurations and logs in `directory`.
    pub fn start(world: &World, directory: &Path, on_members: bool) -> Result<Self> {
        let program = program()?;
        let mut birds = Vec::new();
        for (site, router) in world.routers().enumerate() {
            birds.push(Bird::start(program, router, directory, &routers(world, site))?);
        }
        for host in world.members.iter().filter(|_| on_members) {
            let text = members(host, world.options.ipv6, is_in_reserve(world, host.site));
            birds.push(Bird::start(program, &host.netns, directory, &text)?);
        }
        Ok(Self(birds))
    }

    /// Kills the BIRD of the router of the site with this index, and starts it again.
    pub fn restart_router(&mut self, world: &World, site: usize, directory: &Path) -> Result<()> {
        let router = world.routers().nth(site).context("the site has no router")?;
        self.0.retain(|bird| bird.host != router.name());
        self.0.push(Bird::start(program()?, router, directory, &routers(world, site))?);
        Ok(())
    }

    /// Removes the processes that have exited, and returns a message for each.
    pub fn poll_exit(&mut self) -> Result<Vec<String>> {
        let mut ended = Vec::new();
        for at in (0..self.0.len()).rev() {
            if let Some(status) = self.0[at].child.try_wait()? {
                let bird = self.0.swap_remove(at);
                let log = fs::read_to_string(&bird.log).unwrap_or_default();
                let last = log.lines().last().unwrap_or_default();
                ended.push(format!("BIRD on {} exited with {status}: {last}", bird.host));
            }
        }
        Ok(ended)
    }
}

#[derive(Debug)]
struct Bird {
    host: String,
    log: PathBuf,
    child: Child,
}

impl Bird {
    fn start(program: &str, netns: &Netns, directory: &Path, configuration: &str) -> Result<Self> {
        // Paths are relative to the directory, because a socket path is limited to 107 bytes (unix(7)).
        let file = |kind: &str| format!("bird-{}.{kind}", netns.name());
        let text = format!("log \"{}\" all;\n{configuration}", file("log"));
        fs::write(directory.join(file("conf")), text).context("cannot write the BIRD configuration")?;
        let log = directory.join(file("log"));
        let errors = OpenOptions::new().create(true).append(true).open(&log)?;
        let mut command = Command::new(program);
        command.args(["-f", "-c", &file("conf"), "-s", &file("ctl")]).current_dir(directory);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors);
        Ok(Self { host: netns.name().to_owned(), log, child: netns.spawn(&mut command)? })
    }
}

impl Drop for Bird {
    fn drop(&mut self) {
        // Killing fails only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn program() -> Result<&'static str> {
    let runs = |program: &&str| {
        let mut command = Command::new(program);
        command.arg("--version").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.status().is_ok()
    };
    PROGRAMS
        .into_iter()
        .find(runs)
        .context("the bgp topology needs BIRD, which is not installed: apt-get install bird2")
}

/// Returns the `[bgp]` section that all members share. Its BFD timers are those of the members' BIRD.
pub fn speaker_section(world: &World) -> String {
    let gateway = if world.options.ipv6 { "gateway6" } else { "gateway" };
    let peer = format!(
        "[[bgp.peer]]\naddress = \"{gateway}\"\nasn = 65000\nbfd = true\nbfd_interval = \"100ms\"\nbfd_multiplier = 5\n"
    );
    let reserve = world
        .options
        .reserve_site
        .filter(|_| world.options.sites > 1)
        .map(|number| site_name(number as usize - 1));
    let reserve = reserve.map(|site| format!("{peer}sites = [\"{site}\"]\nprepend = 2\n"));
    format!("\n[bgp]\nasn = 65001\n{}{peer}", reserve.unwrap_or_default())
}

/// Returns the number of next hops to the VIP that each site's router should have while the first `members` members
/// run: the site's own members, or else the other sites that have members.
pub(crate) fn next_hops(world: &World, members: u32) -> Vec<usize> {
    let hosts = || world.members.iter().filter(|host| host.number <= members);
    let of = |site| hosts().filter(|host| host.site == site && !is_in_reserve(world, site)).count();
    let sites = world.options.sites as usize;
    let serving = (0..sites).filter(|site| of(*site) > 0).count();
    (0..sites).map(|site| if of(site) > 0 { of(site) } else { serving }).collect()
}

fn is_in_reserve(world: &World, site: usize) -> bool {
    world.options.reserve_site == Some(site as u32 + 1)
}

/// Builds a member host's configuration from the manual's. For IPv6 the manual prescribes `ipv6` in place of `ipv4`,
/// and a session between IPv6 addresses.
fn members(host: &Host, v6: bool, in_reserve: bool) -> String {
    let (head, sessions) = MEMBER.split_once("\n\n").unwrap_or_default();
    let head = head.replace(MEMBER_ADDRESS, &host.v4.to_string());
    let sessions = sessions
        .replace(MEMBER_ADDRESS, &host.address(v6).to_string())
        .replace(ROUTER_ADDRESS, &host.gateway(v6).to_string());
    let sessions = if v6 { sessions.replace("ipv4", "ipv6") } else { sessions };
    let sessions = if in_reserve { sessions.replace(EXPORT, RESERVE.trim_end()) } else { sessions };
    format!("{head}\n\n{sessions}")
}

/// Builds a router's configuration. It uses ECMP over the site's members that advertise the VIP, or over the other
/// sites if there are none. It silently drops packets for a VIP that is not advertised, so that clients retransmit.
fn routers(world: &World, site: usize) -> String {
    let v6 = world.options.ipv6;
    let (family, services) = if v6 { ("ipv6", "2001:db8::/32") } else { ("ipv4", "192.0.2.0/24") };
    let address = |site| if v6 { clients_of(site).1(1) } else { clients_of(site).0(1) };
    let mut text = format!(
        "router id {};\nprotocol device {{ }}\n\
         protocol bfd {{ interface \"*\" {{ interval 100 ms; multiplier 5; }}; multihop {{ interval 100 ms; multiplier 5; }}; }}\n\
         protocol kernel {{ merge paths on; {family} {{ import none; export all; }}; }}\n\
         protocol static {{ {family}; route {services} blackhole; }}\n",
        clients_of(site).0(1)
    );
    for host in world.members.iter().filter(|host| host.site == site) {
        let _ = writeln!(
            text,
            "protocol bgp member{} {{ local {} as 65000; neighbor {} as 65001; bfd on; connect delay time 1; error wait time 1, 30; \
             {family} {{ import all; export none; }}; }}",
            host.number,
            host.gateway(v6),
            host.address(v6)
        );
    }
    // These sessions carry the source prefixes, so a growing wait after each error would prolong repeated cuts.
    for other in (0..world.options.sites as usize).filter(|other| *other != site) {
        let _ = writeln!(
            text,
            "protocol bgp site{0} {{ local {1} as 65000; neighbor {2} as 65000; bfd on; connect delay time 1; error wait time 1, 1; \
             {family} {{ import filter {{ ifname = \"site{0}\"; accept; }}; export where source = RTS_BGP; next hop self; }}; }}",
            other + 1,
            address(site),
            address(other)
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_shows_the_configuration_that_the_lab_runs() {
        let manual = include_str!("../../../docs/set-up/routing-daemon.md");
        assert!(manual.contains(&format!("## BIRD\n\n```text\n{MEMBER}```\n")), "{MEMBER}");
        assert!(manual.contains(MEMBER_LINES) && MEMBER.contains(EXPORT));
        assert!(manual.contains(&format!("```text\n{RESERVE}```\n")), "{RESERVE}");
    }
}
