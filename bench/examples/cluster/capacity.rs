//! Searches for the highest connection rate that two members replicate without a growing backlog.
//!
//! The first third of a trial is a warm-up, in which connections also begin to expire. The backlog is bounded if
//! the minimum of `unprotected` does not grow from the second third to the last, and it is 0 soon after the traffic, at
//! the same CPU limit. The second condition finds events that wait in the forwarder, which `unprotected` does not count.

use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use phalanx_bench::{Cluster, Generator, Load, Script};

use crate::cost::MAX_LOSS;
use crate::table::{self, verdict};
use crate::traffic::GAP;
use crate::{Candidate, Options};

/// The backlog grows if it gains more than this share of the connections that open meanwhile. Less may be noise.
const MAX_GROWTH: f64 = 0.05;
/// The number of scrapes in a third of a trial.
const SAMPLES: u32 = 5;
/// A member itself reports a backlog when an acknowledgement takes this long.
const CLEARED_WITHIN: Duration = Duration::from_secs(1);
/// For 10 s after a cluster has formed, its members do not batch records.
const STEADY_AFTER: Duration = Duration::from_secs(10);
/// A cluster is replaced after this many connections, because the generator remembers each.
const MAX_OPENED: u32 = 10_000_000;
/// The generator has kept the rate if it took at most this much longer than planned.
const MAX_DELAY: Duration = Duration::from_millis(300);
/// A search that ends for this reason has found only a lower bound.
const GENERATOR_LIMIT: &str = "the generator falls behind; lower --cpu";
/// The search doubles the rate until a trial fails, and then bisects until the bounds are this close.
const PRECISION: f64 = 1.15;
/// The range of rates that the search covers.
const MIN_RATE: u32 = 500;
const MAX_RATE: u32 = 1_000_000;
/// The target, relative to the first program, which is meant to be the previous release.
const TARGET: f64 = 1.0;

/// A candidate's cluster, which serves one trial after another.
#[derive(Debug)]
struct Subject<'a> {
    candidate: &'a Candidate,
    cluster: Cluster,
    generator: Generator,
    steady_at: Instant,
    /// The number of connections so far.
    opened: u32,
}

/// One run at one rate.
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
    let mut subjects: Vec<_> = candidates.iter().map(Subject::start).collect::<Result<_>>()?;
    while searches.iter().any(|search| search.next_rate(first).is_some()) {
        for (subject, search) in subjects.iter_mut().zip(&mut searches) {
            let Some(rate) = search.next_rate(first) else { continue };
            let trial = subject.trial(rate, options)?;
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
        &[
            "",
            "connections/s",
            "÷ first program",
            "least unprotected",
            "daemons' µs per connection",
            "fails at",
        ],
        &rows,
    );
    Ok(())
}

impl<'a> Subject<'a> {
    fn start(candidate: &'a Candidate) -> Result<Self> {
        let (cluster, generator) = candidate.start(2, &[])?;
        Ok(Self { candidate, cluster, generator, steady_at: Instant::now() + STEADY_AFTER, opened: 0 })
    }

    /// Waits until the cluster is steady and empty. Replaces it if an earlier trial has left records behind.
    fn prepare(&mut self) -> Result<()> {
        // A lost FIN leaves a record at the owner and at the backup.
        let leftover = 2.0 * MAX_LOSS * f64::from(self.opened);
        let is_empty = |cluster: &Cluster| {
            let metrics = cluster.metrics()?;
            Ok(metrics.unprotected() == 0.0 && metrics.records() <= leftover)
        };
        if self.opened > MAX_OPENED || self.cluster.wait(STEADY_AFTER, is_empty)?.is_none() {
            *self = Self::start(self.candidate)?;
        }
        sleep(self.steady_at.saturating_duration_since(Instant::now()));
        Ok(())
    }

    fn trial(&mut self, rate: u32, options: &Options) -> Result<Trial> {
        self.prepare()?;
        let Self { candidate, cluster, generator, opened, .. } = self;
        let count = rate * u32::from(options.seconds.unwrap_or(10));
        let connections = *opened..*opened + count;
        *opened += count;
        let load = Load { connections, rate, script: Script::FinAt(2), steps: 0..3, gap: GAP };
        let (before, start) = (cluster.metrics()?, cluster.limited_cpu());
        let (tally, backlog) = cluster.throttled(options.cpu_share(), || {
            thread::scope(|scope| {
                let traffic = scope.spawn(|| generator.run(&load));
                let backlog = Backlog::observe(cluster, load.duration());
                Ok((traffic.join().map_err(|_| anyhow!("the generator panicked"))??, backlog?))
            })
        })?;
        let daemon_micros =
            cluster.limited_cpu().saturating_sub(start).as_secs_f64() * 1e6 / f64::from(count);
        let after = cluster.metrics()?;
        let has_grown = |name| after.sum(name) > before.sum(name);
        let [earlier, unprotected] = backlog.minima();
        // Flows whose events were lost, or which were never recorded, are not counted as unprotected.
        let limits = [
            (tally.elapsed > load.duration() + MAX_DELAY, GENERATOR_LIMIT),
            (unprotected - earlier > f64::from(count) / 3.0 * MAX_GROWTH, "unprotected flows pile up"),
            (!backlog.is_cleared, "a backlog outlasts the traffic"),
            (has_grown("phalanx_events_lost_total"), "the daemon loses events"),
            (has_grown("phalanx_table_full_total"), "the flow table is full"),
            (tally.moved > 0, "connections move"),
            (tally.loss() > MAX_LOSS, "packets are lost"),
        ];
        let limit = limits.into_iter().find_map(|(reached, limit)| reached.then_some(limit));
        eprintln!(
            "{}, {rate}/s: {:?} unprotected, {daemon_micros:.1} µs in daemons and {:.1} µs in the generator per \
             connection, {:.2} % lost: {}",
            candidate.name,
            backlog.samples.iter().map(|&sample| sample as u64).collect::<Vec<_>>(),
            tally.cpu.as_secs_f64() * 1e6 / f64::from(count),
            tally.loss() * 100.0,
            limit.unwrap_or("bounded"),
        );
        Ok(Trial { rate, unprotected, daemon_micros, limit })
    }
}

/// The unprotected flows during one trial.
#[derive(Debug)]
struct Backlog {
    /// Their number at equal intervals over the last two thirds of the traffic.
    samples: Vec<f64>,
    /// None were left within [`CLEARED_WITHIN`] after the traffic.
    is_cleared: bool,
}

impl Backlog {
    fn observe(cluster: &Cluster, traffic: Duration) -> Result<Self> {
        let start = Instant::now();
        let sample_at = |time: Duration| {
            sleep(time.saturating_sub(start.elapsed()));
            anyhow::Ok(cluster.metrics()?.unprotected())
        };
        let times = (SAMPLES..3 * SAMPLES).map(|number| traffic * (number + 1) / (3 * SAMPLES));
        let samples = times.map(sample_at).collect::<Result<_>>()?;
        Ok(Self { samples, is_cleared: sample_at(traffic + CLEARED_WITHIN)? == 0.0 })
    }

    /// The minima of the second and the last third of the traffic. Periodic work makes a bounded backlog rise and fall.
    fn minima(&self) -> [f64; 2] {
        let (second, last) = self.samples.split_at(SAMPLES as usize);
        [second, last].map(|samples| samples.iter().copied().fold(f64::INFINITY, f64::min))
    }
}
