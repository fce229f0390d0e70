//! `cargo xtask bench services`: what many services and backends cost one real daemon.
//!
//! For each step the benchmark reports the CPU time of all the daemon's threads, the elapsed time, and the longest
//! time that the control task took to answer. It measures that by asking `/v1/explain`, which the control task serves,
//! every [`PROBE_EVERY`]; the CPU times include those requests. The services have no health checks.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use phalanx::lab::bpffs::Pins;
use phalanx::lab::member::{ClusterFile, Member, ProcessState, write_key};
use phalanx::lab::metrics::ADMIN;
use phalanx::lab::netns::Netns;
use phalanx::lab::network::{World, WorldOptions};
use phalanx_bench::{cpu, memory};
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::manual_cluster::{cluster_file, directory, hosts};
use phalanx_integration::many_services;

/// The interval between requests to the control task. A stall can be this much longer than reported.
const PROBE_EVERY: Duration = Duration::from_millis(20);
const PROBE: &str = "/v1/explain?src=198.51.100.7:1234&dst=198.18.0.1:80";
/// A step includes this much time after it is in force, for the work that follows it, such as resolving next hops.
const SETTLE: Duration = Duration::from_millis(500);
/// Slots stay marked as remapped for 10 s after a change.
const REMAPPED: Duration = Duration::from_secs(10);
/// The timeout of every wait.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The number of requests for the members that are timed together.
const REQUESTS: u32 = 100;

/// Measures a daemon with many services in a network namespace. Needs root, and 2 GiB of memory for XDP.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask bench services --")]
struct Options {
    /// How the services' backends relate.
    #[arg(value_enum, default_values = ["shared", "own"])]
    layouts: Vec<Layout>,
    /// The forwarder. Repeat it for several.
    #[arg(long = "forwarder", value_parser = ["xdp", "rawsock"], default_values = ["xdp", "rawsock"])]
    forwarders: Vec<String>,
    /// The daemon's program. Repeat it to measure several in turns. xtask's default is the release build.
    #[arg(long = "program", value_name = "FILE", env = "PHALANX_PROGRAM", required = true)]
    programs: Vec<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Layout {
    /// 100 services with the same 100 backends, then 1,000 with the same 10.
    Shared,
    /// 100 services with 100 backends of their own each, then 1,000 with 10. Releases before 0.3 refuse that with XDP.
    Own,
}

impl Layout {
    /// The configuration of `count` services, of which the first `drained` have their first backend drained.
    fn services(self, count: u32, drained: u32) -> String {
        let each = 10_000 / count;
        let stride = match self {
            Self::Shared => 0,
            Self::Own => each,
        };
        many_services::to_toml(count, each, stride, drained)
    }
}

fn main() -> Result<()> {
    let options = Options::parse();
    for forwarder in &options.forwarders {
        let kind = if forwarder == "xdp" { ForwarderKind::Xdp } else { ForwarderKind::Rawsock };
        for layout in &options.layouts {
            for program in &options.programs {
                println!("\n{forwarder}, {layout:?} backends, {}", program.display());
                measure(&program.canonicalize().context("--program")?, kind, *layout)?;
            }
        }
    }
    Ok(())
}

fn measure(program: &Path, forwarder: ForwarderKind, layout: Layout) -> Result<()> {
    let directory = directory();
    let pins = Pins::mount(directory.path())?;
    let world = World::build(WorldOptions { xdp: forwarder == ForwarderKind::Xdp, ..hosts(1, 1) })?;
    let (host, key) = (&world.members[0], directory.path().join("cluster.key"));
    write_key(&key)?;
    let file = ClusterFile {
        forwarder,
        pin_dir: Some(pins.of(1)),
        seeds: Vec::new(),
        forwarder_lines: String::new(),
        ..cluster_file(&world)
    };
    let mut member = Member::new(1, host.netns.clone(), program, directory.path());
    let text = member.with_socket(&file.to_toml(1, host.v4, 100, &key));
    let head = text.split("[[service]]").next().unwrap_or_default();
    member.configure(&(head.to_owned() + &layout.services(100, 0)))?;
    member.start()?;
    let ProcessState::Running(child) = &member.process_state else { bail!("the daemon is not running") };
    let daemon = Daemon {
        pid: child.id(),
        member: &member,
        netns: &host.netns,
        log: directory.path().join("member1.log"),
    };

    println!("{:<44}{:>8}{:>12}{:>11}{:>9}", "", "CPU s", "elapsed s", "stall ms", "RSS MB");
    let begun = Instant::now();
    while daemon.get(PROBE).is_err() {
        ensure!(begun.elapsed() < TIMEOUT, "the daemon does not start:\n{}", member.log_tail());
        sleep(PROBE_EVERY);
    }
    let elapsed = begun.elapsed();
    sleep(SETTLE);
    daemon.print("start with 100 services", Duration::ZERO, elapsed, None)?;
    daemon.step("no change", || true)?;
    daemon.reload("one backend drained in all services", head, &layout.services(100, 100))?;
    let begun = Instant::now();
    daemon.step("the 10 s until their slots are unmarked", || begun.elapsed() >= REMAPPED)?;
    if daemon.reload("reload to 1,000 services", head, &layout.services(1000, 0))? {
        daemon.reload("one backend drained in one of them", head, &layout.services(1000, 1))?;
    }
    let before = cpu::of_process(daemon.pid)?;
    (0..REQUESTS).try_for_each(|_| daemon.get("/v1/members"))?;
    println!("CPU time of one GET /v1/members: {:.1?}", (cpu::of_process(daemon.pid)? - before) / REQUESTS);
    member.kill()
}

struct Daemon<'a> {
    pid: u32,
    member: &'a Member,
    netns: &'a Netns,
    log: PathBuf,
}

