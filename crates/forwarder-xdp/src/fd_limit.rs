//! Raises the limit on open files, since every BPF program and map takes a descriptor.

use std::io;

use crate::StartError;

/// The open files that an XDP member needs: about 125 for programs, maps and sockets, and the rest for peers, health
/// checks and API clients.
const NEEDED: libc::rlim_t = 256;

/// Raises the limit on open files if it is too low. Fails if the process is not allowed to.
pub(crate) fn ensure_fd_limit() -> Result<(), StartError> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is a valid `rlimit` that outlives the call.
    if unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) } != 0 {
        return Err(StartError::system("read the limit on open files", io::Error::last_os_error()));
    }
    if limit.rlim_cur >= NEEDED {
        return Ok(());
    }
    let wanted = libc::rlimit { rlim_cur: NEEDED, rlim_max: limit.rlim_max.max(NEEDED) };
    // SAFETY: `wanted` is a valid `rlimit` that outlives the call.
    if unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const wanted) } == 0 {
        return Ok(());
    }
    match io::Error::last_os_error() {
        error if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(StartError::OpenFiles { limit: limit.rlim_max, needed: NEEDED })
        }
        error => Err(StartError::system("raise the limit on open files", error)),
    }
}
