//! Room for the descriptors of programs and tables.

use std::io;

use crate::StartError;

/// Open files that a member with XDP needs: about 125 for programs, tables and sockets, and the rest for its peers, its health checks and who
/// asks its API.
const NEEDED: libc::rlim_t = 256;

/// Raises the limit of open files if it is too low; says so where that is not allowed.
pub(crate) fn make_room() -> Result<(), StartError> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the structure lives through the call.
    if unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) } != 0 {
        return Err(StartError::system("read the limit of open files", io::Error::last_os_error()));
    }
    if limit.rlim_cur >= NEEDED {
        return Ok(());
    }
    let wanted = libc::rlimit { rlim_cur: NEEDED, rlim_max: limit.rlim_max.max(NEEDED) };
    // SAFETY: as above.
    if unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const wanted) } == 0 {
        return Ok(());
    }
    match io::Error::last_os_error() {
        error if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(StartError::OpenFiles { limit: limit.rlim_max, needed: NEEDED })
        }
        error => Err(StartError::system("raise the limit of open files", error)),
    }
}
