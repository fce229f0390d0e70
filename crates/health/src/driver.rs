//! Starts one task for each distinct health check of a configuration, and publishes the results.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use phalanx_config::{CheckKey, CheckTarget, EffectiveServices, ServiceSpec};
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;
use phalanx_status::Problems;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::check_results::{BackendCheck, CheckResults, HealthChange, HealthStatusHandle};
use super::check_task::{FIRST_CHECK_WITHIN, LastSendError, Subscriber, Subscribers, Task};
use super::check_thread::CheckThread;
use super::local_error::LocalErrorReporter;
use super::network::{ForwardingPath, KernelPath, Network};
use super::ports::Ports;
use super::reported::{self, Report, Reported, Server};
use super::schedule::Schedule;
use super::script::Scripts;
use super::state_machine::{Event, Thresholds, Tracker};
use super::{Health, ProbeSender, lock, tap};

/// Health checks could not be started. No state was changed.
#[derive(Debug, thiserror::Error)]
pub enum HealthError {
    /// The packet sockets could not be opened.
    #[error(
        "cannot open packet sockets for health checks ({0}); run with CAP_NET_RAW, or remove [service.health]"
    )]
    Sockets(io::Error),
    /// The thread or its runtime could not be created.
    #[error("cannot start the thread for health checks ({0}); raise the limits on threads and open files")]
    Thread(io::Error),
}

/// The first round of checks is spread over this multiple of its CPU time, so that no reply waits for the thread until it
/// times out.
const FIRST_ROUND_SLOWDOWN: u32 = 2;

/// Identifies a backend of a service. The service's name is not part of it.
type TargetId = (ServiceKey, BackendId);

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

/// A running check. Dropping the value stops it.
#[derive(Debug)]
struct Running {
    subscribers: Arc<Subscribers>,
    task: JoinHandle<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Checks the backends of a configuration.
///
/// Call [`HealthDriver::start`], and [`HealthDriver::reload`] whenever the configuration
/// changes. [`HealthDriver::statuses`] may be called at any time. Dropping the driver stops all checks.
pub struct HealthDriver {
    sender: Arc<dyn ProbeSender>,
    changes: mpsc::UnboundedSender<HealthChange>,
    /// The source address of checks. Like the source of the forwarder's tunnels, it does not change on reload.
    address: IpAddr,
    local_errors: Arc<LocalErrorReporter>,
    ports: Arc<Ports>,
    schedule: Arc<Schedule>,
    scripts: Scripts,
    running: HashMap<Arc<CheckKey>, Running>,
    tracked: HashMap<TargetId, Tracked>,
    /// The backends of each service that have no check, sorted. They stay in use if a reload adds one.
    unchecked: HashMap<ServiceKey, Vec<BackendId>>,
    /// The states in `tracked`, in configuration order.
    ordered: Vec<Arc<Mutex<BackendCheck>>>,
    /// Takes precedence over `tracked`, but only for `servers`.
    reported: Reported,
    servers: Vec<Server>,
    /// See [`Self::set_joining`].
    is_joining: bool,
    board: HealthStatusHandle,
    /// `None` until a service has a health check.
    thread: Option<CheckThread>,
}

impl HealthDriver {
    /// Starts the checks, with `address` as their source. All backends are checked at once, and are [`Health::Starting`] until then.
    /// Local problems that prevent checks are reported in `problems`.
    pub fn start(
        address: IpAddr,
        services: &EffectiveServices,
        sender: Arc<dyn ProbeSender>,
        changes: mpsc::UnboundedSender<HealthChange>,
        problems: Problems,
    ) -> Result<Self, HealthError> {
        let mut driver = Self {
            sender,
            changes,
            address,
            local_errors: Arc::new(LocalErrorReporter::new(&problems)),
            ports: Arc::default(),
            schedule: Arc::new(Schedule::new(tokio::time::Instant::now())),
            scripts: Scripts::default(),
            running: HashMap::new(),
            tracked: HashMap::new(),
            unchecked: HashMap::new(),
            ordered: Vec::new(),
            reported: Reported::default(),
            servers: Vec::new(),
            is_joining: false,
            board: HealthStatusHandle::default(),
            thread: None,
        };
        driver.apply(services, true)?;
        Ok(driver)
    }

    /// Sets whether the member is joining. Backends that a reload adds meanwhile are treated as at the start, because
    /// the active members have had them for some time.
    pub const fn set_joining(&mut self, is_joining: bool) {
        self.is_joining = is_joining;
    }

