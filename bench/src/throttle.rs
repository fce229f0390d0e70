//! Limits the CPU time of daemons by stopping their threads with ptrace(2).
//!
//! Unlike a cgroup, this changes nothing on the host. Unlike SIGSTOP, it lets a raw-socket member go on forwarding, so
//! that connections arrive faster than the daemon replicates them.

use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{io, ptr, thread};

use anyhow::{Context as _, Result, anyhow};

use super::cluster::FORWARDING_THREADS;
use super::cpu;

/// The threads that keep running and are not charged. Without gossip a starved member would be taken for dead, and
/// without the admin API it could not be observed. The admin API's blocking pool has tokio's default name; it walks the
/// flow table for each scrape.
const EXEMPT: [&str; 4] = [FORWARDING_THREADS, "membership", "admin", "tokio-"];
/// How often the budgets are checked.
const PERIOD: Duration = Duration::from_millis(4);
/// The unused CPU time that a daemon may save up, in seconds.
const MAX_CREDIT: f64 = 0.01;

/// Runs `body` while each daemon gets at most `share` of one CPU. They must be children that `body` does not wait for.
pub(super) fn during<T>(pids: &[u32], share: f64, body: impl FnOnce() -> Result<T>) -> Result<T> {
    thread::scope(|scope| {
        // Dropping the sender ends the thread, also if `body` panics. The kernel resumes a thread whose tracer exits.
        let (running, ended) = mpsc::channel::<()>();
        let tracer = scope.spawn(move || {
            let mut budgets: Vec<_> = pids.iter().map(|&pid| Budget::new(pid)).collect();
            let mut last = Instant::now();
            while ended.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
                let now = Instant::now();
                budgets.iter_mut().try_for_each(|budget| budget.grant((now - last).as_secs_f64() * share))?;
                last = now;
            }
            anyhow::Ok(())
        });
        let result = body();
        drop(running);
        tracer.join().map_err(|_| anyhow!("the thread that limits the daemons panicked"))??;
        result
    })
}

/// The `/proc` directories of the threads to which a limit applies.
pub(super) fn limited_threads(pid: u32) -> Vec<PathBuf> {
    let mut threads = cpu::threads(pid, "");
    let exempt: Vec<_> = EXEMPT.iter().flat_map(|prefix| cpu::threads(pid, prefix)).collect();
    threads.retain(|thread| !exempt.contains(thread));
    threads
}

/// One daemon's token bucket of CPU seconds.
struct Budget {
    limited: Vec<PathBuf>,
    stopped: Vec<libc::pid_t>,
    used: f64,
    credit: f64,
}

impl Budget {
    fn new(pid: u32) -> Self {
        let limited = limited_threads(pid);
        Self { used: cpu::of_tasks(&limited).as_secs_f64(), limited, stopped: Vec::new(), credit: 0.0 }
    }

    fn grant(&mut self, seconds: f64) -> Result<()> {
        let used = cpu::of_tasks(&self.limited).as_secs_f64();
        self.credit = (self.credit + seconds - (used - self.used).max(0.0)).min(MAX_CREDIT);
        self.used = used;
        if self.credit >= 0.0 {
            for thread in self.stopped.drain(..) {
                trace(libc::PTRACE_DETACH as u16, thread).context("cannot resume a daemon's thread")?;
            }
        } else if self.stopped.is_empty() {
            for thread in self.limited.iter().filter_map(|thread| thread.file_name()?.to_str()?.parse().ok())
            {
                match stop(thread) {
                    Ok(()) => self.stopped.push(thread),
                    // The thread has exited.
                    Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
                    Err(error) => return Err(error).context("cannot stop a daemon's thread with ptrace"),
                }
            }
        }
        Ok(())
    }
}

/// Attaches to a thread, and waits until it has stopped.
fn stop(thread: libc::pid_t) -> io::Result<()> {
    trace(libc::PTRACE_SEIZE as u16, thread)?;
    trace(libc::PTRACE_INTERRUPT as u16, thread)?;
    // `WNOWAIT` leaves an exit status to the owner of the process.
    let flags = libc::WSTOPPED | libc::WEXITED | libc::WNOWAIT | libc::__WALL;
    // SAFETY: all-zero is a valid `siginfo_t`, which outlives the call.
    match unsafe { libc::waitid(libc::P_PID, thread.cast_unsigned(), &mut std::mem::zeroed(), flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn trace(request: u16, thread: libc::pid_t) -> io::Result<()> {
    let null = ptr::null_mut::<libc::c_void>();
    // SAFETY: the requests of this module access no memory.
    match unsafe { libc::ptrace(request.into(), thread, null, null) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
