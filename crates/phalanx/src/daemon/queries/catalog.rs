//! Connects the service catalog to the admin API, the control task and the peers.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_admin::{
    CatalogSource, ClusterProblems, Done, EditRefusal, EditRequest, EditResult, Freshness, History,
    ProblemSeverity, Refusal, ServiceSource, Tagged, Usage,
};
use phalanx_advertise::AddressReport;
use phalanx_config::{Config, ServiceDefinition, ServiceDefinitions, ServiceSpec};
use phalanx_control::overrides::Overrides;
use phalanx_control::peer_replies::Replies;
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;
use phalanx_services::{AddressFindings, CatalogRequest, Configured, Daemon};
use phalanx_status::named;
use tokio::sync::oneshot;

use super::cluster_totals::Counter;
use super::{Source, shutting_down};
use crate::daemon::address_check::AddressChecker;
use crate::daemon::operator_request::Request;
use crate::daemon::peer_rpc::{self, Limits};
use crate::daemon::reloader::Reloader;

/// The time that a peer may take to fetch, install and store a large catalog. A dead peer is detected much earlier.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// The size limit of a catalog on the wire, which is about a million records.
const MAX_CATALOG_BYTES: usize = 128 << 20;

/// Connections are counted again at this interval until the count is recent and complete, or the time is up.
const RECOUNT_EVERY: Duration = Duration::from_millis(100);
const COUNT_TIMEOUT: Duration = Duration::from_secs(4);

impl CatalogSource for Source {
    async fn edit(self: Arc<Self>, request: EditRequest) -> Result<Tagged<EditResult>, EditRefusal> {
        let mut result =
            self.catalog.edit(request).await.ok_or_else(|| EditRefusal::Other(shutting_down()))??;
        if !result.value.dry_run && !result.value.changes.is_empty() {
            let status = self.member.shared.status.load();
            let lost = status.lost.iter().map(|(id, ..)| (*id, self.queries.sites.site_of(*id)));
            for warning in absence_warnings(lost, &self.queries.sites.unreachable()) {
                result.value.warn(warning);
            }
        }
        let ClusterProblems { mut problems, .. } = self.queries.problems.of_cluster(Freshness::Recent).await;
        let changed: HashSet<&str> =
            result.value.changes.iter().map(|change| change.service.as_str()).collect();
        problems.retain(|problem| {
            let is_about_change =
                problem.subject.service.as_deref().is_some_and(|name| changed.contains(name));
            let is_relevant = is_about_change || problem.severity == ProblemSeverity::Critical;
            is_relevant && problem.unreachable_site.is_none()
        });
        result.value.problems = problems;
        Ok(result)
    }

    async fn export(&self, sources: &[ServiceSource]) -> Result<Tagged<ServiceDefinitions>, Refusal> {
        let catalog = self.catalog.clone();
        let configured = Arc::clone(&self.member.shared.status.load().all_sites.configured);
        let sources = sources.to_vec();
        super::run_blocking(move || catalog.export(&configured, &sources)).await
    }

    fn has_local_sites(&self) -> bool {
        self.reloader.in_force().has_local_sites()
    }

    async fn history(&self, limit: usize) -> Result<History, Refusal> {
        let catalog = self.catalog.clone();
        super::run_blocking(move || catalog.history(limit)).await
    }

    fn definition(&self, service: &str) -> Result<Tagged<ServiceDefinition>, Refusal> {
        self.catalog.definition(&self.member.shared.status.load().all_sites.configured, service)
    }
}

/// Describes who gets a change later. An unreachable site stands for its `lost` members.
fn absence_warnings(lost: impl Iterator<Item = (MemberId, String)>, unreachable: &[String]) -> Vec<String> {
    let warnings = lost.map(|(id, site)| {
        if unreachable.contains(&site) {
            format!("site {site} is unreachable, and gets the change when it returns")
        } else {
            format!("member {id} is down, and gets the change when it returns", id = named(id))
        }
    });
    phalanx_config::first(warnings.collect::<BTreeSet<_>>().into_iter())
}

