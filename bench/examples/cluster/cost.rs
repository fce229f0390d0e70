//! Measures a cluster's CPU time under a workload, beside DNAT's.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use phalanx_bench::{Clients, Cluster, Layout, Load, Metrics, Reference, SoftirqThreads, Tally, Usage};
use phalanx_integration::SOON;

use crate::table::{self, at_most, median};
use crate::traffic::Traffic;
use crate::{Candidate, Options};

const MEMBERS: u32 = 4;
/// A flow with a linger of 1 s expires after 2.25 s, and a member's scan takes up to 3 s to notice.
const ENDS: Duration = Duration::from_millis(5500);
/// How long a cluster's use at rest is measured. It spans the daemon's periodic work.
const REST: Duration = Duration::from_secs(3);
/// A turn that loses more than this share of its packets has not done the same work as the others.
pub(crate) const MAX_LOSS: f64 = 0.001;

/// What one turn cost.
#[derive(Clone, Copy, Debug, Default)]
struct Turn {
    tally: Tally,
    /// CPU seconds of the packet path.
    path: f64,
    /// CPU seconds of the daemons, without forwarding threads.
    daemons: f64,
    handoffs: f64,
    items: f64,
    bytes: f64,
}

impl Turn {
    fn total(&self) -> f64 {
        self.path + self.daemons
    }

    fn micros_per_packet(&self, seconds: f64) -> f64 {
        seconds * 1e6 / self.tally.sent as f64
    }
}

/// A cluster under measurement.
struct Subject {
    cluster: Cluster,
    clients: Clients,
    /// The use per second without traffic or flows.
    at_rest: Usage,
    turns: Vec<Turn>,
}

pub(crate) fn run(traffic: &Traffic, options: &Options, candidates: &[Candidate]) -> Result<()> {
    let softirq = SoftirqThreads::find();
    let mut references = [
        ("wires", Reference::wires(traffic.layout)?, Vec::new()),
        ("DNAT", Reference::dnat(traffic.layout)?, Vec::new()),
    ];
    for (_, reference, _) in &mut references {
        reference.clients.run(&traffic.schedule(&traffic.warm_up()))?;
    }
    let mut subjects = start(candidates, traffic)?;
    for round in 0..options.rounds {
        let (lead_in, load) = traffic.turn(round);
        let (lead_in, load) = (lead_in.map(|load| traffic.schedule(&load)), traffic.schedule(&load));
        for (name, reference, turns) in &mut references {
            lead_in.iter().try_for_each(|load| reference.clients.run(load).map(drop))?;
            let turn = send(&mut reference.clients, &load, &softirq)?;
            turns.push(checked(name, round, turn)?);
        }
        for (candidate, subject) in candidates.iter().zip(&mut subjects) {
            lead_in.iter().try_for_each(|load| subject.clients.run(load).map(drop))?;
            eprintln!("round {}, {}: sending", round + 1, candidate.name);
            let turn = subject.turn(&load, traffic, &softirq).with_context(|| candidate.name.clone())?;
            subject.turns.push(checked(&candidate.name, round, turn)?);
        }
    }
    let [(_, _, wires), (_, _, dnat)] = &references;
    report(traffic, wires, dnat, candidates, &subjects);
    Ok(())
}

/// Starts and warms up a cluster for each candidate, and measures their use at rest.
fn start(candidates: &[Candidate], traffic: &Traffic) -> Result<Vec<Subject>> {
    let mut subjects = Vec::new();
    for candidate in candidates {
        let (cluster, mut clients) =
            Cluster::start_in(&candidate.options(MEMBERS, traffic.settings)?, traffic.layout)
                .with_context(|| format!("cannot start {}", candidate.name))?;
        candidate.announce(&cluster);
        clients.run(&traffic.schedule(&traffic.warm_up()))?;
        subjects.push(Subject { cluster, clients, at_rest: Usage::default(), turns: Vec::new() });
    }
    // Let the handover after the last join pass, and with it the warm-up's ends.
    sleep(ENDS);
    for (candidate, Subject { cluster, .. }) in candidates.iter().zip(&mut subjects) {
        let protected = cluster.wait(SOON, |cluster| Ok(cluster.metrics()?.unprotected() == 0.0))?;
        protected.with_context(|| format!("{} did not replicate the first connections", candidate.name))?;
    }
    if traffic.ends {
        let before: Vec<_> = subjects.iter().map(|subject| subject.cluster.usage()).collect::<Result<_>>()?;
        sleep(REST);
        for (subject, before) in subjects.iter_mut().zip(before) {
            let used = subject.cluster.usage()?.plus(before, -1.0);
            subject.at_rest = Usage::default().plus(used, 1.0 / REST.as_secs_f64());
        }
    }
    Ok(subjects)
}

