//! Adapts glibc's allocator to a limit on the address space.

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
