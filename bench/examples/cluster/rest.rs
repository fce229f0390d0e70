//! Measures the CPU time of two members that hold many established flows and get no traffic.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use phalanx_bench::{Cluster, Generator, Load, Script};
use phalanx_integration::SOON;

use crate::cost::MAX_LOSS;
use crate::table::{self, at_most, median};
use crate::traffic::{GAP, OPEN_RATE};
use crate::{Candidate, Options};

const MEMBERS: u32 = 2;
/// The target for one daemon, in percent of a CPU.
const TARGET: f64 = 2.0;
/// The time for the work that follows the last connection and the last scrape.
const SETTLE: Duration = Duration::from_secs(5);

pub(crate) fn run(options: &Options, candidates: &[Candidate]) -> Result<()> {
    let load = open_connections(options);
    let count = load.connections.end;
    let time = Duration::from_secs(options.seconds.unwrap_or(10).into());
    let clusters: Vec<_> =
        candidates.iter().map(|candidate| Ok(fill(candidate, &load)?.0)).collect::<Result<_>>()?;
    sleep(SETTLE);
    // Without traffic the clusters hardly compete for the CPUs, so all are measured at once.
    let usage = || clusters.iter().map(Cluster::usage).collect::<Result<Vec<_>>>();
    let mut samples = vec![usage()?];
    for _ in 0..options.rounds {
        sleep(time);
        samples.push(usage()?);
    }
    let mut rows = Vec::new();
    for (at, (candidate, cluster)) in candidates.iter().zip(&clusters).enumerate() {
        let percent = |from: usize, to: usize| {
            let used = samples[to][at].plus(samples[from][at], -1.0);
            100.0 * (used.daemons + used.forwarding)
                / time.as_secs_f64()
                / (to - from) as f64
                / f64::from(MEMBERS)
        };
        let rounds = usize::from(options.rounds);
        rows.push(vec![
            candidate.name.clone(),
            format!("{:.0}", cluster.metrics()?.records() / f64::from(MEMBERS)),
            format!("{:.2}", median((0..rounds).map(|round| percent(round, round + 1)))),
            // The target applies to the mean, because a median would hide rare walks of the table.
            at_most(percent(0, rounds), candidate.target(TARGET)),
            (cluster.peak_rss()? / 1_000_000).to_string(),
        ]);
    }
    let head = ["per member", "records", "% of a CPU: median", "mean", "peak RSS, MB"];
    table::print(&format!("rest: two members, {count} connections, no traffic"), &head, &rows);
    Ok(())
}

/// The load that opens the connections which the members hold.
pub(crate) fn open_connections(options: &Options) -> Load {
    let (count, rate) = (options.connections.unwrap_or(1_000_000), options.rate.unwrap_or(OPEN_RATE));
    Load { connections: 0..count, rate, script: Script::Open, steps: 0..2, gap: GAP }
}

/// Starts a cluster, and returns it once both members hold the connections of `load`.
pub(crate) fn fill(candidate: &Candidate, load: &Load) -> Result<(Cluster, Generator)> {
    let count = load.connections.end;
    // The table has room to spare, and no flow expires while the other clusters fill.
    let max_flows = format!("forwarder.max_flows={}", (count + count / 4).max(1_000_000));
    let (mut cluster, mut generator) = candidate.start(MEMBERS, &[&max_flows, "service.idle_timeout=2h"])?;
    eprintln!("{}: opening {count} connections, for {:.0?}", candidate.name, load.duration());
    let tally = generator.run(load)?;
    ensure!(tally.moved == 0, "{} moved connections to another backend", candidate.name);
    let lost = tally.sent.saturating_sub(tally.arrived) as f64;
    let expected = (f64::from(count) * (1.0 - MAX_LOSS) - lost) * f64::from(MEMBERS);
    let replicated = cluster.wait(SOON, |cluster| {
        let metrics = cluster.metrics()?;
        Ok(metrics.unprotected() == 0.0 && metrics.records() >= expected)
    })?;
    replicated
        .with_context(|| format!("{} did not replicate all connections: lower --rate", candidate.name))?;
    Ok((cluster, generator))
}
