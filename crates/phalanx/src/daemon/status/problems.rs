//! Lists the problems of the whole cluster.
//!
//! A member asks its peers for their problems only when a client wants the list.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use phalanx_admin::{ClusterProblem, ClusterProblems, Code, Freshness, Subject};
use phalanx_config::ServiceSpec;
use phalanx_control::overrides;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::BackendKey;
use phalanx_forwarder::engine::wall_ms;
use phalanx_status::problems::{limited, merged};
use phalanx_status::{Condition, Severity, condition};

use super::{Source, Status};
use crate::daemon::peer_rpc::{self, Json};

/// A certificate that expires within this time is a problem.
const CERTIFICATE_NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);

impl Source {
    /// Finds the problems that follow from the status. It runs once per second, and blocks.
    pub(super) fn find_problems(&self) -> Vec<Condition> {
        let status = self.shared.status.load();
        let now = Instant::now();
        let mut found = Vec::new();
        for (code, detail) in self.shared.readiness.faults() {
            found.push(condition!(code, Severity::Warning, "member cannot serve", detail));
        }
        for (vip, detail) in self.shared.advertiser.current().unadvertised() {
            found.push(condition!((Code::VipNotAdvertised, Subject::vip(vip)), Severity::Warning, "no member advertises VIP", detail, %vip));
        }
        // A member that leaves its flows to a peer picks no backends.
        let picks = self.shared.advertiser.current().own_standing().is_none_or(|own| own.deference.is_none());
        for spec in status.services.iter().filter(|service| picks && lacks_backends(&status, service)) {
            let service = &spec.name;
            let detail = format!("service {service} has no backend that takes new connections");
            let lack = condition!((Code::ServiceHasNoBackend, Subject::service(service)), Severity::Warning, "no backend takes new connections", detail, %service);
            // A service may lack backends for a moment after it is added, but an operator's drain takes effect at once.
            let is_drained = spec.backends.iter().any(|backend| {
                status.overrides.get(now, &overrides::Subject::Backend(spec.key(), backend.key())).is_some()
            });
            found.push(if is_drained { lack.at_once() } else { lack });
        }
        if status.overrides.blocks(now).next().is_some() {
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
                found.push(condition!((Code::BlocksIgnored, Subject::member(member.id.0)), Severity::Warning, "member ignores blocks", detail, member = %member.id));
            }
        }
        let catalog = self.catalog.status(&status.configured);
        for one in catalog.lagging {
            found.push(condition!((Code::CatalogLags, Subject::member(one.member)), Severity::Warning, "catalog of member lags", one.reason, member = %one.member));
        }
        for detail in catalog.conflicts {
            found.push(condition!(
                Code::CatalogConflict,
                Severity::Warning,
                "catalog has a conflict",
                detail
            ));
        }
        if let Some(reload) = self.reloader.latest().filter(|reload| !reload.applied) {
            let error = reload.errors.first().cloned().unwrap_or_default();
            let detail = format!("this member has refused its configuration file: {error}");
            found.push(condition!(
                Code::ReloadRefused,
                Severity::Warning,
                "configuration file is not in force",
                detail
            ));
        }
        let expiry = self.reloader.credentials().and_then(|in_force| in_force.certificate_expiry());
        let expiry =
            expiry.and_then(|seconds| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds)));
        if let Some(expiry) = expiry.filter(|expiry| *expiry < SystemTime::now() + CERTIFICATE_NOTICE) {
            let time = humantime::format_rfc3339_seconds(expiry);
            let detail = format!("the certificate of this member's admin API expires at {time}");
            found.push(condition!(
                Code::CertificateExpiring,
                Severity::Warning,
                "admin certificate expires soon",
                detail
            ));
        }
        // An operator has taken a drained backend out, and may have stopped it. A replica is expected to fail.
        let status = self.shared.status.load();
        let has_primary = |service: &&ServiceSpec| {
            service.is_primary_only() && status.health.healthy_backends(service.key()) > 0
        };
        let with_primary: Vec<_> = status.services.iter().filter(has_primary).map(ServiceSpec::key).collect();
        let in_use = self
            .failed_backends()
            .into_iter()
            .filter(|failed| !failed.is_drained && !with_primary.contains(&failed.service.0));
        for FailedBackend { service: (_, service), backend, label, reason, .. } in in_use {
            let detail = format!("backend {label} of service {service} fails its health checks: {reason}");
            let about = (Code::BackendUnhealthy, Subject::backend(&service, backend));
            found.push(condition!(about, Severity::Warning, "backend fails its health checks", detail, %service, %backend).with_changing_figures());
        }
        found
    }

    /// Returns this member's problems.
    pub(super) fn own_problems(&self) -> Vec<ClusterProblem> {
        limited(self.shared.problems.list(self.local))
    }

    /// Returns the field `warnings`, which leaves out the problems that other fields show.
    pub(super) fn warnings(&self) -> Vec<String> {
        let shown = [Code::BackendUnhealthy, Code::CatalogConflict, Code::ReloadRefused].map(Code::name);
        let problems = merged(self.own_problems()).into_iter().filter(|problem| {
            let is_lagging_member =
                problem.code == Code::CatalogLags.name() && problem.subject.member.is_some();
            !shown.contains(&problem.code.as_str()) && !is_lagging_member
        });
        problems.map(|problem| problem.detail).collect()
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
        let peers = self.peer_problems.get(&self.runtime, freshness, ask).await;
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

/// Returns true if a service drops all new connections, and the control task does not report it.
fn lacks_backends(status: &Status, service: &ServiceSpec) -> bool {
    service.previous.is_none()
        && !status.health.refuses(service.key())
        && service.backends.iter().all(|backend| backend.effective_weight() == 0)
}

#[cfg(test)]
mod tests;
