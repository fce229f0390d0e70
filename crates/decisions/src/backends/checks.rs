//! The state of this member's checks of each backend, across reloads.

mod diagnosis;
pub(crate) mod peer_results;
mod reported;
mod results;
mod state_machine;

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use phalanx_config::{CheckKey, ServiceSpec};
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;

pub use self::diagnosis::{OwnAddress, Symptom, silent_vip_causes};
pub use self::reported::ReportedHealth;
use self::reported::{Reported, Server};
pub(crate) use self::results::Latest;
pub use self::results::{BackendCheck, CheckResult, Checked, HealthChange, HealthStatusHandle, Subscriber};
pub use self::state_machine::Health;
pub(crate) use self::state_machine::Tracker;
use self::state_machine::{Event, Thresholds};

/// Identifies a backend of a service. The service's name is not part of it.
type TargetId = (ServiceKey, BackendId);

/// The checks that a member must run, in configuration order.
#[derive(Debug)]
pub struct CheckPlan {
    /// Each distinct check, with the states that its results update.
    pub checks: Vec<(Arc<CheckKey>, Vec<Subscriber>)>,
    /// The member is joining, and waits for the first results.
    pub is_urgent: bool,
}

/// The state of each backend that this member checks, and the reported health of the members' own servers.
#[derive(Debug)]
pub struct Checks {
    /// The member's address, which identifies its own server.
    address: IpAddr,
    tracked: foldhash::HashMap<TargetId, Tracked>,
    /// The backends of each service that have no check, sorted. They stay in use if a reload adds one.
    unchecked: HashMap<ServiceKey, Vec<BackendId>>,
    /// The states in `tracked`, in configuration order.
    ordered: Vec<Arc<Mutex<BackendCheck>>>,
    /// Takes precedence over `tracked`, but only for `servers`.
    reported: Reported,
    servers: Vec<Server>,
    board: HealthStatusHandle,
}

/// A backend of a service, with its health check settings.
struct Target {
    id: TargetId,
    key: CheckKey,
    thresholds: Thresholds,
    is_own_server: bool,
}

/// The state of a service's backend, and the check that updates it.
#[derive(Debug)]
struct Tracked {
    key: Arc<CheckKey>,
    status: Arc<Mutex<BackendCheck>>,
}

impl Checks {
    /// Returns the state of the member with this address, before it has any service.
    pub fn new(address: IpAddr) -> Self {
        Self {
            address,
            tracked: foldhash::HashMap::default(),
            unchecked: HashMap::new(),
            ordered: Vec::new(),
            reported: Reported::default(),
            servers: Vec::new(),
            board: HealthStatusHandle::default(),
        }
    }

    /// Returns true if this member would check any backend of `services`.
    pub fn are_needed_for(&self, services: &[ServiceSpec]) -> bool {
        targets(services, self.address).next().is_some()
    }

    /// Takes the services in force, and returns the checks to run. An unchanged check keeps its state.
    ///
    /// While the member `is_joining`, an added backend is [`Health::Starting`], because the active members have had it for
    /// some time.
    pub fn reload(&mut self, services: &[ServiceSpec], is_joining: bool) -> CheckPlan {
        let mut tracked = foldhash::HashMap::default();
        let mut ordered = Vec::new();
        let mut checks: Vec<(Arc<CheckKey>, Vec<Subscriber>)> = Vec::new();
        let mut positions: HashMap<Arc<CheckKey>, usize> = HashMap::new();
        for target in targets(services, self.address) {
            let unchanged = self.tracked.get(&target.id).filter(|old| *old.key == target.key);
            let status = match unchanged {
                Some(old) => Arc::clone(&old.status),
                None => Arc::new(Mutex::new(self.status_after_reload(&target, is_joining))),
            };
            // A running check holds the old key, so a new copy would double the memory.
            let key = unchanged.map_or_else(|| Arc::new(target.key), |old| Arc::clone(&old.key));
            // Services that have the same check of a backend share one run of it.
            let position = *positions.entry(key).or_insert_with_key(|key| {
                checks.push((Arc::clone(key), Vec::with_capacity(1)));
                checks.len() - 1
            });
            let (key, subscribers) = &mut checks[position];
            tracked.insert(target.id, Tracked { key: Arc::clone(key), status: Arc::clone(&status) });
            ordered.push(Arc::clone(&status));
            subscribers.push(Subscriber {
                status,
                thresholds: target.thresholds,
                is_own_server: target.is_own_server,
            });
        }
        self.tracked = tracked;
        self.ordered = ordered;
        self.servers = reported::servers(services);
        self.unchecked =
            services.iter().map(|service| (service.key(), unchecked_backends(service))).collect();
        self.publish();
        CheckPlan { checks, is_urgent: is_joining }
    }