impl Subject {
    fn turn(
        &mut self,
        load: &[(Duration, Load)],
        traffic: &Traffic,
        softirq: &SoftirqThreads,
    ) -> Result<Turn> {
        let ends = traffic.ends;
        let before = self.cluster.metrics()?;
        let start = self.cluster.usage()?;
        let turn = send(&mut self.clients, load, softirq)?;
        let mut used = self.cluster.usage()?.plus(start, -1.0);
        // Under continuous traffic, the daemons' work at rest is paid once per second of traffic, and not again for the
        // time in which the flows end, or by which the generator was late.
        let late = turn.tally.elapsed.saturating_sub(traffic.period());
        used = used.plus(self.at_rest, -late.as_secs_f64());
        // A lost FIN leaves a record at the owner and at the backup.
        let leftover = before.records() + 2.0 * turn.tally.sent.saturating_sub(turn.tally.arrived) as f64;
        let (sent, mut wait) = (Instant::now(), ENDS);
        let after = loop {
            if ends {
                used =
                    used.plus(use_during(&self.cluster, wait)?, 1.0).plus(self.at_rest, -wait.as_secs_f64());
            }
            let metrics = self.cluster.metrics()?;
            if !ends || metrics.records() <= leftover {
                break metrics;
            }
            ensure!(
                sent.elapsed() < SOON,
                "{} records remain {SOON:?} after the last packet",
                metrics.records()
            );
            wait = Duration::from_secs(1);
        };
        Ok(Turn {
            path: turn.path + used.forwarding,
            daemons: used.daemons,
            handoffs: growth(&before, &after, "phalanx_handoffs_total{direction=\"out\"}"),
            items: growth(&before, &after, "phalanx_replicated_records_total{direction=\"out\"}"),
            bytes: used.bytes,
            ..turn
        })
    }
}

/// Sleeps for `time`, and returns what the members used meanwhile.
fn use_during(cluster: &Cluster, time: Duration) -> Result<Usage> {
    let start = cluster.usage()?;
    sleep(time);
    Ok(cluster.usage()?.plus(start, -1.0))
}

fn growth(before: &Metrics, after: &Metrics, name: &str) -> f64 {
    after.sum(name) - before.sum(name)
}

fn send(clients: &mut Clients, load: &[(Duration, Load)], softirq: &SoftirqThreads) -> Result<Turn> {
    let before = softirq.cpu();
    let tally = clients.run(load)?;
    Ok(Turn {
        tally,
        path: (tally.cpu + softirq.cpu().saturating_sub(before)).as_secs_f64(),
        ..Turn::default()
    })
}

/// Logs a turn, and fails if it moved a connection.
fn checked(name: &str, round: u16, turn: Turn) -> Result<Turn> {
    let Tally { sent, arrived, moved, .. } = turn.tally;
    let (path, daemons) = (turn.micros_per_packet(turn.path), turn.micros_per_packet(turn.daemons));
    eprintln!(
        "round {}, {name}: {path:.2} + {daemons:.2} µs per packet; {arrived} of {sent} arrived",
        round + 1
    );
    ensure!(moved == 0, "{name} sent {moved} packets to another backend than their connection's");
    Ok(turn)
}

