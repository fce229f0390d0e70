//! Reports readiness, status and liveness to the service manager, such as systemd.
//!
//! Startup is reported as complete when `/healthz` reports the member ready, or after [`STARTUP_GRACE`] at the latest.
//! Until then systemd queues every reload and delays the boot, and a reload may be just what the member needs to become
//! ready. The status line always has the real state.
//!
//! Watchdog pings are sent only while no loop has stalled ([`ReadinessState::stalled`]). A partly working member is worse
//! than a dead one, so the supervisor then restarts it.
//!
//! The supervisor's timer cannot tell a hung daemon from a paused machine, and would kill all members of one hypervisor when
//! it resumes. The unit's timeout is therefore long, and the daemon triggers the watchdog itself after [`STALL_LIMIT`].

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use self::notify::{NotifySocket, State};
use phalanx_status::{Readiness, ReadinessState};

mod notify;

/// The interval at which the member's state is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The longest time for which a member that is not ready delays the end of startup. It covers an ordinary join and the
/// default `cluster.bootstrap_wait`, so `systemctl start` normally returns with a member that serves traffic.
const STARTUP_GRACE: Duration = Duration::from_secs(5);

/// The number of pings per watchdog timeout. Two are usual (sd_watchdog_enabled(3)); four leave slack for a loop that
/// was busy when it was polled.
const PINGS_PER_TIMEOUT: u32 = 4;

/// The longest interval between pings, so that a pause has nearly the whole timeout.
const MAX_PING_INTERVAL: Duration = Duration::from_secs(5);

/// A stall of this length triggers the watchdog. It is counted in polls, so time in which the process is paused is left out.
const STALL_LIMIT: Duration = Duration::from_secs(30);

/// The async runtime has stalled if it does not run a task within this many polls.
const RUNTIME_POLLS: u32 = 8;

