//! Raises the limit on open files, since every BPF program and map takes a descriptor.

use std::io;

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::StartError;

/// The open files that an XDP member needs: about 125 for programs, maps and sockets, and the rest for peers, health
/// checks and API clients.
const NEEDED: u64 = 256;

/// Raises the limit on open files if it is too low. Fails if the process is not allowed to.
pub(crate) fn ensure_fd_limit() -> Result<(), StartError> {
    // `None` means unlimited.
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_none_or(|current| current >= NEEDED) {
        return Ok(());
    }
    let wanted = Rlimit { current: Some(NEEDED), maximum: maximum.map(|maximum| maximum.max(NEEDED)) };
    setrlimit(Resource::Nofile, wanted).map_err(|error| match (error, maximum) {
        (Errno::PERM, Some(limit)) => StartError::OpenFiles { limit, needed: NEEDED },
        _ => StartError::system("raise the limit on open files", io::Error::from(error)),
    })
}
