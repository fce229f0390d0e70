//! Combines a member's own view with the [`ClusterTotals`], for `/v1/services` and `/v1/status`.

use std::time::Instant;

use phalanx_admin::{
    BackendHealth, BackendStatus, DropCount, Handshakes, MemberOverview, Members, OverrideStatus, Services,
    UnhealthyBackend, Usage,
};
use phalanx_flow::MemberId;
use phalanx_flow::key::{TCP, UDP};
use phalanx_forwarder::{Counters, Drop, ServiceKey};

use crate::cluster_totals::ClusterTotals;

/// Adds the cluster-wide figures to `services`. A backend that this member no longer lists is appended while other
/// members have connections to it.
pub fn add_usage(services: &mut Services, totals: &ClusterTotals, now: Instant) {
    services.coverage = Some(totals.coverage(now));
    for service in &mut services.services {
        let protocol = if service.protocol == "udp" { UDP } else { TCP };
        let (total, mut backends) =
            totals.service(ServiceKey { address: service.address, port: service.port, protocol });
        service.usage = Some(total);
        for backend in &mut service.backends {
            let unused =
                Usage { handshakes: total.handshakes.map(|_| Handshakes::default()), ..Usage::default() };
            backend.usage = Some(backends.remove(&backend.key()).unwrap_or(unused));
        }
        if let Some(takeover) = &service.takeover {
            backends.remove(&takeover.previous.into());
        }
        let removed = backends.into_iter().filter(|(_, usage)| usage.active > 0 || usage.half_open > 0);
        service.backends.extend(
            removed.map(|(backend, usage)| BackendStatus {
                usage: Some(usage),
                ..BackendStatus::removed(backend)
            }),
        );
    }
}

/// Lists the members, with the uptime and figures of those that reported.
pub fn member_overviews(members: &Members, totals: Option<&ClusterTotals>) -> Vec<MemberOverview> {
    let overviews = members.members.iter().map(|member| {
        let (uptime_ms, usage) = totals.and_then(|totals| totals.member(MemberId(member.id))).unzip();
        MemberOverview {
            id: member.id,
            name: member.name.clone(),
            address: member.address,
            site: member.site.clone(),
            state: member.state.clone(),
            liveness: member.liveness.clone(),
            weight: member.weight,
            version: member.version.clone(),
            uptime_ms,
            usage,
            flow_table: totals.and_then(|totals| totals.flow_table(MemberId(member.id))),
        }
    });
    overviews.collect()
}

/// Lists the unhealthy backends of all services.
pub fn unhealthy_backends(services: &Services) -> Vec<UnhealthyBackend> {
    let backends = backends(services).filter(|(_, backend)| backend.health == BackendHealth::Unhealthy);
    let unhealthy = backends.map(|(service, backend)| UnhealthyBackend {
        service: service.to_owned(),
        address: backend.address,
        port: backend.port,
        reason: backend.reason.clone(),
        down_since_ms: backend.down_since_ms,
        failure_expected: backend.failure_expected,
    });
    unhealthy.collect()
}

/// Lists the overrides of members, and then those of backends.
pub fn overrides(members: &Members, services: &Services) -> Vec<OverrideStatus> {
    let of_members = members.members.iter().filter_map(|member| {
        let overridden = member.overridden.clone()?;
        Some(OverrideStatus {
            service: None,
            backend: None,
            member: Some(member.id),
            absent: false,
            overridden,
        })
    });
    let of_backends = backends(services).filter_map(|(service, backend)| {
        let overridden = backend.overridden.clone()?;
        let (service, backend) = (Some(service.to_owned()), Some(backend.key()));
        Some(OverrideStatus { service, backend, member: None, absent: false, overridden })
    });
    of_members.chain(of_backends).collect()
}

/// Lists the reasons for which packets were dropped, the most frequent first.
pub fn drops(counters: &Counters) -> Vec<DropCount> {
    let count =
        |reason: Drop| DropCount { reason: reason.name().to_owned(), packets: counters.dropped(reason) };
    let mut drops: Vec<DropCount> =
        Drop::ALL.into_iter().map(count).filter(|drop| drop.packets > 0).collect();
    drops.sort_by_key(|drop| std::cmp::Reverse(drop.packets));
    drops
}

/// Returns every backend with the name of its service.
fn backends(services: &Services) -> impl Iterator<Item = (&str, &BackendStatus)> {
    let services = services.services.iter();
    services.flat_map(|service| service.backends.iter().map(|backend| (service.name.as_str(), backend)))
}
