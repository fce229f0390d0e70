//! Measures real TCP connections and `pgbench` through two members, beside nftables DNAT and HAProxy.

use std::time::Duration;

use anyhow::{Context as _, Result};
use phalanx_bench::streams::{Balancer, Direction, Placement, Servers, Testbed};

use crate::table::{self, median};
use crate::{Candidate, Options};

const REFERENCES: [(&str, Balancer); 3] =
    [("no balancer", Balancer::None), ("nftables DNAT", Balancer::Dnat), ("HAProxy", Balancer::Haproxy)];
/// The positions of the references among the rows.
const WIRES: usize = 0;
const DNAT: usize = 1;
pub(crate) const HAPROXY: usize = 2;
pub(crate) const METHODS: [&str; 4] = ["l2", "nat", "snat", "gue"];
const PGBENCH_CLIENTS: [u32; 2] = [1, 8];

/// The results of one turn.
struct Turn {
    /// The bits per second and the CPU time per gigabyte, of the upload and of the download.
    transfers: [(f64, Duration); 2],
    /// The sorted round-trip times.
    times: Vec<Duration>,
    cpu_per_round_trip: Duration,
    cpu_per_connection: Duration,
    /// The transactions per second, for each of [`PGBENCH_CLIENTS`].
    transactions: Vec<f64>,
}

/// Starts the references, and the candidates of one forwarder with each method. Returns them with their names.
pub(crate) fn start(
    options: &Options,
    candidates: &[Candidate],
    servers: Servers,
) -> Result<Vec<(Testbed, String)>> {
    let forwarder = candidates[0].forwarder;
    let mut balancers =
        Vec::from(REFERENCES.map(|(name, balancer)| (name.to_owned(), &candidates[0].program, balancer)));
    for Candidate { name, program, .. } in candidates {
        for method in
            METHODS.into_iter().filter(|method| options.methods.iter().any(|wanted| wanted == method))
        {
            balancers.push((format!("{name}, {method}"), program, Balancer::Phalanx { method, logs: false }));
            if options.log_connections {
                balancers.push((
                    format!("{name}, {method}, logging"),
                    program,
                    Balancer::Phalanx { method, logs: true },
                ));
            }
        }
    }
    let mut testbeds = Vec::new();
    for (name, program, balancer) in balancers {
        testbeds.push((
            Testbed::start(forwarder, program, balancer, servers, Placement::Apart).context(name.clone())?,
            name,
        ));
    }
    Ok(testbeds)
}

/// Measures the candidates of one forwarder.
pub(crate) fn run(options: &Options, candidates: &[Candidate]) -> Result<()> {
    let time = Duration::from_secs(options.seconds.unwrap_or(2).into());
    let forwarder = candidates[0].forwarder;
    let testbeds = start(options, candidates, Servers::Streams)?;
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
        "p50 ÷ HAProxy",
        "CPU µs/round trip",
        "CPU µs/connection",
        "pgbench, 1 client",
        "÷ HAProxy",
        "8 clients",
        "÷ HAProxy",
    ];
    table::print(
        &format!("streams: real TCP connections, in the network for {}", forwarder.as_str()),
        &head,
        &rows,
    );
    Ok(())
}

fn turn(testbed: &Testbed, time: Duration) -> Result<Turn> {
    let transfers =
        [testbed.transfer(Direction::Upload, time)?, testbed.transfer(Direction::Download, time)?];
    let (times, cpu_per_round_trip) = testbed.round_trips(time)?;
    let cpu_per_connection = testbed.connections(time)?;
    let transactions =
        PGBENCH_CLIENTS.iter().map(|clients| testbed.pgbench(*clients, time)).collect::<Result<_>>()?;
    Ok(Turn { transfers, times, cpu_per_round_trip, cpu_per_connection, transactions })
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
        row.push(figure(0, &|round| added_micros(round, at, percent)));
    }
    row.push(figure(2, &|round| added_micros(round, at, 50) / added_micros(round, HAPROXY, 50)));
    row.push(figure(0, &|round| round[at].cpu_per_round_trip.as_secs_f64() * 1e6));
    row.push(figure(0, &|round| round[at].cpu_per_connection.as_secs_f64() * 1e6));
    for run in 0..PGBENCH_CLIENTS.len() {
        row.push(figure(0, &|round| round[at].transactions[run]));
        row.push(figure(2, &|round| round[at].transactions[run] / round[HAPROXY].transactions[run]));
    }
    row
}

/// The microseconds that the balancer in row `at` adds to a percentile of the round-trip time.
fn added_micros(round: &[Turn], at: usize, percent: usize) -> f64 {
    let micros = |turn: &Turn| turn.times[turn.times.len() * percent / 100].as_secs_f64() * 1e6;
    micros(&round[at]) - micros(&round[WIRES])
}
