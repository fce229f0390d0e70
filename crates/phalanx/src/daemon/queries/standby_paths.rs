//! Probes the backends that stand by from the source prefix, as `phalanx doctor` does.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use phalanx_config::{BackendSites, BackendSpec, ServiceSpec};
use phalanx_decisions::sites::standby_paths::{Silence, StandbyPaths, standby_backends};
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;
use phalanx_status::Condition;

use super::{MemberHandle, run_blocking};

/// Tests the paths until the runtime ends.
pub(super) async fn run(member: Arc<MemberHandle>, site: String) {
    let reporter = member.shared.problems.reporter();
    let mut paths = StandbyPaths::default();
    loop {
        tokio::time::sleep(paths.pause()).await;
        let member = Arc::clone(&member);
        let site = site.clone();
        let (tested, conditions) = run_blocking(move || {
            let conditions = test(&member, &site, &mut paths);
            (paths, conditions)
        })
        .await;
        paths = tested;
        reporter.report(Instant::now(), conditions);
    }
}

/// Blocks.
fn test(member: &MemberHandle, site: &str, paths: &mut StandbyPaths) -> Vec<Condition> {
    let status = member.shared.status.load_full();
    let owns_flows =
        status.view.get(member.local).is_some_and(|own| own.is_in_force() && own.metadata.weight > 0);
    // Replies find the members only while those advertise the prefix.
    let vips = member.shared.advertiser.current();
    let is_advertised = vips.is_enabled() && !status.overrides.is_site_drained(status.at, site);
    if !owns_flows || !is_advertised || status.services.iter().all(|service| service.source.is_none()) {
        return paths.handle_test(Instant::now(), &[]);
    }
    let replies = member.check_replies(&status.services);
    let key = |service: &ServiceSpec, backend: &BackendSpec| (service.key(), service.backend_id(backend));
    let sites = BackendSites::new(&status.all_sites.services);
    let unadvertised = vips.unadvertised();
    let can_answer = |service: &ServiceSpec, backend: &BackendSpec| {
        let is_withdrawn =
            |(address, _): &(IpAddr, String)| service.source.is_some_and(|prefix| prefix.contains(address));
        replies.contains_key(&key(service, backend)) && !unadvertised.iter().any(is_withdrawn)
    };
    let backends = standby_backends(site, &status.services, &sites, can_answer);
    let unanswered = if backends.is_empty() {
        Vec::new()
    } else {
        phalanx_doctor::unanswered_sources(backends.into_iter(), &*member.forwarder).unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot probe source prefixes");
            Vec::new()
        })
    };
    let replies = member.check_replies(&status.services);
    let silences = unanswered.into_iter().filter_map(|one| {
        let (service, backend) = key(one.service, one.backend);
        // A server that lacks its service's role need not listen.
        if one.is_refused && status.health.is_unhealthy(service, backend) {
            return None;
        }
        let last_reply_at = *replies.get(&(service, backend))?;
        Some(Silence { service: one.service, backend: one.backend, source: one.source, last_reply_at })
    });
    paths.handle_test(Instant::now(), &silences.collect::<Vec<_>>())
}

impl MemberHandle {
    /// Returns the backends that have answered their latest check, if only with the wrong role, each with the start of that
    /// check. A script's result, or the silence that passes a UDP check, does not show that the server has answered.
    pub(super) fn check_replies(
        &self,
        services: &[ServiceSpec],
    ) -> HashMap<(ServiceKey, BackendId), Instant> {
        let mut conclusive = HashSet::new();
        for service in services {
            for backend in &service.backends {
                if service.health_of(backend).is_some_and(|check| check.kind.needs_reply()) {
                    conclusive.insert((service.key(), service.backend_id(backend)));
                }
            }
        }
        let checks = self.shared.checks.statuses().into_iter();
        let answered =
            checks.filter_map(|check| Some(((check.service, check.backend), check.answered_at()?)));
        answered.filter(|(key, _)| conclusive.contains(key)).collect()
    }
}
