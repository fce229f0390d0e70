//! `cargo xtask bench catalog`: what a large service catalog costs a cluster of real daemons.
//!
//! Each step reports the time until the request has returned, which is when every member has the change in force and on
//! disk. It also reports the members' mean CPU time, and the bytes that all of them sent over QUIC, both over [`WINDOW`] or the
//! longer time that the step takes. The step without a change shows the share of the periodic work.

use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use phalanx_bench::cpu;
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{Site, many_services, stdout_of};
use phalanx_lab::admin_socket::Edit;
use phalanx_lab::netns::Netns;

/// The shortest time over which a step is measured.
const WINDOW: Duration = Duration::from_secs(3);
/// The time after a step's request that still counts towards the step.
const SETTLE: Duration = Duration::from_secs(1);
/// The number of backends of each service.
const BACKENDS: u32 = 10;
/// Counts the packets that a member sends from `cluster.transfer_port`.
const COUNT_QUIC: &str = "add table ip bench; add counter ip bench quic; \
    add chain ip bench out { type filter hook output priority 0; }; add rule ip bench out udp sport 7947 counter name quic";

/// Applies many services to a cluster in network namespaces. Needs root and nft.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask bench catalog --")]
struct Options {
    /// The number of members. They share this machine's CPUs.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=99))]
    members: u32,
    /// The number of services, each with 10 backends.
    #[arg(long, default_value_t = 1000)]
    services: u32,
    /// The backends that a service does not share with the one before it.
    #[arg(long, default_value_t = BACKENDS)]
    own_backends: u32,
    /// Use the XDP forwarder instead of raw sockets.
    #[arg(long)]
    xdp: bool,
    /// Keep the members' logs and state in this directory.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// The daemon's program. xtask's default is the release build.
    #[arg(long, value_name = "FILE", env = "PHALANX_PROGRAM")]
    program: PathBuf,
}

fn main() -> Result<()> {
    let options = Options::parse();
    let forwarder = if options.xdp { ForwarderKind::Xdp } else { ForwarderKind::Rawsock };
    let program = options.program.canonicalize().context("--program")?;
    let builder = Site::builder(options.members).backends(1).forwarder(forwarder).pinned().state_dirs();
    let mut site = builder.program(&program).keep(options.keep).build();
    for host in &site.world.members {
        nft(&host.netns, COUNT_QUIC);
    }
    site.start("");
    let mut cluster = Cluster(site);

    let apply = Edit::apply(many_services::to_toml(options.services, BACKENDS, options.own_backends, 0));
    let reweight = Edit::put_backend("s0", &many_services::backend(0).to_string(), "weight = 50".to_owned());
    println!("{:<40}{:>10}{:>16}{:>12}", "", "elapsed s", "CPU s a member", "QUIC kB");
    cluster.step("no change, no services", |_| Ok(()))?;
    cluster.step(&format!("apply {} services", options.services), |cluster| cluster.edit(&apply))?;
    cluster.step("no change", |_| Ok(()))?;
    cluster.step("apply the same again", |cluster| cluster.edit(&apply))?;
    cluster.step("reweight one backend", |cluster| cluster.edit(&reweight))?;
    cluster
        .step("GET /v1/services on every member", |cluster| cluster.check_convergence(options.services))?;

    cluster.0.kill(options.members);
    let begun = Instant::now();
    cluster.0.spawn(options.members);
    cluster.0.until_settled();
    println!("a killed member is back after {:.2} s", begun.elapsed().as_secs_f64());
    cluster.check_convergence(options.services)
}

struct Cluster(Site);

impl Cluster {
    fn edit(&self, edit: &Edit) -> Result<()> {
        for lagging in edit.send(&self.0.member(1).socket())?.lagging {
            println!("  {}", lagging.reason);
        }
        Ok(())
    }

    /// Fails unless all members have the same catalog, and `count` services in force.
    fn check_convergence(&self, count: u32) -> Result<()> {
        let mut first = None;
        for id in self.0.ids() {
            let answer = self.0.ask(id, "/v1/services");
            let (etag, found) =
                (&answer["catalog"]["etag"], answer["services"].as_array().map_or(0, Vec::len));
            ensure!(found == count as usize, "member {id} has {found} services");
            ensure!(first.get_or_insert_with(|| etag.clone()) == etag, "member {id} has another catalog");
        }
        Ok(())
    }

    fn step(&self, what: &str, act: impl FnOnce(&Self) -> Result<()>) -> Result<()> {
        let (before, begun) = (self.usage()?, Instant::now());
        act(self)?;
        let elapsed = begun.elapsed();
        sleep(WINDOW.saturating_sub(elapsed).max(SETTLE));
        let after = self.usage()?;
        let cpu = (after.0 - before.0).as_secs_f64() / self.0.ids().count() as f64;
        println!(
            "{what:<40}{:>10.2}{cpu:>16.2}{:>12.1}",
            elapsed.as_secs_f64(),
            (after.1 - before.1) as f64 / 1e3
        );
        Ok(())
    }

    /// Returns the CPU time that all members have used, and the bytes that they have sent over QUIC.
    fn usage(&self) -> Result<(Duration, u64)> {
        let mut total = (Duration::ZERO, 0);
        for id in self.0.ids() {
            let pid = self.0.pid(id).with_context(|| format!("member {id} is down"))?;
            let counter = nft(&self.0.host(id).netns, "list counter ip bench quic");
            let sent = counter
                .split_whitespace()
                .skip_while(|word| *word != "bytes")
                .nth(1)
                .context("no counter")?;
            total = (total.0 + cpu::of_process(pid)?, total.1 + sent.parse::<u64>()?);
        }
        Ok(total)
    }
}

/// Runs nftables commands in a namespace, and returns their output.
fn nft(netns: &Netns, commands: &str) -> String {
    stdout_of(netns, Command::new("nft").arg(commands))
}
