//! The input and output types of a [`Replicator`](super::Replicator).

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::Arc;

use phalanx_flow::MemberId;

use super::TransferProgress;
use crate::codec::{CodecError, Digests};
use crate::ranking::Ranking;

/// The point at which a new flow is replicated to its backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Policy {
    /// When the client completes the handshake, so that a SYN flood causes no replication traffic.
    #[default]
    Established,
    /// At the SYN, as in paragraph \[430\] of the founding document.
    Syn,
}

/// Settings that are fixed while a daemon runs.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// This member.
    pub local: MemberId,
    /// The transfer rate limit in records per second, for all receivers together.
    pub transfer_rate: NonZeroU32,
}

/// The cluster as the local member sees it.
#[derive(Clone)]
pub struct ViewInput {
    /// The current row table.
    pub ranking: Arc<dyn Ranking>,
    /// The previous row tables, during a handover.
    pub previous: Vec<Arc<dyn Ranking>>,
    /// The table of the pending membership view, while a change is planned.
    pub pending: Option<Arc<dyn Ranking>>,
    /// Members that are not confirmed down. The local member may be included or not.
    pub live: BTreeSet<MemberId>,
    /// The live members that SWIM suspects. Touches also go to the holder (owner or backup) after a suspected one.
    pub suspects: BTreeSet<MemberId>,
    /// Members with `cache = "all"`.
    pub caches: BTreeSet<MemberId>,
    /// The point at which a new flow is replicated to its backup.
    pub policy: Policy,
    /// `false` disables sending of all records and transfer tables, for the lab's `--no-replication` negative control.
    pub enabled: bool,
}

impl ViewInput {
    /// All row tables whose holders (owner and backups) receive a flow's records, the current one first.
    pub(super) fn tables(&self) -> impl Iterator<Item = &dyn Ranking> {
        [&self.ranking].into_iter().chain(&self.pending).chain(&self.previous).map(|table| &**table)
    }
}

/// A notification for the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The creation time that a peer would give a connection now. Local creation times should be later.
    Time(u64),
    /// A peer refused records: its flow table is full or it cannot reach their backend. The flows stay unprotected.
    PeerFull {
        /// The peer.
        peer: MemberId,
        /// How many records.
        refused: usize,
    },
    /// The queue for a peer overflowed, and has drained since. The caller should replay the events of the flows that
    /// are not protected, because their records may have been dropped.
    Overflow {
        /// The peer.
        peer: MemberId,
    },
    /// A peer sent its row digests. The caller should compare them, reply with
    /// [`Replicator::answer`](super::Replicator::answer), and send the records that the peer lacks.
    Digests {
        /// The peer.
        from: MemberId,
        /// The peer's digests.
        digests: Digests,
    },
    /// A peer's digests differ from ours in these rows. The caller should send it our records of them.
    Differing {
        /// The peer.
        from: MemberId,
        /// The [`Digests::round`] of the request.
        round: u64,
        /// The rows whose digests differ.
        rows: Vec<u32>,
    },
    /// A peer sent pinned hash slots.
    Pins(crate::codec::PinList),
    /// This member has acknowledged its whole transfer table.
    TransferDone {
        /// The receiver.
        to: MemberId,
        /// The final counts, including refused records.
        progress: TransferProgress,
    },
    /// The receiver is no longer alive; the next membership view's transfer plan replaces the transfer.
    TransferDropped {
        /// The receiver.
        to: MemberId,
        /// Records it has not acknowledged.
        records: usize,
    },
    /// All transfers have finished.
    AllDone,
}

/// The reason why a peer's bytes were rejected. Nothing of the offending frame was applied. Close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The bytes are not this protocol.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// [`Replicator::handle_connected`](super::Replicator::handle_connected) was not called.
    #[error("data from a peer that is not connected")]
    NotConnected,
}

/// Counters since the start of the replicator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Items sent, including retransmissions.
    pub items_sent: u64,
    /// The part of `items_sent` that was in transfer tables.
    pub transferred: u64,
    /// Items received.
    pub items_received: u64,
    /// Frames sent.
    pub frames_sent: u64,
    /// Records received that made the local flow table newer.
    pub applied: u64,
    /// The part of `applied` that was in transfer tables.
    pub applied_of_transfers: u64,
    /// Received records that a tombstone rejected, because their flow has ended.
    pub rejected: u64,
    /// Records that peers refused (full, or backend unknown).
    pub refused: u64,
    /// Flows that the rate limit kept from being replicated at their first packet.
    pub rate_limited: u64,
    /// Stalled flows that were retransmitted.
    pub retransmitted: u64,
    /// Records dropped because the peer's queue was full.
    pub overflowed: u64,
    /// Creation times that were more than a day ahead of our clock, and so were not followed.
    pub clock_ahead: u64,
    /// Records that had no creation time. They are not applied.
    pub misplaced: u64,
    /// Frames received while replication is disabled.
    pub ignored: u64,
    /// Idle records removed because their idle query timed out.
    pub unanswered: u64,
}
