//! Races two threads against each other, each on its own CPU.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use phalanx_testkit::cpu::Pinned;

/// Runs both closures at once, each pinned to its own CPU so that the scheduler cannot serialize them.
pub(super) fn run_on_two_cpus(first: impl FnOnce() + Send, second: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _pinned = Pinned::to(0);
            first();
        });
        scope.spawn(|| {
            let _pinned = Pinned::to(1);
            second();
        });
    });
}

/// Makes threads 0 and 1 begin each step at the same moment. They spin, because a wake-up takes longer than a step.
pub(super) struct Lockstep {
    steps: [AtomicU32; 2],
    /// On a busy machine, each thread may wait long for the other.
    deadline: Instant,
}

impl Lockstep {
    pub(super) fn until(deadline: Instant) -> Self {
        Self { steps: Default::default(), deadline }
    }

    /// Waits for the other thread to begin the same step. Returns false if the deadline ends the wait.
    pub(super) fn wait(&self, thread: usize) -> bool {
        let step = self.steps[thread].fetch_add(1, Ordering::SeqCst);
        while self.steps[1 - thread].load(Ordering::SeqCst) <= step {
            if Instant::now() > self.deadline {
                return false;
            }
        }
        true
    }
}
