//! Combines the events of a host that is a backend of many services.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Up to this many backends of one host are reported one by one.
pub const FEW_BACKENDS: usize = 3;

/// The checks of one host's backends notice a change within about this time of each other.
pub const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The longest that a group waits for more, if checks with long intervals keep adding to it.
const MAX_WAIT: Duration = Duration::from_secs(15);

/// Collects items by key, until no more have come for [`SETTLE_TIME`].
#[derive(Debug)]
pub struct Groups<K, T>(BTreeMap<K, Group<T>>);

#[derive(Debug)]
struct Group<T> {
    first: Instant,
    last: Instant,
    items: Vec<T>,
}

impl<K, T> Default for Groups<K, T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord, T> Groups<K, T> {
    /// Adds an item to the group of `key`.
    pub fn add(&mut self, now: Instant, key: K, item: T) {
        let group = self.0.entry(key).or_insert(Group { first: now, last: now, items: Vec::new() });
        group.last = now;
        group.items.push(item);
    }

    /// Returns the groups that are complete, in the order of their first items.
    pub fn poll(&mut self, now: Instant) -> Vec<(K, Vec<T>)> {
        let is_complete = |group: &Group<T>| now >= group.last + SETTLE_TIME || now >= group.first + MAX_WAIT;
        let mut complete: Vec<_> = self.0.extract_if(.., |_, group| is_complete(group)).collect();
        complete.sort_by_key(|(_, group)| group.first);
        complete.into_iter().map(|(key, group)| (key, group.items)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_ends_after_a_pause_or_at_the_latest_time() {
        let start = crate::test_epoch();
        let mut groups = Groups::default();
        let mut ended = Vec::new();
        for second in 0..20 {
            let now = start + Duration::from_secs(second);
            groups.add(now, "steady", second);
            if second < 3 {
                groups.add(now, "burst", second);
            }
            ended.extend(groups.poll(now).into_iter().map(|(key, items)| (second, key, items.len())));
        }
        assert_eq!(ended, [(4, "burst", 3), (15, "steady", 16)]);
    }
}
