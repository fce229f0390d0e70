//! The results of one backend's checks, as the daemon and the admin API read them.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use phalanx_config::EffectiveServices;
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;

use super::check_failure::CheckFailure;
use super::failure_diagnosis::{self, OwnAddress, Symptom};
use super::state_machine::{Event, Thresholds, Tracker};
use super::{Health, lock};

/// The latest results of a member's checks, from which it selects its backends.
pub trait CheckResults {
    /// Returns the health of each checked backend. Of two entries for one backend, the later one applies.
    fn health(&self) -> Vec<(ServiceKey, BackendId, Health)>;

    /// Returns what [`Self::health`] would after a reload with `services`. It changes no check.
    fn health_after_reload(
        &self,
        services: &EffectiveServices,
        is_joining: bool,
    ) -> Vec<(ServiceKey, BackendId, Health)>;

    /// Returns true if a backend still has this health, and is not [wavering](BackendCheck::is_wavering).
    fn confirms(&self, service: ServiceKey, backend: BackendId, health: Health) -> bool;
}

/// A backend's health changed.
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
    /// The most recent failure. Empty if no check has failed.
    pub last_bad: String,
    /// The start of the last successful check, if any. The backend was alive at some point after this time.
    pub last_success_at: Option<Instant>,
    /// The end of the first failed check since the last success. `None` while checks succeed.
    pub failing_since: Option<Instant>,
    /// The latest check failed without a reply from the backend.
    pub is_silent: bool,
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
            last_bad: String::new(),
            last_success_at: None,
            failing_since: None,
            is_silent: false,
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

    /// Returns why the backend is unhealthy: the most recent failure, and its likely cause if that is known.
    pub fn reason(&self) -> Option<String> {
        if self.health() != Health::Unhealthy {
            return None;
        }
        let evidence = self.symptom.zip(self.own_address);
        Some(match evidence.and_then(|(symptom, own)| failure_diagnosis::cause(symptom, own, self.backend)) {
            Some(cause) => format!("{}; {cause}", self.last_bad),
            None => self.last_bad.clone(),
        })
    }

    /// Records a check that began at `began` and ends now. Returns the change of health, if any.
    pub(crate) fn record(
        &mut self,
        result: &Result<(), CheckFailure>,
        symptom: Option<Symptom>,
        began: Instant,
        thresholds: Thresholds,
    ) -> Option<HealthChange> {
        self.last_duration = Some(began.elapsed());
        let event = match result {
            Ok(()) => {
                self.good += 1;
                self.last_success_at = Some(began);
                (self.failing_since, self.own_address) = (None, None);
                Event::Passed
            }
            Err(bad) => {
                self.bad += 1;
                (self.last_bad, self.symptom) = (bad.to_string(), symptom);
                self.failing_since.get_or_insert_with(Instant::now);
                if bad.is_negative_reply() { Event::Rejected } else { Event::TimedOut }
            }
        };
        self.is_silent = event == Event::TimedOut;
        if !self.is_silent {
            self.last_reply_at = Some(began);
        }
        self.advance(event, thresholds)
    }

    /// Sets whether the backend is used until its first check has a result. Returns the change of health, if any.
    pub(crate) fn assume(&mut self, usable: bool) -> Option<HealthChange> {
        self.advance(Event::Assumed { usable }, Thresholds { rise: 1, fall: 1 })
    }

    fn advance(&mut self, event: Event, thresholds: Thresholds) -> Option<HealthChange> {
        let before = self.health();
        self.tracker = self.tracker.next(event, thresholds);
        let after = self.health();
        if after == before {
            return None;
        }
        self.down_since = (after == Health::Unhealthy).then(SystemTime::now);
        let passed = || (after == Health::Healthy).then(|| "health check passed".to_owned());
        let reason = self.reason().or_else(passed).unwrap_or_default();
        Some(HealthChange { service: self.service, backend: self.backend, before, after, reason })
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
