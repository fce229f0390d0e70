//! What NAT remembers of recent packets outside the flow table: copies of SYNs, the flows that were reset for lack of a
//! record, and the replies that had no route. All lists are bounded, and end with the process.

use std::time::Duration;

use lru::LruCache;
use phalanx_flow::FlowKey;
use phalanx_flow::source_nat::{SYN_COPIES, SYN_COPY_BYTES};

use super::{Engine, lock};

/// The most lost flows that are remembered, in about 6 MB.
const MAX_LOST: usize = 1 << 16;

/// The most replies without a route that are remembered.
const MAX_UNROUTED: usize = 64;

/// A value for each of the most recent flows. It allocates memory only as it grows.
#[derive(Debug)]
pub(super) struct Recent<V>(LruCache<FlowKey, V>);

impl<V> Default for Recent<V> {
    fn default() -> Self {
        Self(LruCache::unbounded())
    }
}

impl<V> Recent<V> {
    fn put(&mut self, key: FlowKey, value: V, capacity: usize) {
        self.0.put(key, value);
        if self.0.len() > capacity {
            self.0.pop_lru();
        }
    }
}

impl Engine {
    /// Keeps a copy of a flow's SYN, from its IP header on.
    pub(crate) fn keep_syn(&self, key: FlowKey, ip_packet: &[u8]) {
        let mut copy = [0; SYN_COPY_BYTES];
        if let Some(start) = copy.get_mut(..ip_packet.len()) {
            start.copy_from_slice(ip_packet);
            lock(&self.syns).put(key, copy, SYN_COPIES as usize);
        }
    }

    /// The copy of a flow's latest SYN, padded with zeros.
    pub(crate) fn syn_copy(&self, key: &FlowKey) -> Option<[u8; SYN_COPY_BYTES]> {
        lock(&self.syns).0.peek(key).copied()
    }

    pub(crate) fn note_lost_flow(&self, key: FlowKey, now_ms: u64) {
        lock(&self.lost).put(key, now_ms, MAX_LOST);
    }

    pub(crate) fn note_unrouted_reply(&self, reply: FlowKey) {
        lock(&self.unrouted).put(reply, (), MAX_UNROUTED);
    }

    /// See [`crate::Forwarder::take_unrouted_replies`].
    pub fn take_unrouted_replies(&self) -> Vec<FlowKey> {
        std::mem::take(&mut *lock(&self.unrouted)).0.into_iter().map(|(reply, ())| reply).collect()
    }

    /// See [`crate::Forwarder::lost_flows`].
    pub fn lost_flows(&self, within: Duration) -> Vec<FlowKey> {
        let since_ms = self.now_ms().saturating_sub(within.as_millis() as u64);
        lock(&self.lost).0.iter().take_while(|(_, at_ms)| **at_ms >= since_ms).map(|(key, _)| *key).collect()
    }
}