/// The rest of the daemon, as the catalog's driver sees it.
pub(in crate::daemon) struct CatalogDaemon {
    pub(in crate::daemon) counter: Arc<Counter>,
    pub(in crate::daemon) reloader: Arc<Reloader>,
    pub(in crate::daemon) addresses: AddressChecker,
}

impl Daemon for CatalogDaemon {
    async fn ask_all(&self, members: Vec<MemberId>, request: CatalogRequest) -> Replies<Vec<u8>> {
        let limits = Limits { timeout: SYNC_TIMEOUT, max_bytes: MAX_CATALOG_BYTES };
        let replies = self.counter.member.peers.ask_all(members, peer_rpc::Catalog(request), limits).await;
        replies.into_iter().map(|(id, reply)| (id, reply.map(|reply| reply.0))).collect()
    }

    async fn install(&self, applied: Arc<Vec<ServiceSpec>>) -> Result<(), String> {
        let (reply, result) = oneshot::channel();
        // If the control task has ended, `reply` is dropped and the next line reports that.
        let _ = self.counter.member.requests.send(Request::Install(applied, reply)).await;
        result.await.unwrap_or_else(|_| Err("it is shutting down".to_owned()))
    }

    async fn resume(self: Arc<Self>, vips: BTreeSet<IpAddr>) -> Option<String> {
        let (reply, result) = oneshot::channel();
        self.counter.member.requests.send(Request::Resume(vips, reply)).await.ok()?;
        let Done { done, warnings, .. } = result.await.ok()?.ok()?;
        Some([vec![done], warnings].concat().join("; "))
    }

    async fn usage(self: Arc<Self>, services: Vec<ServiceKey>) -> Option<Vec<Usage>> {
        let status = self.counter.member.shared.status.load_full();
        let affected =
            || status.all_sites.services.iter().filter(|service| services.contains(&service.key()));
        if affected().any(|service| !status.absent_sites_of(service).is_empty()) {
            return None;
        }
        let asked = Instant::now();
        while asked.elapsed() < COUNT_TIMEOUT {
            let totals = self.counter.exact_totals().await?;
            let coverage = totals.coverage(Instant::now());
            // A count from before the request may lack a connection that the operator has just seen.
            let is_complete = coverage.complete
                || affected().count() == services.len()
                    && affected().all(|service| totals.is_complete_at(|site| service.is_at(site)));
            if is_complete && Duration::from_millis(coverage.age_ms) <= asked.elapsed() {
                return Some(services.iter().map(|service| totals.service(*service).0).collect());
            }
            tokio::time::sleep(RECOUNT_EVERY).await;
        }
        None
    }

    fn has_lost_member(&self) -> bool {
        !self.counter.member.shared.status.load().lost.is_empty()
    }

    fn configured(&self) -> Arc<Configured> {
        Arc::clone(&self.counter.member.shared.status.load().all_sites.configured)
    }

    fn overrides(&self) -> Arc<Overrides> {
        Arc::clone(&self.counter.member.shared.status.load().overrides)
    }

    async fn closed_port_warnings(&self, services: Vec<ServiceSpec>) -> Vec<String> {
        self.counter.member.closed_port_warnings(&services).await
    }

    fn file(&self) -> Arc<Config> {
        self.reloader.in_force()
    }

    async fn check_addresses(&self, services: Vec<ServiceSpec>) -> AddressFindings {
        let AddressReport { conflicts, warnings, note } =
            self.addresses.check_at_all_sites(self.file(), services).await;
        AddressFindings { conflicts, warnings, note }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_site_stands_for_its_lost_members() {
        let lost = [(2, "a"), (3, "b"), (4, "b")].map(|(id, site)| (MemberId(id), site.to_owned()));
        let warnings = absence_warnings(lost.into_iter(), &["b".to_owned()]);
        assert_eq!(warnings.len(), 2);
        assert!(warnings[0].starts_with("member "), "{warnings:?}");
        assert!(warnings[1].starts_with("site b is unreachable"), "{warnings:?}");
    }
}
