//! What every query needs of the member: its snapshots, its forwarder, its control task and its peers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_admin::ClusterProblem;
use phalanx_config::Config;
use phalanx_flow::MemberId;
use phalanx_forwarder::Forwarder;
use phalanx_replication::Ranking as _;
use phalanx_status::MemberReplies;
use phalanx_status::problems::limited;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::daemon::operator_request;
use crate::daemon::peer_rpc::{Limits, Request};
use crate::daemon::peers::Peers;
use crate::daemon::state_snapshot::DaemonState;

/// The running member, as the tasks outside its control task see it.
pub(in crate::daemon) struct MemberHandle {
    pub(super) local: MemberId,
    pub(super) shared: Arc<DaemonState>,
    pub(super) forwarder: Arc<dyn Forwarder>,
    pub(super) peers: Peers,
    pub(super) requests: mpsc::Sender<operator_request::Request>,
    /// The daemon's main runtime, which runs the work that outlives a request.
    pub(super) runtime: Handle,
    /// Whether backups have copies of the owners' records.
    pub(super) replication: bool,
    /// `forwarder.max_flows`.
    pub(super) max_flows: u64,
    /// `cluster.backups`.
    backups: usize,
    /// The start on the monotonic clock, which steps of the wall clock do not affect.
    running_since: Instant,
}

impl MemberHandle {
    /// Creates a handle that reads from `shared`, and reaches the control task through `requests`.
    pub(in crate::daemon) fn new(
        file: &Config,
        shared: Arc<DaemonState>,
        forwarder: Arc<dyn Forwarder>,
        peers: Peers,
        requests: mpsc::Sender<operator_request::Request>,
    ) -> Self {
        Self {
            local: file.member.id,
            shared,
            forwarder,
            peers,
            requests,
            runtime: Handle::current(),
            replication: file.cluster.replication,
            max_flows: file.forwarder.max_flows.into(),
            backups: file.cluster.backups as usize,
            running_since: Instant::now(),
        }
    }

    pub(super) fn uptime_ms(&self) -> u64 {
        self.running_since.elapsed().as_millis() as u64
    }

    /// Returns this member's problems.
    pub(super) fn own_problems(&self) -> Vec<ClusterProblem> {
        limited(self.shared.problems.list(self.local))
    }

    /// Collects a report from each member of the current view. See [`MemberReplies::collect`].
    pub(super) async fn collect_reports<T: Send + 'static, F>(
        &self,
        ask: impl Fn(MemberId, Vec<MemberId>) -> F,
    ) -> MemberReplies<T>
    where
        F: Future<Output = Option<T>> + Send + 'static,
    {
        let status = self.shared.status.load_full();
        let copies = if self.replication { 1 + self.backups } else { 1 };
        let hides_rows = |absent: &[MemberId]| {
            let mut rows = status.table.used_rows().map(|row| status.table.holders(row));
            rows.any(|holders| holders.iter().take(copies).flatten().all(|id| absent.contains(id)))
        };
        let mut reports = MemberReplies::collect(self.local, &status.cluster, ask, hides_rows).await;
        for (site, members) in status.cluster.remote_sites() {
            // This member lacks that site's row table, in which any members may share a row.
            let absent = members.iter().filter(|member| reports.absent.contains(&member.id)).count();
            if absent >= copies.min(members.len()) {
                reports.other_sites.with_hidden_rows.insert(site.to_owned());
            }
        }
        reports.other_sites.absent = status.absent_sites().into_iter().map(str::to_owned).collect();
        reports
    }

    /// See [`Peers::ask_view`].
    pub(super) async fn ask_peers<R: Request>(&self, request: R) -> (Vec<(MemberId, R::Reply)>, Vec<u32>) {
        self.peers.ask_view(&self.shared.status.load_full().cluster, self.local, request).await
    }

    /// Sends a request for a report to a peer.
    pub(super) async fn ask_peer<R: Request>(
        &self,
        id: MemberId,
        request: R,
        timeout: Duration,
    ) -> Option<R::Reply> {
        self.peers.ask(id, request, Limits { timeout, ..Limits::DEFAULT }).await.ok()
    }
}
