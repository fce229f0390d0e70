//! The final report of a lab run.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::affinity::AffinityReport;
use super::chaos_report::ChaosReport;
use super::draw::{ResourceReport, ServiceReport};
use super::environment::ProblemCheck;
pub use super::event_report::EventReport;
use super::event_report::{millis, share};
pub use super::failover_report::FailoverReport;
use super::topology::Topology;

/// The result of a run. Serialized it is the output of `--json`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// The network topology.
    pub topology: Topology,
    /// The forwarding method to backends.
    pub method: String,
    /// The number of sites.
    pub sites: u32,
    /// Client packets sent between sites. A packet that crosses twice counts twice.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crossed: Option<u64>,
    /// The number of SYNs among the packets that crossed between sites (`crossed`).
    pub syns_crossed: Option<u64>,
    /// The members' forwarder.
    pub forwarder: String,
    /// The Phalanx versions that the members reported.
    pub versions: Vec<String>,
    /// The number of members at the start of the run.
    pub members: u32,
    /// The number of backends at the start of the run.
    pub backends: u32,
    /// True if replication was enabled.
    pub replication: bool,
    /// Length of the run after all long-lived connections were open, in seconds.
    pub duration_s: f64,
    /// The number of connections that the clients tried to open.
    pub attempted: u64,
    /// The number of connections that the clients opened.
    pub opened: u64,
    /// Connections that finished normally, with every byte verified at both ends.
    pub completed: u64,
    /// Connections that broke: a failed connect, any error, a wrong byte, or 30 s without progress.
    pub broken: u64,
    /// The number of broken connections by cause.
    pub broken_causes: BTreeMap<String, u64>,
    /// Bytes of payload checked at both ends.
    pub bytes: u64,
    /// The share (0 to 1) of open connections that *deviate*, meaning that they are not on their hashed backend. It is
    /// measured at the first membership change, or at the end if there is none.
    pub deviating_share: Option<f64>,
    /// The share of deviating connections at the end of the run.
    pub deviating_share_at_end: Option<f64>,
    /// Measurements for the time before the first event, and for the time from each event to the next.
    pub events: Vec<EventReport>,
    /// Packets that members handed off to each other.
    pub handed_off: u64,
    /// Packets by verdict, all members together.
    pub verdicts: BTreeMap<String, u64>,
    /// Packets dropped by reason, all members together.
    pub drops: BTreeMap<String, u64>,
    /// Packets of flows that no member knew, which were sent to the hashed backend.
    pub recovered: u64,
    /// Flows that were not recorded because a flow table was full.
    pub table_full: u64,
    /// Problems other than broken connections, such as members that exited unexpectedly or rejected their
    /// configuration.
    pub problems: Vec<String>,
    /// True if a signal ended the run early.
    pub interrupted: bool,
    /// The result of the affinity check, for a run with affinity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity: Option<AffinityReport>,
    /// Results by kind of change, for a chaos run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chaos: Option<ChaosReport>,
    /// The connections of each drawn service. The totals include them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub drawn_services: Vec<ServiceReport>,
    /// What the members that never restarted held, for a run with drawn services.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<ResourceReport>,
    /// The members' own summaries of their failovers, except those of the last 7 s.
    pub failovers: Vec<FailoverReport>,
    /// What followed each fault of the environment, for a run that checks the members' problems.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem_check: Option<ProblemCheck>,
}

impl Report {
    /// Returns true if the run has passed: it was complete, had no problem, and broke no connection. A fault of the
    /// environment may break any number, and chaos a few that documented limits explain.
    pub fn has_passed(&self) -> bool {
        let has_environment_faults =
            self.problem_check.as_ref().is_some_and(|check| !check.faults.is_empty());
        let explained = self.chaos.as_ref().map_or(0, |chaos| chaos.explained);
        let is_within_limits = self.broken <= explained.min(ChaosReport::allowed(self.attempted));
        (is_within_limits || has_environment_faults) && self.problems.is_empty() && !self.interrupted
    }