    /// Applies a new configuration. Unchanged checks keep running. After an error nothing has changed.
    pub fn reload(&mut self, services: &EffectiveServices) -> Result<(), HealthError> {
        self.apply(services, false)
    }

    /// Returns the result of this member's own check of a backend.
    pub fn own_result(&self, service: ServiceKey, backend: BackendId) -> Option<BackendCheck> {
        self.tracked.get(&(service, backend)).map(|tracked| lock(&tracked.status).clone())
    }

    /// Returns the service of each backend whose latest check here contradicts its health, or whose checks have not decided.
    pub fn undecided_services(&self) -> impl Iterator<Item = ServiceKey> {
        self.ordered.iter().filter_map(|status| {
            let status = lock(status);
            status.tracker.is_undecided().then_some(status.service)
        })
    }

    /// Checks a backend ahead of its schedule, at most once in each interval.
    pub fn check_now(&self, service: ServiceKey, backend: BackendId) {
        if let Some(running) =
            self.tracked.get(&(service, backend)).and_then(|tracked| self.running.get(&tracked.key))
        {
            running.subscribers.request_check();
        }
    }

    /// Replaces the health of the members' servers that this member does not check. Returns the changes.
    pub fn set_reports(&mut self, reports: Vec<Report>) -> Vec<HealthChange> {
        let changes = self.reported.replace(reports, &self.servers);
        self.publish();
        changes
    }

    fn reports(&self, servers: &[Server]) -> Vec<BackendCheck> {
        servers.iter().filter_map(|server| self.reported.get(server)).collect()
    }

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

    /// Takes a peer's results for the backends that are still [`Health::Starting`]. `is_usable` returns `None` if the peer
    /// has no result. A peer's result never makes a backend unhealthy here, because its path may be the broken one.
    pub fn adopt(&self, is_usable: impl Fn(ServiceKey, BackendId) -> Option<bool>) {
        for ((service, backend), tracked) in &self.tracked {
            if let Some(change) =
                is_usable(*service, *backend).and_then(|usable| lock(&tracked.status).assume(usable))
            {
                let _ = self.changes.send(change);
            }
        }
    }

    /// Does the part of [`Self::reload`] that can fail, without changing any check.
    pub fn prepare(&mut self, services: &EffectiveServices) -> Result<(), HealthError> {
        if self.thread.is_none() && targets(services, self.address).next().is_some() {
            let sockets = tap::open().map_err(HealthError::Sockets)?;
            self.thread =
                Some(CheckThread::start(sockets, Arc::clone(&self.ports)).map_err(HealthError::Thread)?);
        }
        Ok(())
    }

    /// Returns the state of each checked backend, in configuration order. Backends without a check are omitted.
    pub fn statuses(&self) -> Vec<BackendCheck> {
        self.board.statuses()
    }

    /// Returns a handle through which other tasks can read the statuses at any time.
    pub fn board(&self) -> HealthStatusHandle {
        self.board.clone()
    }

    fn apply(&mut self, services: &EffectiveServices, is_start: bool) -> Result<(), HealthError> {
        self.prepare(services)?;
        let (mut tracked, mut board) = (HashMap::new(), Vec::new());
        let mut checks: HashMap<Arc<CheckKey>, Vec<Subscriber>> = HashMap::new();
        for target in targets(services, self.address) {
            let status = match self.tracked.get(&target.id) {
                Some(old) if *old.key == target.key => Arc::clone(&old.status),
                _ if is_start => {
                    Arc::new(Mutex::new(BackendCheck::new(target.id.0, target.id.1, Tracker::AT_START)))
                }
                _ => Arc::new(Mutex::new(self.status_after_reload(&target, self.is_joining))),
            };
            let running = self.running.get_key_value(&target.key).map(|(key, _)| Arc::clone(key));
            let check = checks.entry(running.unwrap_or_else(|| Arc::new(target.key)));
            tracked.insert(target.id, Tracked { key: Arc::clone(check.key()), status: Arc::clone(&status) });
            board.push(Arc::clone(&status));
            let subscribers = check.or_insert_with(|| Vec::with_capacity(1));
            subscribers.push(Subscriber {
                status,
                thresholds: target.thresholds,
                is_own_server: target.is_own_server,
            });
        }
        self.tracked = tracked;
        self.schedule.set_checks(checks.keys().map(Arc::as_ref));
        let all_at_once = checks.keys().map(|key| key.cost()).sum::<Duration>() * FIRST_ROUND_SLOWDOWN;
        self.running.retain(|key, _| checks.contains_key(key));
        for (key, subscribers) in checks {
            if let Some(running) = self.running.get(&key) {
                running.subscribers.replace(subscribers);
            } else if let Some(thread) = &self.thread {
                let first_within = key.interval.min(if is_start || self.is_joining {
                    all_at_once
                } else {
                    FIRST_CHECK_WITHIN
                });
                let running = self.spawn(thread, &key, subscribers, first_within);
                self.running.insert(key, running);
            }
        }
        (self.ordered, self.servers) = (board, reported::servers(services));
        self.publish();
        let unchecked = |service: &ServiceSpec| {
            let backends = service.backends.iter().filter(|backend| service.health_of(backend).is_none());
            let mut ids: Vec<BackendId> = backends.map(|backend| service.backend_id(backend)).collect();
            ids.sort_unstable();
            (service.key(), ids)
        };
        self.unchecked = services.iter().map(unchecked).collect();
        Ok(())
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
        let (old, new) = (&tracked.key, &target.key);
        if (&old.kind, old.socket, old.timeout) != (&new.kind, new.socket, new.timeout) {
            status.tracker = status.tracker.next(Event::CheckChanged, target.thresholds);
            status.own_address = None;
        }
        status
    }

