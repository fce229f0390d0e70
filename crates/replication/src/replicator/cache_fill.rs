//! Decides whether members receive cache fills for the flows that they hand off.
//!
//! If a router sprays each connection's packets over several members, any of them may receive the first packets of a
//! reused tuple without knowing of the reuse. Spraying affects most connections at once, so it disables all cache
//! fills.

use std::time::{Duration, Instant};

/// The counts are halved at this interval.
const HALF_LIFE: Duration = Duration::from_secs(4);

/// Counts of recent cache fill requests.
#[derive(Debug)]
pub(super) struct CacheFillGate {
    halved: Instant,
    all: u32,
    /// The requests for flows that several members handed off.
    sprayed: u32,
}

impl CacheFillGate {
    pub(super) const fn new(now: Instant) -> Self {
        Self { halved: now, all: 0, sprayed: 0 }
    }

    /// Returns whether to send the cache fill. Up to one flow in four may arrive through several members, as after a
    /// route change. A single flow is too small a sample.
    pub(super) fn admit(&mut self, now: Instant, is_sprayed: bool) -> bool {
        let passed = now.saturating_duration_since(self.halved).as_millis() / HALF_LIFE.as_millis();
        if passed > 0 {
            let by = u32::try_from(passed).unwrap_or(u32::MAX);
            self.halved = now;
            self.all = self.all.checked_shr(by).unwrap_or(0);
            self.sprayed = self.sprayed.checked_shr(by).unwrap_or(0);
        }
        self.all = self.all.saturating_add(1);
        self.sprayed = self.sprayed.saturating_add(u32::from(is_sprayed));
        !is_sprayed && self.sprayed < self.all.saturating_add(1) / 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::epoch;

    #[test]
    fn no_cache_is_filled_if_most_flows_are_sprayed() {
        let now = epoch();
        let mut cache_fill = CacheFillGate::new(now);
        for _ in 0..20 {
            assert!(!cache_fill.admit(now, true), "a sprayed flow is never filled");
        }
        assert!(!cache_fill.admit(now, false));
        // The router stops spraying, and the counts decay.
        let later = now + HALF_LIFE * 8;
        let filled = (1..20).any(|n| cache_fill.admit(later + HALF_LIFE * n / 20, false));
        assert!(filled);
    }

    #[test]
    fn few_sprayed_flows_do_not_block_other_cache_fills() {
        let now = epoch();
        let mut cache_fill = CacheFillGate::new(now);
        let mut filled = 0;
        for n in 0..100 {
            filled += u32::from(cache_fill.admit(now, n % 10 == 9));
        }
        assert_eq!(filled, 90 - 2, "all but the first two");
    }
}
