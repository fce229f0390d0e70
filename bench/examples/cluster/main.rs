//! `cargo xtask bench cluster`: what a cluster of real members costs, beside nftables DNAT.
//!
//! `docs/contributing/benchmarks.md` describes the method.
//!
//! `capacity`, `held`, `overload`, `rest` and `restart` measure clusters alone. On a small machine the generator can reach its limit before
//! the daemons do; `--cpu` then compares programs at an equal, smaller CPU budget.

mod capacity;
mod cost;
mod cpu;
mod held;
mod overload;
mod rates;
mod requests;
mod rest;
mod restart;
mod shared_hosts;
mod streams;
mod table;
mod traffic;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, ValueEnum};
use phalanx_bench::{Cluster, ClusterOptions, Generator, Layout, Setting};
use phalanx_forwarder::ForwarderKind;

use crate::traffic::Traffic;

/// Measures clusters of real members in network namespaces. Needs root and nft, and for cpu, http, streams, requests and rates also nginx, wrk, HAProxy and PostgreSQL.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask bench cluster --")]
struct Options {
    /// The workloads to run.
    #[arg(value_enum, default_values = ["short", "busy", "idle", "dns"])]
    workloads: Vec<Workload>,
    /// The members' forwarder.
    #[arg(long, value_enum, default_value = "both")]
    forwarder: Forwarders,
    /// The members' program. Repeat it to measure several in turns; the first is the reference, such as the last
    /// release. xtask's default is the release build.
    #[arg(long = "program", value_name = "FILE", env = "PHALANX_PROGRAM", required = true)]
    programs: Vec<PathBuf>,
    /// The forwarding methods, for streams and requests.
    #[arg(long, value_delimiter = ',', default_values = streams::METHODS, value_parser = streams::METHODS)]
    methods: Vec<String>,
    /// For streams and requests: also measure each method with `log_connections`.
    #[arg(long)]
    log_connections: bool,
    /// For cpu: the units of work.
    #[arg(long, value_enum, value_delimiter = ',', default_values = ["request", "download", "connection", "packet"])]
    units: Vec<cpu::Unit>,
    /// For cpu: the ways in which the network differs from the README's.
    #[arg(long, value_enum, value_delimiter = ',')]
    with: Vec<cpu::Difference>,
    /// The number of rounds. Capacity and overload have none.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=50))]
    rounds: u16,
    /// The length of a turn, in seconds [default: 5; 2 for streams; 4 for cpu; 20 for requests; 15 for rates; 60 for held; 10 for capacity, overload and rest].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=180))]
    seconds: Option<u16>,
    /// Connections per second, instead of the workload's own rate. For capacity, the first rate to try.
    #[arg(long, value_parser = clap::value_parser!(u32).range(100..=1_000_000))]
    rate: Option<u32>,
    /// The number of open connections for busy, cpu, held, idle, rest and restart, instead of the workload's own.
    #[arg(long, value_parser = clap::value_parser!(u32).range(100..=10_000_000))]
    connections: Option<u32>,
    /// Spread the four members over this many sites, with `owner_site = "entry"`. For the workloads of synthetic traffic
    /// that are compared with DNAT.
    #[arg(long, value_parser = clap::value_parser!(u32).range(2..=4))]
    sites: Option<u32>,
    /// The one-way delay between sites.
    #[arg(long, value_name = "MS", default_value_t = 10, requires = "sites", value_parser = clap::value_parser!(u64).range(0..=100))]
    site_delay: u64,
    /// Give each backend a site, so that members prefer the backends of their own.
    #[arg(long, requires = "sites")]
    local_backends: bool,
    /// Limit each daemon to this share of one CPU, for capacity and during the burst of overload [default: none; 5 for
    /// overload].
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=100))]
    cpu: Option<u8>,
    /// Set a field of the members' configuration, such as `cluster.replicate_after=250ms`. With N:, only for the Nth program.
    #[arg(long = "set", value_name = "[N:]SECTION.FIELD=VALUE", value_parser = scoped_setting)]
    settings: Vec<(Option<usize>, Setting)>,
}

