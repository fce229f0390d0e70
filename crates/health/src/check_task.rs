//! The task that runs one health check periodically, and gives its results to every service that shares it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use phalanx_config::{CheckKey, CheckTarget, DnsQuery, HealthKind, Protocol};
use phalanx_decisions::backends::{CheckResult, Checked, HealthChange, Subscriber, Symptom};
use phalanx_forwarder::SendError;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::check::{Limits, check, check_over_udp, within};
use super::check_failure::CheckFailure;
use super::local_error::LocalErrorReporter;
use super::lock;
use super::network::Network;
use super::schedule::Schedule;
use super::script::Scripts;
use super::udp::{self, Silence};

/// After a reload, new checks start within this time even if their interval is longer, because new backends wait for
/// them.
pub(crate) const FIRST_CHECK_WITHIN: Duration = Duration::from_secs(1);

/// A first check whose packet cannot be sent is repeated after these delays, because the backend's next hop is usually
/// still being resolved.
const NEXT_HOP_WAITS_MS: [u64; 5] = [10, 20, 50, 150, 400];

/// The minimum interval between connections to a failing backend's own address.
const DIAGNOSE_EVERY: Duration = Duration::from_secs(10);

/// The error from the most recent attempt to send a packet to a backend, if it failed.
pub(crate) type LastSendError = Arc<Mutex<Option<SendError>>>;

/// The services that share a check. A reload changes them without interrupting the check.
#[derive(Debug, Default)]
pub(crate) struct Subscribers {
    list: Mutex<Vec<Subscriber>>,
    joined: Notify,
    requested: Notify,
    restarted: Notify,
    /// After a restart, the next check begins within this time.
    restart_within: Mutex<Duration>,
}

impl Subscribers {
    /// Replaces the subscribers. If one joins a running check, the next check starts within [`FIRST_CHECK_WITHIN`].
    pub(crate) fn replace(&self, mut new: Vec<Subscriber>) {
        let mut list = lock(&self.list);
        let is_known = |new: &Subscriber| list.iter().any(|old| old.is_same(new));
        if !list.is_empty() && !new.iter().all(is_known) {
            self.joined.notify_one();
        }
        new.shrink_to_fit();
        *list = new;
    }

    /// Has the next check start now. That does nothing while a check runs or is being repeated, or if the last request was
    /// less than an interval ago.
    pub(crate) fn request_check(&self) {
        self.requested.notify_waiters();
    }

    /// Abandons a running check, and has the next one begin at a random time `within`.
    pub(crate) fn restart(&self, within: Duration) {
        *lock(&self.restart_within) = within;
        self.restarted.notify_one();
    }
}

/// The task that runs one health check and records its results.
pub(crate) struct Task<N> {
    pub(crate) key: Arc<CheckKey>,
    pub(crate) network: Arc<N>,
    pub(crate) subscribers: Arc<Subscribers>,
    pub(crate) schedule: Arc<Schedule>,
    pub(crate) scripts: Scripts,
    pub(crate) changes: mpsc::UnboundedSender<HealthChange>,
    pub(crate) local_errors: Arc<LocalErrorReporter>,
    /// The error from the last attempt to send a packet, if it failed.
    pub(crate) send_error: LastSendError,
}

