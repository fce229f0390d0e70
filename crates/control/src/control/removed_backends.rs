//! Finds the backends that flows still use although they were removed from the configuration.
//!
//! A UDP flow has no end, so it would stay on such a backend for as long as its client sends. So would a TCP client that
//! reconnects from the same port. However, a backend that this member lacks may also be a new one in the other members'
//! configuration. No backend counts as removed while members' backend lists differ, and a lost member's list stays valid
//! for a while.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use phalanx_flow::{BackendId, Record, key};
use phalanx_membership::{Digest, View};

use super::scans::{Action, Context, Scan, Step};

/// Delay before a scan after a backend list has changed, because a new configuration reaches the members one by one.
pub(super) const AFTER_CHANGE: Duration = Duration::from_secs(2);

/// Scan interval for as long as such UDP flows are found.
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

/// The backends that flows use, by the position of their service.
type InUse = HashMap<usize, BTreeSet<BackendId>>;

/// The schedule and progress of the search.
#[derive(Debug, Default)]
pub(super) struct RemovedBackends {
    next_scan: Option<Instant>,
    /// A backend list that only a lost member had stays valid until this time.
    lost_list_until: Option<Instant>,
    /// What the scan in progress has found.
    found: Option<InUse>,
}

impl RemovedBackends {
    /// Replaces the scan that is planned or in progress by one at this time.
    pub(super) fn scan_at(&mut self, time: Option<Instant>) {
        self.next_scan = time;
        self.found = None;
    }

    /// Schedules a scan if the members or their backend lists differ from those in `before`. A change of members brings
    /// records from other flow tables.
    pub(super) fn handle_view(&mut self, now: Instant, before: &View, view: &View) {
        if !lists(before).eq(lists(view)) || before.digest != view.digest {
            self.scan_at(Some(now + AFTER_CHANGE));
        }
        let mut gone = before.members.iter().filter(|member| member.known && view.get(member.id).is_none());
        // A backend that only the lost member listed must not count as removed yet, or its flows would move.
        if gone.any(|member| lists(view).all(|list| list != member.metadata.backends)) {
            self.lost_list_until = Some(now + LOST_LIST_LIFETIME);
        }
    }

    /// Tells the planner which of the backends `in_use` are removed, because their service's configuration lacks them.
    fn set_backends_in_use(&mut self, context: &mut Context<'_>, in_use: &InUse) {
        let mut lists: Vec<Vec<BackendId>> = Vec::new();
        for (index, service) in context.planner.services().enumerate() {
            let mut removed = in_use.get(&index).cloned().unwrap_or_default();
            for listed in service.destinations() {
                removed.remove(&listed);
            }
            if service.protocol == key::UDP && !removed.is_empty() {
                self.next_scan = Some(context.now + RESCAN_EVERY);
            }
            lists.push(removed.into_iter().collect());
        }
        let mut changed = false;
        for (service, removed) in lists.iter().enumerate() {
            changed |= context.planner.set_removed(service, removed);
        }
        if changed {
            context.actions.push(Action::Install);
        }
    }
}

impl Scan for RemovedBackends {
    fn schedule(&mut self, context: &mut Context<'_>) -> Step {
        let now = context.now;
        if self.next_scan.is_none_or(|due| now < due) {
            return if self.found.is_some() { Step::Continue } else { Step::Wait };
        }
        // No backend counts as removed while a lost member's list is valid, or while the members' lists differ.
        self.next_scan = self.lost_list_until.filter(|until| now < *until);
        if self.next_scan.is_some() || !lists_agree(context.view) {
            self.set_backends_in_use(context, &InUse::new());
            return Step::Wait;
        }
        self.found = Some(InUse::new());
        Step::Begin
    }

    fn handle_slice(&mut self, context: &mut Context<'_>, records: &[Record]) {
        let Some(in_use) = &mut self.found else { return };
        for record in records {
            if let Some(service) = context.planner.service_index(&record.key) {
                in_use.entry(service).or_default().insert(record.backend);
            }
        }
    }

    fn handle_end(&mut self, context: &mut Context<'_>) {
        if let Some(in_use) = self.found.take() {
            self.set_backends_in_use(context, &in_use);
        }
    }

    fn is_urgent(&self, _: Instant) -> bool {
        self.found.is_some()
    }
}
