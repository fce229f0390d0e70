//! Compares the members' problems with the injected faults and with what the clients saw.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use phalanx_admin::ClusterProblem;
use serde::Serialize;

use super::Cause;
use super::observer::Sample;

#[cfg(test)]
mod tests;

/// Clients may fail for this long while a member lists no problem that names the cause.
const NAMED_WITHIN: Duration = Duration::from_secs(30);
/// A problem may outlast its cause by this time.
pub(crate) const CLEARED_WITHIN: Duration = Duration::from_secs(90);
/// Failures of clients that are at most this far apart belong to one outage.
const OUTAGE_GAP: Duration = Duration::from_secs(5);

/// A fault and the time for which it was active.
#[derive(Clone, Debug)]
pub(crate) struct Injected {
    pub(crate) cause: Cause,
    pub(crate) active: Range<Instant>,
}

/// Everything that happened in a run.
#[derive(Debug)]
pub(crate) struct Timeline<'a> {
    /// The time for which the members were polled.
    pub(crate) run: Range<Instant>,
    pub(crate) faults: &'a [Injected],
    /// The times for which a client waited far too long, or in vain.
    pub(crate) failures: Vec<Range<Instant>>,
    /// The responses of each member, in the order of their IDs.
    pub(crate) samples: &'a [Vec<Sample>],
}

/// The result of checking the members' problems.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ProblemCheck {
    /// The number of responses of `/v1/problems` that were checked.
    pub responses: u64,
    /// What followed each fault.
    pub faults: Vec<FaultReport>,
}

/// What followed one fault of the environment. Times are in seconds.
#[derive(Clone, Debug, Serialize)]
pub struct FaultReport {
    /// The start of the fault, since all long-lived connections were open.
    pub at_s: f64,
    /// The fault and its target.
    pub what: String,
    /// How long clients failed during the fault.
    pub clients_failed_s: f64,
    /// The time from the fault's start until every member named it, if they did while it lasted.
    pub named_after_s: Option<f64>,
    /// The time from the fault's end until its last problem was seen.
    pub outlasted_by_s: f64,
    /// The codes of the problems that named the fault.
    pub codes: BTreeSet<String>,
}

