//! Builds the admin API's list of services and backends.

use std::collections::{BTreeMap, HashMap, HashSet};

use phalanx_admin::{BackendHealth, BackendStatus, Occupancy, Override, ServiceStatus, Services};
use phalanx_advertise::Advertisements;
use phalanx_config::{BackendSites, ServiceSpec};
use phalanx_control::overrides::OverrideSubject;
use phalanx_decisions::backends::{BackendCheck, Health, expects_vacancy, lacking_roles};
use phalanx_decisions::sites::site_results;
use phalanx_flow::{BackendId, Method};
use phalanx_forwarder::engine::wall_ms;
use phalanx_forwarder::{BackendKey, ServiceKey};
use phalanx_status::{ClusterTotals, ServiceBackend, ServiceDirectory, WireUsage, sources};

use super::takeover::takeover;
use super::traffic::Readings;
use super::{Source, Status};
use crate::daemon::site_requests::Description;

/// Flows per service and backend.
pub(super) type BackendFlows = HashMap<(ServiceKey, BackendId), u64>;

impl Source {
    fn service_status(
        &self,
        status: &Status,
        (index, service): (usize, &ServiceSpec),
        flows: &BackendFlows,
        checks: &HashMap<(ServiceKey, BackendId), BackendCheck>,
        vips: &Advertisements,
        traffic: &Readings,
    ) -> ServiceStatus {
        let key = service.key();
        let health = |id: &BackendId| match status.health.get(key, *id) {
            None | Some(Health::Starting | Health::Unknown { .. }) => BackendHealth::Unchecked,
            Some(Health::Healthy) => BackendHealth::Healthy,
            Some(Health::Unhealthy) => BackendHealth::Unhealthy,
        };
        let flows_to = |id: &BackendId| flows.get(&(key, *id)).copied().unwrap_or_default();
        let mut backends: Vec<BackendStatus> = service
            .backends
            .iter()
            .map(|backend| {
                let id = service.backend_id(backend);
                let failed = checks.get(&(key, id)).filter(|_| status.health.is_unhealthy(key, id));
                let down_since =
                    failed.and_then(|check| check.down_since?.duration_since(std::time::UNIX_EPOCH).ok());
                BackendStatus {
                    address: backend.address,
                    port: backend.port,
                    name: Some(backend.name.clone()).filter(|name| !name.is_empty()),
                    site: None,
                    member: backend.member.map(|id| id.0),
                    priority: backend.member.and_then(|id| vips.priority(id, service.address)),
                    weight: backend.weight,
                    drain: backend.drain,
                    removed: false,
                    spare: backend.spare,
                    standby: status.is_on_standby(service, backend),
                    health: health(&id),
                    awaits_check: matches!(
                        status.health.get(key, id),
                        Some(Health::Starting | Health::Unknown { .. })
                    ),
                    health_unknown: false,
                    failure_expected: false,
                    reason: failed.and_then(BackendCheck::reason),
                    down_since_ms: down_since.map(|time| time.as_millis() as u64),
                    check_ms: checks
                        .get(&(key, id))
                        .and_then(|check| Some(check.last_duration?.as_micros() as f64 / 1000.0)),
                    checks_passed: checks.get(&(key, id)).map(|check| check.good),
                    checks_denied: checks.get(&(key, id)).map(|check| check.denied),
                    ejected: status.is_ejected(service, backend),
                    slow_start_percent: status.slow_start.get(&(key, id)).copied(),
                    pinned_clients: service
                        .affinity_timeout
                        .map(|_| status.pins.get(&(key, id)).copied().unwrap_or(0)),
                    flows: flows_to(&id),
                    usage: None,
                    sources: None,
                    traffic: Some(traffic.to(key, id)),
                    overridden: status
                        .overridden(self.member.local, &OverrideSubject::Backend(key, backend.key()))
                        .map(|set| {
                            // The version of an ejection is no time of day.
                            match service
                                .eject_for
                                .zip(set.ends_in_ms)
                                .filter(|_| status.is_ejected(service, backend))
                            {
                                Some((time, left_ms)) => {
                                    let age_ms = (time.as_millis() as u64).saturating_sub(left_ms);
                                    Override { at_ms: wall_ms().saturating_sub(age_ms), ..set }
                                }
                                None => set,
                            }
                        }),
                }
            })
            .collect();
        backends.extend(removed(service, flows).into_iter().map(|(id, flows)| BackendStatus {
            flows,
            traffic: Some(traffic.to(key, id)),
            ..BackendStatus::removed(BackendKey::of(&id))
        }));
        ServiceStatus {
            name: service.name.clone(),
            site: service.only_site().map(str::to_owned),
            common_name: None,
            source: status.all_sites.configured.source(index),
            address: service.address,
            port: service.port,
            last_port: (service.last_port != service.port).then_some(service.last_port),
            active_members: service.on_members.as_ref().map(|settings| settings.active.as_str().to_owned()),
            gateway: service.gateway,
            source_prefix: service.source,
            affinity_prefix: service.affinity,
            affinity_timeout_ms: service.affinity_timeout.map(|timeout| timeout.as_millis() as u64),
            least_connections: service.balance == phalanx_config::Balance::LeastConnections,
            allowed_sources: service.allowed_sources.clone(),
            denied_sources: service.denied_sources.clone(),
            stateless: service.is_stateless,
            takeover: None,
            protocol: service.protocol.as_str().to_owned(),
            method: phalanx_config::method_name(service.method).to_owned(),
            announcement: match (vips.announcement(service.address), &self.member.shared.routes) {
                (None, _) if status.configured.is_foreign(service) => None,
                // A kernel route follows the evaluation a moment later.
                (_, Some(routes)) if !vips.is_on_bgp(service.address) => {
                    Some(routes.announcement(service.address))
                }
                (announcement, _) => announcement,
            },
            answered_by: vips.answered_by(service.address).map(|id| id.0),
            fail_open: status.health.fails_open(key),
            refuses: status.health.refuses(key),
            may_be_empty: expects_vacancy(service),
            uses_spares: status.health.uses_spares(key),
            usage: None,
            usage_complete: false,
            traffic: Some(traffic.of(key)),
            backends,
        }
    }

