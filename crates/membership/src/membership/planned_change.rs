//! Planned changes: requesting them, and waiting until the cluster is ready (docs/contributing/design/membership.md).
//!
//! ```text
//!              request (join, leave, weight)                all are ready for the pending view,
//!   in force ─────────────────────────────► waiting ──────  or there is no progress for PATIENCE ─────► switch: in force
//!      ▲                                       │
//!      └── the request is withdrawn ◄──────────┘
//!
//!   other partition ── all are ready for the pending view, or PATIENCE ──► admitted
//! ```
//! A member publishes its request (a [`ChangeRequest`]) in its item and coordinates the change itself: it alone decides when the
//! change takes effect. If it dies, the request disappears with its item. A member is *ready* when it has finished its
//! transfers for the pending view, and publishes that in its own item.

use std::time::{Duration, Instant};

use phalanx_flow::MemberId;

use super::Membership;
use crate::{
    digest::Digest,
    event::{Event, Warning},
    item::{ChangeRequest, MemberState},
    view::MemberView,
};

/// How long a join, a weight change or a merge of partitions waits while no further member becomes ready. Members
/// report ready even if their transfers are stuck, so one that stays silent for this long is faulty.
const PATIENCE: Duration = Duration::from_secs(120);

/// The timeout for a leave. It is shorter than [`PATIENCE`], because an operator is waiting.
const LEAVE_PATIENCE: Duration = Duration::from_secs(30);

/// The cluster's progress towards the pending view.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// The pending view, and the number of members that are ready for it.
    seen: Option<(Digest, usize)>,
    /// The last time `seen` changed.
    since: Option<Instant>,
}

impl Membership {
    /// Reports that this member has finished its transfers for the pending view `name`, so that peers may switch to it.
    /// The call is ignored if the pending view has changed since.
    pub fn report_done(&mut self, now: Instant, name: Digest) {
        if self.view.pending == Some(name) && self.done != name {
            self.done = name;
            self.publish(now);
            self.update(now);
        }
    }

    /// Returns the requested weight, or the effective one if there is no request.
    fn wanted_weight(&self) -> u32 {
        self.change_request.map_or(self.weight, |change_request| change_request.weight)
    }

    /// Requests to join, with the weight in the metadata.
    pub(super) fn request_join(&mut self, now: Instant) {
        self.request_change(now, true, self.config.metadata.weight);
    }

    /// Requests to leave.
    pub(super) fn request_leave(&mut self, now: Instant) {
        self.request_change(now, false, self.weight);
    }

    /// Updates the request to match the weight in the metadata.
    pub(super) fn request_weight(&mut self, now: Instant) {
        let wanted = self.config.metadata.weight;
        match (self.state, self.change_request) {
            // The weight is irrelevant to a leave, and a joiner sends it with its join request.
            (_, Some(ChangeRequest { active: false, .. }))
            | (MemberState::Joining, None)
            | (MemberState::Leaving, _) => {}
            _ if wanted == self.wanted_weight() => {}
            (MemberState::Active, Some(_)) if wanted == self.weight => {
                self.change_request = None;
                self.publish(now);
            }
            _ => self.request_change(now, true, wanted),
        }
    }

    fn request_change(&mut self, now: Instant, active: bool, weight: u32) {
        self.change_request = Some(ChangeRequest { active, weight, serial: self.next_serial() });
        self.publish(now);
    }

    /// Returns the serial for a new request.
    ///
    /// The first serial of a boot is the boot number, so that a resuming process publishes the same serial as its
    /// predecessor. All others derive from the session. They exceed every earlier serial of this boot, because a
    /// session starts at the time of day in microseconds and no process publishes once per microsecond.
    fn next_serial(&self) -> u64 {
        let first = self.config.session == self.config.boot || self.is_resuming();
        if first && self.state == MemberState::Joining && self.change_request.is_none() {
            return self.config.boot;
        }
        self.crypto.encryptor.session_id().session.wrapping_add(self.version).wrapping_add(1)
    }

    /// Becomes active with the weight in the metadata, without a planned change.
    pub(super) fn activate_alone(&mut self, now: Instant) {
        self.change_request = None;
        self.weight = self.config.metadata.weight;
        self.serial = self.next_serial();
        self.enter(now, MemberState::Active);
    }

    /// Applies this member's requested change.
    fn switch(&mut self, now: Instant, change_request: ChangeRequest) {
        self.change_request = None;
        self.weight = change_request.weight;
        self.serial = change_request.serial;
        match (change_request.active, self.state) {
            (true, MemberState::Active) => self.publish(now),
            (true, _) => self.enter(now, MemberState::Active),
            (false, _) => self.enter(now, MemberState::Leaving),
        }
    }

    /// Applies the requested change and admits members of another partition, once the cluster is ready. Returns true if
    /// anything changed.
    pub(super) fn advance_change(&mut self, now: Instant) -> bool {
        if self.frozen.is_some() || self.departed {
            return false;
        }
        let foreign = self.view.members.iter().any(|member| !member.admitted);
        let Some(name) = self.view.pending.filter(|_| self.change_request.is_some() || foreign) else {
            self.waiting = Waiting::default();
            return false;
        };
        let (mut ready, mut missing) = (0, None);
        // If no member is active, the leaving members remain owners and backups of all flows.
        let is_active = |member: &MemberView| member.state == MemberState::Active;
        let holders =
            if self.view.members.iter().any(is_active) { MemberState::Active } else { MemberState::Leaving };
        for member in &self.view.members {
            let counts = member.state == holders || member.id == self.config.id;
            let done =
                if member.id == self.config.id { self.done == name } else { member.is_ready_for(name) };
            match (counts, done) {
                (true, true) => ready += 1,
                (true, false) => missing = missing.or(Some(member.id)),
                (false, _) => {}
            }
        }
        if let Some(missing) = missing
            && !self.has_timed_out(now, name, ready, missing)
        {
            return false;
        }
        if foreign {
            self.admit_all();
        }
        if let Some(change_request) = self.change_request {
            self.switch(now, change_request);
        }
        true
    }

    /// Returns true if no member has become ready for too long, and warns about the `missing` one.
    fn has_timed_out(&mut self, now: Instant, name: Digest, ready: usize, missing: MemberId) -> bool {
        let leaves = self.change_request.is_some_and(|change_request| !change_request.active);
        let patience = if leaves { LEAVE_PATIENCE } else { PATIENCE };
        if self.waiting.seen != Some((name, ready)) {
            self.waiting.seen = Some((name, ready));
            self.waiting.since = Some(now);
        }
        let over = self.waiting.since.is_some_and(|since| now.saturating_duration_since(since) >= patience);
        if over {
            self.events.push_back(Event::Warning(Warning::NotReady(missing)));
        }
        over
    }

    /// Admits all members of the other partition.
    fn admit_all(&mut self) {
        for member in self.view.members.iter().filter(|member| !member.admitted) {
            self.met.insert(member.id, member.boot);
        }
        self.rebuild = true;
    }

    /// Admits `id` without a merge if it is joining, or if this member is joining and so has no row table of its own.
    pub(super) fn admit_if_joining(&mut self, id: MemberId) {
        let items = self.items.lock();
        if let Some(item) = items.get(id)
            && (item.state == MemberState::Joining || self.state == MemberState::Joining)
        {
            self.met.insert(id, item.head.boot);
        }
    }
}
