//! Measures what two members send each other when a killed daemon returns to its pinned tables after its peer has confirmed
//! the failure. The reference is the first replication of the same connections.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use phalanx_bench::{Cluster, Load, Script};

use crate::traffic::{GAP, OPEN_RATE};
use crate::{Candidate, Options, table};

/// One connection in this many opens while the daemon is down.
const MISSED_ONE_IN: u32 = 100;
/// The time limit for replication.
const SAFE_WITHIN: Duration = Duration::from_secs(60);
/// The members compare their records within this time after a change, which counts as part of the restart.
const COMPARED_WITHIN: Duration = Duration::from_secs(5);

pub(crate) fn run(options: &Options, candidates: &[Candidate]) -> Result<()> {
    let count = options.connections.unwrap_or(200_000);
    let rate = options.rate.unwrap_or(OPEN_RATE);
    let rows =
        candidates.iter().map(|candidate| measure(candidate, count, rate)).collect::<Result<Vec<_>>>()?;
    let head = [
        "",
        "records transferred",
        "other items",
        "MB",
        "÷ first replication",
        "s until safe",
        "warns of a backlog",
    ];
    let title =
        format!("restart: two members, {count} connections, {} opened meanwhile", count / MISSED_ONE_IN);
    table::print(&title, &head, &rows);
    Ok(())
}

fn measure(candidate: &Candidate, count: u32, rate: u32) -> Result<Vec<String>> {
    ensure!(candidate.forwarder.is_in_kernel(), "raw sockets pin no tables: use --forwarder tc or xdp");
    let max_flows = format!("forwarder.max_flows={}", (count + count / 4).max(1_000_000));
    let (mut cluster, mut generator) =
        Cluster::start_pinned(&candidate.options(2, &[&max_flows, "service.idle_timeout=2h"])?)?;
    candidate.announce(&cluster);
    let load = |connections| Load { connections, rate, script: Script::Open, steps: 0..2, gap: GAP };

    let empty = cluster.usage()?.bytes;
    generator.run(&load(0..count))?;
    wait_until_safe(&mut cluster)?;
    let filled = cluster.usage()?.bytes;

    cluster.kill_last_daemon()?;
    generator.run(&load(count..count + count / MISSED_ONE_IN))?;
    // The restarted daemon counts from zero, so only its peer has earlier figures.
    let before = cluster.metrics()?;
    let warnings = |cluster: &Cluster| anyhow::Ok(cluster.logs()?.matches("replication is behind").count());
    let earlier_warnings = warnings(&cluster)?;
    let began = Instant::now();
    cluster.restart_last_daemon()?;
    wait_until_safe(&mut cluster)?;
    let until_safe = began.elapsed();
    sleep(COMPARED_WITHIN);

    let bytes = cluster.usage()?.bytes - filled;
    let after = cluster.metrics()?;
    let sent = |metric: &str| {
        let name = format!("{metric}{{direction=\"out\"}}");
        format!("{:.0}", after.sum(&name) - before.sum(&name))
    };
    Ok(vec![
        candidate.name.clone(),
        sent("phalanx_transfer_records_total"),
        sent("phalanx_replicated_records_total"),
        format!("{:.1}", bytes / 1e6),
        format!("{:.2}", bytes / (filled - empty)),
        format!("{:.1}", until_safe.as_secs_f64()),
        if warnings(&cluster)? > earlier_warnings { "yes" } else { "no" }.to_owned(),
    ])
}

fn wait_until_safe(cluster: &mut Cluster) -> Result<()> {
    let is_safe =
        |cluster: &Cluster| Ok(cluster.health()?.iter().all(|health| health["safe_to_lose"] == true));
    cluster.wait(SAFE_WITHIN, is_safe)?.context("the members did not replicate all connections")?;
    Ok(())
}
