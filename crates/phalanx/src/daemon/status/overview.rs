//! Builds the admin API's overview of the member and its cluster.

use std::time::Instant;

use phalanx_admin::{AdminSource as _, ClusterProblems, Overview};
use phalanx_flow::decide::Outcome;
use phalanx_status::{Census, overview};

use super::Source;

impl Source {
    pub(super) fn show_overview(&self, census: Option<&Census>, problems: ClusterProblems) -> Overview {
        let (members, services) = (self.show_members(), self.show_services(census));
        let (status, counters) = (self.shared.status.load(), self.forwarder.counters());
        let has_nat = status.services.iter().any(|service| service.method.translates());
        Overview {
            local: members.local,
            catalog: services.catalog.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            forwarder: self.forwarder_kind.to_owned(),
            uptime_ms: self.uptime_ms(),
            health: self.health(),
            members: overview::member_overviews(&members, census),
            services: status.services.len() as u32,
            backends: status.services.iter().map(|service| service.backends.len() as u32).sum(),
            unhealthy: overview::unhealthy_backends(&services),
            overrides: overview::overrides(&members, &services),
            peerings: self.shared.bgp.peerings().unwrap_or_default(),
            withdrawals: self.shared.advertiser.current().withdrawals(),
            drained_sites: self.drained_sites(&status),
            blocks: self.blocks(&status),
            takeovers: services.services.iter().filter_map(|service| service.takeover.clone()).collect(),
            drops: overview::drops(&counters),
            nat_replies: has_nat.then(|| counters.outcome(Outcome::NatReply)),
            last_reload: self.reloader.latest(),
            usage: census.map(Census::total),
            coverage: census.map(|census| census.coverage(Instant::now())),
            history: self.cluster_history(),
            vips: services.vips,
            cluster: members.cluster,
            warnings: members.warnings,
            problems: Some(problems),
            lost: members.lost,
        }
    }

    pub(super) fn uptime_ms(&self) -> u64 {
        self.running_since.elapsed().as_millis() as u64
    }
}
