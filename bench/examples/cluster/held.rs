//! Measures what idle connections cost one member: holding them with `snat` beside `l2`, and a scrape or a status beside the
//! same request with few connections.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result};
use phalanx_bench::{Cluster, Generator, Load, SOURCE_PREFIX, Script};
use phalanx_integration::SOON;

use crate::table::{self, at_most, median};
use crate::traffic::GAP;
use crate::{Candidate, Options};

/// The connections of the member whose requests are the reference.
const FEW: u32 = 1_000;
/// A single member replicates nothing, so it takes connections faster than a cluster does.
const OPEN_RATE: u32 = 40_000;
/// The share of the connections that must be established. A handshake is not repeated if it loses a packet.
const ESTABLISHED: f64 = 0.98;
/// The time for the work that follows the last connection, and is done only once: the counts of the sources, and after
/// 65 s the probes of the connections that opened soon after the member's start.
const SETTLE: Duration = Duration::from_secs(90);
/// The connections that open before each request, so that the flow table is never the same twice.
const CHANGES: u32 = 100;
/// The pause before each request. A member reuses its counts for less.
const BETWEEN_REQUESTS: Duration = Duration::from_millis(2_200);

/// The requests of Prometheus and of `phalanx status`.
const PATHS: [&str; 2] = ["/metrics", "/v1/status?wait=true"];

/// The targets: `snat` relative to `l2`, and a request relative to one with [`FEW`] connections.
const HOLDING_TARGET: f64 = 1.3;
const REQUEST_TARGET: f64 = 2.0;

/// A member and its connections.
struct Holder {
    cluster: Cluster,
    generator: Generator,
    opened: u32,
    /// The CPU milliseconds of each request, in the order of [`PATHS`].
    requests: [Vec<f64>; 2],
}

/// The three members of one candidate.
struct Subject {
    l2: Holder,
    snat: Holder,
    few: Holder,
}

pub(crate) fn run(options: &Options, candidates: &[Candidate]) -> Result<()> {
    let count = options.connections.unwrap_or(400_000);
    let rate = options.rate.unwrap_or(OPEN_RATE);
    // The default covers the longest pause between two scans for expired flows.
    let time = Duration::from_secs(options.seconds.unwrap_or(60).into());
    let mut subjects = Vec::new();
    for candidate in candidates {
        subjects.push(Subject {
            few: Holder::fill(candidate, "snat", FEW, rate)?,
            l2: Holder::fill(candidate, "l2", count, rate)?,
            snat: Holder::fill(candidate, "snat", count, rate)?,
        });
    }
    sleep(SETTLE);

    // Without traffic the members hardly compete for the CPUs, so all are measured at once.
    let cpu = |subject: &Subject| anyhow::Ok([subject.l2.cpu_ms()?, subject.snat.cpu_ms()?]);
    let before = subjects.iter().map(cpu).collect::<Result<Vec<_>>>()?;
    sleep(time);
    let after = subjects.iter().map(cpu).collect::<Result<Vec<_>>>()?;

    for _ in 0..options.rounds {
        for path in 0..PATHS.len() {
            measure_request(&mut subjects, path)?;
        }
    }

    let mut rows = Vec::new();
    for (at, (candidate, subject)) in candidates.iter().zip(&subjects).enumerate() {
        let [l2, snat] = [0, 1].map(|method| (after[at][method] - before[at][method]) / time.as_secs_f64());
        let mut row = vec![
            candidate.name.clone(),
            format!("{l2:.1}"),
            format!("{snat:.1}"),
            at_most(snat / l2, Some(HOLDING_TARGET)),
        ];
        for (few, many) in subject.few.requests.iter().zip(&subject.snat.requests) {
            let [few, many] = [few, many].map(|costs| median(costs.iter().copied()));
            row.extend([
                format!("{few:.1}"),
                format!("{many:.1}"),
                at_most(many / few, Some(REQUEST_TARGET)),
            ]);
        }
        rows.push(row);
    }
    let head = [
        "",
        "l2, ms/s",
        "snat, ms/s",
        "snat ÷ l2",
        "scrape with few, ms",
        "with all",
        "ratio",
        "status with few, ms",
        "with all",
        "ratio",
    ];
    table::print(
        &format!("held: CPU time of one member with {count} idle connections, or {FEW}"),
        &head,
        &rows,
    );
    Ok(())
}

/// Changes the flow table of each member with `snat`, and then sends it the request with this position in [`PATHS`].
fn measure_request(subjects: &mut [Subject], path: usize) -> Result<()> {
    let mut holders: Vec<&mut Holder> =
        subjects.iter_mut().flat_map(|subject| [&mut subject.few, &mut subject.snat]).collect();
    for holder in &mut holders {
        holder.open(CHANGES, OPEN_RATE)?;
    }
    sleep(BETWEEN_REQUESTS);
    for holder in holders {
        let seconds = holder.cluster.cost_of(PATHS[path])?;
        holder.requests[path].push(seconds * 1e3);
    }
    Ok(())
}

impl Holder {
    /// Starts a member, and returns it once it holds `count` connections.
    fn fill(candidate: &Candidate, method: &str, count: u32, rate: u32) -> Result<Self> {
        let max_flows = format!("forwarder.max_flows={}", (count + count / 4).max(1_000_000));
        let method_setting = format!("service.method={method}");
        let source = format!("service.source={SOURCE_PREFIX}");
        let mut settings = vec![max_flows.as_str(), method_setting.as_str(), "service.idle_timeout=2h"];
        if method == "snat" {
            settings.push(&source);
        }
        let (cluster, generator) = candidate.start(1, &settings)?;
        let mut holder = Self { cluster, generator, opened: 0, requests: Default::default() };
        holder.open(count, rate)?;
        let is_filled =
            |cluster: &Cluster| Ok(cluster.metrics()?.records() >= f64::from(count) * ESTABLISHED);
        let filled = holder.cluster.wait(SOON, is_filled)?;
        filled
            .with_context(|| format!("{} lacks connections with {method}: lower --rate", candidate.name))?;
        Ok(holder)
    }

    fn open(&mut self, count: u32, rate: u32) -> Result<()> {
        let connections = self.opened..self.opened + count;
        self.opened += count;
        self.generator.run(&Load { connections, rate, script: Script::Open, steps: 0..2, gap: GAP })?;
        Ok(())
    }

    fn cpu_ms(&self) -> Result<f64> {
        let usage = self.cluster.usage()?;
        Ok((usage.daemons + usage.forwarding) * 1e3)
    }
}
