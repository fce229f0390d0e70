//! Pins a thread to one CPU, for benchmarks and for tests of per-CPU state.

use rustix::thread::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};

/// Keeps the calling thread on one CPU until it is dropped.
#[must_use]
pub struct Pinned {
    allowed_before: CpuSet,
}

impl Pinned {
    /// Moves the thread to `cpu`.
    pub fn to(cpu: usize) -> Self {
        let allowed_before = sched_getaffinity(None).expect("the thread's CPUs");
        let mut only = CpuSet::new();
        only.set(cpu);
        sched_setaffinity(None, &only)
            .unwrap_or_else(|error| panic!("cannot pin a thread to CPU {cpu}: {error}"));
        Self { allowed_before }
    }

    /// Keeps the thread on the CPU that it runs on.
    pub fn to_current() -> Self {
        Self::to(sched_getcpu())
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        sched_setaffinity(None, &self.allowed_before).expect("the thread's previous CPUs");
    }
}
