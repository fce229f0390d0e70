//! Reports that this member's flow table or half-open table is too small. Its peers do not repeat that, because the remedy is on
//! this member.

use std::time::{Duration, Instant};

use crate::{Code, Condition, Problems, Reporter, Severity, condition};

/// A half-open record must last this long, which covers a handshake with two retransmissions.
const HANDSHAKE: Duration = Duration::from_secs(4);

/// The connections that a member's flow table has failed since its start.
#[derive(Clone, Copy, Debug, Default)]
pub struct TableLosses {
    /// The flows that got no record.
    pub refused: u64,
    /// The dormant connections that lost a record on which they depended.
    pub evicted: u64,
}

/// Watches the flow table's losses.
///
/// While the table has room, only repeated refusals are a problem, such as those of a full source index. XDP also refuses
/// a flow if another CPU holds a lock of the table for too long, for example while a hypervisor has preempted that CPU.
#[derive(Debug)]
pub struct TableFullMonitor {
    reporter: Reporter,
    /// The counts at the last update. An adopted XDP program has counted before the first one.
    before: Option<TableLosses>,
}

impl TableFullMonitor {
    /// Creates a monitor that has no count yet.
    pub fn new(problems: &Problems) -> Self {
        Self { reporter: problems.reporter(), before: None }
    }

    /// `largest` names the service with the most records. It is only called if there is a problem.
    pub fn update(
        &mut self,
        now: Instant,
        losses: TableLosses,
        is_nearly_full: bool,
        largest: impl FnOnce() -> Option<String>,
    ) {
        let before = self.before.replace(losses).unwrap_or(losses);
        let has_evicted = losses.evicted > before.evicted;
        if !has_evicted && losses.refused <= before.refused {
            return self.reporter.report(now, None);
        }
        let detail = format!(
            "this member's flow table is full{}: idle connections can break, and new ones get no backup, or with source NAT \
             cannot open; raise forwarder.max_flows and restart",
            mostly_of(largest())
        );
        let full = condition!(Code::FlowTableFull, Severity::Warning, "flow table full", detail);
        self.reporter.report(now, Some(if is_nearly_full || has_evicted { full.at_once() } else { full }));
    }
}

/// What the services need half-open records for, beyond what the hash would find again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HalfOpenNeed {
    /// Least connections, which falls back to the hash while records are evicted.
    Picks,
    /// Source NAT, whose handshakes fail without their records.
    Sources,
}

/// Watches how fast new flows displace half-open records. That is harmless unless a service [needs](HalfOpenNeed) them.
#[derive(Debug)]
pub struct HalfOpenMonitor {
    reporter: Reporter,
    /// The time of the last update, and the forwarder's count of evictions then.
    before: Option<(Instant, u64)>,
}

impl HalfOpenMonitor {
    /// Creates a monitor that has no count yet.
    pub fn new(problems: &Problems) -> Self {
        Self { reporter: problems.reporter(), before: None }
    }

    /// `evicted` is the forwarder's total, and `capacity` that of the half-open table. `largest` names the service with the most
    /// half-open records. It is only called if there is a problem.
    pub fn update(
        &mut self,
        now: Instant,
        evicted: u64,
        capacity: u32,
        need: Option<HalfOpenNeed>,
        largest: impl FnOnce() -> Option<String>,
    ) {
        let (then, evicted_then) = self.before.replace((now, evicted)).unwrap_or((now, evicted));
        let tables_replaced = evicted.saturating_sub(evicted_then) as f64 / f64::from(capacity);
        let is_too_fast = tables_replaced > now.duration_since(then).div_duration_f64(HANDSHAKE);
        let full = |need: HalfOpenNeed| -> Condition {
            let effect = match need {
                HalfOpenNeed::Picks => "least connections falls back to the hash",
                HalfOpenNeed::Sources => "handshakes with source NAT can fail",
            };
            let detail = format!(
                "this member's half-open table is full{}: new flows displace its records within seconds, so {effect}; raise \
                 forwarder.max_half_open and restart, or filter a SYN flood upstream",
                mostly_of(largest())
            );
            let full = condition!(Code::HalfOpenTableFull, Severity::Warning, "half-open table full", detail);
            if need == HalfOpenNeed::Picks { full.while_clients_are_served() } else { full }
        };
        self.reporter.report(now, need.filter(|_| is_too_fast).map(full));
    }
}

