//! Asks the members for reports, over QUIC.

use std::time::Duration;

use phalanx_control::peer_replies::NoReply;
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

    /// See [`Peers::ask_view`](crate::daemon::peers::Peers::ask_view).
    pub(super) async fn ask_peers<R: Request>(&self, request: R) -> (Vec<(MemberId, R::Reply)>, Vec<u32>) {
        self.peers.ask_view(&self.shared.status.load_full().view, self.local, request).await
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
