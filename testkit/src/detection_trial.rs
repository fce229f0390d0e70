//! Measures failure detection times and false positives. The tests run short trials, and `cargo xtask membership` runs
//! long ones.

use std::time::{Duration, Instant};

use phalanx_flow::{MemberId, member::Liveness};
use phalanx_membership::{ConfigError, Event, Timing};

use crate::harness::{Cluster, Network, config};

/// How long a cluster may take to converge before a trial fails. A cold start of 100 members takes seconds.
const AGREE_LIMIT: Duration = Duration::from_secs(120);

/// The reason why a trial produced no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrialError {
    /// The members could not be started.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The members did not agree on one view in time.
    #[error("{members} members did not agree within {AGREE_LIMIT:?} (seed {seed})")]
    Disagreement {
        /// The cluster size.
        members: u32,
        /// The trial's seed.
        seed: u64,
    },
    /// A member never detected the failure.
    #[error("member {0} did not detect the failure (seed {1})")]
    Unnoticed(MemberId, u64),
}

/// Detection times, measured from the moment a member is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kill {
    /// The time until the first peer suspects the failed member.
    pub first_suspicion: Duration,
    /// Until all peers suspect it, so that all traffic is diverted.
    pub suspected: Duration,
    /// The time until the first peer confirms the failed member down.
    pub first_confirmation: Duration,
    /// The time until all peers confirm the failed member down.
    pub confirmed: Duration,
}

/// Starts members 1 to `members` together, and runs until they agree on a view.
pub fn started(
    epoch: Instant,
    timing: &Timing,
    network: Network,
    members: u32,
    seed: u64,
) -> Result<Cluster, TrialError> {
    let mut cluster = Cluster::new(epoch, seed, network);
    for id in 1..=members {
        cluster.add(config(id, timing))?;
    }
    cluster.run_until(AGREE_LIMIT, Cluster::agrees).ok_or(TrialError::Disagreement { members, seed })?;
    // Let the gossip from the start die down, so that it does not skew the measurement.
    cluster.run_for(timing.gossip_interval * 40);
    Ok(cluster)
}

/// Kills one of `members` and measures the detection times.
pub fn kill(
    epoch: Instant,
    timing: &Timing,
    network: Network,
    members: u32,
    seed: u64,
) -> Result<Kill, TrialError> {
    let mut cluster = started(epoch, timing, network, members, seed)?;
    let victim = (seed % u64::from(members)) as usize;
    let id = cluster.nodes[victim].config.id;
    // Vary the phase within the probe period between trials.
    cluster.run_for(timing.probe_period.mul_f64((seed % 97) as f64 / 97.0));
    for node in &mut cluster.nodes {
        node.events.clear();
    }
    let from = cluster.now();
    cluster.kill(victim);
    cluster.run_for(timing.confirm_after * 4 + timing.probe_period * 20);

    let mut figures: Option<Kill> = None;
    for (_, node) in cluster.nodes.iter().enumerate().filter(|(index, _)| *index != victim) {
        let first = |wanted: fn(&Event, MemberId) -> bool| {
            node.events
                .iter()
                .find(|(_, event)| wanted(event, id))
                .map(|(at, _)| *at - from)
                .ok_or(TrialError::Unnoticed(node.config.id, seed))
        };
        let down = first(|event, id| matches!(event, Event::MemberDown { id: who, .. } if *who == id))?;
        let suspected = first(|event, id| {
            matches!(event, Event::Liveness { id: who, liveness: Liveness::Suspect } if *who == id)
                || matches!(event, Event::MemberDown { id: who, .. } if *who == id)
        })?;
        let sum = figures.get_or_insert(Kill {
            first_suspicion: suspected,
            suspected,
            first_confirmation: down,
            confirmed: down,
        });
        sum.first_suspicion = sum.first_suspicion.min(suspected);
        sum.suspected = sum.suspected.max(suspected);
        sum.first_confirmation = sum.first_confirmation.min(down);
        sum.confirmed = sum.confirmed.max(down);
    }
    figures.ok_or(TrialError::Unnoticed(id, seed))
}

