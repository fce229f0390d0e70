//! The results of one backend's checks, as the daemon and the admin API read them.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;

use super::diagnosis::{self, OwnAddress, Symptom};
use super::state_machine::{Event, Thresholds, Tracker};
use super::{Health, lock};

/// One check of a backend that has ended.
#[derive(Clone, Debug)]
pub struct Checked {
    /// When the check began. A reply shows the backend's state at some point after this time.
    pub began: Instant,
    /// When it ended.
    pub ended: Instant,
    /// The time of day at its end, for display.
    pub wall_clock: SystemTime,
    /// Its result.
    pub outcome: CheckResult,
    /// Why it failed, for display. Empty if it passed.
    pub reason: String,
    /// How it failed, if it got no connection to the VIP.
    pub symptom: Option<Symptom>,
}

/// The result of one check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// The backend passed.
    Passed,
    /// The server answered, with the wrong status, content or exit status. A replica answers a role check in this way.
    Denied,
    /// The backend replied without an answer, as by refusing or closing the connection.
    Rejected,
    /// The backend did not reply.
    Silent,
    /// A fault of this host prevented the check.
    NotRun,
}

/// What a backend's latest check has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Latest {
    Passed,
    Rejected,
    Silent,
    /// The backend has not replied since the member started, was cut off or was paused.
    Outdated,
}

/// One service's state of a checked backend. Services that share a check each have their own.
///
/// Whoever runs the check records its results here. A result that changes nothing then wakes no other thread.
#[derive(Clone, Debug)]
pub struct Subscriber {
    pub(super) status: Arc<Mutex<BackendCheck>>,
    pub(super) thresholds: Thresholds,
    /// The backend is the server on this host, which no other member checks.
    pub is_own_server: bool,
}

impl Subscriber {
    /// Records a check. Pass the returned change to [`Verdicts::handle_changes`](crate::backends::Verdicts::handle_changes).
    pub fn record(&self, checked: &Checked) -> Option<HealthChange> {
        let mut status = lock(&self.status);
        // A local error says nothing about a remote backend, but must end the wait for a first result.
        if checked.outcome == CheckResult::NotRun && !self.is_own_server {
            return status.assume(false);
        }
        status.record(checked, self.thresholds)
    }

    /// Records how the backend responds on its own address.
    pub fn record_diagnosis(&self, own_address: OwnAddress) {
        lock(&self.status).own_address = Some(own_address);
    }

    /// Returns true if the latest result differs from the health, or the checks have not decided. The next check then
    /// follows after `retry_interval`.
    pub fn is_undecided(&self) -> bool {
        lock(&self.status).tracker.is_undecided()
    }

    /// Returns true if both are the state of the same backend in the same service.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.status, &other.status)
    }
}

/// A backend's health has changed, or at least its latest result has. In that case `before` equals `after`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthChange {
    /// The service that the backend belongs to.
    pub service: ServiceKey,
    /// The backend whose health changed.
    pub backend: BackendId,
    /// The backend's health before the change.
    pub before: Health,
    /// The backend's health now.
    pub after: Health,
    /// A short description of the last health check's result. Empty while the checks have not decided.
    pub reason: String,
}

/// The health state and check history of one backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendCheck {
    /// The service that the checked backend belongs to.
    pub service: ServiceKey,
    /// The backend that is checked.
    pub backend: BackendId,
    /// The number of health checks that the backend passed.
    pub good: u64,
    /// The number of health checks that the backend failed.
    pub bad: u64,
    /// The number of those that it has [denied](CheckResult::Denied).
    pub denied: u64,
    /// The most recent failure. Empty if no check has failed.
    pub last_bad: String,
    /// The start of the last successful check, if any. The backend was alive at some point after this time.
    pub last_success_at: Option<Instant>,
    /// The start of the first successful check since the last failure. `None` while checks fail, and after the member has been
    /// cut off or paused.
    pub(crate) passing_since: Option<Instant>,
    /// The start of the last failed check, if any.
    pub last_failure_at: Option<Instant>,
    /// The end of the first failed check since the last success. `None` while checks succeed.
    pub failing_since: Option<Instant>,
    /// The latest check failed without a reply from the backend.
    pub is_silent: bool,
    /// The start of the last check that the backend has denied, if any.
    pub last_denial_at: Option<Instant>,
    /// The start of the last check to which the backend replied in any way.
    pub last_reply_at: Option<Instant>,
    /// When the backend became unhealthy. `None` in the other states.
    pub down_since: Option<SystemTime>,
    /// The duration of the last check that had a result.
    pub last_duration: Option<Duration>,
    pub(crate) tracker: Tracker,
    /// How the most recent failure looked, if it got no connection to the VIP.
    pub(crate) symptom: Option<Symptom>,
    /// How the backend responded on its own address, during the current run of failures.
    pub(crate) own_address: Option<OwnAddress>,
}

impl BackendCheck {
    pub(crate) const fn new(service: ServiceKey, backend: BackendId, tracker: Tracker) -> Self {
        Self {
            service,
            backend,
            good: 0,
            bad: 0,
            denied: 0,
            last_bad: String::new(),
            last_success_at: None,
            passing_since: None,
            last_failure_at: None,
            failing_since: None,
            is_silent: false,
            last_denial_at: None,
            last_reply_at: None,
            down_since: None,
            last_duration: None,
            tracker,
            symptom: None,
            own_address: None,
        }
    }