impl Daemon<'_> {
    /// Measures a reload by SIGHUP, which every release supports. Returns whether it was applied.
    fn reload(&self, what: &str, head: &str, services: &str) -> Result<bool> {
        self.member.configure(&(head.to_owned() + services))?;
        let log = || std::fs::read_to_string(&self.log).unwrap_or_default();
        let known = log().len();
        let has = |words: &str| log()[known..].contains(words);
        let mut signal = Some(|| self.member.reload());
        self.step(what, || {
            signal.take().is_some_and(|signal| signal().is_err())
                || has("configuration reloaded")
                || has("refused")
        })?;
        let is_applied = has("configuration reloaded") && !has("refused");
        if !is_applied {
            println!("  (the daemon refused this reload)");
        }
        Ok(is_applied)
    }

    /// Probes the control task until `is_done` and for [`SETTLE`] more, and prints the step's figures.
    fn step(&self, what: &str, mut is_done: impl FnMut() -> bool) -> Result<()> {
        let (begun, before) = (Instant::now(), cpu::of_process(self.pid)?);
        let (mut elapsed, mut stall) = (None, Duration::ZERO);
        while elapsed.is_none_or(|elapsed| begun.elapsed() < elapsed + SETTLE) {
            ensure!(begun.elapsed() < TIMEOUT, "{what}: no end:\n{}", self.member.log_tail());
            elapsed = elapsed.or_else(|| is_done().then(|| begun.elapsed()));
            let asked = Instant::now();
            self.get(PROBE)?;
            stall = stall.max(asked.elapsed());
            sleep(PROBE_EVERY);
        }
        self.print(what, before, elapsed.unwrap_or_default(), Some(stall))
    }

    fn print(
        &self,
        what: &str,
        cpu_before: Duration,
        elapsed: Duration,
        stall: Option<Duration>,
    ) -> Result<()> {
        let cpu = (cpu::of_process(self.pid)? - cpu_before).as_secs_f64();
        let megabytes = memory::resident(self.pid)? / 1_000_000;
        let stall = stall.map(|stall| stall.as_millis().to_string()).unwrap_or_default();
        println!("{what:<44}{cpu:>8.2}{:>12.2}{stall:>11}{megabytes:>9}", elapsed.as_secs_f64());
        Ok(())
    }

    /// Sends a GET request, and waits for a successful response however long the daemon stalls.
    fn get(&self, path: &str) -> Result<()> {
        let mut stream = self.netns.connect(ADMIN, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(
            format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").as_bytes(),
        )?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
        Ok(())
    }
}
