//! Builds the report from the members' metrics and the connection ledger.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;

use super::super::affinity::AffinityReport;
use super::super::metrics;
use super::super::report::{FailoverReport, Report};
use super::super::wan::Wan;
use super::{Lab, method_name};

impl Lab {
    pub(super) fn report(&mut self, duration: Duration, at_end: Option<f64>) -> Result<Report> {
        let totals = self.scraper.totals();
        let by_label = |metric: &str, label: &str| -> BTreeMap<String, u64> {
            let prefix = format!("{metric}{{");
            let mut counts = BTreeMap::new();
            for (name, value) in &totals {
                if name.starts_with(&prefix)
                    && let Some(key) = metrics::label(name, label)
                    && *value > 0.0
                {
                    *counts.entry(key.to_owned()).or_default() += *value as u64;
                }
            }
            counts
        };
        let handoffs = by_label("phalanx_handoffs_total", "direction");
        let ledger = self.traffic.as_ref().map(|traffic| traffic.ledger().clone());
        let problem_check = ledger.and_then(|ledger| self.check_problems(duration, &ledger));
        let mut running =
            self.members.iter().zip(&self.world.members).filter(|(member, _)| member.is_running());
        let failovers = running.find_map(|(_, host)| FailoverReport::fetch(&host.netns)).unwrap_or_default();
        let mut report = Report {
            problem_check,
            failovers,
            topology: self.options.topology,
            sites: self.options.sites,
            crossed: self.world.wan.as_ref().map(Wan::crossed),
            syns_crossed: self.world.wan.as_ref().map(Wan::syns_crossed),
            method: if self.options.direct { "direct" } else { method_name(self.options.method()) }
                .to_owned(),
            members: if self.options.direct { 0 } else { self.options.members },
            backends: self.options.backends,
            forwarder: self.options.forwarder.as_str().to_owned(),
            versions: by_label("phalanx_build_info", "version").into_keys().collect(),
            replication: self.options.replication,
            duration_s: duration.as_secs_f64(),
            deviating_share: self.deviating.or(at_end),
            deviating_share_at_end: at_end,
            handed_off: handoffs.get("out").copied().unwrap_or_default(),
            verdicts: by_label("phalanx_packets_total", "verdict"),
            drops: by_label("phalanx_drops_total", "reason"),
            recovered: totals.get("phalanx_recovered_total").copied().unwrap_or_default() as u64,
            table_full: totals.get("phalanx_table_full_total").copied().unwrap_or_default() as u64,
            problems: self.problems.clone(),
            interrupted: self.is_interrupted(),
            ..Report::default()
        };
        let Some(traffic) = self.traffic.take() else { return Ok(report) };
        let ledger = traffic.ledger().clone();
        if traffic.is_finished() {
            traffic.join()?;
        }
        let counts = ledger.counts();
        report.attempted = counts.attempted;
        report.opened = counts.opened;
        report.completed = counts.completed;
        report.broken = counts.broken;
        report.bytes = counts.bytes;
        for broken in ledger.broken() {
            *report.broken_causes.entry(broken.cause).or_default() += 1;
        }
        self.report_drawn(&mut report, duration);
        report.affinity = self.options.affinity.then(|| self.backend_changes.check(&ledger.assignments()));
        report.problems.extend(report.affinity.as_ref().and_then(AffinityReport::problem));
        report.problems.extend(self.long_waits(&ledger.failures()));
        let chaos = self.options.chaos.map(|seed| self.chaos_report(seed, &ledger));
        report.events = std::mem::take(&mut self.windows);
        for (event, window) in report.events.iter_mut().zip(ledger.windows()) {
            event.measure(&window);
        }
        report.chaos = chaos;
        Ok(report)
    }
}
