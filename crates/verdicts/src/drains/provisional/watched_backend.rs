//! What a member has seen of one backend that members may drain by themselves, and of the backends that replace it.

use std::time::{Duration, Instant};

use phalanx_config::{BackendSpec, ServiceSpec, Spares};
use phalanx_control::overrides::{Override, OverrideValue, Version};
use phalanx_flow::BackendId;
use phalanx_forwarder::{Route, Totals};

use super::contacts::{Gap, Silence};
use super::{is_failure, route};
use crate::drains::manual_recovery::CheckHistory;
use crate::{Health, HealthTable};

/// A member has noticed the silence of a site within this time, which is above the idle timeout of its connections.
const NOTICE_TIME: Duration = Duration::from_secs(10);

/// The counters of a backend in use are read this often. That visits those of all services.
const COUNT_EVERY: Duration = Duration::from_secs(1);

/// Returns this member's own check of one of the service's backends.
pub(super) type Checks<'a> = &'a dyn Fn(BackendId) -> Option<CheckHistory>;

#[derive(Default)]
pub(super) struct WatchedBackend {
    /// `None` unless the service has `on_recovery = "manual"`, and the backend has a check.
    settings: Option<Settings>,
    pub(super) healthy_since: Option<Instant>,
    is_usable: bool,
    pool: Pool,
    /// The backends that take its place, each with its count of connections before it did. Empty while it is in use.
    substitutes: Vec<(Route, u64)>,
    failover: Failover,
    /// The substitute behind [`Failover::Replaced`] has passed a check since this backend began to fail.
    is_replacement_confirmed: bool,
    /// The latest override of an operator that this member has seen.
    operator_version: Option<Version>,
    /// Its failed checks since it was last in use.
    failures: Option<Failures>,
    last_success_at: Option<Instant>,
    /// The connections that this member has given it, and when they were counted.
    connections: Option<(u64, Instant)>,
    /// When that count last rose.
    used_at: Option<Instant>,
    /// This member has made its drain firm.
    pub(super) has_failed_over: bool,
    /// It has been usable or drained since this member started.
    has_history: bool,
    /// It is unhealthy, and its service's only regular backend.
    is_failed_primary: bool,
}

struct Settings {
    route: Route,
    site: String,
    serving_sites: Vec<String>,
    interval: Duration,
    timeout: Duration,
    /// All members have noticed a failure within this time.
    detection: Duration,
}

/// Whether another regular backend was usable when this one last was. The service then has no single writer.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Pool {
    #[default]
    Alone,
    Shared,
    /// The others have just failed, perhaps by a fault that is about to hit this one too.
    LastSince(Instant),
}

/// How far the backend has been replaced, while no firm drain and no operator has settled that.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Failover {
    #[default]
    None,
    /// It has failed for this member, and is not drained.
    Undrained,
    /// Likewise, and a substitute has got a connection and has failed no check since.
    Replaced(Peers),
    /// It has had a provisional drain, which may be cleared before it is back in use here.
    Provisional,
}

/// Whether a substitute has got a connection, and has failed no check since.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SubstituteUse {
    None,
    Unconfirmed,
    /// It has also passed a check since the backend began to fail.
    Confirmed,
}

/// What the peers' latest votes say of a backend that this member finds unhealthy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Peers {
    NotAsked,
    NoObjection,
    ObjectSince(Instant),
}

#[derive(Clone, Copy)]
struct Failures {
    /// The end of the first failed check.
    since: Instant,
    count: u64,
    sampled_at: Instant,
    /// The latest failed check ended after this time.
    last_after: Instant,
}

/// What follows from a substitute's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    FirmDrain,
    /// A peer has kept using the backend.
    Dispute,
}

