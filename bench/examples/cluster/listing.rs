//! Measures how listing the connections of a large flow table affects replication.
//!
//! Two members hold many flows and replicate new connections, in turns without and with clients that request
//! `/v1/connections` without a pause. At a constant connection rate, the mean number of unprotected flows is
//! proportional to the mean replication delay (Little's law).

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use phalanx_bench::{Cluster, Generator, Load, Script};
use serde_json::Value;

use crate::table::{self, median};
use crate::traffic::GAP;
use crate::{Candidate, Options, rest};

/// New connections per second during a turn.
const RATE: u32 = 2_000;
/// The time between samples. It is not a multiple of the replication interval.
const SAMPLE_GAP: Duration = Duration::from_millis(37);

const FIGURES: [&str; 5] = [
    "unprotected flows: mean",
    "unprotected flows: peak",
    "daemon, % of a CPU",
    "packets lost, %",
    "listings",
];

pub(crate) fn run(options: &Options, candidates: &[Candidate]) -> Result<()> {
    let fill = rest::open_connections(options);
    let (records, count) = (fill.connections.end, RATE * u32::from(options.seconds.unwrap_or(5)));
    for candidate in candidates {
        let (cluster, mut generator) = rest::fill(candidate, &fill)?;
        let mut turns = [Vec::new(), Vec::new()];
        for number in 0..2 * u32::from(options.rounds) {
            let first = records + number * count;
            let connections = first..first + count;
            let load = Load { connections, rate: RATE, script: Script::FinAt(2), steps: 0..3, gap: GAP };
            let figures = turn(&cluster, &mut generator, &load, number % 2 * options.clients)?;
            eprintln!("{}: {figures:.2?}", candidate.name);
            turns[number as usize % 2].push(figures);
        }
        let [without, with] = &turns;
        let row = |(at, name): (usize, &str)| {
            let medians = [without, with].map(|turns| median(turns.iter().map(|figures| figures[at])));
            let ratio = median(with.iter().zip(without).map(|(with, without)| with[at] / without[at]));
            let ratio = if medians[0] > 0.0 { format!("{ratio:.2}") } else { String::new() };
            vec![name.to_owned(), format!("{:.1}", medians[0]), format!("{:.1}", medians[1]), ratio]
        };
        let rows: Vec<_> = FIGURES.into_iter().enumerate().map(row).collect();
        let title =
            format!("listing: {}, {records} connections, {} clients", candidate.name, options.clients);
        table::print(&title, &["", "without", "with", "ratio"], &rows);
    }
    Ok(())
}

/// Sends `load` while `clients` list the connections, and returns the [`FIGURES`]. Each client has
/// another limit, so that no two requests are equal.
fn turn(cluster: &Cluster, generator: &mut Generator, load: &Load, clients: u32) -> Result<[f64; 5]> {
    let (before, began, is_over) = (cluster.usage()?, Instant::now(), &AtomicBool::new(false));
    let (tally, samples, listings) = thread::scope(|scope| {
        let clients: Vec<_> = (0..clients)
            .map(|client| scope.spawn(move || list_until(cluster, 100 + client, is_over)))
            .collect();
        let sampler = scope.spawn(|| sample_until(cluster, is_over));
        let tally = generator.run(load);
        is_over.store(true, Ordering::Relaxed);
        let mut listings = 0;
        for client in clients {
            listings += client.join().map_err(|_| anyhow!("a client panicked"))??;
        }
        anyhow::Ok((tally?, sampler.join().map_err(|_| anyhow!("the sampler panicked"))??, listings))
    })?;
    let daemons = cluster.usage()?.plus(before, -1.0).daemons / cluster.pids().len() as f64;
    Ok([
        samples.iter().sum::<f64>() / samples.len() as f64,
        samples.iter().copied().fold(0.0, f64::max),
        100.0 * daemons / began.elapsed().as_secs_f64(),
        100.0 * tally.loss(),
        listings as f64,
    ])
}

/// Asks the members in turn for the first `limit` connections, and returns the number of responses.
fn list_until(cluster: &Cluster, limit: u32, is_over: &AtomicBool) -> Result<usize> {
    let mut listings = 0;
    while !is_over.load(Ordering::Relaxed) {
        for body in cluster.get(&format!("/v1/connections?limit={limit}"))? {
            let list: Value = serde_json::from_str(&body)?;
            ensure!(list["coverage"]["missing"][0].is_null(), "a member did not reply: {}", list["coverage"]);
            ensure!(list["connections"][limit as usize - 1].is_object(), "the list is short: {body}");
            listings += 1;
        }
    }
    Ok(listings)
}

/// Samples the cluster's unprotected flows. It avoids `/metrics`, which scans the flow table too.
fn sample_until(cluster: &Cluster, is_over: &AtomicBool) -> Result<Vec<f64>> {
    let own = |body: &String| {
        let view: Value = serde_json::from_str(body)?;
        let local =
            view["members"].as_array().into_iter().flatten().find(|member| member["id"] == view["local"]);
        local.and_then(|member| member["unprotected_flows"].as_f64()).context("a member does not list itself")
    };
    let mut samples = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        samples.push(cluster.get("/v1/members")?.iter().map(own).sum::<Result<f64>>()?);
        sleep(SAMPLE_GAP);
    }
    Ok(samples)
}
