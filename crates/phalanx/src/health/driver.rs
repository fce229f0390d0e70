//! Runs the checks.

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

use super::check::{Bad, check};
use super::connection::{Connection, Trouble};
use super::own::OwnTrouble;
use super::ports::Ports;
use super::{Health, ProbeSender, lock, tap};
use crate::config::{Config, HealthConfig, HealthKind};
use crate::daemon::notices::Notices;
use crate::source_address;

/// Why checks cannot be made at all. Nothing is left behind.
#[derive(Debug, thiserror::Error)]
#[error("health checks need packet sockets ({0}): run with CAP_NET_RAW, or remove [service.health]")]
pub struct HealthError(io::Error);

/// A backend became healthy, or stopped being so, or has failed as many checks as that takes since it was added.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthChange {
    /// The service's name.
    pub service: String,
    /// The backend.
    pub backend: BackendId,
    /// What it is now.
    pub healthy: bool,
    /// Why: the last check, in a few words.
    pub reason: String,
}

/// What is known of a backend that is checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendCheck {
    /// The service's name.
    pub service: String,
    /// The backend.
    pub backend: BackendId,
    /// Whether it is healthy.
    pub healthy: bool,
    /// Good checks so far.
    pub good: u64,
    /// Bad checks so far.
    pub bad: u64,
    /// Why the last bad check was bad; empty if none was.
    pub last_bad: String,
    /// When the last good check began, after which the backend has lived; none if none was good.
    pub good_at: Option<std::time::Instant>,
    /// When the first of the bad checks since then ended; none while they are good.
    pub bad_since: Option<std::time::Instant>,
}

impl BackendCheck {
    /// Counts a check that began at `began` and ends now.
    fn count(&mut self, result: &Result<(), Bad>, began: std::time::Instant) {
        match result {
            Ok(()) => {
                self.good += 1;
                self.good_at = Some(began);
                self.bad_since = None;
            }
            Err(bad) => {
                self.bad += 1;
                self.last_bad = bad.to_string();
                self.bad_since.get_or_insert_with(std::time::Instant::now);
            }
        }
    }
}

/// What is known of each backend, for who looks at it from elsewhere.
#[derive(Clone, Debug, Default)]
pub struct CheckBoard(Arc<ArcSwap<Vec<Arc<Mutex<BackendCheck>>>>>);

impl CheckBoard {
    /// As [`HealthDriver::statuses`].
    pub fn statuses(&self) -> Vec<BackendCheck> {
        self.0.load().iter().map(|status| lock(status).clone()).collect()
    }
}

/// One of the backends under check.
#[derive(Clone, Debug, PartialEq)]
struct Target {
    service: String,
    socket: SocketAddr,
    backend: BackendId,
    health: HealthConfig,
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
/// Order of calls: [`HealthDriver::start`] in a tokio runtime; [`HealthDriver::reload`] whenever the configuration has changed;
/// [`HealthDriver::statuses`] at any time; dropping it stops all checks.
pub struct HealthDriver {
    sender: Arc<dyn ProbeSender>,
    changes: mpsc::UnboundedSender<HealthChange>,
    /// Where checks come from. It stays what it was at the start: so do the forwarder's tunnels.
    address: IpAddr,
    own: Arc<OwnTrouble>,
    ports: Arc<Ports>,
    running: Vec<Running>,
    board: CheckBoard,
    /// The tasks that hear answers; none while no service is checked.
    hearing: Vec<JoinHandle<()>>,
}

impl HealthDriver {
    /// Starts the checks. Every backend is taken for healthy until it denies it or is silent too often.
    /// What keeps this member from checking stands in `notices`.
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
            own: Arc::new(OwnTrouble::new(notices)),
            ports: Arc::default(),
            running: Vec::new(),
            board: CheckBoard::default(),
            hearing: Vec::new(),
        };
        driver.apply(config, Health::assumed)?;
        Ok(driver)
    }

    /// Goes over to another configuration. Backends whose check is unchanged go on as they were; new ones are taken for unhealthy
    /// until their first good check. On an error the old checks go on.
    pub fn reload(&mut self, config: &Config) -> Result<(), HealthError> {
        self.apply(config, Health::added)
    }

    /// Does the part of [`Self::reload`] that can fail, without changing any check.
    pub fn prepare(&mut self, config: &Config) -> Result<(), HealthError> {
        let is_checked =
            config.services.iter().any(|service| service.health.is_some() && !service.backends.is_empty());
        if is_checked && self.hearing.is_empty() {
            let register = |socket| {
                // SAFETY: a `Socket` keeps its descriptor, and open, until it is dropped, and `AsyncFd` owns it.
                unsafe { AsyncFd::register(socket) }.map_err(|error| HealthError(error.into()))
            };
            let sockets = tap::open().map_err(HealthError)?.into_iter().map(register);
            for socket in sockets.collect::<Result<Vec<_>, _>>()? {
                self.hearing.push(tokio::spawn(tap::carry(socket, Arc::clone(&self.ports))));
            }
        }
        Ok(())
    }

    /// What is known of each backend that is checked, in the order of the configuration. Backends that are not in it are not
    /// checked: take them for healthy.
    pub fn statuses(&self) -> Vec<BackendCheck> {
        self.board.statuses()
    }

    /// The same for who looks at it from elsewhere, at any time.
    pub fn board(&self) -> CheckBoard {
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
                    // The same backend with other timing keeps what is known of it.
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
            good_at: None,
            bad_since: None,
        }));
        let trouble = Trouble::default();
        let connect = {
            let (ports, sender, trouble) =
                (Arc::clone(&self.ports), Arc::clone(&self.sender), Arc::clone(&trouble));
            let (member, service, backend) = (self.address, target.socket, target.backend);
            move || {
                let (ports, sender, trouble) =
                    (Arc::clone(&ports), Arc::clone(&sender), Arc::clone(&trouble));
                async move {
                    let source = source(member, service, backend)?;
                    let send = move |packet: &[u8]| sender.send_probe(backend, packet);
                    Connection::open(&ports, source, service, trouble, send).await
                }
            }
        };
        let reports = Reports {
            status: Arc::clone(&status),
            changes: self.changes.clone(),
            own: Arc::clone(&self.own),
            trouble,
        };
        let task = tokio::spawn(run(target.clone(), health, reports, connect));
        Running { target, status, task }
    }
}

