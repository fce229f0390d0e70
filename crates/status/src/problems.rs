//! The member's current problems.
//!
//! ```text
//!   detector ── all that is wrong now ─► Reporter ─┐              ┌─► log, events
//!   detector ── all that is wrong now ─► Reporter ─┴─► Problems ──┴─► list, metric
//! ```
//! Each detector has a [`Reporter`] of its own. A [`Condition`] becomes a problem once it has lasted for its code's
//! `raise_after`, and ends once it has been absent for `clear_after`. No detector can end another's problem.
//! A [`LatestPause`] holds back the conditions that it explains. No decision reads the result: see [`Impediments`].

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use phalanx_admin::{ChangeLevel, ClusterProblem, Code, Event, EventKind, ProblemSeverity, Subject};
use phalanx_flow::MemberId;
use phalanx_forwarder::engine::wall_ms;

use self::successors::{Successor, Successors};
use crate::history::{EventHistory, event};
use crate::impediments::{Impediment, Impediments, Observed};
use crate::lock;

mod list;
mod pauses;
mod successors;

pub use list::{limited, merged};
pub use pauses::LatestPause;
pub use phalanx_decisions::problems::{About, Condition, Severity};

/// The most [occurrences](Reporter::report_once) with one code and subject that are problems at a time. A fault with
/// thousands of causes must not fill the history.
const MAX_OCCURRENCES: usize = 16;

/// The problems of all detectors. Clones share them, and reads are lock-free.
#[derive(Clone, Debug, Default)]
pub struct Problems {
    detectors: Arc<ArcSwap<Vec<Arc<Detector>>>>,
    pauses: Pauses,
    history: EventHistory,
    impediments: Impediments,
}

/// One detector's handle. It cannot be cloned, because each report replaces the previous one.
#[derive(Debug, Default)]
pub struct Reporter {
    detector: Arc<Detector>,
    history: EventHistory,
    impediment: Option<Arc<Observed>>,
}

/// The latest pause of each member that has had one.
type Pauses = Arc<ArcSwap<Vec<LatestPause>>>;

#[derive(Debug, Default)]
struct Detector {
    pauses: Pauses,
    tracked: Mutex<Vec<Tracked>>,
    /// The tracked conditions that are problems.
    raised: ArcSwap<Vec<Tracked>>,
}

/// A condition that holds, or did within its `clear_after`.
#[derive(Clone, Debug)]
struct Tracked {
    condition: Arc<Condition>,
    severity: ProblemSeverity,
    since: Instant,
    since_ms: u64,
    absent_since: Option<Instant>,
    /// The condition as it was last logged. It is `None` until the condition becomes a problem.
    logged: Option<Arc<Condition>>,
    /// The text of the event at its end, if the fault remains. See [`Reporter::report_with_excuses`].
    excuse: Option<String>,
}

impl Problems {
    /// Creates the handle for another detector. Its last report stays in force when it is dropped.
    pub fn reporter(&self) -> Reporter {
        let detector = Arc::new(Detector { pauses: Arc::clone(&self.pauses), ..Detector::default() });
        self.detectors.rcu(|all| all.iter().chain([&detector]).cloned().collect::<Vec<_>>());
        Reporter { detector, history: self.history.clone(), impediment: None }
    }

    /// Creates the handle for a detector whose conditions of [`Severity::NotReady`] are also an impediment, without any delay.
    pub fn impeding_reporter(&self, kind: Impediment) -> Reporter {
        Reporter { impediment: Some(self.impediments.add_detector(kind)), ..self.reporter() }
    }

    /// What the [impeding](Self::impeding_reporter) detectors observe.
    pub const fn impediments(&self) -> &Impediments {
        &self.impediments
    }

    /// Applies the delays of the detectors that report only on a change. Call it about once per second.
    pub fn handle_timeout(&self, now: Instant) {
        for detector in self.detectors.load().iter() {
            let mut tracked = lock(&detector.tracked);
            if !tracked.is_empty() {
                detector.advance(now, &mut tracked, &self.history);
            }
        }
    }

    /// Takes note of a pause. The caller reports it, in place of the problems that it explains.
    pub fn handle_pause(&self, pause: LatestPause) {
        self.pauses.rcu(|all| {
            all.iter().copied().filter(|other| other.peer != pause.peer).chain([pause]).collect::<Vec<_>>()
        });
    }

    /// Returns when this member's latest pause ended.
    pub fn resumed_at(&self) -> Option<Instant> {
        self.pauses.load().iter().find(|pause| pause.peer.is_none()).map(|pause| pause.ended)
    }

    /// The history of problems and other events.
    pub const fn history(&self) -> &EventHistory {
        &self.history
    }

