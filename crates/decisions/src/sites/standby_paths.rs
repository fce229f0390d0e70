//! Finds the backends that stand by, and that the source prefix could not reach in a failover.
//!
//! Checks come from a member's own address, and these backends get no clients, so only a probe from the prefix shows that.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_config::{BackendSites, BackendSpec, ServiceSpec};
use phalanx_flow::Method;
use phalanx_forwarder::BackendKey;

use crate::condition;
use crate::problems::{Code, Condition, Severity, Subject};

/// The interval between tests, each of which sends a backend one SYN from each address of the prefix.
const TEST_EVERY: Duration = Duration::from_secs(20);

/// The pause before a failed test is repeated.
const REPEAT_AFTER: Duration = Duration::from_secs(2);

/// The number of tests in a row that an address must fail. With 10 % loss, that happens in one of three million tests.
const FAILURES: u8 = 3;

/// Returns the backends with source NAT that are spares, or at another site than `site`. One that several services reach from
/// the same prefix is listed once. `answers` tells whether a backend has answered its latest check.
pub fn standby_backends<'a>(
    site: &str,
    services: &'a [ServiceSpec],
    sites: &BackendSites<'a>,
    answers: impl Fn(&ServiceSpec, &BackendSpec) -> bool,
) -> Vec<(&'a ServiceSpec, &'a BackendSpec)> {
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    for service in services.iter().filter(|service| service.method == Method::Snat) {
        for backend in &service.backends {
            let is_remote = !site.is_empty() && sites.of(backend).is_some_and(|other| other != site);
            let stands_by = (backend.spare || is_remote) && backend.effective_weight() > 0;
            if stands_by && answers(service, backend) && seen.insert((backend.key(), service.source)) {
                found.push((service, backend));
            }
        }
    }
    found
}

/// A source address to which a backend has not replied in a test.
pub struct Silence<'a> {
    /// The service whose prefix has the address.
    pub service: &'a ServiceSpec,
    /// The backend.
    pub backend: &'a BackendSpec,
    /// The address.
    pub source: IpAddr,
    /// The start of the latest check that the backend has answered.
    pub last_reply_at: Instant,
}

/// For each backend and source address: the number of failed tests in a row, and the end of the first.
#[derive(Debug, Default)]
pub struct StandbyPaths(BTreeMap<(BackendKey, IpAddr), (u8, Instant)>);

impl StandbyPaths {
    /// Handles the result of a test that has just ended, and returns the problems.
    pub fn handle_test(&mut self, now: Instant, silences: &[Silence<'_>]) -> Vec<Condition> {
        let before = std::mem::take(&mut self.0);
        let mut blocked = BTreeMap::new();
        for Silence { service, backend, source, last_reply_at } in silences {
            let key = (backend.key(), *source);
            let (failures, since) = before.get(&key).copied().unwrap_or((0, now));
            let failures = failures.saturating_add(1);
            self.0.insert(key, (failures, since));
            // A cut of the WAN fails the probes before it fails a check.
            if failures >= FAILURES && *last_reply_at > since {
                blocked.insert((backend.key(), service.source), (*service, *backend));
            }
        }
        blocked.into_values().map(|(service, backend)| describe(service, backend)).collect()
    }

    /// The time until the next test.
    pub fn pause(&self) -> Duration {
        if self.0.values().any(|(failures, _)| *failures < FAILURES) { REPEAT_AFTER } else { TEST_EVERY }
    }
}

fn describe(service: &ServiceSpec, backend: &BackendSpec) -> Condition {
    let prefix = service.source.unwrap_or_default();
    let detail = format!(
        "backend {} of service {} answers its checks, but no SYN from some or all addresses of {prefix}, so clients would fail \
         if it took over; check that the firewalls on the path admit the prefix, and that the backend's network routes it to \
         the members",
        backend.label(),
        service.name
    );
    let about = (Code::SourcePrefixBlocked, Subject::backend(&service.name, backend.key()));
    condition!(about, Severity::Warning, "source prefix blocked", detail, service = %service.name, backend = %backend.key())
}

#[cfg(test)]
mod tests {
    use phalanx_testkit::config::small;

    use super::*;

    /// A service whose backends are at site a, at site b, a spare, and drained at site b.
    fn service() -> ServiceSpec {
        let mut service = small("").services.remove(0);
        let backend = |host: u8, site: &str| BackendSpec {
            address: [10, 0, 2, host].into(),
            site: site.to_owned(),
            spare: host == 3,
            drain: host == 4,
            ..service.backends[0].clone()
        };
        service.backends = vec![backend(1, "a"), backend(2, "b"), backend(3, "a"), backend(4, "b")];
        ServiceSpec { method: Method::Snat, source: "10.0.1.224/29".parse().ok(), ..service }
    }

    #[test]
    fn spares_and_remote_backends_that_answer_are_tested_once() {
        let services = [service(), service().with_port(81)];
        let tested = |answers: bool| -> Vec<String> {
            let found = standby_backends("a", &services, &BackendSites::default(), |_, _| answers);
            found.iter().map(|(_, backend)| backend.address.to_string()).collect()
        };
        assert_eq!(tested(true), ["10.0.2.2", "10.0.2.3"]);
        assert_eq!(tested(false), [""; 0]);
    }

    #[test]
    fn only_repeated_silence_beside_answered_checks_is_a_problem() {
        // In each test, the prefix passes (`.`), or fails while checks are answered (`x`) or pending (`c`).
        for (tests, expected) in [("xxxx.", "00110"), ("xx.xx", "00000"), (".cccc", "00000")] {
            let service = service();
            let mut paths = StandbyPaths::default();
            let mut now = crate::test_epoch();
            let mut last_reply_at = now;
            let mut problems = String::new();
            for test in tests.chars() {
                now += paths.pause();
                if test != 'c' {
                    last_reply_at = now;
                }
                let backend = &service.backends[1];
                let silence =
                    Silence { service: &service, backend, source: [10, 0, 1, 225].into(), last_reply_at };
                let silences = if test == '.' { Vec::new() } else { vec![silence] };
                problems += &paths.handle_test(now, &silences).len().to_string();
            }
            assert_eq!(problems, expected, "{tests}");
        }
    }
}
