//! Limits the free memory that glibc's allocator keeps in its arenas.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// With fewer services, a rebuild frees only a few megabytes.
const MIN_SERVICES_TO_TRIM: usize = 100;
/// The slot tables that a rebuild replaces stay in use for 10 s, while their slots count as remapped.
const TRIM_DELAY: Duration = Duration::from_secs(12);

/// Returns the memory of replaced slot tables to the system, once they are freed. They lie between live allocations, so
/// glibc would keep their pages. There is at most one trim per delay.
pub(crate) fn trim_after_rebuild(services: usize) {
    static REBUILDS: AtomicUsize = AtomicUsize::new(0);
    if services < MIN_SERVICES_TO_TRIM || REBUILDS.fetch_add(1, Ordering::Relaxed) > 0 {
        return;
    }
    tokio::spawn(async {
        // The rebuilds that come during one delay need another.
        let mut waiting = 1;
        while waiting > 0 {
            tokio::time::sleep(TRIM_DELAY).await;
            #[cfg(target_env = "gnu")]
            // SAFETY: the call only returns free pages to the system.
            tokio::task::spawn_blocking(|| unsafe { libc::malloc_trim(0) });
            waiting = REBUILDS.fetch_sub(waiting, Ordering::Relaxed) - waiting;
        }
    });
}

/// Has all threads share one arena if `RLIMIT_DATA` or `RLIMIT_AS` is set. Those limits also count the free memory in
/// each arena, such as the hundreds of megabytes that parsing a large document has needed. The limit of a cgroup does not.
///
/// It must be called before the threads start.
pub(crate) fn share_if_limited() {
    #[cfg(target_env = "gnu")]
    {
        use rustix::process::{Resource, getrlimit};
        if [Resource::Data, Resource::As].into_iter().any(|resource| getrlimit(resource).current.is_some()) {
            // SAFETY: the call only sets a parameter of the allocator.
            unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
        }
    }
}