/// The median over the rounds of a part of a turn's cost, relative to `whole` of the reference's turn. wrk's turns
/// differ in size, so both are per connection.
fn ratio(turns: &[Turn], part: fn(&Turn) -> f64, reference: &[Turn], whole: fn(&Turn) -> f64) -> f64 {
    let size = |turn: &Turn| turn.tally.connections.max(1) as f64;
    median(
        turns
            .iter()
            .zip(reference)
            .map(|(turn, other)| part(turn) / size(turn) / (whole(other) / size(other))),
    )
}

fn report(traffic: &Traffic, wires: &[Turn], dnat: &[Turn], candidates: &[Candidate], subjects: &[Subject]) {
    let of_dnat = |turns: &[Turn], part: fn(&Turn) -> f64| ratio(turns, part, dnat, Turn::total);
    let row = |name: &str, turns: &[Turn], target: Option<f64>| {
        let micros =
            |part: fn(&Turn) -> f64| median(turns.iter().map(|turn| turn.micros_per_packet(part(turn))));
        let loss = turns.iter().chain(dnat).map(|turn| turn.tally.loss()).fold(0.0, f64::max);
        let ratio = if loss > MAX_LOSS {
            format!("{:.2} (invalid: {:.1} % lost)", of_dnat(turns, Turn::total), loss * 100.0)
        } else {
            at_most(of_dnat(turns, Turn::total), target)
        };
        vec![
            name.to_owned(),
            format!("{:.2}", micros(|turn| turn.path)),
            format!("{:.2}", micros(|turn| turn.daemons)),
            ratio,
        ]
    };
    let mut rows = vec![row("wires", wires, None), row("DNAT", dnat, None)];
    for (candidate, Subject { turns, at_rest, .. }) in candidates.iter().zip(subjects) {
        let targets = candidate.target(traffic.targets).unwrap_or_default();
        let mut row = row(&candidate.name, turns, targets.dnat);
        let first = candidates.iter().zip(subjects).find(|(other, _)| other.forwarder == candidate.forwarder);
        let first = first.filter(|(first, _)| first.name != candidate.name);
        let of_first = |part: fn(&Turn) -> f64, target| {
            first.map_or_else(String::new, |(_, first)| {
                at_most(ratio(turns, part, &first.turns, part), target)
            })
        };
        row.push(of_first(Turn::total, targets.first));
        row.push(format!("{:.2}", of_dnat(turns, |turn| turn.daemons)));
        row.push(of_first(|turn| turn.daemons, targets.daemons));
        row.push(format!(
            "{:.0} %",
            median(turns.iter().map(|turn| 100.0 * turn.handoffs / turn.tally.sent as f64))
        ));
        let each = |part: &dyn Fn(&Turn) -> f64| {
            median(turns.iter().map(|turn| part(turn) / turn.tally.connections as f64))
        };
        let rest = at_rest.daemons * traffic.period().as_secs_f64();
        row.push(format!("{:.1}", each(&|turn| turn.daemons) * 1e6));
        row.push(format!("{:.1}", each(&|turn| turn.daemons - rest) * 1e6));
        row.push(format!("{:.2}", each(&|turn| turn.items)));
        row.push(format!("{:.0}", each(&|turn| turn.bytes)));
        row.push(format!("{:.1} %", at_rest.daemons * 100.0));
        rows.push(row);
    }
    let head = [
        "µs per client packet",
        "packet path",
        "daemons",
        "÷ DNAT",
        "÷ first program",
        "daemons ÷ DNAT",
        "daemons ÷ first program's",
        "handed off",
        "per connection: daemons' µs",
        "beyond rest",
        "items",
        "bytes",
        "daemons at rest",
    ];
    let title = match traffic.layout {
        Layout::Sites { count, delay, local_backends } => {
            let backends = if local_backends { "local" } else { "any" };
            format!("{}; {count} sites {delay:?} apart, {backends} backends", traffic.title)
        }
        _ => traffic.title.clone(),
    };
    table::print(&title, if traffic.ends { &head } else { &head[..8] }, &rows);
}
