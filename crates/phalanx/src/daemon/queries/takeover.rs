//! Connects the progress of takeovers to the configuration, the forwarder's counters and the advertiser.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Instant;

use phalanx_admin::Takeover;
use phalanx_config::ServiceSpec;
use phalanx_flow::MemberId;
use phalanx_forwarder::{ServiceKey, Totals, TrafficKey};
use phalanx_status::{ClusterTotals, TakeoverMonitor, TakeoverSample, TakeoverSpec};

use super::{DaemonState, Status, lock};

/// Passes the current traffic totals to the takeover monitor.
pub(super) fn sample_takeovers(
    now: Instant,
    shared: &DaemonState,
    totals: &Totals,
    monitor: &Mutex<TakeoverMonitor>,
) {
    let status = shared.status.load();
    let vips = shared.advertiser.current();
    let takeovers: Vec<_> =
        status.services.iter().filter_map(|one| Some((one.key(), one.previous_id()?))).collect();
    let mut to_vip: HashMap<IpAddr, u64> = HashMap::new();
    if !takeovers.is_empty() {
        totals
            .iter()
            .for_each(|(route, traffic)| *to_vip.entry(route.address).or_default() += traffic.packets);
    }
    let advertised = if takeovers.is_empty() { Vec::new() } else { vips.statuses() };
    let samples = takeovers.into_iter().map(|(service, backend)| {
        let ServiceKey { address, port, protocol } = service;
        let vip = advertised.iter().find(|vip| vip.address == address);
        let sample = TakeoverSample {
            to_previous: totals.get(&TrafficKey { address, port, protocol, backend }).packets,
            to_vip: to_vip.get(&address).copied().unwrap_or_default(),
            is_advertised: vip.is_some_and(|vip| vip.answered_by.is_some() || !vip.routed_by.is_empty()),
            is_dry_start: !vips.is_enabled(),
        };
        ((service, backend.ip()), sample)
    });
    lock(monitor).update(now, status.view.members.iter().map(|member| member.id).collect(), samples);
}

/// Returns the progress of a service's takeover, if it has a previous load balancer.
pub(super) fn takeover(
    status: &Status,
    service: &ServiceSpec,
    totals: Option<&ClusterTotals>,
) -> Option<Takeover> {
    let spec = TakeoverSpec {
        name: &service.name,
        service: service.key(),
        previous: service.previous?.address,
        idle_timeout: service.idle_timeout,
    };
    let lost: Vec<MemberId> =
        status.lost.iter().map(|(id, ..)| *id).filter(|id| status.view.get(*id).is_none()).collect();
    Some(spec.evaluate(totals, &lost))
}
