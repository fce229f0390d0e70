//! Builds the admin API's overview of the member and its cluster.

use std::time::Instant;

use phalanx_admin::{AdminSource as _, ClusterProblems, InterfaceHook, Overview};
use phalanx_flow::decide::Outcome;
use phalanx_status::{ClusterTotals, overview, sources};

use super::Source;
use super::services::source_use;
use crate::daemon::site_requests::Description;

impl Source {
    pub(super) fn show_overview(
        &self,
        totals: Option<&ClusterTotals>,
        problems: ClusterProblems,
        others: &Description,
    ) -> Overview {
        let members = others.complete(self.show_members());
        let services = self.show_services(totals, others);
        let (status, counters) = (self.member.shared.status.load(), self.member.forwarder.counters());
        let has_nat = status.services.iter().any(|service| service.method.translates());
        let hooks = self.member.forwarder.hooks().into_iter();
        Overview {
            local: members.local,
            catalog: services.catalog.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            forwarder: self.forwarder.kind.as_str().to_owned(),
            forwarder_reason: self.forwarder.reason.clone(),
            hooks: hooks
                .map(|(interface, hook)| InterfaceHook { interface, hook: hook.as_str().to_owned() })
                .collect(),
            uptime_ms: self.member.uptime_ms(),
            health: self.health(),
            members: overview::member_overviews(&members, totals),
            services: status.all_sites.services.len() as u32,
            backends: status.all_sites.services.iter().map(|service| service.backends.len() as u32).sum(),
            unhealthy: overview::unhealthy_backends(&services),
            overrides: status
                .with_absent_overrides(self.member.local, overview::overrides(&members, &services)),
            peerings: self.member.shared.bgp.peerings().unwrap_or_default(),
            withdrawals: self.member.shared.advertiser.current().withdrawals(),
            drained_sites: status.drained_sites(self.member.local),
            blocks: status.blocks(self.member.local),
            takeovers: services.services.iter().filter_map(|service| service.takeover.clone()).collect(),
            drops: overview::drops(&counters),
            nat_replies: has_nat.then(|| counters.outcome(Outcome::NatReply)),
            sources: totals
                .map(|totals| sources::fullest_first(&source_use(&status, totals.backends())))
                .unwrap_or_default(),
            last_reload: self.reloader.latest(),
            usage: totals.map(ClusterTotals::total),
            coverage: totals.map(|totals| totals.coverage(Instant::now())),
            history: self.queries.counter.cluster_history(),
            vips: services.vips,
            cluster: members.cluster,
            warnings: members.warnings,
            problems: Some(problems),
            lost: members.lost,
            sites: members.sites,
        }
    }
}