    pub(super) fn show_services(&self, totals: Option<&ClusterTotals>, others: &Description) -> Services {
        let status = self.member.shared.status.load();
        let count = self.queries.counter.own_count();
        let checks = self.member.shared.checks.statuses();
        let expected = lacking_roles(&status.services, &status.health, &checks);
        let checks = checks.into_iter().map(|check| ((check.service, check.backend), check)).collect();
        let vips = self.member.shared.advertiser.current();
        let traffic = self.queries.traffic.meter.read(self.member.forwarder.traffic());
        let sources = totals.map(|totals| source_use(&status, totals.backends())).unwrap_or_default();

        let unreachable = self.queries.sites.unreachable();
        let backend_sites = BackendSites::new(&status.all_sites.services);
        let names: HashSet<&str> = status.all_sites.services.iter().map(|service| &*service.name).collect();
        Services {
            coverage: None,
            catalog: Some(self.catalog.status(&status.configured)),
            vips: vips.statuses_of_all_sites(&status.all_sites.services),
            services: status
                .all_sites
                .services
                .iter()
                .enumerate()
                .map(|(index, service)| {
                    let mut shown = self.service_status(
                        &status,
                        (index, service),
                        &count.flows,
                        &checks,
                        &vips,
                        &traffic,
                    );
                    shown.takeover = takeover(&status, service, totals);
                    shown.common_name =
                        service.common_name().filter(|name| !names.contains(name)).map(str::to_owned);
                    for (shown, backend) in shown.backends.iter_mut().zip(&service.backends) {
                        shown.site = backend_sites.of(backend).map(str::to_owned);
                    }
                    for backend in &mut shown.backends {
                        backend.failure_expected = expected.contains(&(service.key(), backend.key()));
                        if service.method == Method::Snat {
                            backend.sources = sources.get(&backend.key()).copied();
                        }
                    }
                    let has_local_sites = status.configured.has_local_sites();
                    // Sites that share a row table are not asked, but report their failed backends as problems.
                    let is_out_of_reach = status.configured.is_foreign(service)
                        && service.sites.iter().all(|site| unreachable.contains(site));
                    if has_local_sites || is_out_of_reach {
                        site_results::mark_unknown_health(&mut shown, service, &self.site);
                    }
                    for other in others.services.iter().filter(|other| other.name == service.name) {
                        site_results::add_service(&mut shown, other, status.configured.is_foreign(service));
                    }
                    shown
                })
                .collect(),
        }
    }
}

/// Returns how many sources these connections take of each backend of this site's services with source NAT.
pub(super) fn source_use(
    status: &Status,
    counts: &BTreeMap<ServiceBackend, WireUsage>,
) -> BTreeMap<BackendKey, Occupancy> {
    let mut backends = Vec::new();
    for service in status.services.iter().filter(|service| service.method == Method::Snat) {
        if let Some(prefix) = service.source {
            backends.extend(service.backends.iter().map(|backend| ((service.key(), backend.key()), prefix)));
        }
    }
    sources::by_backend(backends, counts)
}

/// Indexes the services by their VIP, protocol and ports.
pub(super) fn service_directory(status: &Status) -> ServiceDirectory {
    ServiceDirectory::new(
        status
            .all_sites
            .services
            .iter()
            .map(|service| (service.key(), service.last_port, service.name.clone())),
    )
}

/// Returns the backends that were removed from the service but still have flows.
pub(super) fn removed(service: &ServiceSpec, flows: &BackendFlows) -> Vec<(BackendId, u64)> {
    let key = service.key();
    let is_configured = |id: &BackendId| {
        service.previous_id() == Some(*id)
            || service.backends.iter().any(|backend| service.backend_id(backend) == *id)
    };
    let mut removed: Vec<(BackendId, u64)> = flows
        .iter()
        .filter(|((service, id), _)| *service == key && !is_configured(id))
        .map(|((_, id), flows)| (*id, *flows))
        .collect();
    removed.sort_unstable();
    removed
}
