//! Lists the problems of the whole cluster.
//!
//! A member asks its peers for their problems only when a client wants the list.

use std::sync::Arc;

use phalanx_admin::{ClusterProblem, ClusterProblems, Code, Freshness};
use phalanx_decisions::sites::site_reach;
use phalanx_status::problems::merged;

use super::MemberHandle;
use super::shared_query::SharedQuery;
use super::sites::SiteList;
use crate::daemon::peer_rpc::{self, Json, Responder};

/// The problems of this member and of its peers.
pub(in crate::daemon) struct ProblemList {
    member: Arc<MemberHandle>,
    sites: Arc<SiteList>,
    /// The peers' problems, and the peers that sent none.
    of_peers: SharedQuery<ClusterProblems>,
}

impl ProblemList {
    pub(super) fn new(member: Arc<MemberHandle>, sites: Arc<SiteList>) -> Self {
        Self { member, sites, of_peers: SharedQuery::default() }
    }

    /// Answers a peer's request for problems in the background.
    pub(in crate::daemon) fn answer(self: &Arc<Self>, reply: Responder<Json<Vec<ClusterProblem>>>) {
        let list = Arc::clone(self);
        self.member.runtime.spawn_blocking(move || reply.send(&Json(list.own())));
    }

    fn own(&self) -> Vec<ClusterProblem> {
        let mut problems = self.member.own_problems();
        let status = self.member.shared.status.load();
        site_reach::mark_explained(&mut problems, &status.all_sites.services, |id| self.sites.site_of(id));
        problems
    }

    /// Returns the field `warnings`, which leaves out the problems that other fields show.
    pub(super) fn warnings(&self) -> Vec<String> {
        let shown =
            [Code::BackendUnhealthy, Code::CatalogConflict, Code::ReloadRefused, Code::RestartRequired]
                .map(Code::name);
        let problems = merged(self.own()).into_iter().filter(|problem| {
            let is_lagging_member =
                problem.code == Code::CatalogLags.name() && problem.subject.member.is_some();
            !shown.contains(&problem.code.as_str())
                && !is_lagging_member
                && problem.unreachable_site.is_none()
        });
        problems.map(|problem| problem.detail).collect()
    }

    /// Returns the problems of all members.
    pub(super) async fn of_cluster(&self, freshness: Freshness) -> ClusterProblems {
        let member = Arc::clone(&self.member);
        let ask = async move {
            let (replies, missing) = member.ask_peers(peer_rpc::Problems()).await;
            ClusterProblems {
                problems: replies.into_iter().flat_map(|(_, Json(problems))| problems).collect(),
                missing,
            }
        };
        let peers = self.of_peers.get(&self.member.runtime, freshness, ask).await;
        let ClusterProblems { problems, missing } = peers.as_deref().cloned().unwrap_or_else(|| {
            let status = self.member.shared.status.load();
            let others = status.cluster.members.iter().filter(|member| member.id != self.member.local);
            ClusterProblems { problems: Vec::new(), missing: others.map(|member| member.id.0).collect() }
        });
        let mut problems = merged(self.own().into_iter().chain(problems));
        let own_site = self.sites.site_of(self.member.local);
        for problem in &mut problems {
            site_reach::name_reporters(problem, |id| self.sites.site_of(id) != own_site);
        }
        ClusterProblems { problems, missing }
    }
}

#[cfg(test)]
mod tests;
