//! Measures the CPU time of two daemons at rest and at moderate rates of short connections, beside HAProxy.

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use phalanx_bench::pair::{Balancer, Pair, Sample, Variant};

use crate::table::{self, median};
use crate::{Candidate, Options};

/// The connections per second, in ascending order, so that no rate pays for the records of an earlier one.
const RATES: [u32; 3] = [0, 100, 1_000];

/// The handover of the members' start lasts for the default `linger`. Meanwhile they do not batch the records of source NAT.
const HANDOVER: Duration = Duration::from_secs(60);

/// After this time the members batch their records, and remove as many as they create.
const WARM_UP: Duration = Duration::from_secs(15);

/// The positions of HAProxy and of the first cluster among the load balancers.
const HAPROXY: usize = 0;
const FIRST_CLUSTER: usize = 1;

/// What one load balancer did in one round, per second.
struct Turn {
    connections: f64,
    cpu_ms: f64,
    wake_ups: f64,
    /// The failed requests of the whole round.
    failed: u64,
}

impl Turn {
    fn between(before: &Sample, after: &Sample) -> Self {
        let seconds = (after.at - before.at).as_secs_f64();
        Self {
            connections: (after.completed - before.completed) as f64 / seconds,
            cpu_ms: after.cpu.saturating_sub(before.cpu).as_secs_f64() * 1e3 / seconds,
            wake_ups: after.wake_ups.saturating_sub(before.wake_ups) as f64 / seconds,
            failed: after.failed - before.failed,
        }
    }
}

/// Measures the candidates of one forwarder.
pub(crate) fn run(options: &Options, candidates: &[Candidate]) -> Result<()> {
    let first = &candidates[0];
    let mut names = vec!["HAProxy"];
    let mut pairs =
        vec![Pair::start(Balancer::Haproxy, Variant::default(), first.forwarder, &first.program)?];
    for Candidate { name, program, forwarder, .. } in candidates {
        let pair = Pair::start(Balancer::Phalanx("snat"), Variant::default(), *forwarder, program)
            .context(name.clone())?;
        eprintln!("{name}: both daemons have used {:.2?} of CPU time to start", pair.sample()?.cpu);
        names.push(name);
        pairs.push(pair);
    }
    thread::sleep(HANDOVER.saturating_sub(WARM_UP / 2));
    let mut rows = Vec::new();
    for rate in options.rate.map_or(RATES.to_vec(), |rate| vec![rate]) {
        let rounds = measure(options, &pairs, rate)?;
        rows.extend(names.iter().enumerate().map(|(at, name)| row(rate, name, at, &rounds)));
    }
    let head =
        ["offered/s", "", "completed/s", "failed", "CPU ms/s", "÷ HAProxy", "÷ first cluster", "wake-ups/s"];
    let forwarder = first.forwarder.as_str();
    table::print(&format!("rates: both daemons, or HAProxy, in the network for {forwarder}"), &head, &rows);
    Ok(())
}

/// Returns the turns of each round. These rates leave the CPUs room, so all load balancers are measured at once.
fn measure(options: &Options, pairs: &[Pair], rate: u32) -> Result<Vec<Vec<Turn>>> {
    let time = Duration::from_secs(options.seconds.unwrap_or(15).into());
    let length = WARM_UP + time * options.rounds.into();
    thread::scope(|scope| {
        let clients: Vec<_> =
            pairs.iter().map(|pair| scope.spawn(move || pair.send_requests(rate, length))).collect();
        let sample = || pairs.iter().map(Pair::sample).collect::<Result<Vec<_>>>();
        thread::sleep(WARM_UP);
        let mut before = sample()?;
        let first = before.clone();
        let mut rounds = Vec::new();
        for _ in 0..options.rounds {
            thread::sleep(time);
            let after = sample()?;
            rounds.push(
                before.iter().zip(&after).map(|(before, after)| Turn::between(before, after)).collect(),
            );
            before = after;
        }
        for (number, (first, last)) in first.iter().zip(&before).enumerate().skip(FIRST_CLUSTER) {
            eprintln!("{rate}/s, cluster {number}, per second: {}", describe_threads(first, last));
        }
        for client in clients {
            client.join().ok().context("a client panicked")??;
        }
        Ok(rounds)
    })
}

/// Lists the CPU time and the wake-ups per second of the threads that have run between two samples.
fn describe_threads(before: &Sample, after: &Sample) -> String {
    let seconds = (after.at - before.at).as_secs_f64();
    let mut parts = Vec::new();
    for (name, (cpu, wake_ups)) in &after.threads {
        let (earlier_cpu, earlier_wake_ups) = before.threads.get(name).copied().unwrap_or_default();
        let cpu_ms = cpu.saturating_sub(earlier_cpu).as_secs_f64() * 1e3 / seconds;
        let wake_ups = wake_ups.saturating_sub(earlier_wake_ups) as f64 / seconds;
        if cpu_ms > 0.0 {
            parts.push(format!("{name} {cpu_ms:.1} ms in {wake_ups:.0} wake-ups"));
        }
    }
    parts.join(", ")
}

/// The failures are those of all rounds. Each other figure is their median, and a comparison is made within each round.
fn row(rate: u32, name: &str, at: usize, rounds: &[Vec<Turn>]) -> Vec<String> {
    let figure = |digits: usize, of: &dyn Fn(&[Turn]) -> f64| {
        format!("{:.digits$}", median(rounds.iter().map(|round| of(round))))
    };
    let ratio = |to: usize| {
        if at == HAPROXY { String::new() } else { figure(2, &|round| round[at].cpu_ms / round[to].cpu_ms) }
    };
    vec![
        rate.to_string(),
        name.to_owned(),
        figure(0, &|round| round[at].connections),
        rounds.iter().map(|round| round[at].failed).sum::<u64>().to_string(),
        figure(1, &|round| round[at].cpu_ms),
        ratio(HAPROXY),
        ratio(FIRST_CLUSTER),
        figure(0, &|round| round[at].wake_ups),
    ]
}
