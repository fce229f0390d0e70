//! Evicts UDP flows from backends that were removed from the configuration.
//!
//! A UDP flow has no end, so it would stay on such a backend for as long as its client sends. However, a backend that
//! this member lacks may also be a new one in the other members' configuration. Nothing is evicted while members'
//! backend lists differ, and a lost member's list stays valid for a while.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use phalanx_flow::{BackendId, key};
use phalanx_forwarder::RowSet;
use phalanx_membership::{Digest, View};

use super::Control;

/// Delay before a scan after a backend list has changed, because a new configuration reaches the members one by one.
pub(super) const AFTER_CHANGE: Duration = Duration::from_secs(2);

/// Scan interval for as long as such flows are found.
const RESCAN_EVERY: Duration = Duration::from_secs(10);

/// Time for which a list that only a lost member had stays valid. Within it the member returns or the others get its
/// list, so its loss moves no flows.
pub(super) const LOST_LIST_LIFETIME: Duration = Duration::from_secs(60);

/// The digests of the members' backend lists.
fn lists(view: &View) -> impl Iterator<Item = Digest> + '_ {
    view.members.iter().filter(|member| member.known).map(|member| member.metadata.backends)
}

/// Whether all members have the same backend lists.
pub(super) fn lists_agree(view: &View) -> bool {
    let first = lists(view).next();
    lists(view).all(|list| Some(list) == first)
}

impl Control {
    /// Schedules a scan if the members' backend lists differ from those in `before`.
    pub(super) fn note_backend_lists(&mut self, now: Instant, before: &View) {
        if !lists(before).eq(lists(&self.view)) {
            self.eviction_scan_at = Some(now + AFTER_CHANGE);
        }
        let mut gone =
            before.members.iter().filter(|member| member.known && self.view.get(member.id).is_none());
        if gone.any(|member| lists(&self.view).all(|list| list != member.metadata.backends)) {
            self.lost_list_until = Some(now + LOST_LIST_LIFETIME);
        }
    }

    pub(super) fn scan_for_eviction_if_due(&mut self, now: Instant) {
        if self.eviction_scan_at.is_none_or(|due| now < due) {
            return;
        }
        self.eviction_scan_at = self.lost_list_until.filter(|until| now < *until);
        let agreed = self.eviction_scan_at.is_none() && lists_agree(&self.view);
        let found = if agreed { self.removed_backends() } else { HashMap::new() };
        if !found.is_empty() {
            self.eviction_scan_at = Some(now + RESCAN_EVERY);
        }
        let mut changed = false;
        for service in 0..self.planner.services().count() {
            let backends: Vec<BackendId> = found.get(&service).into_iter().flatten().copied().collect();
            changed |= self.planner.set_removed(service, &backends);
        }
        if changed {
            self.install();
        }
    }

    /// For each UDP service, the backends that its flows use but its configuration lacks.
    fn removed_backends(&self) -> HashMap<usize, BTreeSet<BackendId>> {
        let datagrams =
            self.planner.services().enumerate().filter(|(_, service)| service.protocol == key::UDP);
        let services: HashMap<usize, BTreeSet<BackendId>> =
            datagrams.map(|(index, service)| (index, service.backends.iter().copied().collect())).collect();
        let mut found: HashMap<usize, BTreeSet<BackendId>> = HashMap::new();
        if services.is_empty() {
            return found;
        }
        self.forwarder.visit(&RowSet::All, &mut |record| {
            if record.key.protocol == key::UDP
                && let Some(index) = self.planner.service_index(&record.key)
                && services.get(&index).is_some_and(|backends| !backends.contains(&record.backend))
            {
                found.entry(index).or_default().insert(record.backend);
            }
        });
        found
    }
}
