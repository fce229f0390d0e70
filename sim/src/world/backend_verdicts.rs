//! Gives a member's [`Verdicts`] its services and the results of its checks, and puts each selection in force.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use phalanx_config::{
    BackendSpec, CheckTarget, EffectiveServices, HealthKind, HealthSpec, OnFailure, OwnerSite, Protocol,
    ServiceSpec,
};
use phalanx_control::overrides::{OverrideExchange, OverrideValue, Subject};
use phalanx_control::{Control, FailedBackends};
use phalanx_decisions::backends::{
    CheckResult, Checked, Context, Health, HealthChange, LostMember, MemberServices, PeerViews, Selection,
    Subscriber, Verdicts,
};
use phalanx_flow::{BackendId, MemberId};
use phalanx_forwarder::{BackendKey, Totals};
use phalanx_membership::{ClusterView, View};

use super::coordination::key_of;
use super::node::{self, Node, TCP_PORT, UDP_PORT};
use crate::settings::Settings;

/// The interval of the checks, which is also their timeout.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The consecutive results that change a backend's health.
const RISE_AND_FALL: u32 = 2;

/// One daemon's verdicts, and its running checks.
pub struct BackendVerdicts {
    /// The verdicts.
    pub verdicts: Verdicts,
    /// The overrides.
    pub overrides: OverrideExchange,
    /// The members that are confirmed dead.
    pub(super) lost: BTreeMap<MemberId, LostMember>,
    services: Arc<MemberServices>,
    checks: Vec<Check>,
    /// The failed backends of each service, as the packet path has them.
    failed: Vec<FailedBackends>,
}

/// One service's check of a backend.
struct Check {
    backend: usize,
    is_tcp: bool,
    subscriber: Subscriber,
}

impl BackendVerdicts {
    pub(super) fn new(node: &Node) -> Self {
        Self {
            verdicts: Verdicts::new(node.id, node.address.ip()),
            overrides: OverrideExchange::default(),
            lost: BTreeMap::new(),
            services: Arc::default(),
            checks: Vec::new(),
            failed: Vec::new(),
        }
    }

    /// The backends that are unhealthy in the selection in force.
    pub fn unhealthy(&self) -> BTreeSet<usize> {
        self.failed.iter().flat_map(|failed| &failed.unhealthy).map(node::backend_number).collect()
    }

    /// The backends whose TCP connections are reset.
    pub fn reset(&self) -> BTreeSet<usize> {
        let of_tcp = self
            .services
            .served
            .iter()
            .zip(&self.failed)
            .filter(|(service, _)| service.protocol == Protocol::Tcp);
        of_tcp.flat_map(|(_, failed)| &failed.evicted).map(node::backend_number).collect()
    }

    /// The backends that an override drains.
    pub fn drained(&self, clock: Instant) -> BTreeSet<usize> {
        let drains =
            self.overrides.overrides().active(clock).filter(|(_, set)| set.value == OverrideValue::Drain);
        let backend = |(subject, _): (&Subject, _)| match subject {
            Subject::Backend(_, key) => Some(node::number_of_address(key.address)),
            _ => None,
        };
        drains.filter_map(backend).collect()
    }

    /// Returns true if a service has no healthy backend, and uses the others.
    pub(super) fn fails_open(&self) -> bool {
        self.verdicts.health().any_falls_back()
    }