    fn spawn(
        &self,
        thread: &CheckThread,
        key: &Arc<CheckKey>,
        list: Vec<Subscriber>,
        first_within: Duration,
    ) -> Running {
        let subscribers = Arc::new(Subscribers::default());
        subscribers.replace(list);
        let send_error = LastSendError::default();
        let task = match key.target {
            CheckTarget::Vip => {
                let (sender, backend, last_error) =
                    (Arc::clone(&self.sender), key.backend, Arc::clone(&send_error));
                let network = ForwardingPath {
                    ports: Arc::clone(&self.ports),
                    transmit: Arc::new(move |packet| {
                        *lock(&last_error) = sender.send_probe(backend, packet).err()
                    }),
                    member: self.address,
                    key: Arc::clone(key),
                };
                thread.runtime.spawn(self.task(key, network, &subscribers, send_error).run(first_within))
            }
            CheckTarget::Backend => {
                let network = KernelPath(Arc::clone(key));
                thread.runtime.spawn(self.task(key, network, &subscribers, send_error).run(first_within))
            }
        };
        Running { subscribers, task }
    }

    fn task<N: Network>(
        &self,
        key: &Arc<CheckKey>,
        network: N,
        subscribers: &Arc<Subscribers>,
        send_error: LastSendError,
    ) -> Task<N> {
        Task {
            key: Arc::clone(key),
            network: Arc::new(network),
            subscribers: Arc::clone(subscribers),
            schedule: Arc::clone(&self.schedule),
            scripts: self.scripts.clone(),
            changes: self.changes.clone(),
            local_errors: Arc::clone(&self.local_errors),
            send_error,
        }
    }
}

impl CheckResults for HealthDriver {
    fn health(&self) -> Vec<(ServiceKey, BackendId, Health)> {
        let own = self.tracked.iter().map(|(id, tracked)| (id.0, id.1, lock(&tracked.status).health()));
        own.chain(self.reports(&self.servers).iter().map(entry)).collect()
    }

    fn health_after_reload(
        &self,
        services: &EffectiveServices,
        is_joining: bool,
    ) -> Vec<(ServiceKey, BackendId, Health)> {
        let health = |target: Target| {
            (target.id.0, target.id.1, self.status_after_reload(&target, is_joining).health())
        };
        targets(services, self.address)
            .map(health)
            .chain(self.reports(&reported::servers(services)).iter().map(entry))
            .collect()
    }

    fn confirms(&self, service: ServiceKey, backend: BackendId, health: Health) -> bool {
        let id = (service, backend);
        if let Some(report) = self.reported.report(&id).filter(|_| self.servers.contains(&id)) {
            return report.health == health && !report.is_wavering;
        }
        self.tracked.get(&id).is_some_and(|tracked| {
            let status = lock(&tracked.status);
            status.health() == health && !status.is_wavering()
        })
    }
}

impl std::fmt::Debug for HealthDriver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HealthDriver").field("running", &self.running).finish_non_exhaustive()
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
            let (health, key) = (service.health_of(backend)?, service.check_key(backend)?);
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

#[cfg(test)]
mod tests;
