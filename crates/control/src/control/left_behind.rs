//! Flows of datagrams whose backend is in the configuration no more leave it.
//!
//! Nobody ends such a flow, so that it would stay for as long as its client goes on. But a backend that this member does not have may as
//! well be one that it has not heard of yet, with the others' new configuration. So nothing is done while members' lists differ, and the list
//! of a member that is gone counts for a while.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use phalanx_flow::{BackendId, key};
use phalanx_forwarder::RowSet;
use phalanx_membership::{Digest, View};

use super::Control;

/// Members' lists seldom change alone: a configuration goes from one to the next.
pub(super) const AFTER_CHANGE: Duration = Duration::from_secs(2);

/// Where such flows were found they are looked for again, until there are none.
const AGAIN: Duration = Duration::from_secs(10);

/// A member that alone had its list comes back within this, or the others get that list: its loss is no reason to move flows.
pub(super) const LOST_LIST: Duration = Duration::from_secs(60);

/// What members say of their lists of backends.
fn lists(view: &View) -> impl Iterator<Item = Digest> + '_ {
    view.members.iter().filter(|member| member.known).map(|member| member.metadata.backends)
}

impl Control {
    /// The view has changed from `before`.
    pub(super) fn note_lists(&mut self, now: Instant, before: &View) {
        if !lists(before).eq(lists(&self.view)) {
            self.left_behind_at = Some(now + AFTER_CHANGE);
        }
        let mut gone =
            before.members.iter().filter(|member| member.known && self.view.get(member.id).is_none());
        if gone.any(|member| lists(&self.view).all(|list| list != member.metadata.backends)) {
            self.lost_list_until = Some(now + LOST_LIST);
        }
    }

    pub(super) fn find_left_behind_if_due(&mut self, now: Instant) {
        if self.left_behind_at.is_none_or(|due| now < due) {
            return;
        }
        self.left_behind_at = self.lost_list_until.filter(|until| now < *until);
        let first = lists(&self.view).next();
        let agreed = self.left_behind_at.is_none() && lists(&self.view).all(|list| Some(list) == first);
        let found = if agreed { self.left_behind() } else { HashMap::new() };
        if !found.is_empty() {
            self.left_behind_at = Some(now + AGAIN);
        }
        let mut changed = false;
        for service in 0..self.planner.services().count() {
            let backends: Vec<BackendId> = found.get(&service).into_iter().flatten().copied().collect();
            changed |= self.planner.set_left_behind(service, &backends);
        }
        if changed {
            self.install();
        }
    }

    /// By service the backends that its flows name and its configuration does not.
    fn left_behind(&self) -> HashMap<usize, BTreeSet<BackendId>> {
        let datagrams =
            self.planner.services().enumerate().filter(|(_, service)| service.protocol == key::UDP);
        let services: HashMap<_, _> = datagrams
            .map(|(index, service)| {
                let backends: BTreeSet<BackendId> = service.backends.iter().copied().collect();
                ((key::octets(service.address).0, service.port.to_be_bytes()), (index, backends))
            })
            .collect();
        let mut found: HashMap<usize, BTreeSet<BackendId>> = HashMap::new();
        if services.is_empty() {
            return found;
        }
        self.forwarder.visit(&RowSet::All, &mut |record| {
            if record.key.protocol == key::UDP
                && let Some((index, backends)) =
                    services.get(&(record.key.destination, record.key.destination_port))
                && !backends.contains(&record.backend)
            {
                found.entry(*index).or_default().insert(record.backend);
            }
        });
        found
    }
}
