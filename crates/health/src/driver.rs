//! Schedules the health checks, with one task per backend, and publishes their results.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use phalanx_config::{Config, HealthSpec, source_address};
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;
use phalanx_status::Notices;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::check_results::{BackendCheck, HealthChange, HealthStatusHandle};
use super::check_task::{Network, Task};
use super::connection::{Connection, LastSendError};
use super::failure_diagnosis::{self, OwnAddress};
use super::local_error::LocalErrorReporter;
use super::ports::Ports;
use super::state_machine::{Event, Thresholds, Tracker};
use super::{Health, ProbeSender, lock, tap};

/// After a reload, new checks start within this time even if their interval is longer, because new backends wait for
/// them.
const FIRST_CHECK_WITHIN: Duration = Duration::from_secs(1);

/// The packet sockets for health checks could not be opened. No state was changed.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot open packet sockets for health checks ({0}); run with CAP_NET_RAW, or remove [service.health]"
)]
pub struct HealthError(io::Error);

/// Identifies a backend of a service. The service's name is not part of it.
type TargetId = (ServiceKey, BackendId);

/// A backend to health-check, with its health check settings.
#[derive(Clone, Debug, PartialEq)]
struct Target {
    id: TargetId,
    health: HealthSpec,
}

#[derive(Debug)]
struct Running {
    target: Target,
    status: Arc<Mutex<BackendCheck>>,
    task: JoinHandle<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Checks the backends of a configuration.
///
/// Call [`HealthDriver::start`] inside a tokio runtime, and [`HealthDriver::reload`] whenever the configuration
/// changes. [`HealthDriver::statuses`] may be called at any time. Dropping the driver stops all checks.
pub struct HealthDriver {
    sender: Arc<dyn ProbeSender>,
    changes: mpsc::UnboundedSender<HealthChange>,
    /// The source address of checks. Like the source of the forwarder's tunnels, it does not change on reload.
    address: IpAddr,
    local_errors: Arc<LocalErrorReporter>,
    ports: Arc<Ports>,
    running: HashMap<TargetId, Running>,
    /// The backends of services without a check. They stay in use if a reload adds one.
    unchecked: HashSet<TargetId>,
    board: HealthStatusHandle,
    /// The tasks that receive replies. Empty until a service has a health check.
    receivers: Vec<JoinHandle<()>>,
}

impl HealthDriver {
    /// Starts the checks. Each backend is in use until it rejects a check or times out `fall` times in a row.
    /// Local problems that prevent checks are reported in `notices`.
    pub fn start(
        config: &Config,
        sender: Arc<dyn ProbeSender>,
        changes: mpsc::UnboundedSender<HealthChange>,
        notices: Notices,
    ) -> Result<Self, HealthError> {
        let mut driver = Self {
            sender,
            changes,
            address: config.member.address,
            local_errors: Arc::new(LocalErrorReporter::new(notices)),
            ports: Arc::default(),
            running: HashMap::new(),
            unchecked: HashSet::new(),
            board: HealthStatusHandle::default(),
            receivers: Vec::new(),
        };
        driver.apply(config, true)?;
        Ok(driver)
    }

    /// Applies a new configuration. Unchanged checks keep running. After an error nothing has changed.
    pub fn reload(&mut self, config: &Config) -> Result<(), HealthError> {
        self.apply(config, false)
    }

    /// Returns the health that each checked backend would have after [`Self::reload`].
    pub fn health_after_reload(&self, config: &Config) -> Vec<(ServiceKey, BackendId, Health)> {
        let health = |target: Target| (target.id.0, target.id.1, self.status_after_reload(&target).health());
        targets(config).map(health).collect()
    }

    /// Returns the health of each checked backend.
    pub fn health(&self) -> impl Iterator<Item = (ServiceKey, BackendId, Health)> {
        self.running.iter().map(|(id, running)| (id.0, id.1, lock(&running.status).health()))
    }

