//! What a member has seen of one backend that members may drain by themselves, and of the backends that replace it.

use std::time::{Duration, Instant};

use phalanx_config::{BackendSpec, ServiceSpec, Spares};
use phalanx_control::overrides::{Override, OverrideValue, Version};
use phalanx_flow::BackendId;
use phalanx_forwarder::{Totals, TrafficKey};

use super::contacts::{Gap, Silence};
use super::{is_failure, route};
use crate::backends::{BackendCheck, Health, HealthTable};

/// A member has noticed the silence of a site within this time, which is above the idle timeout of its connections.
const NOTICE_TIME: Duration = Duration::from_secs(10);

/// The counters of a backend in use are read this often. That visits those of all services.
const COUNT_EVERY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct WatchedBackend {
    /// `None` unless the service drains failed backends, and the backend has a check.
    settings: Option<Settings>,
    pub(super) healthy_since: Option<Instant>,
    is_usable: bool,
    pool: Pool,
    /// The backends that take its place, each with its count of connections before it did. Empty while it is in use.
    substitutes: Vec<(TrafficKey, u64)>,
    /// It has had a provisional drain, which may be cleared before it is back in use here.
    had_provisional_drain: bool,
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
}

struct Settings {
    route: TrafficKey,
    site: String,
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

#[derive(Clone, Copy)]
struct Failures {
    /// The end of the first failed check.
    since: Instant,
    count: u64,
    sampled_at: Instant,
    /// The latest failed check ended after this time.
    last_after: Instant,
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
        let was_usable = std::mem::replace(&mut self.is_usable, is_usable(service, spec, health));
        self.set_healthy(now, result == Some(Health::Healthy));
        self.settings = Settings::of(service, spec);
        let Some(settings) = &self.settings else { return };
        if self.is_usable {
            self.has_failed_over = false;
            if is_pool {
                self.pool = Pool::Shared;
            } else if self.pool == Pool::Shared {
                self.pool = Pool::LastSince(now);
            }
            return;
        }
        // It has outlasted the others for longer than a common fault explains, so it was the service's only writer.
        if was_usable && matches!(self.pool, Pool::LastSince(at) if now > at + settings.detection) {
            self.pool = Pool::Alone;
        }
        // Each substitute keeps its count from the time of the failure, so that any later connection shows.
        let known = std::mem::take(&mut self.substitutes);
        let count = |route| {
            let before = known.iter().find(|(known, _)| *known == route).copied();
            before.unwrap_or_else(|| (route, connections(traffic(), &route)))
        };
        self.substitutes = substitutes(service, index, self.pool != Pool::Alone).map(count).collect();
    }

    pub(super) fn set_healthy(&mut self, now: Instant, is_healthy: bool) {
        if is_healthy {
            self.healthy_since.get_or_insert(now);
        } else {
            self.healthy_since = None;
        }
    }

    /// Follows the backend's `latest` override, its check and the counters. Returns true once a substitute's connection has made
    /// its provisional drain firm.
    pub(super) fn poll_firm_drain<'a>(
        &mut self,
        now: Instant,
        latest: Option<&Override>,
        check: impl Fn(BackendId) -> Option<BackendCheck>,
        traffic: impl Fn() -> &'a Totals + Copy,
    ) -> bool {
        let Some(check) = self.settings.as_ref().and_then(|settings| check(settings.route.backend)) else {
            return false;
        };
        self.note_check(now, &check);
        self.note_override(latest);
        if self.connections.is_none_or(|(_, at)| now >= at + COUNT_EVERY) {
            self.count_connections(now, traffic);
        }
        // A substitute that got a connection may have writes that the backend lacks, so the drain must stay.
        let is_firm = self.had_provisional_drain && self.has_used_substitute(traffic);
        self.has_failed_over |= is_firm;
        if is_firm || self.is_usable {
            self.had_provisional_drain = false;
        }
        if self.is_usable {
            self.substitutes.clear();
        }
        is_firm
    }

    /// Notes whether this member has given the backend a connection since the last count.
    pub(super) fn count_connections<'a>(&mut self, now: Instant, traffic: impl Fn() -> &'a Totals) {
        let Some(settings) = self.settings.as_ref().filter(|_| self.pool != Pool::Shared) else { return };
        let count = connections(traffic(), &settings.route);
        if self.connections.replace((count, now)).is_some_and(|(before, _)| count > before) {
            self.used_at = Some(now);
        }
    }

    pub(super) fn site(&self) -> Option<&str> {
        self.settings.as_ref().map(|settings| settings.site.as_str())
    }

    /// Returns true if the backend is healthy, and has failed only the checks that its site's `silence` explains.
    pub(super) fn has_failed_only_in(&self, silence: Silence) -> bool {
        let (Some(settings), Some(failures), Some(ended_at)) =
            (&self.settings, self.failures, silence.ended_at)
        else {
            return false;
        };
        // The first failure may precede the noticed silence, and must follow it within one check. No check that began after
        // the silence may have failed.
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
        let is_after_start = |at: Option<Instant>| at.is_some_and(|at| at > gap.since);
        is_after_start(self.used_at) && is_after_start(self.last_success_at) && !has_failed_since
    }

    /// Follows the backend's run of failed checks, which ends only when it is in use again.
    fn note_check(&mut self, now: Instant, check: &BackendCheck) {
        self.last_success_at = check.last_success_at;
        let count = check.bad;
        match (&mut self.failures, check.failing_since) {
            (_, None) if self.is_usable => self.failures = None,
            (Some(failures), _) => {
                // A further check has failed since the last sample.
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

    /// Notes whether the backend's drain may still become firm. An operator's later drain or undrain ends that.
    fn note_override(&mut self, latest: Option<&Override>) {
        let Some(latest) = latest else { return };
        if is_failure(latest) && latest.value == OverrideValue::Drain {
            self.had_provisional_drain = latest.is_provisional();
        } else if latest.cause().is_none() {
            let is_new = self.operator_version.replace(latest.version) != Some(latest.version);
            // A witness repeats an operator's weight when it clears a provisional drain.
            if is_new && !matches!(latest.value, OverrideValue::Weight(_)) {
                self.had_provisional_drain = false;
            }
        }
    }

    fn has_used_substitute<'a>(&self, traffic: impl Fn() -> &'a Totals) -> bool {
        self.substitutes.iter().any(|(route, before)| connections(traffic(), route) > *before)
    }
}

impl Settings {
    fn of(service: &ServiceSpec, backend: &BackendSpec) -> Option<Self> {
        let check = service.health_of(backend).filter(|_| service.drains_failed_backends())?;
        Some(Self {
            route: route(service, backend),
            site: backend.site.clone(),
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
fn substitutes(service: &ServiceSpec, failed: usize, is_in_pool: bool) -> impl Iterator<Item = TrafficKey> {
    let is_substitute = move |(index, other): &(usize, &BackendSpec)| {
        if service.backends[failed].spare {
            other.spare && service.spares == Spares::First && *index > failed
        } else {
            other.spare || (!is_in_pool && *index != failed)
        }
    };
    service.backends.iter().enumerate().filter(is_substitute).map(|(_, other)| route(service, other))
}

/// Returns a count that rises with each connection that this member forwards to the backend, or chooses it for. The other
/// holder may forward the SYN, and need not have noticed the failure.
///
/// Datagrams count as connections, because a stateless service has none, and a moved UDP flow is not new.
fn connections(traffic: &Totals, route: &TrafficKey) -> u64 {
    let total = traffic.get(route);
    let forwarded = if route.protocol == phalanx_flow::key::UDP { total.packets } else { total.connections };
    forwarded + traffic.choices(route)
}