impl WatchedBackend {
    /// Notes the health of the service's backend at `index`, before it takes effect.
    pub(super) fn handle_health<'a>(
        &mut self,
        now: Instant,
        (service, index): (&ServiceSpec, usize),
        is_pool: bool,
        health: &HealthTable,
        traffic: impl Fn() -> &'a Totals,
    ) {
        let spec = &service.backends[index];
        let result = health.get(service.key(), service.backend_id(spec));
        let is_unhealthy = result == Some(Health::Unhealthy);
        let was_usable = std::mem::replace(&mut self.is_usable, is_usable(service, spec, health));
        self.set_healthy(now, result == Some(Health::Healthy));
        self.settings = Settings::of(service, spec);
        let Some(settings) = &self.settings else { return };
        self.has_history |= self.is_usable || spec.drain;
        self.is_failed_primary =
            is_unhealthy && !spec.spare && service.backends.iter().filter(|one| !one.spare).count() == 1;
        if self.is_usable {
            self.has_failed_over = false;
            if is_pool {
                self.pool = Pool::Shared;
            } else if self.pool == Pool::Shared {
                self.pool = Pool::LastSince(now);
            }
            return;
        }
        if was_usable {
            if matches!(self.pool, Pool::LastSince(at) if now > at + settings.detection) {
                self.pool = Pool::Alone;
            }
            let has_failed = is_unhealthy && spec.effective_weight() > 0;
            if has_failed && self.pool == Pool::Alone && self.failover == Failover::None {
                self.failover = Failover::Undrained;
            }
        }
        let known = std::mem::take(&mut self.substitutes);
        let count = |route| {
            let before = known.iter().find(|(known, _)| *known == route).copied();
            before.unwrap_or_else(|| (route, connections(traffic(), &route)))
        };
        self.substitutes = substitutes(service, index, self.pool != Pool::Alone).map(count).collect();
    }

    pub(super) fn set_healthy(&mut self, now: Instant, is_healthy: bool) {
        self.healthy_since = is_healthy.then(|| self.healthy_since.unwrap_or(now));
    }

    /// Returns true once a spare has got a connection in place of a primary that had failed before this member started.
    pub(super) fn poll_replaced<'a>(&mut self, traffic: impl Fn() -> &'a Totals) -> bool {
        if !self.is_failed_primary || self.has_history || !self.has_used_substitute(traffic) {
            return false;
        }
        self.has_history = true;
        self.failover = Failover::Undrained;
        true
    }

    /// Follows the backend's `latest` override, the checks and the counters.
    pub(super) fn poll<'a>(
        &mut self,
        now: Instant,
        latest: Option<&Override>,
        checks: Checks<'_>,
        traffic: impl Fn() -> &'a Totals + Copy,
    ) -> Option<Outcome> {
        let Settings { route, detection, .. } = *self.settings.as_ref()?;
        let check = checks(route.backend)?;
        self.note_check(now, &check);
        self.note_override(latest);
        if self.connections.is_none_or(|(_, at)| now >= at + COUNT_EVERY) {
            self.count_connections(now, traffic);
        }
        if self.failover == Failover::Undrained || self.awaits_votes() && !self.is_replacement_confirmed {
            let substitute = self.substitute_use(checks, traffic);
            self.is_replacement_confirmed = substitute == SubstituteUse::Confirmed;
            if substitute == SubstituteUse::None {
                self.failover = Failover::Undrained;
            } else if self.failover == Failover::Undrained {
                self.failover = Failover::Replaced(Peers::NotAsked);
            }
        }
        let is_returning = self.is_usable || check.failing_since.is_none();
        let outcome = match self.failover {
            Failover::Provisional if self.has_used_substitute(traffic) => Some(Outcome::FirmDrain),
            // The backend's return cannot wait for the substitute's next check.
            Failover::Replaced(_) if !self.is_replacement_confirmed && !is_returning => None,
            Failover::Replaced(Peers::NoObjection) => Some(Outcome::FirmDrain),
            Failover::Replaced(Peers::NotAsked) if is_returning => Some(Outcome::FirmDrain),
            Failover::Replaced(Peers::ObjectSince(at)) if is_returning || now > at + detection => {
                Some(Outcome::Dispute)
            }
            _ => None,
        };
        self.has_failed_over |= outcome == Some(Outcome::FirmDrain);
        if outcome.is_some() || self.is_usable {
            self.failover = Failover::None;
        }
        if self.is_usable {
            self.substitutes.clear();
        }
        outcome
    }

    /// Notes whether this member has given the backend a connection since the last count.
    pub(super) fn count_connections<'a>(&mut self, now: Instant, traffic: impl Fn() -> &'a Totals) {
        let Some(settings) = self.settings.as_ref().filter(|_| self.pool != Pool::Shared) else { return };
        let count = connections(traffic(), &settings.route);
        if self.connections.replace((count, now)).is_some_and(|(before, _)| count > before) {
            self.used_at = Some(now);
        }
    }

    /// Returns true if the peers' votes decide whether the backend is drained.
    pub(super) const fn awaits_votes(&self) -> bool {
        matches!(self.failover, Failover::Replaced(_))
    }

    /// Notes whether a peer does not find the backend unhealthy.
    pub(super) fn handle_objection(&mut self, now: Instant, is_objected: bool) {
        let Failover::Replaced(peers) = &mut self.failover else { return };
        *peers = match *peers {
            _ if !is_objected => Peers::NoObjection,
            Peers::ObjectSince(at) => Peers::ObjectSince(at),
            Peers::NotAsked | Peers::NoObjection => Peers::ObjectSince(now),
        };
    }

    pub(super) fn site(&self) -> Option<&str> {
        self.settings.as_ref().map(|settings| settings.site.as_str())
    }

    pub(super) fn is_checked_at(&self, site: &str) -> bool {
        self.settings.as_ref().is_some_and(|Settings { serving_sites, .. }| {
            serving_sites.is_empty() || serving_sites.iter().any(|name| name == site)
        })
    }

    /// Returns true if the backend is healthy, and has failed only the checks that its site's `silence` explains.
    pub(super) fn has_failed_only_in(&self, silence: Silence) -> bool {
        let (Some(settings), Some(failures), Some(ended_at)) =
            (&self.settings, self.failures, silence.ended_at)
        else {
            return false;
        };
        let began_with_silence = failures.since + NOTICE_TIME >= silence.since
            && failures.since <= silence.since + settings.interval + settings.timeout;
        began_with_silence
            && failures.last_after < ended_at + settings.timeout
            && self.healthy_since.is_some()
    }

    /// Returns true if this member has given the backend a connection during a `gap`, in which it also passed a check. A
    /// failure that began after the gap is one that the members have agreed on.
    pub(super) fn was_used_in(&self, gap: Gap) -> bool {
        let has_failed_since = self.failures.is_some_and(|failures| failures.since > gap.last);
        self.used_at > Some(gap.since) && self.last_success_at > Some(gap.since) && !has_failed_since
    }

    fn note_check(&mut self, now: Instant, check: &CheckHistory) {
        self.last_success_at = check.last_success_at;
        let count = check.failures;
        match (&mut self.failures, check.failing_since) {
            (_, None) if self.is_usable => self.failures = None,
            (Some(failures), _) => {
                if std::mem::replace(&mut failures.count, count) != count {
                    failures.last_after = failures.sampled_at;
                }
                failures.sampled_at = now;
            }
            (None, Some(since)) => {
                self.failures = Some(Failures { since, count, sampled_at: now, last_after: since });
            }
            (None, None) => {}
        }
    }

    fn note_override(&mut self, latest: Option<&Override>) {
        let Some(latest) = latest else { return };
        if is_failure(latest) && latest.value == OverrideValue::Drain {
            self.failover = if latest.is_provisional() { Failover::Provisional } else { Failover::None };
        } else if latest.cause().is_none() {
            let is_new = self.operator_version.replace(latest.version) != Some(latest.version);
            // A witness repeats an operator's weight when it clears a provisional drain.
            let may_be_repeated =
                self.failover == Failover::Provisional && matches!(latest.value, OverrideValue::Weight(_));
            if is_new && !may_be_repeated {
                self.failover = Failover::None;
            }
        }
    }

    fn has_used_substitute<'a>(&self, traffic: impl Fn() -> &'a Totals) -> bool {
        self.substitutes.iter().any(|(route, before)| connections(traffic(), route) > *before)
    }

    /// A member that is cut off from all backends sends SYNs to the one whose check fails last. So a substitute's connection
    /// stops counting when its check fails.
    fn substitute_use<'a>(&mut self, checks: Checks<'_>, traffic: impl Fn() -> &'a Totals) -> SubstituteUse {
        let failing_since = self.failures.map(|failures| failures.since);
        let mut found = SubstituteUse::None;
        for (route, before) in &mut self.substitutes {
            let check = checks(route.backend);
            let count = connections(traffic(), route);
            if check.as_ref().is_some_and(|check| check.failing_since.is_some()) {
                *before = count;
            }
            if count <= *before {
                continue;
            }
            let has_passed =
                failing_since.is_some() && check.and_then(|check| check.last_success_at) > failing_since;
            found = found.max(if has_passed { SubstituteUse::Confirmed } else { SubstituteUse::Unconfirmed });
        }
        found
    }
}