    /// Returns the problems as member `local` lists them.
    pub fn list(&self, local: MemberId) -> Vec<ClusterProblem> {
        self.select(|Tracked { condition, severity, since_ms, .. }| {
            let definition = condition.code.definition();
            Some(ClusterProblem {
                code: definition.name.to_owned(),
                severity: *severity,
                seen_by: vec![local.0],
                subject: condition.subject.clone(),
                since_ms: *since_ms,
                detail: condition.detail.clone(),
                remedy: definition.remedy.to_owned(),
                unreachable_site: None,
                peer: condition.peer.map(|peer| peer.0),
            })
        })
    }

    /// Returns the details of the problems with one severity.
    pub fn of(&self, severity: Severity) -> Vec<String> {
        self.select(|one| (one.condition.severity == severity).then(|| one.condition.detail.clone()))
    }

    /// Returns true if there is a problem with this code and subject.
    pub fn has(&self, code: Code, subject: &Subject) -> bool {
        self.subjects(code).contains(subject)
    }

    /// Returns the subjects of the problems with this code.
    pub fn subjects(&self, code: Code) -> Vec<Subject> {
        self.select(|one| (one.condition.code == code).then(|| one.condition.subject.clone()))
    }

    fn select<T>(&self, convert: impl Fn(&Tracked) -> Option<T>) -> Vec<T> {
        let mut selected = Vec::new();
        for detector in self.detectors.load().iter() {
            selected.extend(detector.raised.load().iter().filter_map(&convert));
        }
        selected
    }
}

impl Reporter {
    /// Reports everything that this detector finds wrong now. What it leaves out has ended.
    ///
    /// A condition continues the previous one with its code and subject. Among several, equal details go together.
    pub fn report(&self, now: Instant, conditions: impl IntoIterator<Item = Condition>) {
        self.report_with_excuses(now, conditions, |_| None);
    }

    /// Like [`Self::report`]. For a condition that has ended although its fault remains, `excuse` returns the text of the
    /// event, which otherwise calls the problem resolved.
    pub fn report_with_excuses(
        &self,
        now: Instant,
        conditions: impl IntoIterator<Item = Condition>,
        excuse: impl Fn(&Condition) -> Option<String>,
    ) {
        let conditions: Vec<Condition> = conditions.into_iter().collect();
        let mut tracked = lock(&self.detector.tracked);
        if conditions.is_empty() && tracked.is_empty() {
            return;
        }
        if let Some(observed) = &self.impediment {
            let impeding = conditions.iter().filter(|one| one.severity == Severity::NotReady);
            observed.reasons.store(Arc::new(impeding.map(|one| one.detail.clone()).collect()));
        }
        follow(now, &mut tracked, conditions);
        for one in tracked.iter_mut() {
            one.excuse = one.absent_since.and_then(|_| excuse(&one.condition));
        }
        self.detector.advance(now, &mut tracked, &self.history);
    }

    /// Reports something that has just happened. It is a problem for its `clear_after`.
    ///
    /// An occurrence says nothing about the others, so it continues only an earlier one with the same detail, unless it
    /// has [changing figures](Condition::with_changing_figures).
    pub fn report_once(&self, now: Instant, condition: Condition) {
        let condition = Arc::new(condition.at_once());
        let mut tracked = lock(&self.detector.tracked);
        let similar = tracked.iter().filter(|one| one.condition.identity() == condition.identity()).count();
        match tracked.iter_mut().find(|one| condition.is_recurrence_of(&one.condition)) {
            Some(earlier) => {
                earlier.condition = condition;
                earlier.absent_since = None;
            }
            None if similar < MAX_OCCURRENCES => tracked.push(Tracked::new(now, condition)),
            None => {}
        }
        self.detector.advance(now, &mut tracked, &self.history);
        follow(now, &mut tracked, Vec::new());
        self.detector.advance(now, &mut tracked, &self.history);
    }
}

impl Tracked {
    fn new(now: Instant, condition: Arc<Condition>) -> Self {
        let severity = condition.severity_after(Duration::ZERO);
        Self {
            condition,
            severity,
            since: now,
            since_ms: wall_ms(),
            absent_since: None,
            logged: None,
            excuse: None,
        }
    }

    /// A problem that is older than the pause has another cause.
    fn is_effect_of(&self, pause: &LatestPause, now: Instant) -> bool {
        pause.explains(now, self.condition.code, &self.condition.subject)
            && (self.logged.is_none() || pause.began_by(self.since))
    }
}

