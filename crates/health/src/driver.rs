//! Schedules the health checks, with one task per backend, and publishes their results.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use phalanx_flow::BackendId;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::check::{CheckFailure, check};
use super::connection::{Connection, LastSendError};
use super::local_error::LocalErrorReporter;
use super::ports::Ports;
use super::{Health, ProbeSender, lock, tap};
use phalanx_config::source_address;
use phalanx_config::{Config, HealthKind, HealthSpec};
use phalanx_status::Notices;

/// The packet sockets for health checks could not be opened. No state was changed.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot open packet sockets for health checks ({0}); run with CAP_NET_RAW, or remove [service.health]"
)]
pub struct HealthError(io::Error);

/// A backend became healthy or unhealthy, or a newly added backend has failed `fall` checks without passing any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthChange {
    /// The service's name.
    pub service: String,
    /// The backend.
    pub backend: BackendId,
    /// The new state.
    pub healthy: bool,
    /// A short description of the last check's result.
    pub reason: String,
}

/// The health state and check history of one backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendCheck {
    /// The service's name.
    pub service: String,
    /// The backend.
    pub backend: BackendId,
    /// True if the backend is healthy.
    pub healthy: bool,
    /// The number of successful checks.
    pub good: u64,
    /// The number of failed checks.
    pub bad: u64,
    /// The reason for the most recent failure. Empty if no check has failed.
    pub last_bad: String,
    /// The start of the last successful check, if any. The backend was alive at some point after this time.
    pub last_success_at: Option<std::time::Instant>,
    /// The end of the first failed check since the last success. `None` while checks succeed.
    pub failing_since: Option<std::time::Instant>,
}

impl BackendCheck {
    /// Counts a check that began at `began` and ends now.
    fn count(&mut self, result: &Result<(), CheckFailure>, began: std::time::Instant) {
        match result {
            Ok(()) => {
                self.good += 1;
                self.last_success_at = Some(began);
                self.failing_since = None;
            }
            Err(bad) => {
                self.bad += 1;
                self.last_bad = bad.to_string();
                self.failing_since.get_or_insert_with(std::time::Instant::now);
            }
        }
    }
}

/// A shared handle through which other tasks read the state of all checked backends.
#[derive(Clone, Debug, Default)]
pub struct HealthStatusHandle(Arc<ArcSwap<Vec<Arc<Mutex<BackendCheck>>>>>);

impl HealthStatusHandle {
    /// Returns the state of each checked backend, like [`HealthDriver::statuses`].
    pub fn statuses(&self) -> Vec<BackendCheck> {
        self.0.load().iter().map(|status| lock(status).clone()).collect()
    }
}

/// A backend to check, with its check settings.
#[derive(Clone, Debug, PartialEq)]
struct Target {
    service: String,
    socket: SocketAddr,
    backend: BackendId,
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
    running: Vec<Running>,
    board: HealthStatusHandle,
    /// The tasks that receive replies. Empty until a service has a health check.
    receivers: Vec<JoinHandle<()>>,
}

