//! Searches for the highest connection rate that two members replicate without a growing backlog.

use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Result, anyhow};
use phalanx_integration::synthetic::{Load, Script};

use crate::cost::{GAP, MAX_LOSS};
use crate::table::{self, verdict};
use crate::{Candidate, Options};

/// The backlog counts as bounded while it is less than the connections of this many seconds.
const MAX_BACKLOG: f64 = 0.1;
/// The generator has kept the rate if it took at most this much longer than planned.
const MAX_DELAY: Duration = Duration::from_millis(300);
/// A search that ends for this reason has found only a lower bound.
const GENERATOR_LIMIT: &str = "the generator falls behind; lower --cpu";
/// The search doubles the rate until a trial fails, and then bisects until the bounds are this close.
const PRECISION: f64 = 1.15;
/// The range of rates that the search covers.
const MIN_RATE: u32 = 500;
const MAX_RATE: u32 = 1_000_000;
/// The target, relative to release 0.2.
const TARGET: f64 = 3.0;

/// One run of a new cluster at one rate.
#[derive(Clone, Copy, Debug)]
struct Trial {
    rate: u32,
    unprotected: f64,
    daemon_micros: f64,
    /// Why the rate was too high, if it was.
    limit: Option<&'static str>,
}

/// The highest trial that passed, and the lowest that failed.
#[derive(Clone, Copy, Debug, Default)]
struct Search {
    passed: Option<Trial>,
    failed: Option<Trial>,
}

impl Search {
    fn next_rate(&self, first: u32) -> Option<u32> {
        match (self.passed.map(|trial| trial.rate), self.failed.map(|trial| trial.rate)) {
            (None, None) => Some(first),
            (Some(low), None) => Some(low * 2).filter(|&rate| rate <= MAX_RATE),
            (None, Some(high)) => Some(high / 2).filter(|&rate| rate >= MIN_RATE),
            (Some(low), Some(high)) => {
                (f64::from(high) > f64::from(low) * PRECISION).then(|| low.midpoint(high))
            }
        }
    }
}

pub(crate) fn run(options: &Options, candidates: &[Candidate]) -> Result<()> {
    let first = options.rate.unwrap_or(20_000);
    let mut searches = vec![Search::default(); candidates.len()];
    while searches.iter().any(|search| search.next_rate(first).is_some()) {
        for (candidate, search) in candidates.iter().zip(&mut searches) {
            let Some(rate) = search.next_rate(first) else { continue };
            let trial = trial(candidate, rate, options)?;
            *if trial.limit.is_some() { &mut search.failed } else { &mut search.passed } = Some(trial);
        }
    }
    let row = |(at, (candidate, search)): (usize, (&Candidate, &Search))| {
        let Some(passed) = search.passed else { return vec![candidate.name.clone(), "none".to_owned()] };
        let baseline =
            searches[at - at % options.programs.len()].passed.filter(|_| at % options.programs.len() > 0);
        let ratio = baseline.map(|baseline| f64::from(passed.rate) / f64::from(baseline.rate));
        vec![
            candidate.name.clone(),
            match search.failed.and_then(|failed| failed.limit) {
                Some(GENERATOR_LIMIT) | None => format!("at least {}", passed.rate),
                Some(_) => passed.rate.to_string(),
            },
            match (ratio, candidate.target(TARGET)) {
                (Some(ratio), Some(target)) => {
                    format!("{ratio:.2} (≥ {target}: {})", verdict(ratio >= target))
                }
                (Some(ratio), None) => format!("{ratio:.2}"),
                (None, _) => String::new(),
            },
            passed.unprotected.to_string(),
            format!("{:.1}", passed.daemon_micros),
            search
                .failed
                .map(|at| format!("{}: {}", at.rate, at.limit.unwrap_or_default()))
                .unwrap_or_default(),
        ]
    };
    let rows: Vec<_> = candidates.iter().zip(&searches).enumerate().map(row).collect();
    let limit = options.cpu.map(|percent| format!(", {percent} % of a CPU per daemon")).unwrap_or_default();
    table::print(
        &format!("capacity: two members, 3 packets per connection{limit}"),
        &["", "connections/s", "÷ first program", "unprotected", "daemons' µs per connection", "fails at"],
        &rows,
    );
    Ok(())
}

fn trial(candidate: &Candidate, rate: u32, options: &Options) -> Result<Trial> {
    let (cluster, mut generator) = candidate.start(2, &[])?;
    let count = rate * u32::from(options.seconds.unwrap_or(10));
    let load = Load { connections: 0..count, rate, script: Script::FinAt(2), steps: 0..3, gap: GAP };
    generator.run(&Load { connections: count..count + 100, rate: 100, ..load.clone() })?;
    let start = cluster.usage()?;
    // The members are scraped once, shortly before the traffic ends.
    let (tally, metrics) = cluster.throttled(options.cpu_share(), || {
        thread::scope(|scope| {
            let traffic = scope.spawn(|| generator.run(&load));
            sleep(load.duration().saturating_sub(Duration::from_millis(500)));
            let metrics = cluster.metrics();
            Ok((traffic.join().map_err(|_| anyhow!("the generator panicked"))??, metrics?))
        })
    })?;
    let daemon_micros = cluster.usage()?.plus(start, -1.0).daemons * 1e6 / f64::from(count);
    let unprotected = metrics.unprotected();
    // Flows whose events were lost, or which were never recorded, are not counted as unprotected.
    let limits = [
        (unprotected > f64::from(rate) * MAX_BACKLOG, "unprotected flows pile up"),
        (metrics.sum("phalanx_events_lost_total") > 0.0, "the daemon loses events"),
        (metrics.sum("phalanx_table_full_total") > 0.0, "the flow table is full"),
        (tally.moved > 0, "connections move"),
        (tally.loss() > MAX_LOSS, "packets are lost"),
        (tally.elapsed > load.duration() + MAX_DELAY, GENERATOR_LIMIT),
    ];
    let limit = limits.into_iter().find_map(|(reached, limit)| reached.then_some(limit));
    eprintln!(
        "{}, {rate}/s: {unprotected} unprotected, {daemon_micros:.1} µs in daemons and {:.1} µs in the generator per \
         connection, {:.2} % lost: {}",
        candidate.name,
        tally.cpu.as_secs_f64() * 1e6 / f64::from(count),
        tally.loss() * 100.0,
        limit.unwrap_or("bounded"),
    );
    Ok(Trial { rate, unprotected, daemon_micros, limit })
}
