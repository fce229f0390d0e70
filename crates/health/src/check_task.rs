//! The task that runs one backend's health checks periodically.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use phalanx_config::{HealthKind, HealthSpec};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::check::{CheckFailure, check};
use super::check_results::{BackendCheck, HealthChange};
use super::connection::LastSendError;
use super::failure_diagnosis::{OwnAddress, Symptom};
use super::local_error::LocalErrorReporter;
use super::lock;
use super::state_machine::Thresholds;

/// The minimum interval between connections to a failing backend's own address.
const DIAGNOSE_EVERY: Duration = Duration::from_secs(10);

/// The network operations of a health check task. Tests replace them with fakes.
pub(crate) trait Network: Send + Sync + 'static {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send;

    /// Connects to the VIP on the backend.
    fn connect(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// Connects to the backend's own address.
    fn probe_own_address(&self) -> impl Future<Output = OwnAddress> + Send;

    /// Hides the checks from the host's firewall, and returns since when they have been hidden.
    fn hide_from_firewall(&self) -> Result<std::time::Instant, String>;
}

/// The task that runs one backend's health checks and records their results.
pub(crate) struct Task<N> {
    /// The VIP and port that the health check connects to.
    pub(crate) socket: SocketAddr,
    pub(crate) spec: HealthSpec,
    pub(crate) network: Arc<N>,
    pub(crate) status: Arc<Mutex<BackendCheck>>,
    pub(crate) changes: mpsc::UnboundedSender<HealthChange>,
    pub(crate) local_errors: Arc<LocalErrorReporter>,
    /// The error from the last attempt to send a packet, if it failed.
    pub(crate) send_error: LastSendError,
}

impl<N: Network> Task<N> {
    /// Runs until it is aborted or the receiver of changes is dropped. The first check starts at a random time within
    /// `first_within`.
    pub(crate) async fn run(self, first_within: Duration) {
        let thresholds = Thresholds { rise: self.spec.rise, fall: self.spec.fall };
        // Dropping this set of tasks aborts a running failure diagnosis together with the health check task.
        let mut diagnoses = JoinSet::new();
        let mut diagnosed_at: Option<Instant> = None;
        let mut random = seeded();
        let mut next = Instant::now() + first_within.mul_f64(random.random());
        loop {
            tokio::time::sleep_until(next).await;
            let began = Instant::now();
            let Some((result, symptom)) = self.check_once(began).await else { continue };
            next = began + jittered(self.spec.interval, &mut random);
            if let Err(CheckFailure::Local(cause)) = &result {
                self.local_errors.record_error(Instant::now().into_std(), cause);
                continue;
            }
            self.local_errors.record_check(Instant::now().into_std());
            let change = lock(&self.status).record(&result, symptom, began.into_std(), thresholds);
            if change.is_some_and(|change| self.changes.send(change).is_err()) {
                return;
            }
            if result.is_ok() {
                (diagnoses, diagnosed_at) = (JoinSet::new(), None);
            } else if symptom.is_some() && diagnosed_at.is_none_or(|at| at.elapsed() >= DIAGNOSE_EVERY) {
                diagnosed_at = Some(Instant::now());
                while diagnoses.try_join_next().is_some() {}
                let (network, status) = (Arc::clone(&self.network), Arc::clone(&self.status));
                diagnoses.spawn(async move {
                    let own_address = network.probe_own_address().await;
                    lock(&status).own_address = Some(own_address);
                });
            }
        }
    }

    /// Runs one check. Returns `None` if the host's firewall may have spoiled it and no longer can, so that it must be
    /// repeated.
    async fn check_once(&self, began: Instant) -> Option<(Result<(), CheckFailure>, Option<Symptom>)> {
        let HealthSpec { kind, timeout, .. } = &self.spec;
        let host = match kind {
            HealthKind::Http { .. } => self.socket.to_string(),
            HealthKind::Tcp => String::new(),
        };
        let connected = AtomicBool::new(false);
        let connect =
            || async { self.network.connect().await.inspect(|_| connected.store(true, Ordering::Relaxed)) };
        *lock(&self.send_error) = None;
        let Err(bad) = check(kind, &host, *timeout, connect).await else { return Some((Ok(()), None)) };
        let bad = bad.explained(lock(&self.send_error).take());
        let (bad, symptom) = match (connected.into_inner(), bad) {
            (false, bad @ CheckFailure::Timeout(_)) => (bad, Some(Symptom::Silent)),
            (false, bad) if bad.is_negative_reply() => (bad, Some(Symptom::Refused)),
            (true, bad) if bad.is_interruption() => match self.network.hide_from_firewall() {
                Ok(since) if since > began.into_std() => return None,
                Ok(_) => (bad, None),
                Err(error) => (CheckFailure::MaybeFirewall(Box::new(bad), error), None),
            },
            (_, bad) => (bad, None),
        };
        Some((Err(bad), symptom))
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
