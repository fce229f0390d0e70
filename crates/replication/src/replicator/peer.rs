//! Per-peer replication state.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use super::outbox::Outbox;
use super::outgoing_transfers::Transfer;
use super::{FrameDecoder, Item, MAX_BACKLOG, Signal};

/// The connection state and send queues of one peer.
pub(super) struct Peer {
    pub(super) connected: bool,
    pub(super) decoder: FrameDecoder,
    pub(super) controls: VecDeque<Signal>,
    /// Idle queries, idle replies, cache fills and clock messages. A disconnect discards them.
    pub(super) best_effort: VecDeque<Item>,
    pub(super) outbox: Outbox,
    /// Whether records were dropped since the outbox was last empty.
    pub(super) overflowed: bool,
    pub(super) next_seq: u64,
    pub(super) inflight: BTreeMap<u64, (Instant, Vec<Item>)>,
    /// When the peer last acknowledged a batch.
    pub(super) acknowledged_at: Option<Instant>,
    pub(super) transfer: Option<Transfer>,
}

impl Peer {
    pub(super) fn new() -> Self {
        Self {
            connected: false,
            decoder: FrameDecoder::new(),
            controls: VecDeque::new(),
            best_effort: VecDeque::new(),
            outbox: Outbox::new(MAX_BACKLOG),
            overflowed: false,
            next_seq: 1,
            inflight: BTreeMap::new(),
            acknowledged_at: None,
            transfer: None,
        }
    }

    pub(super) fn object_count(&self) -> usize {
        let waiting = self.controls.len() + self.best_effort.len() + self.outbox.object_count();
        1 + waiting + self.inflight.values().map(|(_, items)| 1 + items.len()).sum::<usize>()
    }

    /// The number of items in flight.
    pub(super) fn unacknowledged(&self) -> usize {
        self.inflight.values().map(|(_, items)| items.len()).sum()
    }

    pub(super) fn disconnect(&mut self) {
        self.connected = false;
        self.decoder = FrameDecoder::new();
        self.controls.clear();
        self.best_effort.clear();
        while let Some((_, (at, items))) = self.inflight.pop_last() {
            for item in items.into_iter().rev() {
                if !matches!(item, Item::IdleQuery { .. } | Item::IdleReply { .. }) {
                    self.outbox.push_back_unacknowledged(at, item);
                }
            }
        }
        if let Some(transfer) = &mut self.transfer {
            transfer.handle_disconnected();
        }
    }
}