/// Matches `conditions` with the tracked ones, and marks the others as absent.
fn follow(now: Instant, tracked: &mut Vec<Tracked>, conditions: Vec<Condition>) {
    let mut unmatched: BTreeMap<(Code, Subject), Vec<usize>> = BTreeMap::new();
    for (index, one) in tracked.iter_mut().enumerate() {
        one.absent_since.get_or_insert(now);
        unmatched.entry(one.condition.identity()).or_default().push(index);
    }
    let mut rest: Vec<Arc<Condition>> = conditions.into_iter().map(Arc::new).collect();
    for needs_equal_detail in [true, false] {
        rest.retain(|condition| {
            let Some(candidates) = unmatched.get_mut(&condition.identity()) else { return true };
            let fits =
                |index: &usize| !needs_equal_detail || tracked[*index].condition.detail == condition.detail;
            let Some(position) = candidates.iter().position(fits) else { return true };
            let earlier = &mut tracked[candidates.remove(position)];
            earlier.condition = Arc::clone(condition);
            earlier.absent_since = None;
            false
        });
    }
    let began_ms = successors::beginnings(tracked);
    tracked.extend(rest.into_iter().map(|condition| {
        let new = Tracked::new(now, condition);
        Tracked { since_ms: began_ms(&new.condition).unwrap_or(new.since_ms), ..new }
    }));
}

impl Detector {
    /// Begins and ends problems by their delays, and publishes the result.
    fn advance(&self, now: Instant, tracked: &mut Vec<Tracked>, history: &EventHistory) {
        let mut ended = Vec::new();
        let pauses = self.pauses.load();
        let mut news = Vec::new();
        for one in tracked.iter_mut() {
            if pauses.iter().any(|pause| one.is_effect_of(pause, now)) {
                ended.push(one.clone());
                one.logged = None;
                continue;
            }
            if one.absent_since.is_some() {
                continue;
            }
            let lasted = now.saturating_duration_since(one.since);
            let severity = one.condition.severity_after(lasted);
            let is_news = match &one.logged {
                None => lasted >= one.condition.raise_after,
                Some(logged) => severity != one.severity || one.condition.is_news_after(logged),
            };
            one.severity = severity;
            if is_news {
                one.logged = Some(Arc::clone(&one.condition));
                news.push((Arc::clone(&one.condition), severity));
            }
        }
        ended.extend(remove_ended(now, tracked));
        // Whoever reads a line of the log must find the list up to date.
        self.raised.store(Arc::new(tracked.iter().filter(|one| one.logged.is_some()).cloned().collect()));
        for one in ended.iter().filter(|one| one.logged.is_some()) {
            announce_end(one, history);
        }
        for (condition, severity) in news {
            announce(&condition, severity, history);
        }
    }
}

/// Removes the conditions that have been absent for their `clear_after`, and returns those that no other replaces.
fn remove_ended(now: Instant, tracked: &mut Vec<Tracked>) -> Vec<Tracked> {
    let is_over = |one: &Tracked| {
        one.absent_since.is_some_and(|at| now.saturating_duration_since(at) >= one.condition.clear_after)
    };
    if !tracked.iter().any(is_over) {
        return Vec::new();
    }
    let successors = Successors::among(tracked);
    // A problem stays listed until its successor is.
    let awaits_successor =
        |one: &Tracked| one.logged.is_some() && successors.of(&one.condition) == Some(Successor::Pending);
    let removed = tracked.extract_if(.., |one| is_over(one) && !awaits_successor(one));
    removed.filter(|one| successors.of(&one.condition).is_none()).collect()
}

fn announce(condition: &Condition, severity: ProblemSeverity, history: &EventHistory) {
    (condition.log)(condition, severity.as_str());
    let level = match condition.severity {
        Severity::Warning => ChangeLevel::Warning,
        Severity::NotReady => ChangeLevel::Error,
    };
    history.record(Event { severity: Some(severity), ..event_of(condition, level, &condition.detail) });
}

fn announce_end(Tracked { condition, excuse, .. }: &Tracked, history: &EventHistory) {
    let problem = condition.summary;
    let code = condition.code.name();
    let subject = condition.subject.describe(&crate::names::all());
    // Released log filters name this target.
    tracing::info!(target: "phalanx_status::notices", problem, subject, code, "problem resolved");
    if let Some(log) = &condition.log_end {
        log();
    }
    let text = excuse.clone().unwrap_or_else(|| format!("resolved: {problem} ({subject})"));
    history.record(event_of(condition, ChangeLevel::Info, &text));
}

fn event_of(condition: &Condition, level: ChangeLevel, text: &str) -> Event {
    Event {
        code: Some(condition.code.name().to_owned()),
        subject: condition.subject.clone(),
        ..event(EventKind::Problem, level, text)
    }
}

#[cfg(test)]
mod tests;
