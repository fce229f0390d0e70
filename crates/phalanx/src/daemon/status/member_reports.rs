//! Asks the members for reports on their connections, over QUIC.

use std::time::Duration;

use phalanx_flow::MemberId;
use phalanx_replication::Ranking as _;
use phalanx_status::{Absence, Reports};

use super::Source;
use crate::daemon::peer_rpc::PeerRequest;
use crate::daemon::peers::{MAX_FRAME_BYTES, is_unsupported};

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

    /// Sends a request for a report to a peer.
    pub(super) async fn ask_peer<T: serde::de::DeserializeOwned>(
        &self,
        id: MemberId,
        request: &PeerRequest,
        timeout: Duration,
    ) -> Result<T, Absence> {
        let body = postcard::to_stdvec(request).unwrap_or_default();
        match self.peers.request_within(id, &body, timeout, MAX_FRAME_BYTES).await {
            Ok(bytes) if !bytes.is_empty() => postcard::from_bytes(&bytes).map_err(|_| Absence::NoReply),
            Err(error) if !is_unsupported(&error) => Err(Absence::NoReply),
            // Older versions reset the stream, or finish it without a reply.
            _ => {
                let version =
                    self.shared.status.load().view.get(id).map(|peer| peer.metadata.version.clone());
                Err(version.map_or(Absence::NoReply, Absence::Unsupported))
            }
        }
    }
}
