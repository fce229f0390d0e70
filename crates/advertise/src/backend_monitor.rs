//! Determines what the backends of services mean for their VIPs (sans-io). Only a service with `all_down = "withdraw"`
//! can withdraw its VIP.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_config::{AllDown, BackendSpec, ServiceSpec};
use phalanx_decisions::backends::Health;
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;

/// How long no member must have reported an open connection before a service counts as idle. Members count once per
/// second, and connections move between them.
const IDLE_AFTER: Duration = Duration::from_secs(3);

/// The state of a service's backends, from best to worst. A VIP has the worst state of its services, whose name the
/// variant carries.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Backends {
    /// A backend takes new connections, connections are still open, or the service fails open.
    Up,
    /// No service of the VIP has a backend. Advertising it could only take traffic away from where it is served now.
    Missing(String),
    /// No backend has passed a health check, and some have not been checked yet.
    Unchecked(String),
    /// No backend takes new connections, and some member may still report open ones.
    Uncounted(String),
    /// All backends are drained, and no connection is open.
    Drained(String),
    /// All backends that could take new connections are unhealthy.
    Down(String),
}

impl fmt::Display for Backends {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Up => f.write_str("the backends are up"),
            Self::Missing(name) => write!(f, "service {name} has no backends"),
            Self::Unchecked(name) => write!(f, "no backend of service {name} has passed a health check yet"),
            Self::Uncounted(name) => write!(f, "no backend of service {name} takes new connections"),
            Self::Drained(name) => {
                write!(f, "all backends of service {name} are drained or removed, and no connection is open")
            }
            Self::Down(name) => write!(f, "no backend of service {name} passes its health checks"),
        }
    }
}

/// The services whose connections must be counted, each with its unhealthy backends. The records of connections to a
/// dead backend stay until they time out, and must not keep a VIP advertised.
pub(crate) type Watched = BTreeMap<ServiceKey, BTreeSet<BackendId>>;

/// Computes the state of each VIP's backends, as [`Backends`].
#[derive(Debug, Default)]
pub(crate) struct BackendMonitor {
    pub(crate) watched: Watched,
    /// Since when each watched service has had no open connection.
    idle_since: BTreeMap<ServiceKey, Instant>,
}

impl BackendMonitor {
    /// Returns the VIPs whose state is not [`Backends::Up`].
    ///
    /// `health` returns `None` for a backend without a health check. `is_open` returns whether any member has an open
    /// connection of a watched service, or `None` if this member has not counted them yet.
    pub(crate) fn evaluate(
        &mut self,
        now: Instant,
        services: &[ServiceSpec],
        health: impl Fn(ServiceKey, BackendId) -> Option<Health>,
        is_open: impl Fn(ServiceKey) -> Option<bool>,
    ) -> BTreeMap<IpAddr, Backends> {
        let before = std::mem::take(self);
        let mut vips = without_backends(services);
        for service in services.iter().filter(|service| service.all_down == AllDown::Withdraw) {
            let key = service.key();
            let mut state = state_when_idle(service, |backend| health(key, backend));
            if matches!(state, Backends::Drained(_) | Backends::Down(_)) {
                let ids = service.backends.iter().map(|backend| service.backend_id(backend));
                let dead: BTreeSet<_> =
                    ids.filter(|id| health(key, *id) == Some(Health::Unhealthy)).collect();
                // Connections outlive the removal of their backend.
                if dead.len() < service.backends.len() || service.backends.is_empty() {
                    self.watched.insert(key, dead);
                    let since = before.idle_since.get(&key).copied().unwrap_or(now);
                    let open = is_open(key);
                    self.idle_since.extend((open != Some(true)).then_some((key, since)));
                    state = match open {
                        Some(true) => Backends::Up,
                        Some(false) if now.saturating_duration_since(since) >= IDLE_AFTER => state,
                        Some(false) | None => Backends::Uncounted(service.name.clone()),
                    };
                }
            }
            if state > *vips.get(&service.address).unwrap_or(&Backends::Up) {
                vips.insert(service.address, state);
            }
        }
        vips
    }
}

/// Returns the VIPs that are [`Backends::Missing`].
fn without_backends(services: &[ServiceSpec]) -> BTreeMap<IpAddr, Backends> {
    let empty = services.iter().filter(|service| service.backends.is_empty());
    let mut vips: BTreeMap<_, _> =
        empty.map(|service| (service.address, Backends::Missing(service.name.clone()))).collect();
    for service in services.iter().filter(|service| !service.backends.is_empty()) {
        vips.remove(&service.address);
    }
    vips
}

