//! Queries on the send queues, by which the caller batches frames and postpones background work.

use std::time::{Duration, Instant};

use phalanx_flow::MemberId;

use super::{BATCH_ITEMS, BATCH_WINDOW, Peer, Replicator, Signal};

/// A peer with more queued flows than this has a backlog. It is four batches, which the window takes at once.
const BACKLOG: usize = 4 * BATCH_ITEMS;

/// Acknowledgements of this many batches are not held back, so that the peer's window stays open.
const MAX_HELD_ACKS: usize = BATCH_WINDOW / 4;

/// A peer that has not acknowledged a batch within this time is overloaded or stalled.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);

impl Replicator {
    /// The number of flows queued for `peer`, and the number of batches in flight to it.
    pub fn backlog(&self, peer: MemberId) -> (usize, usize) {
        self.peers.get(&peer).map_or((0, 0), |peer| (peer.outbox.len(), peer.inflight.len()))
    }

    /// The time since which `peer` has had batches in flight, and has acknowledged none.
    pub fn unacknowledged_since(&self, peer: MemberId) -> Option<Instant> {
        let peer = self.peers.get(&peer)?;
        let (sent, _) = peer.inflight.values().next()?;
        peer.acknowledged_at.max(Some(*sent))
    }

    /// The number of records that are queued for a peer or await its acknowledgement. [`Self::transfers`] counts those
    /// of transfer tables.
    pub fn pending(&self) -> usize {
        self.peers.values().map(|peer| peer.outbox.len() + peer.unacknowledged()).sum()
    }

    /// Whether items are queued for a connected peer faster than it acknowledges them.
    pub fn has_backlog(&self) -> bool {
        self.peers.values().any(|peer| peer.connected && peer.outbox.len() + peer.best_effort.len() > BACKLOG)
    }

    /// Whether some peer's acknowledgements are overdue, or its queue has overflowed and not drained since.
    pub fn has_lagging_peer(&self, now: Instant) -> bool {
        let is_overdue = |(sent, _): &(Instant, _)| now.saturating_duration_since(*sent) >= OVERDUE_AFTER;
        self.peers
            .values()
            .any(|peer| peer.overflowed || peer.inflight.values().next().is_some_and(is_overdue))
    }

    /// Whether [`Self::poll_message`] has something that gains nothing by waiting for further items: a full batch, a
    /// transfer, a comparison, or several acknowledgements.
    pub fn should_flush(&self) -> bool {
        let should_flush = |peer: &Peer| {
            peer.outbox.len() + peer.best_effort.len() >= BATCH_ITEMS
                || peer.transfer.is_some()
                || peer.controls.len() >= MAX_HELD_ACKS
                || peer.controls.iter().any(|signal| !matches!(signal, Signal::Ack { .. }))
        };
        self.peers.values().filter(|peer| peer.connected).any(should_flush)
    }
}