/// Statistics of a cluster without failures.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Quiet {
    /// Times a member confirmed a live peer down.
    pub false_confirmations: u64,
    /// Times a member began to suspect a peer.
    pub suspicions: u64,
    /// Times a member renewed its identity.
    pub renewals: u64,
    /// Datagrams sent per member and second.
    pub datagrams_per_second: f64,
    /// Bytes sent per member and second, after encryption and without UDP and IP headers.
    pub bytes_per_second: f64,
    /// The shortest remaining lease, sampled once per second on every member.
    pub shortest_lease: Duration,
}

/// Runs `members` without failures for `length` of virtual time.
pub fn quiet(
    epoch: Instant,
    timing: &Timing,
    network: Network,
    members: u32,
    seed: u64,
    length: Duration,
) -> Result<Quiet, TrialError> {
    let mut cluster = started(epoch, timing, network, members, seed)?;
    let totals = |cluster: &Cluster| {
        (0..cluster.nodes.len())
            .filter_map(|node| cluster.membership(node))
            .map(|membership| {
                let counters = membership.counters();
                (counters.sent, counters.sent_bytes, counters.renewals)
            })
            .fold((0, 0, 0), |sum, each| (sum.0 + each.0, sum.1 + each.1, sum.2 + each.2))
    };
    let before = totals(&cluster);
    let from = cluster.now();
    let mut result = Quiet { shortest_lease: timing.lease, ..Quiet::default() };
    for node in &mut cluster.nodes {
        node.events.clear();
    }
    while cluster.now() - from < length {
        cluster.run_for(Duration::from_secs(1));
        let now = cluster.now();
        for node in 0..cluster.nodes.len() {
            let lease = cluster.membership(node).and_then(|membership| membership.lease_valid_until());
            let left = lease.map_or(Duration::ZERO, |until| until.saturating_duration_since(now));
            result.shortest_lease = result.shortest_lease.min(left);
        }
        for node in &mut cluster.nodes {
            for (_, event) in node.events.drain(..) {
                result.false_confirmations += u64::from(matches!(event, Event::MemberDown { .. }));
                result.suspicions +=
                    u64::from(matches!(event, Event::Liveness { liveness: Liveness::Suspect, .. }));
            }
        }
    }
    let after = totals(&cluster);
    let member_seconds = f64::from(members) * (cluster.now() - from).as_secs_f64();
    result.renewals = after.2 - before.2;
    result.datagrams_per_second = (after.0 - before.0) as f64 / member_seconds;
    result.bytes_per_second = (after.1 - before.1) as f64 / member_seconds;
    Ok(result)
}

/// The effects of pausing one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stall {
    /// The number of peers that suspected the paused member.
    pub suspected_by: usize,
    /// The number of members, including the paused one, that confirmed a live member down.
    pub confirmed_by: usize,
    /// The time from the end of the pause until all members agree again.
    pub recovered: Option<Duration>,
}

/// Pauses one of `members` for `length` and measures the effects.
pub fn stall(
    epoch: Instant,
    timing: &Timing,
    network: Network,
    members: u32,
    seed: u64,
    length: Duration,
) -> Result<Stall, TrialError> {
    let mut cluster = started(epoch, timing, network, members, seed)?;
    let victim = (seed % u64::from(members)) as usize;
    let id = cluster.nodes[victim].config.id;
    for node in &mut cluster.nodes {
        node.events.clear();
    }
    cluster.stall(victim, length);
    cluster.run_for(length);
    let recovered = cluster.run_until(timing.confirm_after * 10, Cluster::agrees);
    cluster.run_for(timing.confirm_after * 2);
    let having = |wanted: fn(&Event, MemberId) -> bool| {
        cluster.nodes.iter().filter(|node| node.events.iter().any(|(_, event)| wanted(event, id))).count()
    };
    Ok(Stall {
        suspected_by: having(
            |event, id| matches!(event, Event::Liveness { id: who, liveness: Liveness::Suspect } if *who == id),
        ),
        confirmed_by: having(|event, _| matches!(event, Event::MemberDown { .. })),
        recovered,
    })
}

/// Returns the `share` quantile of `sorted`, by the nearest-rank method.
pub fn quantile(sorted: &[Duration], share: f64) -> Duration {
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).or(sorted.last()).copied().unwrap_or_default()
}
