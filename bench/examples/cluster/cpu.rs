//! Measures the CPU time of the balancers' machines for a unit of work, beside HAProxy and nftables.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use aya::programs::loaded_programs;
use aya::sys::{Stats, enable_stats};
use clap::ValueEnum;
use phalanx_bench::pair::{Balancer, Cost, Pair, Variant, Work, cpu_at_rest, keep_off_the_balancers_cpu};

use crate::table::{self, median};
use crate::{Candidate, Options};

/// The handover of the members' start lasts for the default `linger`. Meanwhile they do not batch their records.
const HANDOVER: Duration = Duration::from_secs(60);

/// The positions of the references among the balancers.
const HAPROXY: usize = 0;
const NFTABLES: usize = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Unit {
    /// An HTTP request on an open connection.
    Request,
    /// A download of 1 MB.
    Download,
    /// An upload of 1 MB.
    Upload,
    /// A connection with one request.
    Connection,
    /// A read-only transaction of pgbench.
    Transaction,
    /// The BPF program's time for a packet of an open connection, beside that with DSR.
    Packet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Difference {
    Ipv6,
    ThreeMembers,
    LeastConnections,
    /// Measure HAProxy and each program with ufw too, and then the host's other connections.
    Ufw,
}

struct Contender {
    name: String,
    pair: Pair,
}

/// Measures the candidates of one forwarder.
pub(crate) fn run(options: &Options, candidates: &[Candidate]) -> Result<()> {
    keep_off_the_balancers_cpu()?;
    let variant = Variant {
        third_member: options.with.contains(&Difference::ThreeMembers),
        ipv6: options.with.contains(&Difference::Ipv6),
        least_connections: options.with.contains(&Difference::LeastConnections),
        ufw: false,
        database: options.units.contains(&Unit::Transaction),
    };
    let start = |name: &str, balancer, variant, candidate: &Candidate| {
        let pair = Pair::start(balancer, variant, candidate.forwarder, &candidate.program)
            .context(name.to_owned())?;
        pair.separate_cpus()?;
        anyhow::Ok(Contender { name: name.to_owned(), pair })
    };
    let first = &candidates[0];
    let mut contenders = vec![
        start("HAProxy", Balancer::Haproxy, variant, first)?,
        start("nftables", Balancer::Nftables, variant, first)?,
    ];
    for candidate in candidates {
        contenders.push(start(&candidate.name, Balancer::Phalanx("snat"), variant, candidate)?);
    }
    let without_ufw = contenders.len();
    if options.with.contains(&Difference::Ufw) {
        let variant = Variant { ufw: true, ..variant };
        contenders.push(start("HAProxy, ufw", Balancer::Haproxy, variant, first)?);
        for candidate in candidates {
            contenders.push(start(
                &format!("{}, ufw", candidate.name),
                Balancer::Phalanx("snat"),
                variant,
                candidate,
            )?);
        }
    }
    let started = Instant::now();

    let time = Duration::from_secs(options.seconds.unwrap_or(4).into());
    for unit in &options.units {
        let work = match unit {
            Unit::Request => Work::Request(options.connections.unwrap_or(32)),
            Unit::Download => Work::Download,
            Unit::Upload => Work::Upload,
            Unit::Connection => {
                thread::sleep(HANDOVER.saturating_sub(started.elapsed()));
                Work::Connection
            }
            Unit::Transaction => Work::Transaction,
            Unit::Packet => {
                let direct = start("DSR", Balancer::Phalanx("l2"), variant, first)?;
                compare_programs(options, &direct, &contenders[NFTABLES + 1..without_ufw], time)?;
                continue;
            }
        };
        let rounds = compare(options, work, &contenders, time)?;
        if contenders.len() > without_ufw {
            print_cost_of_ufw(&contenders[..without_ufw], &rounds);
        }
    }
    if contenders.len() > without_ufw {
        compare(options, Work::OtherConnection, &contenders[without_ufw..], time)?;
    }
    Ok(())
}

/// Prints the contenders' costs, and returns those of each round.
fn compare(
    options: &Options,
    work: Work,
    contenders: &[Contender],
    time: Duration,
) -> Result<Vec<Vec<Cost>>> {
    let mut rounds: Vec<Vec<Cost>> = Vec::new();
    for _ in 0..options.rounds {
        let at_rest = cpu_at_rest(time / 2)?;
        let cost =
            |contender: &Contender| contender.pair.cost(work, time, at_rest).context(contender.name.clone());
        rounds.push(contenders.iter().map(cost).collect::<Result<_>>()?);
    }
    let of = |figure: &dyn Fn(&[Cost]) -> f64| median(rounds.iter().map(|round| figure(round)));
    let has_nftables = work != Work::OtherConnection;
    let row = |(at, contender): (usize, &Contender)| {
        let ratio_to =
            |other: usize| format!("{:.2}", of(&|round| round[at].microseconds / round[other].microseconds));
        vec![
            contender.name.clone(),
            format!("{:.1}", of(&|round| round[at].microseconds)),
            ratio_to(HAPROXY),
            if has_nftables { ratio_to(NFTABLES) } else { String::new() },
            format!("{:.0}", of(&|round| round[at].rate)),
            format!("{:.2}", of(&|round| round[at].rate / round[HAPROXY].rate)),
        ]
    };
    let rows: Vec<_> = contenders.iter().enumerate().map(row).collect();
    let head = ["", "CPU µs", "÷ HAProxy", "÷ nftables", "per second", "÷ HAProxy"];
    table::print(&format!("cpu: {work:?}"), &head, &rows);
    Ok(rounds)
}

/// Each round has the costs of the `plain` contenders, and then those of the same with ufw, except for nftables.
fn print_cost_of_ufw(plain: &[Contender], rounds: &[Vec<Cost>]) {
    let twins = plain.iter().enumerate().filter(|(at, _)| *at != NFTABLES).zip(plain.len()..);
    let row = |((at, contender), twin): ((usize, &Contender), usize)| {
        let added = || rounds.iter().map(|round| round[twin].microseconds - round[at].microseconds);
        let (least, most) = (added().fold(f64::MAX, f64::min), added().fold(f64::MIN, f64::max));
        vec![contender.name.clone(), format!("{:.1}", median(added())), format!("{least:.1} to {most:.1}")]
    };
    table::print("cpu: added by ufw", &["", "CPU µs", "range"], &twins.map(row).collect::<Vec<_>>());
}

/// Uses the kernel's statistics, so no other BPF program may be busy. They add two readings of the clock to each run.
fn compare_programs(
    options: &Options,
    direct: &Contender,
    contenders: &[Contender],
    time: Duration,
) -> Result<()> {
    let _enabled = enable_stats(Stats::RunTime)?;
    let totals = || {
        let programs = loaded_programs().flatten();
        programs.fold((Duration::ZERO, 0), |(time, runs), program| {
            (time + program.run_time(), runs + program.run_count())
        })
    };
    let nanoseconds = |contender: &Contender| {
        let (time_before, runs_before) = totals();
        contender.pair.run(Work::Request(options.connections.unwrap_or(32)), time)?;
        let (time_after, runs_after) = totals();
        anyhow::Ok((time_after - time_before).as_nanos() as f64 / (runs_after - runs_before) as f64)
    };
    let all: Vec<_> = [direct].into_iter().chain(contenders).collect();
    let round = |_| all.iter().copied().map(nanoseconds).collect::<Result<Vec<_>>>();
    let rounds = (0..options.rounds).map(round).collect::<Result<Vec<_>>>()?;
    let row = |(at, contender): (usize, &&Contender)| {
        let time = median(rounds.iter().map(|round| round[at]));
        let ratio = median(rounds.iter().map(|round| round[at] / round[0]));
        vec![contender.name.clone(), format!("{time:.0}"), format!("{ratio:.2}")]
    };
    table::print(
        "cpu: the BPF program",
        &["", "ns per packet", "÷ DSR"],
        &all.iter().enumerate().map(row).collect::<Vec<_>>(),
    );
    Ok(())
}