impl Drop for HealthDriver {
    fn drop(&mut self) {
        self.hearing.iter().for_each(JoinHandle::abort);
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
            format!("this host has no address from which it would reach {}", service.ip()),
        )
    })
}

/// Where a backend's checks say what they find.
struct Reports {
    status: Arc<Mutex<BackendCheck>>,
    changes: mpsc::UnboundedSender<HealthChange>,
    own: Arc<OwnTrouble>,
    /// Why the last packet was not sent.
    trouble: Trouble,
}

/// Checks one backend for ever.
async fn run<C, F, S>(target: Target, mut health: Health, reports: Reports, connect: C)
where
    C: Fn() -> F,
    F: Future<Output = io::Result<S>>,
    S: AsyncRead + AsyncWrite + Unpin,
{
    let Reports { status, changes, own, trouble } = reports;
    let HealthConfig { kind, interval, timeout, .. } = &target.health;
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
        *lock(&trouble) = None;
        let result = check(kind, &host, *timeout, connect()).await;
        let result = result.map_err(|bad| bad.explained(lock(&trouble).take()));
        if let Err(Bad::Ours(cause)) = &result {
            own.met(Instant::now().into_std(), cause);
            continue;
        }
        own.passed(Instant::now().into_std());
        let answered = result.as_ref().err().is_none_or(Bad::is_answer);
        let changed = health.handle_check(result.is_ok(), answered);
        let never_passed = {
            let mut status = lock(&status);
            status.healthy = health.is_healthy();
            status.count(&result, began.into_std());
            !status.healthy && status.good == 0 && status.bad == u64::from(target.health.fall)
        };
        // Of one that was added and never passes nothing changes, and somebody waits for it.
        if let Some(healthy) = changed.or_else(|| never_passed.then_some(false)) {
            let reason = result.map_or_else(|bad| bad.to_string(), |()| "checks succeed".to_owned());
            let (service, backend) = (target.service.clone(), target.backend);
            if changes.send(HealthChange { service, backend, healthy, reason }).is_err() {
                return;
            }
        }
    }
}

/// `interval`, up to a tenth shorter or longer, so that members do not check in step.
fn jittered(interval: Duration, random: &mut StdRng) -> Duration {
    interval.mul_f64(random.random_range(0.9..=1.1))
}

fn seeded() -> StdRng {
    let mut seed = [0; 32];
    // Without the kernel's generator jitter is merely the same everywhere.
    let _ = rustix::rand::getrandom(&mut seed, rustix::rand::GetRandomFlags::empty());
    StdRng::from_seed(seed)
}

#[cfg(test)]
mod tests;
