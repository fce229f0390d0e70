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

/// The turns with and without ufw in each round.
const TURNS_PER_ROUND: u16 = 10;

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
    /// Instead of the units, measure what ufw adds to a connection, and what a member adds to the host's other ones.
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
    let has_ufw = options.with.contains(&Difference::Ufw);
    let start = |name: &str, balancer, variant, candidate: &Candidate| {
        let pair = Pair::start(balancer, variant, candidate.forwarder, &candidate.program)
            .context(name.to_owned())?;
        if !has_ufw {
            pair.separate_cpus()?;
        }
        anyhow::Ok(Contender { name: name.to_owned(), pair })
    };
    let first = &candidates[0];
    let mut contenders = vec![start("HAProxy", Balancer::Haproxy, variant, first)?];
    if !has_ufw {
        contenders.push(start("nftables", Balancer::Nftables, variant, first)?);
    }
    for candidate in candidates {
        contenders.push(start(&candidate.name, Balancer::Phalanx("snat"), variant, candidate)?);
    }
    if has_ufw {
        let variant = Variant { ufw: true, ..variant };
        let mut twins = vec![start("HAProxy", Balancer::Haproxy, variant, first)?];
        for candidate in candidates {
            twins.push(start(&candidate.name, Balancer::Phalanx("snat"), variant, candidate)?);
        }

        thread::sleep(HANDOVER);
        return compare_ufw(options, &contenders.iter().zip(&twins).collect::<Vec<_>>());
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
                compare_programs(options, &direct, &contenders[NFTABLES + 1..], time)?;
                continue;
            }
        };
        compare(options, work, &contenders, time)?;
    }
    Ok(())
}

fn compare(options: &Options, work: Work, contenders: &[Contender], time: Duration) -> Result<()> {
    let mut rounds: Vec<Vec<Cost>> = Vec::new();
    for _ in 0..options.rounds {
        let at_rest = cpu_at_rest(time / 2)?;
        let cost =
            |contender: &Contender| contender.pair.cost(work, time, at_rest).context(contender.name.clone());
        rounds.push(contenders.iter().map(cost).collect::<Result<_>>()?);
    }
    let of = |figure: &dyn Fn(&[Cost]) -> f64| median(rounds.iter().map(|round| figure(round)));
    let row = |(at, contender): (usize, &Contender)| {
        let ratio_to =
            |other: usize| format!("{:.2}", of(&|round| round[at].microseconds / round[other].microseconds));
        vec![
            contender.name.clone(),
            format!("{:.1}", of(&|round| round[at].microseconds)),
            ratio_to(HAPROXY),
            ratio_to(NFTABLES),
            format!("{:.0}", of(&|round| round[at].rate)),
            format!("{:.2}", of(&|round| round[at].rate / round[HAPROXY].rate)),
        ]
    };
    let rows: Vec<_> = contenders.iter().enumerate().map(row).collect();
    let head = ["", "CPU µs", "÷ HAProxy", "÷ nftables", "per second", "÷ HAProxy"];
    table::print(&format!("cpu: {work:?}"), &head, &rows);
    Ok(())
}

/// Measures what ufw adds to a short connection, for each pair of contenders without and with it.
///
/// That is less than the changes of a shared machine's speed, so the two alternate in many short turns. All hosts share one
/// CPU, because the number of interrupts between two varies even more.
fn compare_ufw(options: &Options, pairs: &[(&Contender, &Contender)]) -> Result<()> {
    let mut turns = vec![Vec::new(); pairs.len()];
    for round in 0..options.rounds * TURNS_PER_ROUND {
        for (turns, (plain, with_ufw)) in turns.iter_mut().zip(pairs) {
            turns.push(alternate(round, [(plain, Work::Connection), (with_ufw, Work::Connection)])?);
        }
    }
    let row = |(turns, (plain, _)): (&Vec<[f64; 2]>, &(&Contender, &Contender))| {
        let added = median(turns.iter().map(|[plain, with_ufw]| with_ufw - plain));
        let dearer = turns.iter().filter(|[plain, with_ufw]| with_ufw > plain).count();
        vec![plain.name.clone(), format!("{added:.1}"), format!("{dearer} of {}", turns.len())]
    };
    let rows: Vec<_> = turns.iter().zip(pairs).map(row).collect();
    table::print("cpu: added by ufw to a connection", &["", "CPU µs", "turns that cost more"], &rows);

    let haproxy = pairs[HAPROXY].1;
    let row = |(_, with_ufw): &(&Contender, &Contender)| {
        let turn =
            |round| alternate(round, [(haproxy, Work::OtherConnection), (with_ufw, Work::OtherConnection)]);
        let turns = (0..options.rounds * TURNS_PER_ROUND / 2).map(turn).collect::<Result<Vec<_>>>()?;
        let ratio = median(turns.iter().map(|[without, with]| with / without));
        anyhow::Ok(vec![with_ufw.name.clone(), format!("{ratio:.2}")])
    };
    let rows = pairs[HAPROXY + 1..].iter().map(row).collect::<Result<Vec<_>>>()?;
    table::print("cpu: a connection to the host's own address", &["", "÷ without a member"], &rows);
    Ok(())
}

/// Returns the microseconds of a unit in two turns of a second, whose order changes with each round.
fn alternate(round: u16, turns: [(&Contender, Work); 2]) -> Result<[f64; 2]> {
    let mut costs = [0.0; 2];
    for at in [round % 2, 1 - round % 2].map(usize::from) {
        let (contender, work) = turns[at];
        costs[at] = 1e6 / contender.pair.run(work, Duration::from_secs(1))?;
    }
    Ok(costs)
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