    /// Gives the verdicts an input.
    pub(super) fn with<R>(
        &mut self,
        clock: Instant,
        input: impl FnOnce(&mut Verdicts, &mut Context<'_>) -> R,
    ) -> R {
        // Only automatic drains need the time of day and the counters, and these services have none.
        let mut context =
            Context { now: clock, wall_ms: 0, overrides: &mut self.overrides, traffic: &Totals::default };
        input(&mut self.verdicts, &mut context)
    }

    pub(super) fn handle_view(&mut self, clock: Instant, view: &Arc<View>) {
        let cluster = Arc::new(ClusterView::from(&**view));
        let peers = PeerViews { view: Arc::clone(view), cluster, lost: self.lost.clone() };
        self.with(clock, |verdicts, context| verdicts.handle_peers(context, peers));
    }

    /// Replaces the services with those of the node's configuration and overrides. A new backend's first check has the
    /// result `outcome`.
    pub(super) fn reload(
        &mut self,
        clock: Instant,
        settings: &Settings,
        node: &Configuration,
        outcome: impl Fn(usize) -> CheckResult,
    ) {
        let served = EffectiveServices::new(services(settings, node, self, clock));
        self.checks.clear();
        for (key, subscribers) in self.verdicts.reload_checks(&served, false).checks {
            let backend = node::backend_number(&key.backend);
            let is_tcp = key.socket.port() == TCP_PORT;
            self.checks.extend(subscribers.into_iter().map(|subscriber| Check {
                backend,
                is_tcp,
                subscriber,
            }));
        }
        self.services = Arc::new(MemberServices {
            of_all_sites: served.clone(),
            served,
            foreign: BTreeSet::new(),
            site: node.site.clone(),
            sites: settings.site_names(),
            owner_site: if settings.near { OwnerSite::Entry } else { OwnerSite::Any },
        });
        let statuses = self.verdicts.checks().statuses();
        let unchecked = statuses.iter().filter(|check| matches!(check.health(), Health::Unknown { .. }));
        let unchecked: BTreeSet<usize> =
            unchecked.map(|check| node::backend_number(&check.backend)).collect();
        for backend in unchecked {
            self.decide(clock, backend, outcome(backend));
        }
    }

    /// Records one check of a backend, in all services or only in those for TCP.
    pub(super) fn record(&mut self, clock: Instant, backend: usize, outcome: CheckResult, is_tcp_only: bool) {
        let took = if outcome == CheckResult::Silent { CHECK_INTERVAL } else { Duration::ZERO };
        let checked = Checked {
            began: clock.checked_sub(took).unwrap_or(clock),
            ended: clock,
            wall_clock: SystemTime::UNIX_EPOCH,
            outcome,
            reason: String::new(),
            symptom: None,
        };
        let checks =
            self.checks.iter().filter(|check| check.backend == backend && (check.is_tcp || !is_tcp_only));
        let changes: Vec<HealthChange> =
            checks.filter_map(|check| check.subscriber.record(&checked)).collect();
        self.with(clock, |verdicts, context| verdicts.handle_changes(context, changes));
    }

    /// Records as many checks as change a backend's health. The schedule says when a member's checks decide.
    pub(super) fn decide(&mut self, clock: Instant, backend: usize, outcome: CheckResult) {
        for _ in 0..RISE_AND_FALL {
            self.record(clock, backend, outcome, false);
        }
    }

    /// Selects the backends by the latest results. Returns them, and the failed ones.
    pub(super) fn select(&mut self, clock: Instant) -> (Selection, &[FailedBackends]) {
        let services = Arc::clone(&self.services);
        let selection = self.verdicts.select(clock, &services, false);
        self.failed = self
            .with(clock, |verdicts, context| verdicts.handle_in_force(context, &services, &selection))
            .failed;
        (selection, &self.failed)
    }

    /// Selects the backends, and passes them to the packet path. Returns the time of the next step of a slow start.
    pub(super) fn install(&mut self, clock: Instant, control: &mut Control) -> Option<Instant> {
        let services = Arc::clone(&self.services);
        let selection = self.verdicts.select(clock, &services, false);
        let in_force =
            self.with(clock, |verdicts, context| verdicts.handle_in_force(context, &services, &selection));
        in_force.install(clock, control);
        self.failed = in_force.failed;
        selection.slow_start.poll_timeout()
    }
}

/// The part of a member's configuration file that is about backends.
pub(super) struct Configuration {
    site: String,
    /// For each backend, whether the file drains it.
    drained: Vec<bool>,
    /// The backends of the TCP services and of the UDP services.
    listed: [Vec<usize>; 2],
}

impl Configuration {
    pub(super) fn of(settings: &Settings, node: &Node) -> Self {
        Self {
            site: node.site.clone(),
            drained: node.is_enabled.iter().map(|is_enabled| !is_enabled).collect(),
            listed: [phalanx_flow::key::TCP, phalanx_flow::key::UDP]
                .map(|protocol| node::listed_backends(settings, node, protocol)),
        }
    }
}

/// Returns the services in the order of [`node::services`], with the overrides applied.
fn services(
    settings: &Settings,
    file: &Configuration,
    own: &BackendVerdicts,
    clock: Instant,
) -> Vec<ServiceSpec> {
    let sites = settings.site_names();
    let is_overridden = |backend| {
        let (service, key) = key_of(settings, backend);
        own.overrides.overrides().get(clock, &Subject::Backend(service, key)).is_some()
    };
    let spec = |id: BackendId, backend: usize| BackendSpec {
        port: BackendKey::of(&id).port,
        weight: 1,
        drain: file.drained[backend] || is_overridden(backend),
        site: sites.get(backend % settings.sites).cloned().unwrap_or_default(),
        ..BackendSpec::new(id.ip())
    };
    let mut services = Vec::new();
    for vip in node::addresses(settings) {
        let kinds = [(TCP_PORT, Protocol::Tcp), (UDP_PORT, Protocol::Udp)];
        for ((port, protocol), listed) in kinds.into_iter().zip(&file.listed) {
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
    services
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
