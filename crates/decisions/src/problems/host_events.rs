//! Combines the events of a host that is a backend of many services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_admin::Subject;
use phalanx_forwarder::BackendKey;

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

/// What has just happened to the override of a backend.
#[derive(Clone, Debug)]
pub struct OverrideChange {
    /// The name of the backend's service.
    pub service: String,
    /// The backend.
    pub backend: BackendKey,
    /// The rest of a sentence that begins with the backend's name.
    pub predicate: String,
}

/// Returns the subject and text of an event for each change. Equal changes of one host in more than [`FEW_BACKENDS`]
/// services are one event.
pub fn override_events(changes: &[OverrideChange]) -> Vec<(Subject, String)> {
    let mut groups: BTreeMap<(IpAddr, &str), Vec<&OverrideChange>> = BTreeMap::new();
    for change in changes {
        groups.entry((change.backend.address, &change.predicate)).or_default().push(change);
    }
    let mut events = Vec::new();
    for ((host, predicate), group) in groups {
        let services: BTreeSet<&str> = group.iter().map(|change| change.service.as_str()).collect();
        if services.len() > FEW_BACKENDS {
            events.push((
                Subject::host(host),
                format!("host {host} in {} services{predicate}", services.len()),
            ));
            continue;
        }
        for OverrideChange { service, backend, .. } in group {
            let text = format!("backend {backend} of service {service}{predicate}");
            events.push((Subject::backend(service, *backend), text));
        }
    }
    events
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

    #[test]
    fn equal_overrides_of_a_host_in_many_services_are_one_event() {
        let changes = |count, host: u8, predicate: &str| -> Vec<OverrideChange> {
            let backend = IpAddr::from([10, 0, 2, host]).into();
            let change =
                |n| OverrideChange { service: format!("app{n}"), backend, predicate: predicate.to_owned() };
            (0..count).map(change).collect()
        };
        let all =
            [changes(60, 21, ": drain"), changes(1, 21, ": weight 5"), changes(1, 22, ": drain")].concat();
        let events = override_events(&all);
        assert_eq!(
            events.iter().map(|(_, text)| text).collect::<Vec<_>>(),
            [
                "host 10.0.2.21 in 60 services: drain",
                "backend 10.0.2.21 of service app0: weight 5",
                "backend 10.0.2.22 of service app0: drain"
            ]
        );
        assert_eq!(events[0].0, Subject::host([10, 0, 2, 21].into()));
        assert_eq!(override_events(&changes(FEW_BACKENDS, 21, ": drain")).len(), FEW_BACKENDS);
    }
}
