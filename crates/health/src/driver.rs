//! Runs one task for each distinct health check.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use phalanx_config::{CheckKey, CheckTarget};
use phalanx_decisions::backends::{CheckPlan, HealthChange, Subscriber};
use phalanx_status::Problems;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::check_task::{FIRST_CHECK_WITHIN, LastSendError, Subscribers, Task};
use super::check_thread::CheckThread;
use super::local_error::LocalErrorReporter;
use super::network::{ForwardingPath, KernelPath, Network};
use super::ports::Ports;
use super::schedule::Schedule;
use super::script::Scripts;
use super::{ProbeSender, lock, tap};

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

/// Runs the checks of a [`CheckPlan`]. Dropping the driver stops them all.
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
    /// `None` until a service has a health check.
    thread: Option<CheckThread>,
}

impl HealthDriver {
    /// Returns a driver without checks. `address` is their source. Local problems that prevent checks are reported in
    /// `problems`.
    pub fn new(
        address: IpAddr,
        sender: Arc<dyn ProbeSender>,
        changes: mpsc::UnboundedSender<HealthChange>,
        problems: &Problems,
    ) -> Self {
        Self {
            sender,
            changes,
            address,
            local_errors: Arc::new(LocalErrorReporter::new(problems)),
            ports: Arc::default(),
            schedule: Arc::new(Schedule::new(tokio::time::Instant::now())),
            scripts: Scripts::default(),
            running: HashMap::new(),
            thread: None,
        }
    }

    /// Does the part of [`Self::run`] that can fail, without changing any check: it opens the sockets, and starts the thread.
    pub fn prepare(&mut self) -> Result<(), HealthError> {
        if self.thread.is_none() {
            let sockets = tap::open().map_err(HealthError::Sockets)?;
            self.thread =
                Some(CheckThread::start(sockets, Arc::clone(&self.ports)).map_err(HealthError::Thread)?);
        }
        Ok(())
    }

    /// Starts and stops checks, so that those of `plan` run. Unchanged checks keep running. After an error nothing has changed.
    pub fn run(&mut self, plan: CheckPlan) -> Result<(), HealthError> {
        if !plan.checks.is_empty() {
            self.prepare()?;
        }
        let keys = || plan.checks.iter().map(|(key, _)| key.as_ref());
        self.schedule.set_checks(keys());
        let first_within = if plan.is_urgent { first_round(keys()) } else { FIRST_CHECK_WITHIN };
        // The checks that remain in `earlier` stop when it is dropped.
        let mut earlier = std::mem::take(&mut self.running);
        for (key, subscribers) in plan.checks {
            if let Some(running) = earlier.remove(&key) {
                running.subscribers.replace(subscribers);
                self.running.insert(key, running);
            } else if let Some(thread) = &self.thread {
                let running = self.spawn(thread, &key, subscribers, first_within.min(key.interval));
                self.running.insert(key, running);
            }
        }
        Ok(())
    }

    /// Runs a check ahead of its schedule, at most once in each interval.
    pub fn check_now(&self, key: &CheckKey) {
        if let Some(running) = self.running.get(key) {
            running.subscribers.request_check();
        }
    }

    /// Abandons all running checks, and begins each again as soon as the thread can.
    pub fn restart(&self) {
        let all_at_once = first_round(self.running.keys().map(Arc::as_ref));
        for (key, running) in &self.running {
            running.subscribers.restart(all_at_once.min(key.interval));
        }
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
                    sender: Arc::clone(&self.sender),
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

/// Returns the time over which a round of all checks is spread.
fn first_round<'a>(checks: impl Iterator<Item = &'a CheckKey>) -> Duration {
    checks.map(CheckKey::cost).sum::<Duration>() * FIRST_ROUND_SLOWDOWN
}

impl std::fmt::Debug for HealthDriver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HealthDriver").field("running", &self.running).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
