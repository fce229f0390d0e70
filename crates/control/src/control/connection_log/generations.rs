//! A map that forgets its entries without a timer for each.

use std::hash::Hash;
use std::time::{Duration, Instant};

use crate::control::interval_timer::Interval;

/// Keeps an entry for one to two periods, or until `CAPACITY` to twice as many newer ones have followed it.
#[derive(Debug)]
pub(super) struct Generations<K, V, const CAPACITY: usize> {
    newer: foldhash::HashMap<K, V>,
    older: foldhash::HashMap<K, V>,
    period: Interval,
}

impl<K, V, const CAPACITY: usize> Default for Generations<K, V, CAPACITY> {
    fn default() -> Self {
        let empty = foldhash::HashMap::default;
        Self { newer: empty(), older: empty(), period: Interval::default() }
    }
}

impl<K: Eq + Hash, V, const CAPACITY: usize> Generations<K, V, CAPACITY> {
    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.newer.get(key).or_else(|| self.older.get(key))
    }

    /// Returns the value that it replaces.
    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let replaced = self.remove(&key);
        if self.newer.len() >= CAPACITY {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(key, value);
        replaced
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        [&mut self.newer, &mut self.older]
            .into_iter()
            .filter(|map| !map.is_empty())
            .find_map(|map| map.remove(key))
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, period: Duration) {
        if self.period.is_due(now, period) {
            self.older = std::mem::take(&mut self.newer);
        }
    }
}