impl Options {
    fn layout(&self) -> Layout {
        let (delay, local_backends) = (Duration::from_millis(self.site_delay), self.local_backends);
        self.sites.map_or(Layout::Lan, |count| Layout::Sites { count, delay, local_backends })
    }

    fn cpu_share(&self) -> Option<f64> {
        self.cpu.map(|percent| f64::from(percent) / 100.0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Workload {
    /// 5,000 connections per second, each of 8 packets in 70 ms.
    Short,
    /// The same, but each connection lasts 3 s.
    Long,
    /// The same, but 60 % of the connections last 70 ms, 20 % 300 ms, 15 % 1 s and 5 % 3 s.
    Mix,
    /// Up to 2,000 requests per second from wrk to nginx, each on a new connection.
    Http,
    /// 2,000 connections, each with 20 packets per second.
    Busy,
    /// 60,000 connections, each with a packet every 5 s.
    Idle,
    /// 20,000 UDP flows per second, each of one datagram.
    Dns,
    /// The same for a stateless service.
    Stateless,
    /// The rate and the round-trip time of one TCP connection through two members, and pgbench, also beside HAProxy.
    /// With snat, also with the server on a member's machine.
    Streams,
    /// HTTP requests of 32 clients through two members, each on a new connection, also beside HAProxy.
    Requests,
    /// The CPU time of the balancers' machines for a unit of work, beside HAProxy and nftables. Needs an idle machine.
    Cpu,
    /// The CPU time of the README's two daemons at 0, 100 and 1,000 short connections per second, beside HAProxy.
    Rates,
    /// The highest connection rate at which two members keep the number of unprotected flows bounded.
    Capacity,
    /// The recovery of three starved members from a burst of connections.
    Overload,
    /// The CPU time of two members that hold a million flows and get no traffic.
    Rest,
    /// The CPU time of one member with 400,000 idle connections: snat beside l2, and a scrape beside one with 1,000.
    Held,
    /// What two members with 200,000 connections send each other when a killed daemon returns late to its pinned tables.
    Restart,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Forwarders {
    Tc,
    Xdp,
    Rawsock,
    Both,
}

/// One program with one forwarder.
#[derive(Debug)]
struct Candidate {
    name: String,
    program: PathBuf,
    forwarder: ForwarderKind,
    settings: Vec<Setting>,
}

impl Candidate {
    /// Starts a cluster with the workload's `settings`, which those of the command line override.
    fn start(&self, members: u32, settings: &[&str]) -> Result<(Cluster, Generator)> {
        let (cluster, generator) = Cluster::start(&self.options(members, settings)?)
            .with_context(|| format!("cannot start {}", self.name))?;
        self.announce(&cluster);
        Ok((cluster, generator))
    }

    fn options(&self, members: u32, settings: &[&str]) -> Result<ClusterOptions> {
        let mut settings = settings.iter().map(|text| text.parse()).collect::<Result<Vec<Setting>>>()?;
        settings.extend_from_slice(&self.settings);
        Ok(ClusterOptions { program: self.program.clone(), forwarder: self.forwarder, members, settings })
    }

    fn announce(&self, cluster: &Cluster) {
        let pids: Vec<_> = cluster.pids().iter().map(u32::to_string).collect();
        eprintln!("{}: pids {}, logs in {}", self.name, pids.join(","), cluster.directory().display());
    }

    /// Returns `target` if it applies to this candidate. The targets are for XDP.
    fn target<T>(&self, target: T) -> Option<T> {
        (self.forwarder == ForwarderKind::Xdp).then_some(target)
    }
}

fn main() -> ExitCode {
    match run(&Options::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench cluster: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> Result<()> {
    let candidates = candidates(options)?;
    let by_forwarder = || candidates.chunk_by(|one, other| one.forwarder == other.forwarder);
    for &workload in &options.workloads {
        use Workload::{Capacity, Cpu, Held, Http, Overload, Rates, Requests, Rest, Restart, Streams};
        let has_one_site = matches!(
            workload,
            Http | Capacity | Cpu | Overload | Rates | Requests | Rest | Restart | Held | Streams
        );
        ensure!(
            options.sites.is_none() || !has_one_site,
            "--sites does not apply to the workload {workload:?}"
        );
    }
    for &workload in &options.workloads {
        match workload {
            Workload::Short => cost::run(&Traffic::short(options), options, &candidates)?,
            Workload::Long => cost::run(&Traffic::long(options), options, &candidates)?,
            Workload::Mix => cost::run(&Traffic::mix(options), options, &candidates)?,
            Workload::Http => cost::run(&Traffic::http(options), options, &candidates)?,
            Workload::Stateless => cost::run(&Traffic::stateless(options), options, &candidates)?,
            Workload::Busy => cost::run(&Traffic::busy(options), options, &candidates)?,
            Workload::Idle => cost::run(&Traffic::idle(options), options, &candidates)?,
            Workload::Dns => cost::run(&Traffic::dns(options), options, &candidates)?,
            Workload::Capacity => capacity::run(options, &candidates)?,
            Workload::Overload => overload::run(options, &candidates)?,
            Workload::Streams => {
                for group in by_forwarder() {
                    streams::run(options, group)?;
                    if options.methods.iter().any(|method| method == "snat") {
                        shared_hosts::run(options, group)?;
                    }
                }
            }
            Workload::Requests => by_forwarder().try_for_each(|group| requests::run(options, group))?,
            Workload::Cpu => by_forwarder().try_for_each(|group| cpu::run(options, group))?,
            Workload::Rates => by_forwarder().try_for_each(|group| rates::run(options, group))?,
            Workload::Rest => rest::run(options, &candidates)?,
            Workload::Held => held::run(options, &candidates)?,
            Workload::Restart => restart::run(options, &candidates)?,
        }
    }
    Ok(())
}

fn candidates(options: &Options) -> Result<Vec<Candidate>> {
    let forwarders: &[_] = match options.forwarder {
        Forwarders::Tc => &[ForwarderKind::Tc],
        Forwarders::Xdp => &[ForwarderKind::Xdp],
        Forwarders::Rawsock => &[ForwarderKind::Rawsock],
        Forwarders::Both => &[ForwarderKind::Xdp, ForwarderKind::Rawsock],
    };
    for number in options.settings.iter().filter_map(|(number, _)| *number) {
        ensure!((1..=options.programs.len()).contains(&number), "--set {number}: there is no such program");
    }
    let mut candidates = Vec::new();
    for &forwarder in forwarders {
        for (number, program) in (1..).zip(&options.programs) {
            let settings = options.settings.iter().filter(|(only, _)| only.is_none_or(|only| only == number));
            let file = program.file_name().unwrap_or_default().display();
            let program =
                program.canonicalize().with_context(|| format!("cannot find {}", program.display()))?;
            let profile = if is_dev_build(&program)? { " (invalid: a dev build)" } else { "" };
            candidates.push(Candidate {
                name: format!("{} {number}:{file}{profile}", forwarder.as_str()),
                program,
                forwarder,
                settings: settings.map(|(_, setting)| setting.clone()).collect(),
            });
        }
    }
    Ok(candidates)
}

/// Recognises a dev build by a message of its overflow checks. Its daemons take several times the CPU time.
fn is_dev_build(program: &Path) -> Result<bool> {
    let status = Command::new("grep").args(["-qF", "attempt to add with overflow"]).arg(program).status()?;
    Ok(status.success())
}

fn scoped_setting(text: &str) -> Result<(Option<usize>, Setting)> {
    match text.split_once(':').and_then(|(number, rest)| Some((number.parse().ok()?, rest))) {
        Some((number, rest)) => Ok((Some(number), rest.parse()?)),
        None => Ok((None, text.parse()?)),
    }
}
