//! Drops the capabilities that the daemon does not need with its forwarder.
//!
//! Each thread has its own, and can change no other's (capabilities(7)). `kind = "auto"` chooses the forwarder while threads
//! are running, so a signal makes each of them drop its own, as libpsx does.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use phalanx_config::ForwarderKind;
use rustix::thread::{CapabilitySet, capabilities, no_new_privs, set_capabilities};

/// The time that the threads get to handle the signal, and how often they get it. One may be waiting for a disk.
const SIGNAL_TIME: Duration = Duration::from_millis(2);
const SIGNALS: usize = 500;

/// What every forwarder uses. Raw sockets load BPF programs too, which drop the packets that the member forwards.
const FORWARDING: CapabilitySet =
    CapabilitySet::NET_RAW.union(CapabilitySet::NET_ADMIN).union(CapabilitySet::BPF);

/// What the daemon uses if it has it.
const OPTIONAL: [CapabilitySet; 11] = [
    // Finding the tcx programs of an earlier process.
    CapabilitySet::SYS_ADMIN,
    // Files that belong to another user.
    CapabilitySet::DAC_OVERRIDE,
    CapabilitySet::DAC_READ_SEARCH,
    CapabilitySet::FOWNER,
    // Scripts with a `user`.
    CapabilitySet::SETUID,
    CapabilitySet::SETGID,
    CapabilitySet::KILL,
    // The priority of threads, resource limits, locked memory, and ports such as BGP's.
    CapabilitySet::SYS_NICE,
    CapabilitySet::SYS_RESOURCE,
    CapabilitySet::IPC_LOCK,
    CapabilitySet::NET_BIND_SERVICE,
];

/// The set that the signal handler keeps.
static KEPT: AtomicU64 = AtomicU64::new(u64::MAX);

/// Drops what `kind` does not need, in all threads and for good. The member also runs if that fails.
pub(super) fn drop_unneeded(kind: ForwarderKind) {
    // A program that root executes gets the whole bounding set again, unless `no_new_privs` is set.
    let scripts_regain = rustix::process::geteuid().is_root() && no_new_privs() == Ok(false);
    if let Err(error) = keep_in_all_threads(needed(kind, scripts_regain)) {
        tracing::warn!(%error, "cannot drop unneeded capabilities");
    }
}

/// If scripts depend on the daemon's capabilities, any that no forwarder uses may have been granted for them.
fn needed(kind: ForwarderKind, scripts_regain: bool) -> CapabilitySet {
    let mut needed = if scripts_regain {
        OPTIONAL.into_iter().fold(FORWARDING, CapabilitySet::union)
    } else {
        CapabilitySet::all()
    };
    needed.set(CapabilitySet::PERFMON, kind.is_in_kernel());
    needed
}

fn keep_in_all_threads(kept: CapabilitySet) -> io::Result<()> {
    if kept.contains(capabilities(None)?.permitted) {
        return Ok(());
    }
    keep(kept)?;
    KEPT.store(kept.bits(), Ordering::SeqCst);
    let handler: extern "C" fn(libc::c_int) = handle_signal;
    // SAFETY: the handler only loads an atomic and makes two system calls, which is async-signal-safe.
    if unsafe { libc::signal(libc::SIGRTMIN(), handler as libc::sighandler_t) } == libc::SIG_ERR {
        return Err(io::Error::last_os_error());
    }
    for _ in 0..SIGNALS {
        let threads = threads_with_more_than(kept)?;
        if threads.is_empty() {
            return Ok(());
        }
        for thread in threads {
            // SAFETY: the call accesses no memory. It fails harmlessly if the thread has ended.
            unsafe { libc::syscall(libc::SYS_tgkill, std::process::id(), thread, libc::SIGRTMIN()) };
        }
        std::thread::sleep(SIGNAL_TIME);
    }
    Err(io::Error::other("a thread does not respond"))
}

fn threads_with_more_than(kept: CapabilitySet) -> io::Result<Vec<i32>> {
    let has_more = |thread: &i32| {
        capabilities(rustix::process::Pid::from_raw(*thread)).is_ok_and(|sets| !kept.contains(sets.permitted))
    };
    let threads = std::fs::read_dir("/proc/self/task")?.flatten();
    Ok(threads.filter_map(|thread| thread.file_name().to_str()?.parse().ok()).filter(has_more).collect())
}

extern "C" fn handle_signal(_: libc::c_int) {
    let _ = keep(CapabilitySet::from_bits_retain(KEPT.load(Ordering::SeqCst)));
}

/// Limits the calling thread to `kept`. The kernel limits the ambient set likewise.
fn keep(kept: CapabilitySet) -> rustix::io::Result<()> {
    let mut sets = capabilities(None)?;
    sets.effective &= kept;
    sets.permitted &= kept;
    sets.inheritable &= kept;
    set_capabilities(None, sets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capability_stays_only_for_the_forwarder_or_for_scripts() {
        use ForwarderKind::{Rawsock, Tc};
        for (kind, scripts_regain, capability, expected) in [
            (Rawsock, false, CapabilitySet::PERFMON, false),
            (Rawsock, true, CapabilitySet::PERFMON, false),
            (Rawsock, true, CapabilitySet::BPF, true),
            (Tc, true, CapabilitySet::PERFMON, true),
            (Tc, true, CapabilitySet::SYS_MODULE, false),
            (Tc, false, CapabilitySet::SYS_MODULE, true),
        ] {
            assert_eq!(
                needed(kind, scripts_regain).contains(capability),
                expected,
                "{kind:?} {capability:?}"
            );
        }
    }
}
