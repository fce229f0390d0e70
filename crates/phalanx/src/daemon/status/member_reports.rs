//! Asks the members for reports, over QUIC.

use std::time::Duration;

use phalanx_control::peer_replies::{NoReply, live_peers};
use phalanx_flow::MemberId;
use phalanx_replication::Ranking as _;
use phalanx_status::{Absence, Reports};

use super::Source;
use crate::daemon::peer_rpc::{Limits, Request};

impl Source {
    /// Collects a report from each member of the current view. See [`Reports::collect`].
    pub(super) async fn collect_reports<T: Send + 'static, F>(
        &self,
        ask: impl Fn(MemberId, Vec<MemberId>) -> F,
    ) -> Reports<T>
    where
        F: Future<Output = Result<T, Absence>> + Send + 'static,
    {
        let (status, copies) =
            (self.shared.status.load_full(), if self.replication { usize::MAX } else { 1 });
        let hides_rows = |absent: &[MemberId]| {
            let mut rows = status.table.used_rows().map(|row| status.table.holders(row));
            rows.any(|holders| holders.iter().take(copies).flatten().all(|id| absent.contains(id)))
        };
        Reports::collect(self.local, &status.view, ask, hides_rows).await
    }

    /// Sends a request to all peers. Returns the replies, and the IDs of the peers that sent none.
    pub(super) async fn ask_peers<R: Request>(&self, request: R) -> (Vec<(MemberId, R::Reply)>, Vec<u32>) {
        let status = self.shared.status.load_full();
        let replies = self.peers.ask_all(live_peers(&status.view, self.local), request).await;
        let replies: Vec<_> = replies.into_iter().filter_map(|(id, reply)| Some((id, reply.ok()?))).collect();
        let members = status.view.members.iter().map(|member| member.id);
        let missing = members.filter(|id| *id != self.local && replies.iter().all(|(other, _)| other != id));
        let missing = missing.map(|id| id.0).collect();
        (replies, missing)
    }

    /// Sends a request for a report to a peer.
    pub(super) async fn ask_peer<R: Request>(
        &self,
        id: MemberId,
        request: R,
        timeout: Duration,
    ) -> Result<R::Reply, Absence> {
        let reply = self.peers.ask(id, request, Limits { timeout, ..Limits::DEFAULT }).await;
        reply.map_err(|error| match (error, self.shared.status.load().view.get(id)) {
            (NoReply::Unsupported, Some(peer)) => Absence::Unsupported(peer.metadata.version.clone()),
            _ => Absence::NoReply,
        })
    }
}
