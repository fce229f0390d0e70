//! Lists the problems of the whole cluster.
//!
//! A member's own problems are its notices, and those that follow from its status. It asks its peers for theirs only when
//! a client wants the list.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use phalanx_admin::{ClusterProblem, ClusterProblems, Code, Freshness, Subject};
use phalanx_config::ServiceSpec;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::BackendKey;
use phalanx_forwarder::engine::wall_ms;
use phalanx_status::problems::{limited, merged, problem};

use super::shared_query::SharedQuery;
use super::{Source, Status, lock};
use crate::daemon::peer_rpc::{self, Json};

/// How long a state must last to be a problem, if it also occurs in passing: during a start, a failover or an edit.
const PERSISTS_MS: u64 = 5000;

/// A certificate that expires within this time is a problem.
const CERTIFICATE_NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);

/// A problem that follows from the status.
type Finding = (Code, Subject, String);

/// What the list of problems keeps between requests.
#[derive(Default)]
pub(super) struct ProblemList {
    /// The current findings, each with the Unix time at which it began.
    findings: Mutex<BTreeMap<Finding, u64>>,
    /// The peers' problems, and the peers that sent none.
    peers: SharedQuery<ClusterProblems>,
}

impl Source {
    /// Updates the findings. It runs once per second, and blocks.
    pub(super) fn find_problems(&self) {
        let status = self.shared.status.load();
        let mut found: Vec<Finding> = Vec::new();
        let local = |(code, detail)| (code, Subject::default(), detail);
        found.extend(self.shared.readiness.faults().into_iter().map(local));
        for (vip, detail) in self.shared.advertiser.current().unadvertised() {
            found.push((Code::VipNotAdvertised, Subject::vip(vip), detail));
        }
        // A member that leaves its flows to a peer picks no backends.
        let picks = self.shared.advertiser.current().own_standing().is_none_or(|own| own.deference.is_none());
        for service in status.services.iter().filter(|service| picks && lacks_backends(&status, service)) {
            let detail = format!("service {} has no backend that takes new connections", service.name);
            found.push((Code::ServiceHasNoBackend, Subject::service(&service.name), detail));
        }
        if status.overrides.blocks(std::time::Instant::now()).next().is_some() {
            for member in status
                .view
                .members
                .iter()
                .filter(|member| phalanx_config::ignores_blocks(&member.metadata.version))
            {
                let detail = format!(
                    "member {} runs version {}, which ignores blocks",
                    member.id, member.metadata.version
                );
                found.push((Code::BlocksIgnored, Subject::member(member.id.0), detail));
            }
        }
        let catalog = self.catalog.status(&status.configured);
        found.extend(
            catalog
                .lagging
                .into_iter()
                .map(|one| (Code::CatalogLags, Subject::member(one.member), one.reason)),
        );
        found.extend(catalog.conflicts.into_iter().map(|detail| local((Code::CatalogConflict, detail))));
        if let Some(reload) = self.reloader.latest().filter(|reload| !reload.applied) {
            let error = reload.errors.first().cloned().unwrap_or_default();
            found.push(local((
                Code::ReloadRefused,
                format!("this member has refused its configuration file: {error}"),
            )));
        }
        let expiry = self.reloader.credentials().and_then(|in_force| in_force.certificate_expiry());
        let expiry =
            expiry.and_then(|seconds| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds)));
        if let Some(expiry) = expiry.filter(|expiry| *expiry < SystemTime::now() + CERTIFICATE_NOTICE) {
            let time = humantime::format_rfc3339_seconds(expiry);
            found.push(local((
                Code::CertificateExpiring,
                format!("the certificate of this member's admin API expires at {time}"),
            )));
        }
        let mut findings = lock(&self.problems.findings);
        let since = |finding: Finding| {
            let since_ms = findings.get(&finding).copied().unwrap_or_else(wall_ms);
            (finding, since_ms)
        };
        *findings = found.into_iter().map(since).collect();
    }

    /// Returns this member's problems. Blocks.
    pub(super) fn own_problems(&self) -> Vec<ClusterProblem> {
        let mut problems = self.shared.notices.problems(self.local);
        let status = self.shared.status.load();
        let is_lost = |problem: &ClusterProblem| {
            status.lost.iter().any(|(id, ..)| problem.subject.member == Some(id.0))
        };
        // A failed member is one problem, also if it is a seed.
        problems.retain(|problem| problem.code != Code::SeedSilent.name() || !is_lost(problem));
        let now_ms = wall_ms();
        for ((code, subject, detail), since_ms) in &*lock(&self.problems.findings) {
            let is_at_once =
                matches!(code, Code::CatalogConflict | Code::ReloadRefused | Code::CertificateExpiring);
            // A service may lack backends for a moment after it is added, but an operator's drain takes effect at once.
            let is_drained = *code == Code::ServiceHasNoBackend && !status.overrides.is_empty();
            if is_at_once || is_drained || now_ms.abs_diff(*since_ms) >= PERSISTS_MS {
                problems.push(problem(self.local, *code, subject.clone(), detail.clone(), *since_ms));
            }
        }
        // An operator has taken a drained backend out, and may have stopped it.
        let in_use = self.failed_backends().into_iter().filter(|failed| !failed.is_drained);
        for FailedBackend { service, backend, label, reason, since_ms, .. } in in_use {
            let detail =
                format!("backend {label} of service {} fails its health checks: {reason}", service.1);
            problems.push(problem(
                self.local,
                Code::BackendUnhealthy,
                Subject::backend(&service.1, backend),
                detail,
                since_ms,
            ));
        }
        limited(problems)
    }

    /// Lists the backends that fail this member's health checks, in the order of the configuration.
    pub(super) fn failed_backends(&self) -> Vec<FailedBackend> {
        let status = self.shared.status.load();
        let mut failed = Vec::new();
        let checks = std::cell::LazyCell::new(|| {
            let checks = self.shared.checks.statuses().into_iter();
            checks.map(|check| ((check.service, check.backend), check)).collect::<HashMap<_, _>>()
        });
        for service in status.services.iter() {
            for backend in &service.backends {
                let (key, id) = (service.key(), service.backend_id(backend));
                if !status.health.is_unhealthy(key, id) {
                    continue;
                }
                // A failed member is one problem, also if it is a backend.
                let is_absent =
                    |id| status.view.get(id).is_none_or(|member| member.liveness != Liveness::Alive);
                if backend.member.is_some_and(is_absent) {
                    continue;
                }
                let check = checks.get(&(key, id));
                let since =
                    check.and_then(|check| check.down_since?.duration_since(SystemTime::UNIX_EPOCH).ok());
                failed.push(FailedBackend {
                    service: (key, service.name.clone()),
                    backend: backend.key(),
                    label: backend.label(),
                    is_drained: backend.effective_weight() == 0,
                    reason: check
                        .and_then(|check| check.reason())
                        .unwrap_or_else(|| "no check has passed yet".to_owned()),
                    since_ms: since.map_or_else(wall_ms, |time| time.as_millis() as u64),
                });
            }
        }
        failed
    }

    /// Returns the problems of all members.
    pub(super) async fn cluster_problems(self: &Arc<Self>, freshness: Freshness) -> ClusterProblems {
        let source = Arc::clone(self);
        let ask = async move {
            let (replies, missing) = source.ask_peers(peer_rpc::Problems()).await;
            ClusterProblems {
                problems: replies.into_iter().flat_map(|(_, Json(problems))| problems).collect(),
                missing,
            }
        };
        let peers = self.problems.peers.get(&self.runtime, freshness, ask).await;
        let ClusterProblems { problems, missing } = peers.as_deref().cloned().unwrap_or_else(|| {
            let status = self.shared.status.load();
            let others = status.view.members.iter().filter(|member| member.id != self.local);
            ClusterProblems { problems: Vec::new(), missing: others.map(|member| member.id.0).collect() }
        });
        let list = move |source: &Self| {
            let (mut problems, names) =
                (merged(source.own_problems().into_iter().chain(problems)), source.names());
            problems.iter_mut().for_each(|problem| problem.detail = names.insert_into(&problem.detail));
            ClusterProblems { problems, missing }
        };
        Arc::clone(self).run_blocking(list).await
    }
}

/// A backend that fails its health checks.
pub(super) struct FailedBackend {
    pub(super) service: (phalanx_forwarder::ServiceKey, String),
    pub(super) backend: BackendKey,
    /// The backend's name and address, for people.
    pub(super) label: String,
    pub(super) is_drained: bool,
    reason: String,
    pub(super) since_ms: u64,
}

/// Returns true if a service drops all new connections, and no notice says so.
fn lacks_backends(status: &Status, service: &ServiceSpec) -> bool {
    service.previous.is_none()
        && !status.health.refuses(service.key())
        && service.backends.iter().all(|backend| backend.effective_weight() == 0)
}