fn mostly_of(service: Option<String>) -> String {
    service.map(|name| format!(", mostly with flows of service {name}")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the member warns after these counts, each with its time in seconds.
    fn warns(is_nearly_full: bool, counts: &[(u64, u64)]) -> bool {
        let (problems, start) = (Problems::default(), Instant::now());
        let mut monitor = TableFullMonitor::new(&problems);
        for (seconds, refused) in counts {
            let now = start + Duration::from_secs(*seconds);
            monitor.update(now, TableLosses { refused: *refused, evicted: 0 }, is_nearly_full, || None);
            problems.handle_timeout(now);
        }
        let warnings = problems.of(Severity::Warning);
        assert!(warnings.len() <= 1, "{warnings:?}");
        !warnings.is_empty()
    }

    #[test]
    fn only_repeated_refusals_are_a_problem_while_the_table_has_room() {
        let once = [(0, 0), (1, 1), (2, 1), (5, 1)];
        assert_eq!([false, true].map(|is_nearly_full| warns(is_nearly_full, &once)), [false, true]);
        assert!(warns(false, &[(0, 0), (1, 7), (2, 14), (3, 21)]));
        assert!(warns(false, &[(0, 0), (1, 1), (2, 1), (40, 2)]), "few connections are opened");
        assert!(
            !warns(false, &[(0, 0), (1, 1), (2, 1), (100, 1), (101, 2), (102, 2), (105, 2)]),
            "far apart"
        );
    }

    #[test]
    fn eviction_of_a_needed_record_is_critical_at_once_and_names_the_largest_service() {
        let problems = Problems::default();
        let now = Instant::now();
        let mut monitor = TableFullMonitor::new(&problems);
        monitor.update(now, TableLosses::default(), true, || unreachable!("nothing is lost"));
        monitor.update(now, TableLosses { refused: 0, evicted: 1 }, false, || Some("dns".to_owned()));
        let listed = problems.list(phalanx_flow::MemberId(1));
        assert_eq!(listed[0].severity.as_str(), "critical");
        assert!(listed[0].detail.contains("flows of service dns"), "{listed:?}");
    }

    #[test]
    fn half_open_evictions_are_a_problem_only_if_needed_records_last_under_four_seconds() {
        use HalfOpenNeed::{Picks, Sources};
        // The evictions per second from a table of 4,000, what the services need, and the problem's severity.
        for (rate, need, expected) in [
            (900, Some(Sources), None),
            (1_100, Some(Sources), Some("critical")),
            (1_100, Some(Picks), Some("warning")),
            (9_000, None, None),
        ] {
            let problems = Problems::default();
            let start = Instant::now();
            let mut monitor = HalfOpenMonitor::new(&problems);
            for second in 0..5 {
                let now = start + Duration::from_secs(second);
                monitor.update(now, 50_000 + rate * second, 4_000, need, || Some("dns".to_owned()));
            }
            let listed = problems.list(phalanx_flow::MemberId(1));
            assert_eq!(listed.first().map(|one| one.severity.as_str()), expected, "{rate}: {listed:?}");
            assert!(listed.iter().all(|one| one.detail.contains("service dns")), "{listed:?}");
        }
    }

    #[test]
    fn refusals_before_a_restart_do_not_count() {
        assert!(!warns(true, &[(0, 900), (1, 900), (5, 900)]));
    }

    #[test]
    fn warning_lasts_until_a_while_after_the_last_refusal() {
        // The 60 s begin with the first update that finds no new refusal.
        let counts = [(0, 0), (0, 7), (30, 9), (30, 9), (60, 9), (89, 9), (90, 9)];
        for (last, expected) in [false, true, true, true, true, true, false].into_iter().enumerate() {
            assert_eq!(warns(true, &counts[..=last]), expected, "after {:?}", counts[last]);
        }
    }
}
