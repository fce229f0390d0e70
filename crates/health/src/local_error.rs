//! Detects and reports local errors that prevent health checks and say nothing about the backend.

use std::io;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::lock;
use phalanx_status::{Code, Notices, Severity, notice};

/// The notice is cleared after this long without a local error. One success is not enough, because some checks may
/// succeed throughout.
const QUIET_PERIOD: Duration = Duration::from_secs(30);

const TOPIC: &str = "health checks";

/// Reports local errors in a single notice, however many checks they affect.
#[derive(Debug, Default)]
pub(super) struct LocalErrorReporter {
    notices: Notices,
    last: Mutex<Option<Instant>>,
}

impl LocalErrorReporter {
    pub(super) fn new(notices: Notices) -> Self {
        Self { notices, last: Mutex::default() }
    }

    /// Records that a local error prevented a check.
    pub(super) fn record_error(&self, now: Instant, cause: &str) {
        *lock(&self.last) = Some(now);
        let detail = format!(
            "this member cannot run all of its health checks, so the affected backends keep their last state: {cause}"
        );
        notice!(
            self.notices,
            TOPIC,
            Code::HealthChecksNotRun,
            Severity::Warning,
            "cannot run health checks",
            &detail,
            reason = cause
        );
    }

    /// Records that a health check ran, whatever its result.
    pub(super) fn record_check(&self, now: Instant) {
        let mut last = lock(&self.last);
        if last.is_some_and(|last| now.duration_since(last) >= QUIET_PERIOD) {
            *last = None;
            self.notices.clear(TOPIC);
        }
    }

    /// Clears the notice at once. Call it when the last check is removed, because only a check ends the quiet period.
    pub(super) fn clear(&self) {
        if lock(&self.last).take().is_some() {
            self.notices.clear(TOPIC);
        }
    }
}

/// Describes `error` if it is caused by this host, and returns `None` if the backend or the network may be at fault.
pub(super) fn cause(error: &io::Error) -> Option<String> {
    let cause = match error.raw_os_error() {
        Some(libc::EMFILE | libc::ENFILE) => {
            "out of file descriptors; raise the open file limit (LimitNOFILE= in the systemd unit)".to_owned()
        }
        Some(libc::EACCES | libc::EPERM) => {
            format!("the kernel denied permission ({error}); give the daemon CAP_NET_RAW and CAP_NET_ADMIN")
        }
        Some(libc::ENOBUFS | libc::ENOMEM) => format!("the kernel is out of memory ({error})"),
        Some(libc::EADDRNOTAVAIL) => "the source address is not assigned to this host".to_owned(),
        Some(libc::ENETDOWN | libc::ENODEV | libc::ENXIO) => {
            format!("the interface to the backends is down or missing ({error})")
        }
        None if error.kind() == io::ErrorKind::AddrNotAvailable => error.to_string(),
        _ => return None,
    };
    Some(cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notice_is_cleared_after_a_quiet_period() {
        let notices = Notices::default();
        let local_errors = LocalErrorReporter::new(notices.clone());
        let start = Instant::now();
        local_errors.record_check(start);
        local_errors.record_error(start, "no ports");
        local_errors.record_check(start + QUIET_PERIOD / 2);
        assert!(notices.of(Severity::Warning)[0].ends_with("state: no ports"));
        local_errors.record_check(start + QUIET_PERIOD);
        assert_eq!(notices.of(Severity::Warning), [""; 0]);
    }

    #[test]
    fn local_errors_are_distinguished_from_backend_errors() {
        for ours in [libc::EMFILE, libc::ENFILE, libc::EPERM, libc::EADDRNOTAVAIL, libc::ENOBUFS] {
            assert!(cause(&io::Error::from_raw_os_error(ours)).is_some(), "{ours}");
        }
        for backends in [libc::ECONNREFUSED, libc::ECONNRESET, libc::ETIMEDOUT, libc::EHOSTUNREACH] {
            assert_eq!(cause(&io::Error::from_raw_os_error(backends)), None, "{backends}");
        }
    }
}
