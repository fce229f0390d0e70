//! Rate limit for replicating flows at their first packet.
//!
//! Some flows are replicated at their first packet: while backends change, while a member is missing, or because the
//! flow was unknown. Every packet of a flood looks like such a flow. A flow that exceeds the limit is replicated at its
//! second packet.

use std::time::{Duration, Instant};

/// Far more than the connections that open during a change, and a fiftieth of the replication throughput.
pub(super) const FIRST_PACKETS_PER_SECOND: u32 = 4_096;

/// The remaining budget of the current second.
#[derive(Debug)]
pub(super) struct FirstPacketLimit {
    left: u32,
    since: Instant,
}

impl FirstPacketLimit {
    pub(super) fn new(now: Instant) -> Self {
        Self { left: FIRST_PACKETS_PER_SECOND, since: now }
    }

    /// Takes one flow from the budget. Returns `false` if it is used up.
    pub(super) fn admit(&mut self, now: Instant) -> bool {
        if now.saturating_duration_since(self.since) >= Duration::from_secs(1) {
            *self = Self::new(now);
        }
        let left = self.left.checked_sub(1);
        self.left = left.unwrap_or(0);
        left.is_some()
    }
}
