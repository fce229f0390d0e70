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

/// Sets the allocator's parameters. It must be called before the threads start.
///
/// By default glibc raises its thresholds to the largest block that was freed (mallopt(3)). Every arena then keeps as much as
/// the largest table that one of its threads has built, and the process grows for hours.
///
/// All threads share one arena if `RLIMIT_DATA` or `RLIMIT_AS` is set. Those limits also count the free memory in each arena,
/// such as the hundreds of megabytes that parsing a large document has needed. The limit of a cgroup does not.
pub(crate) fn configure() {
    #[cfg(target_env = "gnu")]
    {
        use rustix::process::{Resource, getrlimit};
        // SAFETY: the call only sets a parameter of the allocator.
        let set = |parameter, value| unsafe { libc::mallopt(parameter, value) };
        set(libc::M_MMAP_THRESHOLD, 128 << 10);
        // Batches of records come and go at the top of an arena, and must not cost a system call each.
        set(libc::M_TRIM_THRESHOLD, 1 << 20);
        if [Resource::Data, Resource::As].into_iter().any(|resource| getrlimit(resource).current.is_some()) {
            set(libc::M_ARENA_MAX, 1);
        }
    }
}

#[cfg(all(test, target_env = "gnu"))]
mod tests {
    #[test]
    fn freeing_a_large_block_does_not_move_the_next_ones_into_an_arena() {
        super::configure();
        let allocate = |megabytes: usize| std::hint::black_box(Vec::<u8>::with_capacity(megabytes << 20));
        drop(allocate(24));
        // A block with a mapping of its own follows its 16-byte header at the start of a page.
        let blocks = [allocate(16), allocate(16)];
        assert!(blocks.iter().all(|block| block.as_ptr().addr() % 4096 == 16));
    }
}
