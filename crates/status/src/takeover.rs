//! Determines whether a service still needs the load balancer that it replaces.
//!
//! An idle connection of the previous load balancer is invisible until its next packet, so a count of zero proves
//! nothing. Each member's [`TakeoverMonitor`] therefore measures for how long it has sent no packet there, and
//! [`TakeoverSpec::evaluate`] combines the measurements of all members.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_admin::{Takeover, TakeoverState, rough_duration};
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;

use crate::cluster_totals::ClusterTotals;
use crate::named;
use crate::takeover_observation::{Observation, TakeoverObservations};

#[cfg(test)]
mod tests;

/// A service that has a previous load balancer.
#[derive(Clone, Copy, Debug)]
pub struct TakeoverSpec<'a> {
    /// The service's name.
    pub name: &'a str,
    /// The service's identity.
    pub service: ServiceKey,
    /// The address of the previous load balancer.
    pub previous: IpAddr,
    /// The service's `idle_timeout`.
    pub idle_timeout: Duration,
}

/// One reading of a member's counters for a takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TakeoverSample {
    /// The service's packets that the member has sent to the previous load balancer.
    pub to_previous: u64,
    /// The packets that the member has forwarded for all services of the VIP.
    pub to_vip: u64,
    /// Whether any member advertises the VIP. None does if the routers have static routes.
    pub is_advertised: bool,
    /// Whether the member is configured not to advertise, so that packets for the VIP are only tests.
    pub is_dry_start: bool,
}

/// Tracks the takeovers on one member.
#[derive(Debug, Default)]
pub struct TakeoverMonitor {
    takeovers: BTreeMap<(ServiceKey, IpAddr), Timers>,
    members: BTreeSet<MemberId>,
}

#[derive(Clone, Copy, Debug)]
struct Timers {
    sample: TakeoverSample,
    sampled_at: Instant,
    quiet_since: Instant,
    receiving_since: Option<Instant>,
}

impl TakeoverMonitor {
    /// Takes a sample of every takeover, and the members of the view. Call it about once per second.
    pub fn update(
        &mut self,
        now: Instant,
        members: BTreeSet<MemberId>,
        samples: impl Iterator<Item = ((ServiceKey, IpAddr), TakeoverSample)>,
    ) {
        // A member that has gone may have sent a packet that no other member knows of.
        let has_lost_member = !self.members.is_subset(&members);
        let advance = |(key, sample): (_, TakeoverSample)| {
            let mut timers = Timers { sample, sampled_at: now, quiet_since: now, receiving_since: None };
            let Some(before) = self.takeovers.get(&key) else { return (key, timers) };
            if sample.to_previous == before.sample.to_previous && !has_lost_member {
                timers.quiet_since = before.quiet_since;
            }
            // Packets from before the switch, or from before a switch back, say nothing about the present.
            if !sample.is_dry_start
                && !before.sample.is_dry_start
                && sample.is_advertised == before.sample.is_advertised
            {
                timers.receiving_since = before.receiving_since;
            }
            if !sample.is_dry_start && sample.to_vip != before.sample.to_vip {
                timers.receiving_since.get_or_insert(now);
            }
            (key, timers)
        };
        self.takeovers = samples.map(advance).collect();
        self.members = members;
    }

    /// Returns the observations as of the latest samples.
    pub fn observations(&self) -> TakeoverObservations {
        let observe = |timers: &Timers| {
            let since = |at: Instant| timers.sampled_at.saturating_duration_since(at).as_millis() as u64;
            Observation {
                quiet_ms: since(timers.quiet_since),
                receiving_ms: timers.receiving_since.map(since),
            }
        };
        self.takeovers.iter().map(|(key, timers)| (*key, observe(timers))).collect()
    }
}

impl TakeoverSpec<'_> {
    /// Evaluates the takeover in the whole cluster. `lost` has the members that failed and have not returned: one that
    /// is only partitioned may still forward packets.
    pub fn evaluate(&self, totals: Option<&ClusterTotals>, lost: &[MemberId]) -> Takeover {
        let mut takeover = Takeover {
            service: self.name.to_owned(),
            previous: self.previous,
            state: TakeoverState::Unknown,
            connections: 0,
            quiet_ms: None,
            idle_timeout_ms: self.idle_timeout.as_millis() as u64,
            missing: Vec::new(),
            summary: "unknown: the members have not reported yet".to_owned(),
        };
        let Some(totals) = totals else { return takeover };
        let coverage = totals.coverage(totals.began());
        let mut missing: BTreeSet<u32> = lost.iter().map(|id| id.0).chain(coverage.missing).collect();
        let (mut quiet_ms, mut receiving_ms) = (u64::MAX, None);
        for (member, observation) in totals.observations(self.service, self.previous) {
            match observation {
                Some(observation) => {
                    quiet_ms = quiet_ms.min(observation.quiet_ms);
                    receiving_ms = receiving_ms.max(observation.receiving_ms);
                }
                None => drop(missing.insert(member.0)),
            }
        }
        let usage = totals.service(self.service).1.remove(&self.previous.into()).unwrap_or_default();
        takeover.connections = usage.unfinished();
        takeover.quiet_ms = receiving_ms.map(|receiving_ms| receiving_ms.min(quiet_ms));
        takeover.missing = missing.into_iter().collect();
        (takeover.state, takeover.summary) = summarize(&takeover, coverage.complete);
        takeover
    }
}

/// Derives a takeover's state and summary from its figures.
fn summarize(takeover: &Takeover, is_complete: bool) -> (TakeoverState, String) {
    let Takeover { connections, quiet_ms, idle_timeout_ms, .. } = *takeover;
    let ids: Vec<String> = takeover.missing.iter().map(named).collect();
    let gap = match ids.len() {
        0 => (!is_complete).then(|| "connections are moving between members".to_owned()),
        1 => Some(format!("no report from member {}", ids[0])),
        _ => Some(format!("no report from members {}", ids.join(", "))),
    };
    if connections > 0 {
        let verb = if connections == 1 { "connection still goes" } else { "connections still go" };
        let gap = gap.map(|gap| format!("; {gap}")).unwrap_or_default();
        return (TakeoverState::Active, format!("{connections} {verb} to it{gap}"));
    }
    match (gap, quiet_ms) {
        (Some(gap), _) => (TakeoverState::Unknown, format!("unknown: {gap}")),
        (None, None) => {
            (TakeoverState::Waiting, "waiting: the cluster is not receiving its VIP's traffic".to_owned())
        }
        (None, Some(quiet_ms)) if quiet_ms < idle_timeout_ms => {
            let left = rough_duration((idle_timeout_ms - quiet_ms).next_multiple_of(1000));
            let seen = rough_duration(quiet_ms);
            (
                TakeoverState::Quiet,
                format!("none seen for {seen}; idle connections may remain for another {left}"),
            )
        }
        (None, Some(_)) => {
            let timeout = rough_duration(idle_timeout_ms);
            (TakeoverState::Safe, format!("safe: none for {timeout}, the service's idle_timeout"))
        }
    }
}
