//! Opens a burst of connections on three starved members, and measures how the cluster recovers.

use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use phalanx_bench::{BacklogReports, Broken, Cluster, Load, OpenConnections, Script};

use crate::table::{self, at_most};
use crate::traffic::{GAP, OPEN_RATE};
use crate::{Candidate, Options};

/// The connections that are open before the burst.
const EARLIER: u32 = 2000;
/// Each daemon's default share of a CPU during the burst.
const CPU_SHARE: f64 = 0.05;
/// The target for the recovery, in seconds.
const TARGET: f64 = 10.0;
/// How long a cluster gets to recover.
const LIMIT: Duration = Duration::from_secs(60);
/// The time between scrapes. Each may make a daemon walk its flow table.
const POLL: Duration = Duration::from_millis(500);
/// `unprotected` must stay 0 for this long, because a scan after lost events can raise it again.
const STABLE: Duration = Duration::from_secs(3);

/// What the members have reported so far.
#[derive(Debug, Default)]
struct Observed {
    reports: BacklogReports,
    peak_unprotected: f64,
}

impl Observed {
    fn sample(&mut self, cluster: &Cluster) -> Result<(BacklogReports, f64)> {
        let (reports, unprotected) = BacklogReports::read(cluster)?;
        self.reports.merge(reports);
        self.peak_unprotected = self.peak_unprotected.max(unprotected);
        Ok((reports, unprotected))
    }
}

pub(crate) fn run(options: &Options, candidates: &[Candidate]) -> Result<()> {
    let rate = options.rate.unwrap_or(30_000);
    let seconds = options.seconds.unwrap_or(10);
    let connections = EARLIER..EARLIER + rate * u32::from(seconds);
    let burst = Load { connections, rate, script: Script::Open, steps: 0..2, gap: GAP };
    let share = options.cpu_share().unwrap_or(CPU_SHARE);
    let rows: Vec<_> =
        candidates.iter().map(|candidate| measure(candidate, &burst, share)).collect::<Result<_>>()?;
    let title =
        format!("overload: {rate} connections/s for {seconds} s, {:.0} % of a CPU per daemon", share * 100.0);
    let head = [
        "",
        "connections",
        "peak unprotected",
        "seconds until 0",
        "peak RSS, MB",
        "reported in",
        "afterwards in",
        "broken",
        "after a crash",
    ];
    table::print(&title, &head, &rows);
    Ok(())
}

fn measure(candidate: &Candidate, burst: &Load, share: f64) -> Result<Vec<String>> {
    let (mut cluster, mut generator) = candidate.start(3, &[])?;
    generator.run(&Load { connections: 0..EARLIER, rate: OPEN_RATE / 10, ..burst.clone() })?;
    let mut observed = Observed::default();
    let rss_before = cluster.peak_rss()?;
    let ended = thread::scope(|scope| {
        // A starved member can take seconds to answer, which must not prolong the starvation.
        let observer = scope.spawn(|| {
            sleep(burst.duration() / 2);
            observed.sample(&cluster)
        });
        cluster.throttled(Some(share), || generator.run(burst))?;
        let ended = Instant::now();
        observer.join().map_err(|_| anyhow!("the observer panicked"))??;
        anyhow::Ok(ended)
    })?;
    let mut protected_since = None;
    let (last_reports, recovery) = loop {
        let (reports, unprotected) = observed.sample(&cluster)?;
        eprintln!("{}, {:.1?} after the burst: {unprotected} unprotected", candidate.name, ended.elapsed());
        protected_since = (unprotected == 0.0).then(|| protected_since.unwrap_or_else(Instant::now));
        let quiet = !reports.health && !reports.metric;
        if ended.elapsed() > LIMIT || quiet && protected_since.is_some_and(|since| since.elapsed() >= STABLE)
        {
            break (BacklogReports { log: false, ..reports }, protected_since.map(|since| since - ended));
        }
        sleep(POLL);
    };
    let rss = cluster.peak_rss()?;

    let mut open = OpenConnections::among(&generator, 0..burst.connections.end, burst.steps.end);
    cluster.drain_half_of_the_backends()?;
    let broken = open.probe(&mut generator)?;
    cluster.kill_one(&mut generator)?;
    let after_crash = open.probe(&mut generator)?;
    let cell = |Broken { moved, unreachable }| format!("{moved} moved, {unreachable} unreachable");
    Ok(vec![
        candidate.name.clone(),
        format!("{} of {}", open.count(), burst.connections.end),
        observed.peak_unprotected.to_string(),
        recovery.map_or_else(
            || format!("over {}: missed", LIMIT.as_secs()),
            |time| at_most(time.as_secs_f64(), Some(TARGET)),
        ),
        format!("{} (before: {})", rss / 1_000_000, rss_before / 1_000_000),
        places(observed.reports),
        places(last_reports),
        cell(broken),
        cell(after_crash),
    ])
}

fn places(reports: BacklogReports) -> String {
    let places = [(reports.health, "/healthz"), (reports.metric, "metric"), (reports.log, "log")];
    let places: Vec<_> =
        places.into_iter().filter_map(|(reported, place)| reported.then_some(place)).collect();
    if places.is_empty() { "none".to_owned() } else { places.join(", ") }
}