impl HealthDriver {
    /// Starts the checks. Each backend counts as healthy until it rejects a check or times out `fall` times in a row.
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
            running: Vec::new(),
            board: HealthStatusHandle::default(),
            receivers: Vec::new(),
        };
        driver.apply(config, Health::assumed)?;
        Ok(driver)
    }

    /// Applies a new configuration. Unchanged checks keep running, and a new backend counts as unhealthy until its
    /// first successful check. After an error the old checks keep running.
    pub fn reload(&mut self, config: &Config) -> Result<(), HealthError> {
        self.apply(config, Health::added)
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

    /// Returns the state of each checked backend, in configuration order. Backends without a check are omitted, and
    /// count as healthy.
    pub fn statuses(&self) -> Vec<BackendCheck> {
        self.board.statuses()
    }

    /// Returns a handle through which other tasks can read the statuses at any time.
    pub fn board(&self) -> HealthStatusHandle {
        self.board.clone()
    }

    fn apply(&mut self, config: &Config, first: fn(u32, u32) -> Health) -> Result<(), HealthError> {
        self.prepare(config)?;
        let mut old: Vec<Running> = std::mem::take(&mut self.running);
        for target in targets(config) {
            let kept = old.iter().position(|running| running.target == target);
            let running = match kept {
                Some(index) => old.swap_remove(index),
                None => {
                    // A backend keeps its health state when only the check's settings change.
                    let known = old
                        .iter()
                        .find(|running| {
                            running.target.service == target.service
                                && running.target.backend == target.backend
                        })
                        .map(|running| lock(&running.status).healthy);
                    let (rise, fall) = (target.health.rise, target.health.fall);
                    let health = match known {
                        Some(true) => Health::healthy(rise, fall),
                        Some(false) => Health::added(rise, fall),
                        None => first(rise, fall),
                    };
                    self.spawn(target, health)
                }
            };
            self.running.push(running);
        }
        self.board
            .0
            .store(Arc::new(self.running.iter().map(|running| Arc::clone(&running.status)).collect()));
        Ok(())
    }

    fn spawn(&self, target: Target, health: Health) -> Running {
        let status = Arc::new(Mutex::new(BackendCheck {
            service: target.service.clone(),
            backend: target.backend,
            healthy: health.is_healthy(),
            good: 0,
            bad: 0,
            last_bad: String::new(),
            last_success_at: None,
            failing_since: None,
        }));
        let send_error = LastSendError::default();
        let connect = {
            let (ports, sender, send_error) =
                (Arc::clone(&self.ports), Arc::clone(&self.sender), Arc::clone(&send_error));
            let (member, service, backend) = (self.address, target.socket, target.backend);
            move || {
                let (ports, sender, send_error) =
                    (Arc::clone(&ports), Arc::clone(&sender), Arc::clone(&send_error));
                async move {
                    let source = source(member, service, backend)?;
                    let send = move |packet: &[u8]| sender.send_probe(backend, packet);
                    Connection::open(&ports, source, service, send_error, send).await
                }
            }
        };
        let reports = Reports {
            status: Arc::clone(&status),
            changes: self.changes.clone(),
            local_errors: Arc::clone(&self.local_errors),
            send_error,
        };
        let task = tokio::spawn(run(target.clone(), health, reports, connect));
        Running { target, status, task }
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

/// The backends to check.
fn targets(config: &Config) -> Vec<Target> {
    let mut out = Vec::new();
    for service in &config.services {
        let Some(health) = &service.health else { continue };
        for backend in &service.backends {
            out.push(Target {
                service: service.name.clone(),
                socket: SocketAddr::new(service.address, health.port),
                backend: service.backend_id(backend),
                health: health.clone(),
            });
        }
    }
    out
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

/// The destinations of one backend's check results.
struct Reports {
    status: Arc<Mutex<BackendCheck>>,
    changes: mpsc::UnboundedSender<HealthChange>,
    local_errors: Arc<LocalErrorReporter>,
    /// The error from the last attempt to send a packet, if it failed.
    send_error: LastSendError,
}

/// Checks one backend periodically, until the task is aborted or the receiver of changes is dropped.
async fn run<C, F, S>(target: Target, mut health: Health, reports: Reports, connect: C)
where
    C: Fn() -> F,
    F: Future<Output = io::Result<S>>,
    S: AsyncRead + AsyncWrite + Unpin,
{
    let Reports { status, changes, local_errors, send_error } = reports;
    let HealthSpec { kind, interval, timeout, .. } = &target.health;
    let host = match kind {
        HealthKind::Http { .. } => target.socket.to_string(),
        HealthKind::Tcp => String::new(),
    };
    let mut random = seeded();
    // The first checks are spread over one interval.
    let mut next = Instant::now() + interval.mul_f64(random.random::<f64>());
    loop {
        tokio::time::sleep_until(next).await;
        let began = Instant::now();
        next = began + jittered(*interval, &mut random);
        *lock(&send_error) = None;
        let result = check(kind, &host, *timeout, connect()).await;
        let result = result.map_err(|bad| bad.explained(lock(&send_error).take()));
        if let Err(CheckFailure::Local(cause)) = &result {
            local_errors.record_error(Instant::now().into_std(), cause);
            continue;
        }
        local_errors.record_check(Instant::now().into_std());
        let answered = result.as_ref().err().is_none_or(CheckFailure::is_negative_reply);
        let changed = health.handle_check(result.is_ok(), answered);
        let never_passed = {
            let mut status = lock(&status);
            status.healthy = health.is_healthy();
            status.count(&result, began.into_std());
            !status.healthy && status.good == 0 && status.bad == u64::from(target.health.fall)
        };
        // A new backend that never passes has no state change. Report it once anyway, because an operator is waiting
        // for it.
        if let Some(healthy) = changed.or_else(|| never_passed.then_some(false)) {
            let reason = result.map_or_else(|bad| bad.to_string(), |()| "health check passed".to_owned());
            let (service, backend) = (target.service.clone(), target.backend);
            if changes.send(HealthChange { service, backend, healthy, reason }).is_err() {
                return;
            }
        }
    }
}

/// Varies `interval` by up to 10 % in either direction, so that members do not check in step.
fn jittered(interval: Duration, random: &mut StdRng) -> Duration {
    interval.mul_f64(random.random_range(0.9..=1.1))
}

fn seeded() -> StdRng {
    let mut seed = [0; 32];
    // If `getrandom` fails, the only effect is that all members use the same jitter.
    let _ = rustix::rand::getrandom(&mut seed, rustix::rand::GetRandomFlags::empty());
    StdRng::from_seed(seed)
}

#[cfg(test)]
mod tests;