/// Returns the state that a service has if no connection is open.
fn state_when_idle(service: &ServiceSpec, health: impl Fn(BackendId) -> Option<Health>) -> Backends {
    let takes_new = |backend: &&BackendSpec| backend.effective_weight() > 0;
    let takers =
        || service.backends.iter().filter(takes_new).map(|backend| health(service.backend_id(backend)));
    if takers().any(|health| matches!(health, None | Some(Health::Healthy))) {
        Backends::Up
    } else if takers().next().is_none() {
        Backends::Drained(service.name.clone())
    } else if takers().all(|health| health == Some(Health::Unhealthy)) {
        Backends::Down(service.name.clone())
    } else {
        Backends::Unchecked(service.name.clone())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const GOOD: Option<Health> = Some(Health::Healthy);
    const BAD: Option<Health> = Some(Health::Unhealthy);
    const UNKNOWN: Option<Health> = Some(Health::Unknown { in_use: false });

    /// Returns a service with `all_down = "withdraw"`, and one backend for each entry of `drained`.
    pub(crate) fn service(drained: &[bool]) -> ServiceSpec {
        let web = phalanx_testkit::config::checked().services.remove(0);
        let backend = |(last, drain): (u8, &bool)| BackendSpec {
            address: [10, 0, 2, last].into(),
            drain: *drain,
            ..web.backends[0].clone()
        };
        ServiceSpec {
            all_down: AllDown::Withdraw,
            backends: (0..).zip(drained).map(backend).collect(),
            ..web
        }
    }

    fn state(
        monitor: &mut BackendMonitor,
        now: Instant,
        services: &[ServiceSpec],
        health: &[Option<Health>],
        open: Option<bool>,
    ) -> Backends {
        let of = |_, backend: BackendId| match backend.ip() {
            IpAddr::V4(address) => health[usize::from(address.octets()[3])],
            IpAddr::V6(_) => None,
        };
        monitor.evaluate(now, services, of, |_| open).pop_first().map_or(Backends::Up, |(_, state)| state)
    }

    #[test]
    fn state_follows_health_drains_and_connections() {
        let web = || "web".to_owned();
        let table = [
            ([false, false], [None, None], false, Backends::Up),
            ([false, false], [BAD, GOOD], false, Backends::Up),
            ([false, false], [BAD, UNKNOWN], false, Backends::Unchecked(web())),
            ([false, false], [BAD, BAD], true, Backends::Down(web())),
            ([true, true], [None, None], false, Backends::Drained(web())),
            ([true, true], [GOOD, GOOD], true, Backends::Up),
            ([true, true], [BAD, BAD], true, Backends::Drained(web())),
            ([true, false], [GOOD, BAD], true, Backends::Up),
            ([true, false], [GOOD, BAD], false, Backends::Down(web())),
        ];
        for (drained, health, open, expected) in table {
            let (now, mut monitor) = (Instant::now(), BackendMonitor::default());
            let mut at = |now| state(&mut monitor, now, &[service(&drained)], &health, Some(open));
            at(now);
            assert_eq!(at(now + IDLE_AFTER), expected, "{drained:?} {health:?} {open}");
        }
    }

    #[test]
    fn only_withdrawing_services_affect_their_vip() {
        let fails_open = ServiceSpec { all_down: AllDown::Use, ..service(&[false]) };
        let withdraws = ServiceSpec { name: "api".to_owned(), ..service(&[false]).with_port(81) };
        let of =
            |services: &[_]| state(&mut BackendMonitor::default(), Instant::now(), services, &[BAD], None);
        assert_eq!(of(std::slice::from_ref(&fails_open)), Backends::Up);
        assert_eq!(of(&[withdraws, fails_open]), Backends::Down("api".to_owned()));
    }

    #[test]
    fn vip_without_backends_is_withdrawn_only_on_request_and_after_its_last_connection() {
        let of = |services: &[ServiceSpec], open| {
            let (now, mut monitor) = (Instant::now(), BackendMonitor::default());
            state(&mut monitor, now, services, &[GOOD], Some(open));
            state(&mut monitor, now + IDLE_AFTER, services, &[GOOD], Some(open))
        };
        let stays = || ServiceSpec { all_down: AllDown::Use, ..service(&[]) };
        assert_eq!(of(&[stays()], false), Backends::Missing("web".to_owned()));
        assert_eq!(of(&[stays(), service(&[false]).with_port(81)], false), Backends::Up);
        assert_eq!(of(&[service(&[])], true), Backends::Missing("web".to_owned()));
        assert_eq!(of(&[service(&[])], false), Backends::Drained("web".to_owned()));
    }

    #[test]
    fn service_is_idle_only_after_a_count_and_a_quiet_period() {
        let (start, mut monitor) = (Instant::now(), BackendMonitor::default());
        let mut at = |periods: u32, open| {
            state(&mut monitor, start + IDLE_AFTER * periods, &[service(&[true, true])], &[GOOD, BAD], open)
        };
        let uncounted = || Backends::Uncounted("web".to_owned());
        assert_eq!([at(0, None), at(1, None), at(2, Some(true))], [uncounted(), uncounted(), Backends::Up]);
        assert_eq!(
            [at(3, Some(false)), at(4, Some(false))],
            [uncounted(), Backends::Drained("web".to_owned())]
        );
        let ignored: Vec<IpAddr> = monitor.watched.values().flatten().map(|backend| backend.ip()).collect();
        assert_eq!(ignored, [IpAddr::from([10, 0, 2, 1])]);
    }
}
