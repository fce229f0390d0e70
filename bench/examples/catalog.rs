//! `cargo xtask bench catalog`: what a large service catalog costs a cluster of real daemons.
//!
//! Each step reports the time until the request has returned, which is when every member has the change in force and on
//! disk. It also reports the members' mean CPU time, and the bytes that all of them sent over QUIC, both over [`WINDOW`] or the
//! longer time that the step takes. The step without a change shows the share of the periodic work.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Parser;
use phalanx::lab::admin_socket::Edit;
use phalanx::lab::bpffs::Pins;
use phalanx::lab::member::{ClusterFile, Member, ProcessState, write_key};
use phalanx::lab::metrics;
use phalanx::lab::netns::Netns;
use phalanx::lab::network::{World, WorldOptions};
use phalanx_bench::cpu;
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::manual_cluster::{cluster_file, directory, hosts};
use phalanx_integration::{PrintLogsOnPanic, many_services, until};
use serde_json::Value;

/// The shortest time over which a step is measured.
const WINDOW: Duration = Duration::from_secs(3);
/// The time after a step's request that still counts towards the step.
const SETTLE: Duration = Duration::from_secs(1);
/// The number of backends of each service.
const BACKENDS: u32 = 10;
/// Counts the packets that a member sends from `cluster.transfer_port`.
const COUNT_QUIC: &str = "add table ip bench; add counter ip bench quic; \
    add chain ip bench out { type filter hook output priority 0; }; add rule ip bench out udp sport 7947 counter name quic";
const TIMEOUT: Duration = Duration::from_secs(60);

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
    let (options, temporary) = (Options::parse(), directory());
    let directory = options.keep.as_deref().unwrap_or(temporary.path());
    let _logs = PrintLogsOnPanic(directory.to_owned());
    let (pins, key) = (Pins::mount(directory)?, directory.join("cluster.key"));
    let world = World::build(WorldOptions { xdp: options.xdp, ..hosts(options.members, 1) })?;
    write_key(&key)?;
    let forwarder = if options.xdp { ForwarderKind::Xdp } else { ForwarderKind::Rawsock };
    let program = options.program.canonicalize().context("--program")?;
    let mut members = Vec::new();
    for host in &world.members {
        let file = ClusterFile { forwarder, pin_dir: Some(pins.of(host.number)), ..cluster_file(&world) };
        let mut member = Member::new(host.number, host.netns.clone(), &program, directory);
        let settings = file.settings_toml(host.number, host.v4, 100, &key);
        member.configure(&member.with_state_dir(&member.with_socket(&settings)))?;
        nft(&host.netns, COUNT_QUIC)?;
        member.start()?;
        members.push(member);
    }
    let mut cluster = Cluster { members, world };
    until("the members are one cluster", || cluster.is_formed());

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

    let last = cluster.members.last_mut().context("no members")?;
    last.kill()?;
    let begun = Instant::now();
    last.start()?;
    until("the member has rejoined", || cluster.is_formed());
    println!("a killed member is back after {:.2} s", begun.elapsed().as_secs_f64());
    cluster.check_convergence(options.services)
}

struct Cluster {
    members: Vec<Member>,
    world: World,
}

impl Cluster {
    fn is_formed(&self) -> bool {
        self.ask_all("/healthz").all(|health| {
            health["safe_to_lose"] == true || (self.members.len() == 1 && health["ready"] == true)
        }) && self.ask_all("/v1/members").all(|view| {
            let all = view["members"].as_array().into_iter().flatten();
            all.filter(|member| member["state"] == "active").count() == self.members.len()
        })
    }

    fn edit(&self, edit: &Edit) -> Result<()> {
        for lagging in edit.send(&self.members[0].socket())?.lagging {
            println!("  {}", lagging.reason);
        }
        Ok(())
    }

    /// Fails unless all members have the same catalog, and `count` services in force.
    fn check_convergence(&self, count: u32) -> Result<()> {
        let mut first = None;
        for (member, answer) in self.members.iter().zip(self.ask_all("/v1/services")) {
            let (etag, found) =
                (&answer["catalog"]["etag"], answer["services"].as_array().map_or(0, Vec::len));
            ensure!(found == count as usize, "member {} has {found} services", member.id);
            ensure!(
                first.get_or_insert_with(|| etag.clone()) == etag,
                "member {} has another catalog",
                member.id
            );
        }
        Ok(())
    }

    fn ask_all<'a>(&'a self, path: &'a str) -> impl Iterator<Item = Value> + 'a {
        self.world
            .members
            .iter()
            .map(|host| metrics::ask_within(&host.netns, path, TIMEOUT).unwrap_or_default())
    }

    fn step(&self, what: &str, act: impl FnOnce(&Self) -> Result<()>) -> Result<()> {
        let (before, begun) = (self.usage()?, Instant::now());
        act(self)?;
        let elapsed = begun.elapsed();
        sleep(WINDOW.saturating_sub(elapsed).max(SETTLE));
        let after = self.usage()?;
        let cpu = (after.0 - before.0).as_secs_f64() / self.members.len() as f64;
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
        for (member, host) in self.members.iter().zip(&self.world.members) {
            let ProcessState::Running(child) = &member.process_state else {
                bail!("member {} is down", member.id)
            };
            let counter = nft(&host.netns, "list counter ip bench quic")?;
            let sent = counter
                .split_whitespace()
                .skip_while(|word| *word != "bytes")
                .nth(1)
                .context("no counter")?;
            total = (total.0 + cpu::of_process(child.id())?, total.1 + sent.parse::<u64>()?);
        }
        Ok(total)
    }
}

/// Runs nftables commands in a namespace, and returns their output.
fn nft(netns: &Netns, commands: &str) -> Result<String> {
    let output = netns.spawn(Command::new("nft").arg(commands).stdout(Stdio::piped()))?.wait_with_output()?;
    ensure!(output.status.success(), "nft {commands} failed");
    Ok(String::from_utf8(output.stdout)?)
}