    /// Returns the result of this member's own check of a backend.
    pub fn own_result(&self, service: ServiceKey, backend: BackendId) -> Option<BackendCheck> {
        self.tracked.get(&(service, backend)).map(|tracked| lock(&tracked.status).clone())
    }

    /// Returns the check that tests a backend.
    pub fn key_of(&self, service: ServiceKey, backend: BackendId) -> Option<&Arc<CheckKey>> {
        self.tracked.get(&(service, backend)).map(|tracked| &tracked.key)
    }

    /// Returns the service of each backend whose latest check here contradicts its health, or whose checks have not decided.
    pub fn undecided_services(&self) -> impl Iterator<Item = ServiceKey> {
        self.ordered.iter().filter_map(|status| {
            let status = lock(status);
            status.tracker.is_undecided().then_some(status.service)
        })
    }

    /// Returns the state of each checked backend, in configuration order. Backends without a check are omitted.
    pub fn statuses(&self) -> Vec<BackendCheck> {
        self.board.statuses()
    }

    /// Returns a handle through which other tasks can read the statuses at any time.
    pub fn board(&self) -> HealthStatusHandle {
        self.board.clone()
    }

    /// Replaces the health of the members' servers that this member does not check. Returns the changes.
    pub(crate) fn set_reports(
        &mut self,
        wall_clock: SystemTime,
        reports: Vec<ReportedHealth>,
    ) -> Vec<HealthChange> {
        let changes = self.reported.replace(wall_clock, reports, &self.servers);
        self.publish();
        changes
    }

    /// Takes a peer's results for the backends that are still [`Health::Starting`]. `is_usable` returns `None` if the peer
    /// has no result. A peer's result never makes a backend unhealthy here, because its path may be the broken one.
    pub(crate) fn adopt(
        &self,
        is_usable: impl Fn(ServiceKey, BackendId) -> Option<bool>,
    ) -> Vec<HealthChange> {
        let mut changes = Vec::new();
        for status in &self.ordered {
            let mut status = lock(status);
            if let Some(usable) = is_usable(status.service, status.backend) {
                changes.extend(status.assume(usable));
            }
        }
        changes
    }

    /// Returns what this member's own latest check of a backend has shown.
    pub(crate) fn latest(&self, service: ServiceKey, backend: BackendId) -> Option<Latest> {
        self.tracked.get(&(service, backend)).map(|tracked| lock(&tracked.status).latest())
    }

    /// Returns true if a backend is no longer unhealthy here, or has at least passed its latest check.
    pub(crate) fn has_recovered(&self, service: ServiceKey, backend: BackendId) -> bool {
        let id = (service, backend);
        if self.reported.report(&id).is_some() && self.servers.contains(&id) {
            return !self.confirms(service, backend, Health::Unhealthy);
        }
        self.tracked.get(&id).is_none_or(|tracked| {
            let status = lock(&tracked.status);
            status.health() != Health::Unhealthy || status.failing_since.is_none()
        })
    }

    /// Lets each backend's next reply decide its health.
    pub(crate) fn doubt(&self) {
        for status in &self.ordered {
            lock(status).doubt();
        }
    }

    /// Returns the health of each checked backend. Of two entries for one backend, the later one applies.
    pub(crate) fn health(&self) -> Vec<(ServiceKey, BackendId, Health)> {
        let own = self.ordered.iter().map(|status| entry(&lock(status)));
        own.chain(self.reports(&self.servers).iter().map(entry)).collect()
    }

