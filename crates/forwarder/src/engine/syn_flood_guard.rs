//! The user-space side of the SYN flood guard ([`phalanx_flow::syn_flood`]).

use std::sync::atomic::{AtomicU64, Ordering};

use phalanx_flow::syn_flood::{SharedWord, SynMeter, period_of};

use super::Engine;

/// The SYN rate of all forwarding threads.
pub(super) type Meter = SynMeter<Word>;

#[derive(Debug, Default)]
pub(super) struct Word(AtomicU64);

impl SharedWord for Word {
    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    fn add(&self, value: u64) -> u64 {
        self.0.fetch_add(value, Ordering::Relaxed).wrapping_add(value)
    }
}

impl Engine {
    /// Sets the rate of the SYN flood guard. See [`crate::Forwarder::set_syn_flood_rate`].
    pub fn set_syn_flood_rate(&self, per_second: u32) {
        self.syn_meter.reset(per_second);
    }

    /// Counts a SYN that starts a connection, and returns whether the guard is active.
    pub(super) fn count_syn(&self, now_ms: u64) -> bool {
        let period = period_of(now_ms);
        period < self.syn_meter.count(period, 1)
    }
}
