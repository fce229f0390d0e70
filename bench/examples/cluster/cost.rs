//! The workloads that compare a cluster's CPU time with DNAT's: short, busy, idle and dns.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use phalanx_bench::{Cluster, Generator, Load, Metrics, Reference, Script, SoftirqThreads, Tally, Usage};
use phalanx_integration::SOON;

use crate::table::{self, at_most, median};
use crate::{Candidate, Options};

const MEMBERS: u32 = 4;
/// The time between the packets of a handshake or of a short connection.
pub(crate) const GAP: Duration = Duration::from_millis(10);
/// The rate at which long-lived connections are opened. Every release keeps up with it.
pub(crate) const OPEN_RATE: u32 = 10_000;
/// A flow with a linger of 1 s expires after 2.25 s, and an XDP member of 0.2 takes up to 3 s to notice.
const ENDS: Duration = Duration::from_millis(5500);
/// Busy connections pause while the others have their turns. This much untimed traffic makes them busy again.
const LEAD_IN: Duration = Duration::from_secs(1);
/// How long a cluster's use at rest is measured. It spans the daemon's periodic work.
const REST: Duration = Duration::from_secs(3);
/// A turn that loses more than this share of its packets has not done the same work as the others.
pub(crate) const MAX_LOSS: f64 = 0.001;

/// A workload.
#[derive(Debug)]
pub(crate) struct Traffic {
    title: String,
    /// The first turn.
    load: Load,
    /// Whether each turn has new connections, which end. Otherwise it continues the same ones.
    ends: bool,
    settings: &'static [&'static str],
    /// The highest cost relative to DNAT's: of everything, and of the daemons alone.
    targets: (Option<f64>, Option<f64>),
    /// The highest cost relative to that of the first program, which is meant to be release 0.2.
    baseline_target: Option<f64>,
}

impl Traffic {
    pub(crate) fn short(options: &Options) -> Self {
        let rate = options.rate.unwrap_or(5000);
        let connections = 0..rate * u32::from(seconds(options));
        Self {
            title: format!("short: {rate} connections/s, each of 8 packets 10 ms apart"),
            load: Load { connections, rate, script: Script::FinAt(6), steps: 0..8, gap: GAP },
            ends: true,
            settings: &[],
            targets: (Some(1.1), Some(0.3)),
            baseline_target: None,
        }
    }

    pub(crate) fn dns(options: &Options) -> Self {
        let rate = options.rate.unwrap_or(20_000);
        let connections = 0..rate * u32::from(seconds(options));
        Self {
            title: format!("dns: {rate} UDP flows/s, each of one datagram"),
            load: Load { connections, rate, script: Script::Datagrams, steps: 0..1, gap: GAP },
            ends: true,
            settings: &["service.protocol=udp", "service.idle_timeout=1s", "service.half_open_timeout=1s"],
            targets: (None, None),
            baseline_target: None,
        }
    }

    pub(crate) fn busy(options: &Options) -> Self {
        let count = options.connections.unwrap_or(2000);
        Self { baseline_target: Some(1.0), ..Self::long_lived("busy", count, 50, options) }
    }

    pub(crate) fn idle(options: &Options) -> Self {
        let count = options.connections.unwrap_or(60_000);
        Self { targets: (Some(1.0), None), ..Self::long_lived("idle", count, 5000, options) }
    }

    fn long_lived(name: &str, count: u32, gap_ms: u32, options: &Options) -> Self {
        let packets = (u32::from(seconds(options)) * 1000).div_ceil(gap_ms) as u16;
        let rate = (u64::from(count) * 1000 / u64::from(gap_ms)) as u32;
        let gap = Duration::from_millis(gap_ms.into());
        Self {
            title: format!("{name}: {count} connections, each with a packet every {gap:?}"),
            load: Load { connections: 0..count, rate, script: Script::Open, steps: 3..3 + packets, gap },
            ends: false,
            settings: &[],
            targets: (None, None),
            baseline_target: None,
        }
    }

    /// Untimed traffic before the first turn. It resolves next hops, and opens the long-lived connections.
    fn warm_up(&self) -> Load {
        if self.ends {
            let start = self.load.connections.end;
            Load { connections: start..start + self.load.rate / 10, ..self.load.clone() }
        } else {
            Load { rate: OPEN_RATE, steps: 0..self.load.steps.start, gap: GAP, ..self.load.clone() }
        }
    }