    /// Returns the backend's health.
    pub const fn health(&self) -> Health {
        self.tracker.health()
    }

    /// Returns true if the backend is healthy but has failed its latest check, or the reverse.
    pub const fn is_wavering(&self) -> bool {
        matches!(self.health(), Health::Healthy | Health::Unhealthy) && self.tracker.is_undecided()
    }

    /// Returns the start of the latest check, if the server has passed or [denied](CheckResult::Denied) it. A refusal does not
    /// count, because a firewall may have sent it.
    pub fn answered_at(&self) -> Option<Instant> {
        if self.failing_since.is_none() {
            self.last_success_at
        } else if self.last_failure_was_denial() {
            self.last_denial_at
        } else {
            None
        }
    }

    /// Returns true if the server has [denied](CheckResult::Denied) the latest check.
    pub fn is_denied(&self) -> bool {
        self.failing_since.is_some() && self.last_failure_was_denial()
    }

    /// Returns true if the server [denied](CheckResult::Denied) the last check that it failed. It may have passed others since,
    /// as a server that was just promoted has.
    pub fn last_failure_was_denial(&self) -> bool {
        self.last_denial_at.is_some() && self.last_denial_at == self.last_failure_at
    }

    /// Returns true if the latest check got a reply or a refusal, which failed it.
    pub(crate) const fn has_wrong_answer(&self) -> bool {
        self.failing_since.is_some() && !self.is_silent
    }

    /// Returns what the latest check has shown.
    pub(crate) const fn latest(&self) -> Latest {
        if self.tracker.awaits_reply() {
            Latest::Outdated
        } else if self.failing_since.is_none() {
            Latest::Passed
        } else if self.is_silent {
            Latest::Silent
        } else {
            Latest::Rejected
        }
    }

    /// Returns why the backend is unhealthy: the most recent failure, and its likely cause if that is known.
    pub fn reason(&self) -> Option<String> {
        if self.health() != Health::Unhealthy {
            return None;
        }
        let evidence = self.symptom.zip(self.own_address);
        Some(match evidence.and_then(|(symptom, own)| diagnosis::cause(symptom, own, self.backend)) {
            Some(cause) => format!("{}; {cause}", self.last_bad),
            None => self.last_bad.clone(),
        })
    }

    /// Records a check. Returns the change of health or of the latest result, if any.
    fn record(&mut self, checked: &Checked, thresholds: Thresholds) -> Option<HealthChange> {
        let Checked { began, ended, .. } = *checked;
        let latest_before = self.latest();
        self.last_duration = Some(ended - began);
        let event = match checked.outcome {
            CheckResult::Passed => Event::Passed,
            CheckResult::Denied | CheckResult::Rejected => Event::Rejected,
            CheckResult::Silent | CheckResult::NotRun => Event::TimedOut,
        };
        if event == Event::Passed {
            self.good += 1;
            self.last_success_at = Some(began);
            self.passing_since.get_or_insert(began);
            self.failing_since = None;
            self.own_address = None;
        } else {
            self.bad += 1;
            self.last_bad.clone_from(&checked.reason);
            self.symptom = checked.symptom;
            self.passing_since = None;
            self.last_failure_at = Some(began);
            self.failing_since.get_or_insert(ended);
        }
        self.is_silent = event == Event::TimedOut;
        if checked.outcome == CheckResult::Denied {
            self.denied += 1;
            self.last_denial_at = Some(began);
        }
        if !self.is_silent {
            self.last_reply_at = Some(began);
        }
        let Some(change) = self.advance(event, thresholds) else {
            // The health is unchanged, but a database's selection also depends on the latest result.
            return (self.latest() != latest_before).then(|| self.change_from(self.health()));
        };
        self.down_since = (change.after == Health::Unhealthy).then_some(checked.wall_clock);
        Some(change)
    }

    /// Lets the next reply decide, because this member has been cut off or paused.
    pub(crate) fn doubt(&mut self) {
        self.passing_since = None;
        self.advance(Event::Doubted, Thresholds { rise: 1, fall: 1 });
    }

    /// Sets whether the backend is used until its first check has a result. Returns the change of health, if any.
    pub(crate) fn assume(&mut self, usable: bool) -> Option<HealthChange> {
        self.advance(Event::Assumed { usable }, Thresholds { rise: 1, fall: 1 })
    }

    fn advance(&mut self, event: Event, thresholds: Thresholds) -> Option<HealthChange> {
        let before = self.health();
        self.tracker = self.tracker.next(event, thresholds);
        (self.health() != before).then(|| self.change_from(before))
    }

    fn change_from(&self, before: Health) -> HealthChange {
        let after = self.health();
        let passed = || (after == Health::Healthy).then(|| "health check passed".to_owned());
        let reason = self.reason().or_else(passed).unwrap_or_default();
        HealthChange { service: self.service, backend: self.backend, before, after, reason }
    }
}

/// A shared handle through which other tasks read the state of all checked backends.
#[derive(Clone, Debug, Default)]
pub struct HealthStatusHandle(pub(crate) Arc<ArcSwap<Vec<Arc<Mutex<BackendCheck>>>>>);

impl HealthStatusHandle {
    /// Returns the state of each checked backend, in configuration order.
    pub fn statuses(&self) -> Vec<BackendCheck> {
        self.0.load().iter().map(|status| lock(status).clone()).collect()
    }
}
