//! Keeps the memory of large documents from adding up.

use std::sync::{Mutex, PoisonError};

/// The estimated memory from which a tree is large.
const MIN_BYTES: usize = 10_000_000;

/// Locked while a large tree exists, because a reload and a request may come together.
static TURN: Mutex<()> = Mutex::new(());

/// Passes the result of `parse`, which needs about `bytes` of memory, to `read`.
pub(crate) fn with_parsed<P, T>(bytes: usize, parse: impl FnOnce() -> P, read: impl FnOnce(&P) -> T) -> T {
    if bytes < MIN_BYTES {
        return read(&parse());
    }
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let value = read(&parse());
    // glibc would keep the tree's pages in this thread's arena, and another thread may read the next document.
    #[cfg(target_env = "gnu")]
    // SAFETY: the call only returns free pages to the system.
    unsafe {
        libc::malloc_trim(0)
    };
    value
}
