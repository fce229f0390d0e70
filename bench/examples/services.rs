//! `cargo xtask bench services`: what many services and backends cost one real daemon.
//!
//! For each step the benchmark reports the CPU time of all the daemon's threads, the elapsed time, and the longest
//! time that the control task took to answer. It measures that by asking `/v1/explain`, which the control task serves,
//! every [`PROBE_EVERY`]; the CPU times include those requests. The services have no health checks.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use aya::maps::MapInfo;
use clap::{Parser, ValueEnum};
use phalanx_bench::{cpu, memory};
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{Site, http, many_services};

/// The interval between requests to the control task. A stall can be this much longer than reported.
const PROBE_EVERY: Duration = Duration::from_millis(20);
const PROBE: &str = "/v1/explain?src=198.51.100.7:1234&dst=198.18.0.1:80";
/// A step includes this much time after it is in force, for the work that follows it, such as resolving next hops.
const SETTLE: Duration = Duration::from_millis(500);
/// Slots stay marked as remapped for 10 s after a change.
const REMAPPED: Duration = Duration::from_secs(10);
/// The daemon has returned the memory of the replaced slot tables this long after that.
const TRIMMED: Duration = Duration::from_secs(15);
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
    /// Instead of the usual steps, show where the memory goes with 500 services of 10 backends.
    #[arg(long)]
    memory: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Layout {
    /// 100 services with the same 100 backends, then 1,000 with the same 10.
    Shared,
    /// 100 services with 100 backends of their own each, then 1,000 with 10.
    Own,
}

impl Layout {
    /// The configuration of `count` services, of which the first `drained` have their first backend drained.
    fn services(self, count: u32, drained: u32) -> String {
        self.services_of(count, 10_000 / count, drained)
    }

    fn services_of(self, count: u32, each: u32, drained: u32) -> String {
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
                measure(&program.canonicalize().context("--program")?, kind, *layout, options.memory)?;
            }
        }
    }
    Ok(())
}

fn measure(program: &Path, forwarder: ForwarderKind, layout: Layout, of_memory: bool) -> Result<()> {
    let mut site = Site::builder(1).backends(1).forwarder(forwarder).pinned().program(program).build();
    site.file.seeds.clear();
    site.file.cluster_lines.clear();
    site.file.forwarder_lines.clear();
    let (count, each) = if of_memory { (500, 10) } else { (100, 100) };
    site.spawn_all(&layout.services_of(count, each, 0));
    let daemon = Daemon { pid: site.pid(1).context("the daemon is not running")?, site };

    println!("{:<44}{:>8}{:>12}{:>11}{:>9}{:>9}", "", "CPU s", "elapsed s", "stall ms", "RSS MB", "maps MB");
    let begun = Instant::now();
    while daemon.get(PROBE).is_err() {
        ensure!(
            begun.elapsed() < TIMEOUT,
            "the daemon does not start:\n{}",
            daemon.site.member(1).log_tail()
        );
        sleep(PROBE_EVERY);
    }
    let elapsed = begun.elapsed();
    sleep(SETTLE);
    daemon.print(&format!("start with {count} services"), Duration::ZERO, elapsed, None)?;
    daemon.step("no change", || true)?;
    daemon.reload("one backend drained in all services", &layout.services_of(count, each, count))?;
    let begun = Instant::now();
    daemon.step("the 10 s until their slots are unmarked", || begun.elapsed() >= REMAPPED)?;
    if of_memory {
        sleep(TRIMMED);
        return daemon.print_memory();
    }
    if daemon.reload("reload to 1,000 services", &layout.services(1000, 0))? {
        daemon.reload("one backend drained in one of them", &layout.services(1000, 1))?;
    }
    let before = cpu::of_process(daemon.pid)?;
    (0..REQUESTS).try_for_each(|_| daemon.get("/v1/members"))?;
    println!("CPU time of one GET /v1/members: {:.1?}", (cpu::of_process(daemon.pid)? - before) / REQUESTS);
    Ok(())
}

struct Daemon {
    pid: u32,
    site: Site,
}

impl Daemon {
    /// Measures a reload by SIGHUP, which every release supports. Returns whether it was applied.
    fn reload(&self, what: &str, services: &str) -> Result<bool> {
        self.site.configure(1, services);
        let log = || self.site.log(1);
        let known = log().len();
        let has = |words: &str| log()[known..].contains(words);
        let mut signal = Some(|| self.site.member(1).reload());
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
            ensure!(begun.elapsed() < TIMEOUT, "{what}: no end:\n{}", self.site.member(1).log_tail());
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
        let maps = memory::bpf_maps(self.pid)? / 1_000_000;
        let stall = stall.map(|stall| stall.as_millis().to_string()).unwrap_or_default();
        println!("{what:<44}{cpu:>8.2}{:>12.2}{stall:>11}{megabytes:>9}{maps:>9}", elapsed.as_secs_f64());
        Ok(())
    }

    /// Lists the maps of a megabyte or more, and the sums.
    fn print_memory(&self) -> Result<()> {
        let line = |what: &str, bytes: u64| println!("{what:<44}{:>8.1} MB", bytes as f64 / 1e6);
        for (id, bytes) in
            memory::each_bpf_map(self.pid)?.into_iter().filter(|(_, bytes)| *bytes >= 1_000_000)
        {
            line(MapInfo::from_id(id as u32)?.name_as_str().unwrap_or_default(), bytes);
        }
        let (maps, peak) = (memory::bpf_maps(self.pid)?, memory::peak_resident(self.pid)?);
        line("all maps", maps);
        line("heap and stacks", memory::anonymous(self.pid)?);
        line("RSS, with the program and mapped maps", memory::resident(self.pid)?);
        line("peak RSS", peak);
        line("all maps, heap and stacks", maps + memory::anonymous(self.pid)?);
        line("all maps and peak RSS", maps + peak);
        Ok(())
    }

    /// Sends a GET request, and waits for a successful response however long the daemon stalls.
    fn get(&self, path: &str) -> Result<()> {
        let (status, body) = http::get(&self.site.host(1).netns, path, TIMEOUT)?;
        ensure!(status == 200, "{path}: {status} {body}");
        Ok(())
    }
}