impl Timeline<'_> {
    /// Returns the report, and a sentence for each violation.
    pub(crate) fn check(&self) -> (ProblemCheck, Vec<String>) {
        let outages = self.outages();
        let mut violations = Vec::new();
        for (member, samples) in (1..).zip(self.samples) {
            let silence = long_gaps(&self.run, samples.iter().map(|sample| sample.at)).next();
            if let Some(silence) = silence.or_else(|| samples.is_empty().then(|| self.run.clone())) {
                violations
                    .push(format!("member {member} did not list its problems {}", self.describe(&silence)));
            }
            let named = || samples.iter().filter(|sample| self.is_named(sample)).map(|sample| sample.at);
            for unnamed in outages.iter().flat_map(|outage| long_gaps(outage, named())) {
                let when = self.describe(&unnamed);
                violations.push(format!(
                    "clients failed {when}, and no problem on member {member} named the cause"
                ));
            }
        }
        violations.extend(self.problems_without_cause());
        let faults = self.faults.iter().map(|fault| self.report(fault, &outages)).collect();
        (ProblemCheck { responses: self.samples.iter().flatten().count() as u64, faults }, violations)
    }

    /// Joins the clients' failures. A wait ends with its fault, because the rest is the client's retransmission timer.
    fn outages(&self) -> Vec<Range<Instant>> {
        let mut failures = self.failures.clone();
        failures.sort_by_key(|failure| failure.start);
        let mut outages: Vec<Range<Instant>> = Vec::new();
        for failure in failures {
            let ends = self.faults.iter().map(|fault| fault.active.end).filter(|end| failure.contains(end));
            let end = ends.min().unwrap_or(failure.end).min(self.run.end);
            match outages.last_mut() {
                Some(last) if failure.start <= last.end + OUTAGE_GAP => last.end = last.end.max(end),
                _ => outages.push(failure.start.max(self.run.start)..end),
            }
        }
        outages
    }

    /// Returns true if a problem names an active fault, or the latest one while none is active.
    fn is_named(&self, sample: &Sample) -> bool {
        let begun = || self.faults.iter().filter(|fault| fault.active.start <= sample.at);
        let latest_end = begun().map(|fault| fault.active.end).max();
        begun()
            .filter(|fault| sample.at < fault.active.end || Some(fault.active.end) == latest_end)
            .any(|fault| sample.problems.iter().any(|problem| fault.cause.is_named_by(problem)))
    }

    /// Returns the fault that explains a problem at a time, and has ended last.
    fn cause_of(&self, problem: &ClusterProblem, at: Instant) -> Option<&Injected> {
        let causes =
            self.faults.iter().filter(|fault| fault.active.start <= at && fault.cause.explains(problem));
        causes.max_by_key(|fault| fault.active.end)
    }

    fn sightings(&self) -> impl Iterator<Item = (Instant, &ClusterProblem)> {
        self.samples
            .iter()
            .flatten()
            .flat_map(|sample| sample.problems.iter().map(|problem| (sample.at, problem)))
    }

    /// Describes each problem that no fault explains, or that outlasts its cause, once.
    fn problems_without_cause(&self) -> Vec<String> {
        let mut reported = BTreeSet::new();
        let describe = |(at, problem): (Instant, &ClusterProblem)| {
            let how = match self.cause_of(problem, at) {
                Some(fault) if at <= fault.active.end + CLEARED_WITHIN => return None,
                Some(fault) => format!("outlasted {} by {} s", fault.cause.fault, CLEARED_WITHIN.as_secs()),
                None => "has no cause".to_owned(),
            };
            let ClusterProblem { code, subject, detail, .. } = problem;
            let is_new = reported.insert((code.clone(), subject.clone()));
            is_new.then(|| format!("{code} at {:.0} s {how}: {detail}", seconds(self.run.start, at)))
        };
        self.sightings().filter_map(describe).collect()
    }

    fn report(&self, fault: &Injected, outages: &[Range<Instant>]) -> FaultReport {
        let Injected { cause, active } = fault;
        let named_at = |samples: &Vec<Sample>| {
            let mut during = samples.iter().filter(|sample| active.contains(&sample.at));
            during
                .find(|sample| sample.problems.iter().any(|it| cause.is_named_by(it)))
                .map(|sample| sample.at)
        };
        let named_at: Option<Vec<Instant>> = self.samples.iter().map(named_at).collect();
        let own = || {
            self.sightings()
                .filter(|(at, it)| self.cause_of(it, *at).is_some_and(|found| found.active == *active))
        };
        let failed = outages.iter().map(|it| seconds(it.start.max(active.start), it.end.min(active.end)));
        FaultReport {
            at_s: seconds(self.run.start, active.start),
            what: cause.fault.to_string(),
            clients_failed_s: failed.fold(0.0, |sum, part| sum + part),
            named_after_s: named_at.into_iter().flatten().max().map(|at| seconds(active.start, at)),
            outlasted_by_s: own().map(|(at, _)| seconds(active.end, at)).fold(0.0, f64::max),
            codes: own().filter(|(_, it)| cause.is_named_by(it)).map(|(_, it)| it.code.clone()).collect(),
        }
    }

    fn describe(&self, span: &Range<Instant>) -> String {
        let [from, to] = [span.start, span.end].map(|at| seconds(self.run.start, at));
        format!("from {from:.0} s to {to:.0} s")
    }
}

/// Returns the parts of `span` that last [`NAMED_WITHIN`] or longer, and contain none of the ascending `times`.
fn long_gaps(
    span: &Range<Instant>,
    times: impl Iterator<Item = Instant>,
) -> impl Iterator<Item = Range<Instant>> {
    let mut last = span.start;
    let times = times.filter(|at| span.contains(at)).chain([span.end]);
    times
        .map(move |at| std::mem::replace(&mut last, at)..at)
        .filter(|gap| gap.end - gap.start >= NAMED_WITHIN)
}

fn seconds(from: Instant, to: Instant) -> f64 {
    to.saturating_duration_since(from).as_secs_f64()
}

impl fmt::Display for ProblemCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.faults.is_empty() {
            writeln!(
                f,
                "      at  fault                  clients failed  named after  outlasted by  problems"
            )?;
        }
        for FaultReport { at_s, what, clients_failed_s, named_after_s, outlasted_by_s, codes } in &self.faults
        {
            let named = named_after_s.map_or_else(|| "-".to_owned(), |after| format!("{after:.0} s"));
            let codes = codes.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
            writeln!(
                f,
                "{at_s:>6.1} s  {what:<22} {clients_failed_s:>12.0} s {named:>12} {outlasted_by_s:>11.0} s  {codes}"
            )?;
        }
        writeln!(f, "problem lists checked: {}", self.responses)
    }
}