    /// Returns the average number of times that a client packet crossed between sites.
    pub fn crossings(&self) -> Option<f64> {
        let forwarded = ["hit", "new", "cache_hit", "recovered"].map(|verdict| self.verdicts.get(verdict));
        let forwarded: u64 = forwarded.into_iter().flatten().sum();
        Some(self.crossed? as f64 / forwarded.max(1) as f64)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} members ({}), {} backends, {}, {}, replication {}, {:.1} s{}",
            self.members,
            self.forwarder,
            self.backends,
            self.topology.as_str(),
            self.method,
            if self.replication { "on" } else { "OFF" },
            self.duration_s,
            if self.interrupted { ", INTERRUPTED" } else { "" },
        )?;
        writeln!(f)?;
        writeln!(
            f,
            "{:>8}  {:<34} {:>6} {:>9} {:>11} {:>11} {:>9} {:>12} {:>12} {:>7}",
            "at",
            "event",
            "live",
            "deviating",
            "stall p99",
            "stall max",
            "connects",
            "connect p99",
            "connect max",
            "broken"
        )?;
        for event in &self.events {
            writeln!(
                f,
                "{:>6.1} s  {:<34} {:>6} {:>9} {:>8} ms {:>8} ms {:>9} {:>9} ms {:>9} ms {:>7}",
                event.at_s,
                event.what,
                event.live,
                share(event.deviating_share),
                millis(event.stall_p99_ms),
                millis(event.stall_max_ms),
                event.connects,
                millis(event.connect_p99_ms),
                millis(event.connect_max_ms),
                event.broken
            )?;
        }
        writeln!(f)?;
        for event in self.events.iter().filter(|_| self.chaos.is_none()) {
            if let Some(millis) = event.withdrawn_ms {
                writeln!(f, "route withdrawn:       {millis} ms after {}", event.what)?;
            }
        }
        if let Some(chaos) = &self.chaos {
            writeln!(f, "{chaos}")?;
        }
        if let Some(check) = &self.problem_check {
            writeln!(f, "{check}")?;
        }
        let list = |counts: &BTreeMap<String, u64>| {
            if counts.is_empty() {
                return "none".to_owned();
            }
            counts.iter().map(|(name, count)| format!("{name} {count}")).collect::<Vec<_>>().join(", ")
        };
        writeln!(f, "members' versions:    {}", self.versions.join(", "))?;
        writeln!(f, "packets by verdict:   {}", list(&self.verdicts))?;
        writeln!(f, "packets dropped:      {}", list(&self.drops))?;
        writeln!(f, "packets handed off:   {}", self.handed_off)?;
        if let (Some(crossed), Some(syns), Some(each)) = (self.crossed, self.syns_crossed, self.crossings()) {
            writeln!(f, "crossed between sites: {crossed}, {each:.2} a packet; SYNs: {syns}")?;
        }
        writeln!(f, "packets recovered:    {}", self.recovered)?;
        writeln!(f, "bytes checked:        {}", self.bytes)?;
        writeln!(f, "deviating share:      {}", share(self.deviating_share))?;
        if let Some(AffinityReport { clients, compared, split_clients }) = &self.affinity {
            let split = split_clients.len();
            writeln!(
                f,
                "affinity:             {split} of {clients} clients reached two backends; {compared} connections compared"
            )?;
        }
        for service in &self.drawn_services {
            writeln!(f, "{service}")?;
        }
        for resource in &self.resources {
            writeln!(f, "{resource}")?;
        }
        for problem in &self.problems {
            writeln!(f, "problem:              {problem}")?;
        }
        writeln!(f)?;
        // Random runs have too many failovers to list.
        for failover in self.failovers.iter().filter(|_| self.chaos.is_none() && self.problem_check.is_none())
        {
            writeln!(f, "the members report:    {failover}")?;
        }
        writeln!(f, "connections opened:    {} of {} tried", self.opened, self.attempted)?;
        writeln!(f, "connections completed: {}", self.completed)?;
        for (cause, count) in &self.broken_causes {
            writeln!(f, "    {count} x {cause}")?;
        }
        if let Some(ChaosReport { explained, unexplained, .. }) = &self.chaos {
            let allowed = ChaosReport::allowed(self.attempted);
            writeln!(f, "explained by a limit:  {explained}, of {allowed} allowed")?;
            writeln!(f, "unexplained:           {unexplained}")?;
        }
        write!(f, "connections broken:    {}", self.broken)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::traffic::Window;

    #[test]
    fn chaos_passes_only_with_few_breaks_that_are_all_explained() {
        for (attempted, explained, unexplained, has_passed) in [
            (100, 0, 0, true),
            (1_000_000, 0, 1, false),
            (1_000_000, 3, 1, false),
            (49_999, 1, 0, false),
            (50_000, 1, 0, true),
            (269_000, 5, 0, true),
            (269_000, 6, 0, false),
        ] {
            let chaos = Some(ChaosReport { explained, unexplained, ..ChaosReport::default() });
            let report = Report { attempted, broken: explained + unexplained, chaos, ..Report::default() };
            assert_eq!(report.has_passed(), has_passed, "{explained} and {unexplained} of {attempted}");
            assert!(!Report { problems: vec![String::new()], ..report.clone() }.has_passed());
            assert!(!Report { interrupted: true, ..report }.has_passed());
        }
        let scripted = Report { attempted: 1_000_000, broken: 1, ..Report::default() };
        assert!(!scripted.has_passed(), "only chaos may break a connection");
    }

    #[test]
    fn report_ends_with_the_broken_count() {
        let mut report = Report { broken: 3, ..Report::default() };
        report.broken_causes.insert("client: connection reset".to_owned(), 3);
        let mut event = EventReport { what: "kill 2".to_owned(), ..EventReport::default() };
        event.measure(&Window {
            stalls: vec![Duration::from_micros(1500), Duration::from_millis(300)],
            connects: Vec::new(),
            broken: 3,
        });
        assert_eq!((event.stall_p99_ms, event.connect_max_ms), (Some(300.0), None));
        report.events.push(event);
        let text = report.to_string();
        assert!(text.ends_with("connections broken:    3"), "{text}");
        assert!(text.contains("3 x client: connection reset") && text.contains("kill 2"));
        let json = serde_json::to_value(&report).unwrap();
        assert_eq!(json["broken"], 3);
        assert_eq!(json["topology"], "lan");
    }
}
