//! Gives a member's [`Decisions`] its services and the results of its checks.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_config::{
    BackendSpec, CheckTarget, EffectiveServices, HealthKind, HealthSpec, OnFailure, OwnerSite, Protocol,
    ServiceSpec,
};
use phalanx_control::overrides::{OverrideSubject, OverrideValue, Overrides};
use phalanx_decisions::backends::{CheckResult, Health, HealthChange, MemberServices, Subscriber};
use phalanx_flow::BackendId;
use phalanx_flow::key::{TCP, UDP};
use phalanx_forwarder::BackendKey;

use super::coordination::key_of;
use super::node::{self, Node, Process, TCP_PORT, UDP_PORT};
use crate::member::{Decisions, checked};
use crate::settings::Settings;

/// The interval of the checks, which is also their timeout.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The consecutive results that change a backend's health.
const RISE_AND_FALL: u32 = 2;

/// One daemon's running checks.
#[derive(Default)]
pub(super) struct BackendChecks {
    checks: Vec<Check>,
}

/// One service's check of a backend.
struct Check {
    backend: usize,
    is_tcp: bool,
    subscriber: Subscriber,
}

impl Process {
    /// The backends that are unhealthy in the selection in force.
    pub fn unhealthy_backends(&self) -> BTreeSet<usize> {
        self.decisions.failed.iter().flat_map(|failed| &failed.unhealthy).map(node::backend_number).collect()
    }

    /// The backends whose TCP connections are reset.
    pub fn reset_backends(&self) -> BTreeSet<usize> {
        let services = self.decisions.services.served.iter().zip(&self.decisions.failed);
        let of_tcp = services.filter(|(service, _)| service.protocol == Protocol::Tcp);
        of_tcp.flat_map(|(_, failed)| &failed.evicted).map(node::backend_number).collect()
    }

    /// The backends that an override drains.
    pub fn drained_backends(&self, clock: Instant) -> BTreeSet<usize> {
        let overrides = self.decisions.overrides.overrides();
        let drains = overrides.active(clock).filter(|(_, set)| set.value == OverrideValue::Drain);
        let backend = |(subject, _): (&OverrideSubject, _)| match subject {
            OverrideSubject::Backend(_, key) => Some(node::number_of_address(key.address)),
            _ => None,
        };
        drains.filter_map(backend).collect()
    }

    /// Returns true if a service has no healthy backend, and uses the others.
    pub(super) fn fails_open(&self) -> bool {
        self.decisions.verdicts.health().any_falls_back()
    }
}

impl BackendChecks {
    /// Replaces the services and their checks. A new backend's first check has the result `outcome`.
    pub(super) fn reload(
        &mut self,
        own: &mut Decisions,
        clock: Instant,
        services: MemberServices,
        outcome: impl Fn(usize) -> CheckResult,
    ) {
        self.checks.clear();
        for (key, subscribers) in own.verdicts.reload_checks(&services.served, false).checks {
            let backend = node::backend_number(&key.backend);
            let is_tcp = key.socket.port() == TCP_PORT;
            self.checks.extend(subscribers.into_iter().map(|subscriber| Check {
                backend,
                is_tcp,
                subscriber,
            }));
        }
        own.services = Arc::new(services);
        let statuses = own.verdicts.checks().statuses();
        let unchecked = statuses.iter().filter(|check| matches!(check.health(), Health::Unknown { .. }));
        let unchecked: BTreeSet<usize> =
            unchecked.map(|check| node::backend_number(&check.backend)).collect();
        for backend in unchecked {
            self.decide(own, clock, backend, outcome(backend));
        }
    }

    /// Records one check of a backend, in all services or only in those for TCP.
    pub(super) fn record(
        &mut self,
        own: &mut Decisions,
        clock: Instant,
        backend: usize,
        outcome: CheckResult,
        is_tcp_only: bool,
    ) {
        let took = if outcome == CheckResult::Silent { CHECK_INTERVAL } else { Duration::ZERO };
        let checked = checked(clock.checked_sub(took).unwrap_or(clock), clock, outcome);
        let checks =
            self.checks.iter().filter(|check| check.backend == backend && (check.is_tcp || !is_tcp_only));
        let changes: Vec<HealthChange> =
            checks.filter_map(|check| check.subscriber.record(&checked)).collect();
        own.with_verdicts(clock, |verdicts, context| verdicts.handle_changes(context, changes));
    }

    /// Records as many checks as change a backend's health. The schedule says when a member's checks decide.
    pub(super) fn decide(
        &mut self,
        own: &mut Decisions,
        clock: Instant,
        backend: usize,
        outcome: CheckResult,
    ) {
        for _ in 0..RISE_AND_FALL {
            self.record(own, clock, backend, outcome, false);
        }
    }
}

/// Returns the services in the order of [`node::services`], with the overrides applied.
pub(super) fn member_services(
    settings: &Settings,
    node: &Node,
    overrides: &Overrides,
    clock: Instant,
) -> MemberServices {
    let sites = settings.site_names();
    let is_overridden = |backend| {
        let (service, key) = key_of(settings, backend);
        overrides.get(clock, &OverrideSubject::Backend(service, key)).is_some()
    };
    let spec = |id: BackendId, backend: usize| BackendSpec {
        port: BackendKey::of(&id).port,
        weight: 1,
        drain: !node.is_enabled[backend] || is_overridden(backend),
        site: sites.get(backend % settings.sites).cloned().unwrap_or_default(),
        ..BackendSpec::new(id.ip())
    };
    let mut services = Vec::new();
    for vip in node::addresses(settings) {
        for (port, protocol, number) in [(TCP_PORT, Protocol::Tcp, TCP), (UDP_PORT, Protocol::Udp, UDP)] {
            let listed = node::listed_backends(settings, node, number);
            services.push(ServiceSpec {
                gue_port: node::GUE_PORT,
                local_percent: 0,
                slow_start: settings.balance.slow_start,
                health: Some(check(settings, port)),
                backends: listed
                    .iter()
                    .map(|backend| spec(node::backend_id(settings, vip, *backend), *backend))
                    .collect(),
                ..ServiceSpec::new(
                    String::new(),
                    SocketAddr::new(vip, port),
                    protocol,
                    node::method(settings),
                )
            });
        }
    }
    let served = EffectiveServices::new(services);
    MemberServices {
        of_all_sites: served.clone(),
        served,
        foreign: BTreeSet::new(),
        site: node.site.clone(),
        sites,
        owner_site: if settings.near { OwnerSite::Entry } else { OwnerSite::Any },
    }
}

fn check(settings: &Settings, port: u16) -> HealthSpec {
    HealthSpec {
        interval: CHECK_INTERVAL,
        retry_interval: CHECK_INTERVAL,
        timeout: CHECK_INTERVAL,
        connect_timeout: CHECK_INTERVAL,
        rise: RISE_AND_FALL,
        fall: RISE_AND_FALL,
        on_failure: if settings.coordination { OnFailure::Reset } else { OnFailure::default() },
        ..HealthSpec::new(HealthKind::Tcp, CheckTarget::Vip, port)
    }
}