    /// Returns a round's untimed lead-in, if it has one, and its timed load.
    fn turn(&self, round: u16) -> (Option<Load>, Load) {
        let Load { connections, steps, gap, .. } = &self.load;
        if self.ends {
            // Leave a gap after each turn's connections. The first one is for the warm-up.
            let start = 2 * connections.end * u32::from(round);
            return (None, Load { connections: start..start + connections.end, ..self.load.clone() });
        }
        let (lead_in, timed) = (LEAD_IN.div_duration_f64(*gap) as u16, steps.len() as u16);
        let start = steps.start + (lead_in + timed) * round;
        let part = |steps| Load { steps, ..self.load.clone() };
        ((lead_in > 0).then(|| part(start..start + lead_in)), part(start + lead_in..start + lead_in + timed))
    }
}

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
    generator: Generator,
    /// The use per second without traffic or flows.
    at_rest: Usage,
    turns: Vec<Turn>,
}

pub(crate) fn run(traffic: &Traffic, options: &Options, candidates: &[Candidate]) -> Result<()> {
    let softirq = SoftirqThreads::find();
    let mut references =
        [("wires", Reference::wires()?, Vec::new()), ("DNAT", Reference::dnat()?, Vec::new())];
    for (_, reference, _) in &mut references {
        reference.generator.run(&traffic.warm_up())?;
    }
    let mut subjects = start(candidates, traffic)?;
    for round in 0..options.rounds {
        let (lead_in, load) = traffic.turn(round);
        for (name, reference, turns) in &mut references {
            lead_in.iter().try_for_each(|load| reference.generator.run(load).map(drop))?;
            let turn = send(&mut reference.generator, &load, &softirq)?;
            turns.push(checked(name, round, turn)?);
        }
        for (candidate, subject) in candidates.iter().zip(&mut subjects) {
            lead_in.iter().try_for_each(|load| subject.generator.run(load).map(drop))?;
            eprintln!("round {}, {}: sending", round + 1, candidate.name);
            let turn = subject.turn(&load, traffic.ends, &softirq).with_context(|| candidate.name.clone())?;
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
        let (cluster, mut generator) = candidate.start(MEMBERS, traffic.settings)?;
        generator.run(&traffic.warm_up())?;
        subjects.push(Subject { cluster, generator, at_rest: Usage::default(), turns: Vec::new() });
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
    fn turn(&mut self, load: &Load, ends: bool, softirq: &SoftirqThreads) -> Result<Turn> {
        let before = self.cluster.metrics()?;
        let start = self.cluster.usage()?;
        let turn = send(&mut self.generator, load, softirq)?;
        let mut used = self.cluster.usage()?.plus(start, -1.0);
        // Under continuous traffic, the daemons' work at rest is paid once per second of traffic, and not again for the
        // time in which the flows end, or by which the generator was late.
        let late = turn.tally.elapsed.saturating_sub(load.duration());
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

fn seconds(options: &Options) -> u16 {
    options.seconds.unwrap_or(5)
}

fn send(generator: &mut Generator, load: &Load, softirq: &SoftirqThreads) -> Result<Turn> {
    let before = softirq.cpu();
    let tally = generator.run(load)?;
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

/// The median over the rounds of a part of a turn's cost, relative to the whole cost of the reference's turn.
fn ratio(turns: &[Turn], part: fn(&Turn) -> f64, reference: &[Turn]) -> f64 {
    median(turns.iter().zip(reference).map(|(turn, reference)| part(turn) / reference.total()))
}

fn report(traffic: &Traffic, wires: &[Turn], dnat: &[Turn], candidates: &[Candidate], subjects: &[Subject]) {
    let of_dnat = |turns: &[Turn], part: fn(&Turn) -> f64| ratio(turns, part, dnat);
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
        let (total, daemons) = candidate.target(traffic.targets).unwrap_or_default();
        let mut row = row(&candidate.name, turns, total);
        let first = candidates.iter().zip(subjects).find(|(other, _)| other.forwarder == candidate.forwarder);
        row.push(first.filter(|(first, _)| first.name != candidate.name).map_or_else(
            String::new,
            |(_, baseline)| {
                let target = candidate.target(traffic.baseline_target).flatten();
                at_most(ratio(turns, Turn::total, &baseline.turns), target)
            },
        ));
        row.push(at_most(of_dnat(turns, |turn| turn.daemons), daemons));
        row.push(format!(
            "{:.0} %",
            median(turns.iter().map(|turn| 100.0 * turn.handoffs / turn.tally.sent as f64))
        ));
        let each =
            |part: fn(&Turn) -> f64| median(turns.iter().map(part)) / traffic.load.connections.len() as f64;
        row.push(format!("{:.1}", each(|turn| turn.daemons) * 1e6));
        row.push(format!("{:.2}", each(|turn| turn.items)));
        row.push(format!("{:.0}", each(|turn| turn.bytes)));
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
        "handed off",
        "per connection: daemons' µs",
        "items",
        "bytes",
        "daemons at rest",
    ];
    table::print(&traffic.title, if traffic.ends { &head } else { &head[..7] }, &rows);
}
