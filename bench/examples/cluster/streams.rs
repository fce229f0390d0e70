//! Measures one TCP connection through two members, beside nftables DNAT and HAProxy.

use std::time::Duration;

use anyhow::{Context as _, Result};
use phalanx_bench::streams::{Balancer, Direction, Testbed};

use crate::table::{self, median};
use crate::{Candidate, Options};

const REFERENCES: [(&str, Balancer); 3] =
    [("no balancer", Balancer::None), ("nftables DNAT", Balancer::Dnat), ("HAProxy", Balancer::Haproxy)];
/// The positions of the references among the rows.
const WIRES: usize = 0;
const DNAT: usize = 1;
const METHODS: [&str; 4] = ["l2", "nat", "snat", "gue"];

/// The results of one turn.
struct Turn {
    /// The bits per second and the CPU time per gigabyte, of the upload and of the download.
    transfers: [(f64, Duration); 2],
    /// The sorted round-trip times.
    times: Vec<Duration>,
    cpu_per_round_trip: Duration,
    cpu_per_connection: Duration,
}

pub(crate) fn run(options: &Options, candidates: &[Candidate]) -> Result<()> {
    for group in candidates.chunk_by(|one, other| one.forwarder == other.forwarder) {
        compare(options, group)?;
    }
    Ok(())
}

fn compare(options: &Options, candidates: &[Candidate]) -> Result<()> {
    let time = Duration::from_secs(options.seconds.unwrap_or(2).into());
    let forwarder = candidates[0].forwarder;
    let mut balancers =
        Vec::from(REFERENCES.map(|(name, balancer)| (name.to_owned(), &candidates[0].program, balancer)));
    for Candidate { name, program, .. } in candidates {
        balancers.extend(
            METHODS.map(|method| (format!("{name}, {method}"), program, Balancer::Phalanx { method })),
        );
    }
    let mut testbeds = Vec::new();
    for (name, program, balancer) in balancers {
        testbeds.push((Testbed::start(forwarder, program, balancer).context(name.clone())?, name));
    }
    let mut rounds = Vec::new();
    for _ in 0..options.rounds {
        let turns = testbeds.iter().map(|(testbed, name)| turn(testbed, time).context(name.clone()));
        rounds.push(turns.collect::<Result<Vec<_>>>()?);
    }
    let rows: Vec<_> = testbeds.iter().enumerate().map(|(at, (_, name))| row(name, at, &rounds)).collect();
    let head = [
        "",
        "upload, Gbit/s",
        "÷ DNAT",
        "CPU s/GB",
        "download, Gbit/s",
        "÷ DNAT",
        "CPU s/GB",
        "added RTT, µs: p50",
        "p99",
        "CPU µs/round trip",
        "CPU µs/connection",
    ];
    table::print(
        &format!("streams: one TCP connection, in the network for {}", forwarder.as_str()),
        &head,
        &rows,
    );
    Ok(())
}

fn turn(testbed: &Testbed, time: Duration) -> Result<Turn> {
    let transfers =
        [testbed.transfer(Direction::Upload, time)?, testbed.transfer(Direction::Download, time)?];
    let (times, cpu_per_round_trip) = testbed.round_trips(time)?;
    Ok(Turn { transfers, times, cpu_per_round_trip, cpu_per_connection: testbed.connections(time)? })
}

/// Each figure is the median of the rounds, and a comparison is made within each round.
fn row(name: &str, at: usize, rounds: &[Vec<Turn>]) -> Vec<String> {
    let figure = |digits: usize, of: &dyn Fn(&[Turn]) -> f64| {
        format!("{:.digits$}", median(rounds.iter().map(|round| of(round))))
    };
    let mut row = vec![name.to_owned()];
    for direction in 0..2 {
        let rate = |turn: &Turn| turn.transfers[direction].0;
        row.push(figure(1, &|round| rate(&round[at]) / 1e9));
        row.push(figure(2, &|round| rate(&round[at]) / rate(&round[DNAT])));
        row.push(figure(2, &|round| round[at].transfers[direction].1.as_secs_f64()));
    }
    for percent in [50, 99] {
        let micros = |turn: &Turn| turn.times[turn.times.len() * percent / 100].as_secs_f64() * 1e6;
        row.push(figure(0, &|round| micros(&round[at]) - micros(&round[WIRES])));
    }
    row.push(figure(0, &|round| round[at].cpu_per_round_trip.as_secs_f64() * 1e6));
    row.push(figure(0, &|round| round[at].cpu_per_connection.as_secs_f64() * 1e6));
    row
}