impl Settings {
    fn of(service: &ServiceSpec, backend: &BackendSpec) -> Option<Self> {
        let check = service.health_of(backend).filter(|_| service.has_manual_recovery())?;
        Some(Self {
            route: route(service, backend),
            site: backend.site.clone(),
            serving_sites: service.sites.clone(),
            interval: check.interval,
            timeout: check.timeout,
            detection: (check.interval + check.timeout) * (check.fall + 1),
        })
    }
}

pub(super) fn is_usable(service: &ServiceSpec, backend: &BackendSpec, health: &HealthTable) -> bool {
    backend.effective_weight() > 0 && health.is_usable(service.key(), service.backend_id(backend))
}

/// Iterates over the backends that get new connections only in place of the one at index `failed`: the spares behind it,
/// and the replicas of a single writer.
fn substitutes(service: &ServiceSpec, failed: usize, is_in_pool: bool) -> impl Iterator<Item = Route> {
    let is_substitute = move |(index, other): &(usize, &BackendSpec)| {
        if service.backends[failed].spare {
            other.spare && service.spares == Spares::First && *index > failed
        } else {
            other.spare || !is_in_pool && *index != failed
        }
    };
    service.backends.iter().enumerate().filter(is_substitute).map(|(_, other)| route(service, other))
}

/// Returns a count that rises with each connection that this member forwards to the backend, or chooses it for. The other
/// holder may forward the SYN, and need not have noticed the failure.
///
/// Datagrams count as connections, because a stateless service has none, and a moved UDP flow is not new.
fn connections(traffic: &Totals, route: &Route) -> u64 {
    let total = traffic.get(route);
    let forwarded = if route.protocol == phalanx_flow::key::UDP { total.packets } else { total.connections };
    forwarded + traffic.choices(route)
}
