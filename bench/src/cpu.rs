//! Reads the CPU time of threads and processes, with the scheduler's precision.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};

/// The kernel's `ksoftirqd` threads, which take over packet processing that a sender's system call leaves undone.
#[derive(Debug)]
pub struct SoftirqThreads(Vec<PathBuf>);

impl SoftirqThreads {
    /// Finds the threads. A PID namespace hides them.
    pub fn find() -> Self {
        Self(tasks_named(Path::new("/proc"), "ksoftirqd/"))
    }

    /// Their CPU time since boot.
    pub fn cpu(&self) -> Duration {
        of_tasks(&self.0)
    }
}

pub(super) fn of_this_thread() -> Duration {
    read_clock(libc::CLOCK_THREAD_CPUTIME_ID).unwrap_or_default()
}

/// The CPU time of all threads of a process, including those that have exited.
pub fn of_process(pid: u32) -> Result<Duration> {
    let mut clock = 0;
    // SAFETY: `clock` outlives the call.
    let found = unsafe { libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) } == 0;
    found
        .then(|| read_clock(clock))
        .flatten()
        .with_context(|| format!("cannot read the CPU time of process {pid}"))
}

/// The number of times that the living threads of a process have slept.
pub(super) fn wake_ups(pid: u32) -> u64 {
    threads(pid, "").iter().filter_map(|task| wake_ups_of(task)).sum()
}

/// The CPU time and the wake-ups of the living threads of these processes, by the threads' name.
pub(super) fn by_thread(pids: &[u32]) -> BTreeMap<String, (Duration, u64)> {
    let mut totals = BTreeMap::<String, (Duration, u64)>::new();
    for &pid in pids {
        for task in threads(pid, "") {
            // The main thread shares its name with the runtime's threads.
            let name = if task.ends_with(pid.to_string()) {
                "main".to_owned()
            } else {
                fs::read_to_string(task.join("comm")).unwrap_or_default().trim().to_owned()
            };
            let (cpu, wake_ups) = totals.entry(name).or_default();
            *cpu += of_task(&task);
            *wake_ups += wake_ups_of(&task).unwrap_or_default();
        }
    }
    totals
}

fn wake_ups_of(task: &Path) -> Option<u64> {
    let status = fs::read_to_string(task.join("status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?.trim().parse().ok()
}

/// The `/proc` directories of those threads of a process whose names start with `prefix`.
pub(super) fn threads(pid: u32, prefix: &str) -> Vec<PathBuf> {
    tasks_named(Path::new(&format!("/proc/{pid}/task")), prefix)
}

/// The CPU time of the threads with these `/proc` directories.
pub(super) fn of_tasks(tasks: &[PathBuf]) -> Duration {
    tasks.iter().map(|task| of_task(task)).sum()
}

fn tasks_named(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let tasks = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    tasks
        .filter(|task| fs::read_to_string(task.join("comm")).is_ok_and(|name| name.starts_with(prefix)))
        .collect()
}

/// The first field of `schedstat` is the time on a CPU, in nanoseconds.
fn of_task(task: &Path) -> Duration {
    let text = fs::read_to_string(task.join("schedstat")).unwrap_or_default();
    Duration::from_nanos(text.split(' ').next().and_then(|field| field.parse().ok()).unwrap_or(0))
}

fn read_clock(clock: libc::clockid_t) -> Option<Duration> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` outlives the call.
    let read = unsafe { libc::clock_gettime(clock, &raw mut time) } == 0;
    read.then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}