/// The thread that notifies the service manager. Dropping the value ends it.
pub(super) struct Supervisor {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Supervisor {
    /// Starts the thread if a service manager listens. Call it on the runtime, which the thread watches too.
    pub(super) fn start(readiness: Arc<Readiness>) -> std::io::Result<Option<Self>> {
        let (socket, watchdog_timeout) = match notify::from_environment() {
            Ok(Some(found)) => found,
            Ok(None) => return Ok(None),
            Err(error) => {
                tracing::warn!(%error, "cannot open NOTIFY_SOCKET; the service manager will get no notifications");
                return Ok(None);
            }
        };
        let runtime = tokio::runtime::Handle::current();
        let (stop, stopped) = mpsc::channel();
        let run = move || {
            let mut notifier = Notifier::new(Instant::now());
            let mut task = runtime.spawn(async {});
            let mut task_polls = 0;
            loop {
                let mut member_state = readiness.current();
                task_polls += 1;
                if task.is_finished() {
                    task = runtime.spawn(async {});
                    task_polls = 0;
                } else if task_polls > RUNTIME_POLLS {
                    member_state.stalled.push("the async runtime");
                }
                notifier.update(&member_state, Instant::now(), watchdog_timeout, &socket);
                if stopped.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new().name("supervisor".to_owned()).spawn(run)?;
        Ok(Some(Self { stop, thread: Some(thread) }))
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The state last sent to the service manager, such as systemd.
#[derive(Debug)]
struct Notifier {
    /// When startup is reported as complete even if the member is not ready.
    startup_deadline: Instant,
    /// `READY=1` has been sent to the service manager.
    ready: bool,
    stopping: bool,
    status: String,
    /// When the last watchdog ping was sent.
    last_ping: Option<Instant>,
    /// The number of polls in a row that found a stall.
    stalled_polls: u32,
}

impl Notifier {
    fn new(now: Instant) -> Self {
        let startup_deadline = now + STARTUP_GRACE;
        Self {
            startup_deadline,
            ready: false,
            stopping: false,
            status: String::new(),
            last_ping: None,
            stalled_polls: 0,
        }
    }

    /// Sends what has changed. If that fails, the next call sends it again.
    fn update(
        &mut self,
        member_state: &ReadinessState,
        now: Instant,
        watchdog_timeout: Option<Duration>,
        socket: &NotifySocket,
    ) {
        let (notifications, notifier) = self.pending(member_state, now, watchdog_timeout);
        if notifications.is_empty() {
            *self = notifier;
            return;
        }
        match socket.send(&notifications) {
            Ok(()) => *self = notifier,
            Err(error) => tracing::debug!(%error, "cannot notify the service manager"),
        }
    }

    /// Returns the notifications to send, and the state after they are sent.
    fn pending(
        &self,
        member_state: &ReadinessState,
        now: Instant,
        watchdog_timeout: Option<Duration>,
    ) -> (Vec<State>, Self) {
        let mut notifications = Vec::new();
        let ready =
            self.ready || member_state.obstacles.is_empty() || now >= self.startup_deadline && !self.stopping;
        if ready && !self.ready {
            notifications.push(State::Ready);
        }
        if member_state.leaving && !self.stopping {
            notifications.push(State::Stopping);
        }
        let status = status_line(member_state);
        if status != self.status {
            notifications.push(State::Status(status.clone()));
        }
        let is_due = watchdog_timeout.is_some_and(|watchdog_timeout| {
            self.last_ping.is_none_or(|last_ping| {
                now.saturating_duration_since(last_ping)
                    >= MAX_PING_INTERVAL.min(watchdog_timeout / PINGS_PER_TIMEOUT)
            })
        });
        let pings = is_due && member_state.stalled.is_empty();
        if pings {
            notifications.push(State::Watchdog);
        }
        let stalled_polls =
            if member_state.stalled.is_empty() { 0 } else { self.stalled_polls.saturating_add(1) };
        if watchdog_timeout.is_some() && POLL_INTERVAL * stalled_polls == STALL_LIMIT {
            notifications.push(State::WatchdogTrigger);
        }
        let last_ping = if pings { Some(now) } else { self.last_ping };
        let stopping = self.stopping || member_state.leaving;
        (notifications, Self { ready, stopping, status, last_ping, stalled_polls, ..*self })
    }
}

/// Summarizes the member's state in one line, for `systemctl status`.
fn status_line(member_state: &ReadinessState) -> String {
    if !member_state.stalled.is_empty() {
        format!("Stalled: {}", member_state.stalled.join(", "))
    } else if member_state.leaving {
        "Leaving: transferring connections to other members".to_owned()
    } else if !member_state.obstacles.is_empty() {
        format!("Not ready: {}", member_state.obstacles.join("; "))
    } else if member_state.loss_risks.is_empty() {
        "Ready; safe to lose".to_owned()
    } else {
        "Ready; not safe to lose (connections could break if this member failed now)".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WATCHDOG_TIMEOUT: Option<Duration> = Some(Duration::from_secs(8));

    fn joining() -> ReadinessState {
        ReadinessState {
            obstacles: vec!["joining".to_owned(), "no route".to_owned()],
            ..ReadinessState::default()
        }
    }

    fn ready() -> ReadinessState {
        ReadinessState::default()
    }

    /// Reports the member_states one second apart, and returns the notifications for each.
    fn sent(member_states: &[ReadinessState], watchdog_timeout: Option<Duration>) -> Vec<Vec<State>> {
        let start = Instant::now();
        let mut notifier = Notifier::new(start);
        let update = |(second, member_state): (u64, &ReadinessState)| {
            let (notifications, then) =
                notifier.pending(member_state, start + Duration::from_secs(second), watchdog_timeout);
            notifier = then;
            notifications
        };
        (0..).zip(member_states).map(update).collect()
    }

    #[test]
    fn ready_is_sent_once_and_status_on_each_change() {
        let status = |text: &str| State::Status(text.to_owned());
        let leaving = ReadinessState { leaving: true, ..joining() };
        assert_eq!(
            sent(&[joining(), joining(), ready(), joining(), ready(), leaving.clone(), leaving], None),
            [
                vec![status("Not ready: joining; no route")],
                vec![],
                vec![State::Ready, status("Ready; safe to lose")],
                vec![status("Not ready: joining; no route")],
                vec![status("Ready; safe to lose")],
                vec![State::Stopping, status("Leaving: transferring connections to other members")],
                vec![],
            ]
        );
    }

    #[test]
    fn startup_completes_after_the_grace_period_without_readiness() {
        let grace = STARTUP_GRACE.as_secs() as usize;
        let mut member_states = vec![joining(); grace + 2];
        member_states.push(ready());
        let sent = sent(&member_states, None);
        assert_eq!(sent[0], [State::Status("Not ready: joining; no route".to_owned())]);
        assert!(sent[1..grace].iter().all(Vec::is_empty), "{sent:?}");
        assert_eq!(
            sent[grace..],
            [vec![State::Ready], vec![], vec![State::Status("Ready; safe to lose".to_owned())]]
        );
    }

    #[test]
    fn watchdog_is_pinged_four_times_per_timeout_unless_stalled() {
        let stalled = ReadinessState { stalled: vec!["the membership thread"], ..ready() };
        let pings = |member_states: &[ReadinessState], watchdog_timeout| -> Vec<bool> {
            sent(member_states, watchdog_timeout)
                .iter()
                .map(|notifications| notifications.contains(&State::Watchdog))
                .collect()
        };
        let mut member_states = vec![ready(); 5];
        assert_eq!(pings(&member_states, WATCHDOG_TIMEOUT), [true, false, true, false, true]);
        assert_eq!(pings(&member_states, None), [false; 5]);
        member_states[2..4].fill(stalled);
        assert_eq!(pings(&member_states, WATCHDOG_TIMEOUT), [true, false, false, false, true]);
    }

    #[test]
    fn only_a_stall_that_lasts_while_the_process_runs_triggers_the_watchdog() {
        let stalled = ReadinessState { stalled: vec!["the control task"], ..ready() };
        let limit = STALL_LIMIT.div_duration_f32(POLL_INTERVAL) as usize;
        // `sent` polls four times too seldom, as a process does that is paused for most of the time.
        let triggers = |member_states: &[ReadinessState], watchdog_timeout| {
            let sent = sent(member_states, watchdog_timeout);
            sent.iter().position(|notifications| notifications.contains(&State::WatchdogTrigger))
        };
        let mut member_states = vec![stalled; limit + 10];
        assert_eq!(triggers(&member_states, WATCHDOG_TIMEOUT), Some(limit - 1));
        assert_eq!(triggers(&member_states, None), None);
        member_states[limit - 1] = ready();
        assert_eq!(triggers(&member_states, WATCHDOG_TIMEOUT), None);
    }

    #[test]
    fn failed_notification_is_retried() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("notify");
        let socket = NotifySocket::open(path.as_os_str()).expect("a socket");
        let mut notifier = Notifier::new(Instant::now());
        notifier.update(&ready(), Instant::now(), None, &socket);
        assert!(!notifier.ready, "no supervisor is listening yet");
        let supervisor = std::os::unix::net::UnixDatagram::bind(&path).expect("a supervisor");
        notifier.update(&ready(), Instant::now(), None, &socket);
        let mut buffer = [0; 100];
        let length = supervisor.recv(&mut buffer).expect("a message");
        assert_eq!(&buffer[..length], b"READY=1\nSTATUS=Ready; safe to lose\n");
    }
}