    /// Does the part of [`Self::reload`] that can fail, without changing any check.
    pub fn prepare(&mut self, config: &Config) -> Result<(), HealthError> {
        let is_checked =
            config.services.iter().any(|service| service.health.is_some() && !service.backends.is_empty());
        if is_checked && self.receivers.is_empty() {
            let register = |socket| {
                // SAFETY: a `Socket` keeps the same descriptor open until it is dropped, and the `AsyncFd` owns the
                // socket.
                unsafe { AsyncFd::register(socket) }.map_err(|error| HealthError(error.into()))
            };
            let sockets = tap::open().map_err(HealthError)?.into_iter().map(register);
            for socket in sockets.collect::<Result<Vec<_>, _>>()? {
                self.receivers.push(tokio::spawn(tap::receive_replies(socket, Arc::clone(&self.ports))));
            }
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

    fn apply(&mut self, config: &Config, is_start: bool) -> Result<(), HealthError> {
        self.prepare(config)?;
        let (mut running, mut board) = (HashMap::new(), Vec::new());
        for target in targets(config) {
            let (id, interval) = (target.id, target.health.interval);
            let is_unchanged = self.running.get(&id).is_some_and(|running| running.target == target);
            let check = match is_unchanged.then(|| self.running.remove(&id)).flatten() {
                Some(check) => check,
                None if is_start => {
                    self.spawn(target, BackendCheck::new(id.0, id.1, Tracker::AT_START), interval)
                }
                None => {
                    let status = self.status_after_reload(&target);
                    self.spawn(target, status, interval.min(FIRST_CHECK_WITHIN))
                }
            };
            board.push(Arc::clone(&check.status));
            running.insert(id, check);
        }
        self.running = running;
        self.board.0.store(Arc::new(board));
        let unchecked = config.services.iter().filter(|service| service.health.is_none());
        self.unchecked = unchecked
            .flat_map(|service| {
                service.backends.iter().map(|backend| (service.key(), service.backend_id(backend)))
            })
            .collect();
        Ok(())
    }

    /// Returns the state with which a reload starts `target`. A backend that was checked before keeps its counters.
    fn status_after_reload(&self, target: &Target) -> BackendCheck {
        let Some(running) = self.running.get(&target.id) else {
            let tracker = if self.unchecked.contains(&target.id) { Tracker::IN_USE } else { Tracker::ADDED };
            return BackendCheck::new(target.id.0, target.id.1, tracker);
        };
        let mut status = lock(&running.status).clone();
        let (old, new) = (&running.target.health, &target.health);
        if (&old.kind, old.port, old.timeout) != (&new.kind, new.port, new.timeout) {
            status.tracker =
                status.tracker.next(Event::CheckChanged, Thresholds { rise: new.rise, fall: new.fall });
            status.own_address = None;
        }
        status
    }

    fn spawn(&self, target: Target, status: BackendCheck, first_within: Duration) -> Running {
        let status = Arc::new(Mutex::new(status));
        let socket = SocketAddr::new(target.id.0.address, target.health.port);
        let send_error = LastSendError::default();
        let network = ForwardingPath {
            ports: Arc::clone(&self.ports),
            sender: Arc::clone(&self.sender),
            send_error: Arc::clone(&send_error),
            member: self.address,
            socket,
            backend: target.id.1,
            timeout: target.health.timeout,
        };
        let task = Task {
            socket,
            spec: target.health.clone(),
            network: Arc::new(network),
            status: Arc::clone(&status),
            changes: self.changes.clone(),
            local_errors: Arc::clone(&self.local_errors),
            send_error,
        };
        Running { target, status, task: tokio::spawn(task.run(first_within)) }
    }
}

impl Drop for HealthDriver {
    fn drop(&mut self) {
        self.receivers.iter().for_each(JoinHandle::abort);
    }
}

impl std::fmt::Debug for HealthDriver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HealthDriver").field("running", &self.running).finish_non_exhaustive()
    }
}

/// The path by which a health check reaches one backend: through the forwarder, as client packets do.
struct ForwardingPath {
    ports: Arc<Ports>,
    sender: Arc<dyn ProbeSender>,
    send_error: LastSendError,
    member: IpAddr,
    /// The VIP and port that the health check connects to.
    socket: SocketAddr,
    backend: BackendId,
    timeout: Duration,
}

impl Network for ForwardingPath {
    type Stream = Connection;

    async fn connect(&self) -> io::Result<Connection> {
        let (sender, backend) = (Arc::clone(&self.sender), self.backend);
        let source = source(self.member, self.socket, backend)?;
        let send = move |packet: &[u8]| sender.send_probe(backend, packet);
        Connection::open(&self.ports, source, self.socket, Arc::clone(&self.send_error), send).await
    }

    async fn probe_own_address(&self) -> OwnAddress {
        failure_diagnosis::probe(SocketAddr::new(self.backend.ip(), self.socket.port()), self.timeout).await
    }

    fn hide_from_firewall(&self) -> Result<Instant, String> {
        self.ports.hide_from_firewall().map_err(|error| error.to_string())
    }
}

/// Lists the backends that have a health check.
fn targets(config: &Config) -> impl Iterator<Item = Target> {
    config.services.iter().flat_map(|service| {
        service.backends.iter().filter_map(|backend| {
            Some(Target { id: (service.key(), service.backend_id(backend)), health: service.health.clone()? })
        })
    })
}

/// The source address of the next check of `service`, which follows the current routes.
fn source(member: IpAddr, service: SocketAddr, backend: BackendId) -> io::Result<IpAddr> {
    let any = if service.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0_u16; 8]) };
    let route_source = |to: IpAddr| {
        // Nothing is sent: the kernel only looks for a route.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((to, service.port())).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    source_address::for_health_check(member, service.ip(), backend.ip(), route_source).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::AddrNotAvailable,
            format!("this host has no source address for health checks to VIP {}", service.ip()),
        )
    })
}

#[cfg(test)]
mod tests;
