//! Tombstones, which keep late records of ended flows from being stored again. The same structure remembers creation
//! times that the forwarder may not have applied yet.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use phalanx_flow::FlowKey;

use crate::flow_map::FlowMap;

/// A packet counts as later only if it is later by more than this, because transit delay skews the idle time of a
/// copied record.
pub(super) const SEEN_SLACK: Duration = Duration::from_millis(250);

/// A bounded map from flow to creation time. The oldest entry is evicted first.
#[derive(Debug)]
pub(super) struct CreationTimes {
    /// The creation time, and when the member that ended the flow last saw a packet.
    times: FlowMap<(u64, Instant)>,
    order: VecDeque<(Instant, FlowKey, u64)>,
    capacity: usize,
    lifetime: Duration,
}

impl CreationTimes {
    pub(super) fn new(capacity: usize, lifetime: Duration) -> Self {
        Self { times: FlowMap::default(), order: VecDeque::new(), capacity, lifetime }
    }

    /// The number of objects kept in memory.
    pub(super) fn len(&self) -> usize {
        self.times.len() + self.order.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.times.is_empty()
    }

    /// Stores `created_at` unless a later one is known. `seen` is the time of the flow's last packet.
    pub(super) fn insert(&mut self, now: Instant, key: FlowKey, created_at: u64, seen: Instant) {
        self.expire(now);
        let known = self.times.entry(key).or_insert((0, seen));
        if known.0 < created_at {
            *known = (created_at, seen);
            self.order.push_back((now, key, created_at));
            if self.order.len() > self.capacity {
                self.forget_oldest();
            }
        }
    }

    /// The latest known creation time of `key`.
    pub(super) fn get(&self, key: &FlowKey) -> Option<u64> {
        self.times.get(key).map(|(created_at, _)| *created_at)
    }

    /// Checks whether a tombstone rejects a record that was created at `created_at` and last saw a packet at `seen`. If
    /// so, returns when the member that ended the flow last saw a packet.
    pub(super) fn rejects(&self, key: &FlowKey, created_at: u64, seen: Instant) -> Option<Instant> {
        let (ended, last) = self.times.get(key)?;
        (created_at != 0 && created_at <= *ended && seen <= *last + SEEN_SLACK).then_some(*last)
    }

    /// Removes entries older than the lifetime.
    pub(super) fn expire(&mut self, now: Instant) {
        while self.order.front().is_some_and(|(at, ..)| now.saturating_duration_since(*at) >= self.lifetime) {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        if let Some((_, key, created_at)) = self.order.pop_front()
            && self.get(&key) == Some(created_at)
        {
            self.times.remove(&key);
        }
    }
}