impl<N: Network> Task<N> {
    /// Runs until it is aborted or the receiver of changes is dropped. The first check starts at a random time within
    /// `first_within`.
    pub(crate) async fn run(self, first_within: Duration) {
        // When the last failure diagnosis began, and its task. Dropping the set aborts the task.
        let mut diagnosis: Option<(Instant, JoinSet<()>)> = None;
        let first = |within| self.schedule.first(&self.key, Instant::now(), within, rand::random());
        let mut next = first(first_within);
        let mut next_hop_waits = NEXT_HOP_WAITS_MS.iter().map(|ms| Duration::from_millis(*ms));
        let mut silence = Silence::default();
        let mut last_request: Option<Instant> = None;
        loop {
            tokio::select! {
                biased;
                () = self.subscribers.joined.notified() => {
                    if next > Instant::now() + FIRST_CHECK_WITHIN {
                        next = first(FIRST_CHECK_WITHIN);
                    }
                    // The new subscriber has no diagnosis yet.
                    diagnosis = None;
                    continue;
                }
                () = self.subscribers.restarted.notified() => {
                    next = first(*lock(&self.subscribers.restart_within));
                    continue;
                }
                () = tokio::time::sleep_until(next) => {}
                () = self.subscribers.requested.notified() => {
                    // Requests must not shorten the time that `fall` failures take.
                    if self.is_undecided() || last_request.is_some_and(|at| at.elapsed() < self.key.interval) {
                        continue;
                    }
                    last_request = Some(Instant::now());
                }
            }
            let began = Instant::now();
            let lacks_route = || self.local_errors.lacks_route_while_demoted(self.key.backend.ip());
            let lacked_route = lacks_route();
            // Boxed, so that the task is small between checks.
            let checked = tokio::select! {
                checked = Box::pin(self.check_once(began, &mut silence)) => checked,
                () = self.cannot_send_after(next_hop_waits.next()) => None,
                // The check may be waiting for a SYN that was lost while the member was cut off.
                () = self.subscribers.restarted.notified() => {
                    next = first(*lock(&self.subscribers.restart_within));
                    None
                }
            };
            let Some((result, symptom)) = checked else { continue };
            next_hop_waits.by_ref().for_each(drop);
            let outcome = match &result {
                Ok(()) => CheckResult::Passed,
                Err(failure) if failure.is_denial() => CheckResult::Denied,
                Err(failure) if failure.is_negative_reply() => CheckResult::Rejected,
                Err(CheckFailure::Local(_)) => CheckResult::NotRun,
                Err(_) if lacked_route || lacks_route() => CheckResult::NotRun,
                Err(_) => CheckResult::Silent,
            };
            if let Err(CheckFailure::Local(cause)) = &result
                && lock(&self.subscribers.list).iter().any(|one| !one.is_own_server)
            {
                self.local_errors.record_error(
                    Instant::now().into_std(),
                    cause,
                    self.key.interval + self.key.timeout,
                );
            }
            let checked = Checked {
                began: began.into_std(),
                ended: Instant::now().into_std(),
                wall_clock: SystemTime::now(),
                outcome,
                reason: result.as_ref().err().map(ToString::to_string).unwrap_or_default(),
                symptom,
            };
            for subscriber in &*lock(&self.subscribers.list) {
                if subscriber.record(&checked).is_some_and(|change| self.changes.send(change).is_err()) {
                    return;
                }
            }
            let interval = if self.is_undecided() { self.key.retry_interval } else { self.key.interval };
            next = self.schedule.next(&self.key, interval, began, rand::random());
            if result.is_ok() {
                diagnosis = None;
            } else if symptom.is_some()
                && outcome != CheckResult::NotRun
                && diagnosis.as_ref().is_none_or(|(at, _)| at.elapsed() >= DIAGNOSE_EVERY)
            {
                let mut tasks = diagnosis.map(|(_, tasks)| tasks).unwrap_or_default();
                while tasks.try_join_next().is_some() {}
                let (network, subscribers) = (Arc::clone(&self.network), Arc::clone(&self.subscribers));
                tasks.spawn(async move {
                    let own_address = network.probe_own_address().await;
                    for subscriber in &*lock(&subscribers.list) {
                        subscriber.record_diagnosis(own_address);
                    }
                });
                diagnosis = Some((Instant::now(), tasks));
            }
        }
    }

    fn is_undecided(&self) -> bool {
        lock(&self.subscribers.list).iter().any(Subscriber::is_undecided)
    }

    /// Completes after `wait` if the running check's last packet could not be sent, and otherwise never.
    async fn cannot_send_after(&self, wait: Option<Duration>) {
        if let Some(wait) = wait {
            tokio::time::sleep(wait).await;
            if lock(&self.send_error).is_some() {
                return;
            }
        }
        std::future::pending().await
    }

    /// Runs one check. Returns `None` if the host's firewall may have spoiled it and no longer can, so that it must be
    /// repeated.
    async fn check_once(
        &self,
        began: Instant,
        silence: &mut Silence,
    ) -> Option<(Result<(), CheckFailure>, Option<Symptom>)> {
        let CheckKey { socket, target, kind, timeout, connect_timeout, .. } = &*self.key;
        *lock(&self.send_error) = None;
        let explained = |bad: CheckFailure| bad.explained(lock(&self.send_error).take());
        let host = match kind {
            HealthKind::Http { .. } | HealthKind::Grpc { .. } | HealthKind::Postgres { .. } => {
                socket.to_string()
            }
            HealthKind::Tcp
            | HealthKind::TcpExchange(_)
            | HealthKind::Mysql { .. }
            | HealthKind::Dns(DnsQuery { protocol: Protocol::Tcp, .. }) => String::new(),
            HealthKind::Dns(query) => {
                return Some((
                    within(*timeout, check_over_udp(query, &*self.network)).await.map_err(explained),
                    None,
                ));
            }
            HealthKind::Udp(exchange) => {
                let result = within(*timeout, udp::check(exchange, &*self.network)).await.map_err(explained);
                let result = match result {
                    _ if exchange.expect.is_some() => result,
                    Err(CheckFailure::Timeout(_)) if self.network.is_host_silent() => {
                        Err(CheckFailure::HostSilent)
                    }
                    _ => silence.judge(Instant::now(), result),
                };
                return Some((result, None));
            }
            HealthKind::Script { command, run_as } => {
                return Some((
                    Box::pin(self.scripts.run(command, run_as.as_ref(), &self.key, &self.local_errors)).await,
                    None,
                ));
            }
        };
        let connected = AtomicBool::new(false);
        let connect =
            || async { self.network.connect().await.inspect(|_| connected.store(true, Ordering::Relaxed)) };
        let Err(bad) =
            check(kind, &host, Limits { whole: *timeout, connect: *connect_timeout }, connect).await
        else {
            return Some((Ok(()), None));
        };
        let bad = explained(bad);
        let (bad, symptom) = match (connected.into_inner(), bad) {
            // The firewall tracks the kernel's connections, and there is no second address to compare with.
            (_, bad) if *target == CheckTarget::Backend => (bad, None),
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

#[cfg(test)]
mod tests;
