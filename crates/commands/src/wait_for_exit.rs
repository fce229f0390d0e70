//! Waits for the daemon's process to exit, which releases its ports and locks.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};

/// How long a daemon may take from its last response to its exit. Freeing large flow tables takes seconds.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The time allowed for the exit after the admin socket has closed, if the process itself cannot be watched.
const AFTER_SOCKET: Duration = Duration::from_secs(1);

/// The process that listens on an admin socket.
pub(crate) enum DaemonProcess {
    /// A pidfd, which becomes readable once all threads have exited.
    Visible(OwnedFd),
    /// The daemon is in another PID namespace, so only its socket can be watched.
    Hidden(PathBuf),
    /// The daemon is this container's init process. Its exit kills this command, which must therefore finish first.
    Init,
}

impl DaemonProcess {
    /// Finds the daemon's process while it still listens on `socket`.
    pub(crate) async fn of(socket: &Path) -> Self {
        let stream = tokio::net::UnixStream::connect(socket).await;
        let credentials = stream.and_then(|stream| stream.peer_cred()).ok();
        match credentials.and_then(|peer| Pid::from_raw(peer.pid()?)) {
            Some(pid) if pid.is_init() => Self::Init,
            pid => pid
                .and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok())
                .map_or_else(|| Self::Hidden(socket.to_owned()), Self::Visible),
        }
    }

    /// Blocks until the process has exited. Returns false if it has not done so in time.
    pub(crate) fn wait_for_exit(&self) -> bool {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while Instant::now() < deadline {
            match self {
                Self::Init => return true,
                Self::Visible(process) => {
                    let second = Timespec { tv_sec: 1, tv_nsec: 0 };
                    match poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&second)) {
                        Ok(0) | Err(Errno::INTR) => {}
                        result => return result.is_ok(),
                    }
                }
                Self::Hidden(socket) if UnixStream::connect(socket).is_err() => {
                    std::thread::sleep(AFTER_SOCKET);
                    return true;
                }
                Self::Hidden(_) => std::thread::sleep(Duration::from_millis(50)),
            }
        }
        false
    }
}
