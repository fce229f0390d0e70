//! Detects and reports local errors that prevent health checks and say nothing about the backend.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_status::{Code, Impediment, Impediments, Problems, Reporter, Severity, condition};

/// Reports local errors as one problem for each cause, however many checks it affects.
#[derive(Debug, Default)]
pub(super) struct LocalErrorReporter {
    reporter: Reporter,
    impediments: Impediments,
}

impl LocalErrorReporter {
    pub(super) fn new(problems: &Problems) -> Self {
        Self { reporter: problems.reporter(), impediments: problems.impediments().clone() }
    }

    /// Returns true if this host has no route to `backend`, and the member is out of service for that. A member that still
    /// serves must find such a backend unhealthy, so that it uses the others.
    pub(super) fn lacks_route_while_demoted(&self, backend: IpAddr) -> bool {
        self.impediments.has(Impediment::Backends) && phalanx_linux::lacks_route(None, backend)
    }

    /// Records that a local error prevented a check, which runs again within `period`. A success does not end the
    /// problem, because some checks may succeed throughout.
    pub(super) fn record_error(&self, now: Instant, cause: &str, period: Duration) {
        let detail = format!(
            "this member cannot run all of its health checks, so the affected backends keep their last state: {cause}"
        );
        let code = Code::HealthChecksNotRun;
        let error = condition!(
            code,
            Severity::Warning,
            "cannot run health checks",
            detail,
            reason = cause.to_owned()
        );
        self.reporter.report_once(now, error.clear_after(code.definition().clear_after.max(period * 2)));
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
    fn problem_lasts_until_the_check_has_run_again() {
        let problems = Problems::default();
        let start = Instant::now();
        let period = Duration::from_secs(60);
        LocalErrorReporter::new(&problems).record_error(start, "no ports", period);
        problems.handle_timeout(start + period);
        assert!(problems.of(Severity::Warning)[0].ends_with("state: no ports"));
        problems.handle_timeout(start + period * 2);
        assert_eq!(problems.of(Severity::Warning), [""; 0]);
    }

    #[test]
    fn two_scripts_that_cannot_run_are_two_problems_and_each_is_recorded_once() {
        let problems = Problems::default();
        let reporter = LocalErrorReporter::new(&problems);
        let start = Instant::now();
        let period = Duration::from_secs(2);
        for round in 0..10 {
            for cause in ["cannot run script /a", "cannot run script /b"] {
                reporter.record_error(start + period * round, cause, period);
            }
        }
        assert_eq!(problems.history().latest().len(), 2);
        assert_eq!(problems.of(Severity::Warning).len(), 2);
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