    /// Returns what [`Self::health`] would after a reload with `services`. It changes no check.
    pub(crate) fn health_after_reload(
        &self,
        services: &[ServiceSpec],
        is_joining: bool,
    ) -> Vec<(ServiceKey, BackendId, Health)> {
        let own = targets(services, self.address)
            .map(|target| entry(&self.status_after_reload(&target, is_joining)));
        own.chain(self.reports(&reported::servers(services)).iter().map(entry)).collect()
    }

    /// Returns true if a backend still has this health, and is not [wavering](BackendCheck::is_wavering).
    pub(crate) fn confirms(&self, service: ServiceKey, backend: BackendId, health: Health) -> bool {
        let id = (service, backend);
        if let Some(report) = self.reported.report(&id).filter(|_| self.servers.contains(&id)) {
            return report.health == health && !report.is_wavering;
        }
        self.tracked.get(&id).is_some_and(|tracked| {
            let status = lock(&tracked.status);
            status.health() == health && !status.is_wavering()
        })
    }

    fn reports(&self, servers: &[Server]) -> Vec<BackendCheck> {
        servers.iter().filter_map(|server| self.reported.get(server)).collect()
    }

    /// Shares the states with other tasks. A peer's report of a server replaces this member's own result.
    fn publish(&self) {
        let reported = self.reports(&self.servers);
        let replaced: HashSet<TargetId> =
            reported.iter().map(|check| (check.service, check.backend)).collect();
        let own = self.ordered.iter().filter(|status| {
            let status = lock(status);
            !replaced.contains(&(status.service, status.backend))
        });
        let reported = reported.into_iter().map(|check| Arc::new(Mutex::new(check)));
        self.board.0.store(Arc::new(own.cloned().chain(reported).collect()));
    }

    /// Returns the state with which a reload starts `target`. A backend that was checked before keeps its counters.
    fn status_after_reload(&self, target: &Target, is_joining: bool) -> BackendCheck {
        let Some(tracked) = self.tracked.get(&target.id) else {
            let (service, backend) = target.id;
            let was_unchecked =
                self.unchecked.get(&service).is_some_and(|ids| ids.binary_search(&backend).is_ok());
            let tracker = match (is_joining, was_unchecked) {
                (true, _) => Tracker::AT_START,
                (false, true) => Tracker::IN_USE,
                (false, false) => Tracker::ADDED,
            };
            return BackendCheck::new(target.id.0, target.id.1, tracker);
        };
        let mut status = lock(&tracked.status).clone();
        let old = &tracked.key;
        let new = &target.key;
        // Earlier results still apply if only the schedule of the check has changed.
        if (&old.kind, old.socket, old.timeout) != (&new.kind, new.socket, new.timeout) {
            status.tracker = status.tracker.next(Event::CheckChanged, target.thresholds);
            status.own_address = None;
        }
        status
    }
}

const fn entry(check: &BackendCheck) -> (ServiceKey, BackendId, Health) {
    (check.service, check.backend, check.health())
}

/// Lists the backends that the member with the address `own` checks.
fn targets(services: &[ServiceSpec], own: IpAddr) -> impl Iterator<Item = Target> {
    services.iter().flat_map(move |service| {
        let backends =
            service.backends.iter().filter(move |backend| backend.member.is_none() || backend.address == own);
        backends.filter_map(|backend| {
            let health = service.health_of(backend)?;
            let key = service.check_key(backend)?;
            let thresholds = Thresholds { rise: health.rise, fall: health.fall };
            Some(Target {
                id: (service.key(), key.backend),
                key,
                thresholds,
                is_own_server: backend.member.is_some(),
            })
        })
    })
}

/// Returns the service's backends that have no check, sorted.
fn unchecked_backends(service: &ServiceSpec) -> Vec<BackendId> {
    let backends = service.backends.iter().filter(|backend| service.health_of(backend).is_none());
    let mut ids: Vec<BackendId> = backends.map(|backend| service.backend_id(backend)).collect();
    ids.sort_unstable();
    ids
}

/// Locks a mutex and ignores poisoning. The guarded data is valid after every statement, so a panic cannot corrupt it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
