//! Waits for a killed daemon, which keeps its locks and ports until the kernel has closed its packet sockets.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

/// The time allowed for the kernel to release the resources of a daemon that was just killed.
const EXIT_GRACE: Duration = Duration::from_secs(2);

/// Calls `attempt`, and retries for a short time while it fails with `WouldBlock` because a daemon appears to be running.
pub fn retry_while_running<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            Err(error) if error.kind() == ErrorKind::WouldBlock && started.elapsed() < EXIT_GRACE => {
                std::thread::sleep(Duration::from_millis(50));
            }
            done => return done,
        }
    }
}
