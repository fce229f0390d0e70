//! Waits for the kernel program's running invocations.

use rustix::thread::{MembarrierCommand, membarrier};

/// Blocks until all packets that are currently being processed are finished.
pub(crate) fn wait_for_packets() {
    // MEMBARRIER_CMD_GLOBAL waits for an RCU grace period (`kernel/sched/membarrier.c`), and a program runs within one.
    if membarrier(MembarrierCommand::Global).is_err() {
        // The command is unavailable with `nohz_full`. A packet takes only microseconds, so a sleep is enough.
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
}
