//! The checks that the test and the benchmark of overload share.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;
use phalanx_integration::SOON;

use super::{Cluster, Generator, Load, Script};

/// The words with which `/healthz` and the log report a backlog.
const BEHIND: &str = "replication is behind";

/// The rate at which connections are probed. A raw-socket member on a busy machine keeps up with it.
const PROBE_RATE: u32 = 20_000;

/// Where members report a replication backlog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BacklogReports {
    /// In `/healthz`, as a reason why the member is not safe to lose.
    pub health: bool,
    /// In `phalanx_replication_behind`.
    pub metric: bool,
    /// In the log, now or earlier.
    pub log: bool,
}

impl BacklogReports {
    /// Asks the running members. Also returns the number of unprotected flows.
    pub fn read(cluster: &Cluster) -> Result<(Self, f64)> {
        let metrics = cluster.metrics()?;
        let health = cluster.health()?;
        let reports = Self {
            health: health
                .iter()
                .any(|of| of["safe_to_lose"] == false && of["reasons"].to_string().contains(BEHIND)),
            metric: metrics.sum("phalanx_replication_behind") > 0.0,
            log: cluster.logs()?.contains(BEHIND),
        };
        Ok((reports, metrics.unprotected()))
    }

    /// Adds the reports of another moment.
    pub const fn merge(&mut self, other: Self) {
        self.health |= other.health;
        self.metric |= other.metric;
        self.log |= other.log;
    }
}

/// Connections whose handshake has reached a backend, and which must therefore stay on it.
#[derive(Clone, Debug)]
pub struct OpenConnections {
    numbers: Vec<u32>,
    next_step: u16,
}

/// The result of [`OpenConnections::probe`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Broken {
    /// Connections of which a packet has ever reached another backend.
    pub moved: usize,
    /// Connections whose packets no longer arrive.
    pub unreachable: usize,
}

impl OpenConnections {
    /// Selects those of `connections` of which all `packets` sent so far have arrived. A real client would retransmit
    /// for the others, but the generator does not.
    pub fn among(generator: &Generator, connections: Range<u32>, packets: u16) -> Self {
        Self {
            numbers: connections.filter(|&number| generator.arrived(number) == packets).collect(),
            next_step: packets,
        }
    }

    /// The number of connections.
    pub const fn count(&self) -> usize {
        self.numbers.len()
    }

    /// Sends a packet on each connection, and repeats that for a while if it is lost.
    pub fn probe(&mut self, generator: &mut Generator) -> Result<Broken> {
        let mut waiting: Vec<_> =
            self.numbers.iter().map(|&number| (number, generator.arrived(number))).collect();
        let (mut retrying, steps) = (None, self.next_step..self.next_step + 1);
        self.next_step += 1;
        while !waiting.is_empty() && retrying.is_none_or(|since: Instant| since.elapsed() < SOON) {
            let connections = 0..waiting.len() as u32;
            let load = Load {
                connections,
                rate: PROBE_RATE,
                script: Script::Open,
                steps: steps.clone(),
                gap: Duration::ZERO,
            };
            generator.run_renumbered(&[(Duration::ZERO, load)], |index| waiting[index as usize].0)?;
            waiting.retain(|&(number, before)| generator.arrived(number) == before);
            retrying.get_or_insert_with(Instant::now);
        }
        let moved = self.numbers.iter().filter(|&&number| generator.has_moved(number)).count();
        Ok(Broken { moved, unreachable: waiting.len() })
    }
}
