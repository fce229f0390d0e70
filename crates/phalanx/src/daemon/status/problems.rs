//! Lists the problems of the whole cluster.
//!
//! A member asks its peers for their problems only when a client wants the list.

use std::sync::Arc;

use phalanx_admin::{ClusterProblem, ClusterProblems, Code, Freshness};
use phalanx_status::problems::{limited, merged};

use super::Source;
use crate::daemon::peer_rpc::{self, Json};

impl Source {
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
        ClusterProblems { problems: merged(self.own_problems().into_iter().chain(problems)), missing }
    }
}

#[cfg(test)]
mod tests;
