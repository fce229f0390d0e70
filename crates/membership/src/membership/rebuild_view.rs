//! Builds the view from foca's state and the members' metadata items, and emits events for its changes.

use std::{cmp::Ordering, sync::Arc, time::Instant};

use foca::State;
use phalanx_flow::{MemberId, member::Liveness};

use super::{Connectivity, Membership, Pool, RECOVERY_INTERVALS, swim};
use crate::{
    digest::Digest,
    echo_history::EchoHistory,
    event::{DownReason, Event, Warning},
    identity::Identity,
    item::{Items, MemberState, Metadata},
    view::{MemberView, View},
};

impl Membership {
    /// Updates the view, the lease and this member's state. It runs after every input.
    pub(super) fn update(&mut self, now: Instant) {
        let (boot, session) = self.items.lock().take_relayed();
        if session != 0 {
            self.supersede_session(now, session);
        }
        self.supersede_boot(now, boot);
        // Each further round follows a local change: three states, a request before each, and the admission of a
        // partition.
        for _ in 0..8 {
            self.refresh(now);
            if self.pool == Pool::Directory || !self.advance_join(now) && !self.advance_change(now) {
                break;
            }
        }
        self.keep_lease_in_pair(now);
        // The lease needs no probes if there are no peers except joiners, since no other member can own our rows.
        let own = self.config.id;
        let is_new = |member: &MemberView| member.known && member.state == MemberState::Joining;
        if self.view.members.iter().all(|member| member.id == own || is_new(member))
            && self.state != MemberState::Joining
            && self.frozen.is_none()
        {
            self.lease = Some(now + self.config.timing.lease);
        }
    }

    fn refresh(&mut self, now: Instant) {
        self.expel_old_members(now);
        let signature = swim::signature(&self.swim.0);
        let mut changed = self.items.lock().take_changed();
        let before = (self.view.digest, self.view.assumes_isolated, self.view.pending);
        let rebuilt = signature != self.signature || self.rebuild;
        if rebuilt {
            self.rebuild(now, signature);
        } else if changed.is_empty() {
            return;
        } else {
            // The common case, many times per second in a large cluster: only metadata has changed.
            for id in &changed {
                self.admit_if_joining(*id);
                self.replace(*id);
            }
        }
        self.view_revision += 1;
        if self.pool == Pool::Directory {
            // Nothing depends on the directory's own digests.
            return;
        }
        if before.2 != self.view.pending {
            self.events.push_back(Event::PendingChanged(self.view.pending));
            if self.view.pending != Some(self.done) {
                self.done = Digest::default();
            }
            self.publish_soon = true;
        }
        if before.0 != self.view.digest {
            self.events.push_back(Event::ViewChanged(self.view.digest));
            // Publish the new digest, so that peers see that this member has switched.
            self.publish_soon = true;
        }
        self.publish_if_due(now);
        if self.view.assumes_isolated && !before.1 {
            self.events.push_back(Event::Warning(Warning::LocalFaultAssumed));
        }
        if rebuilt || changed.contains(&self.config.id) {
            changed = self.view.members.iter().map(|member| member.id).collect();
        }
        self.compare_backends(&changed);
    }

    fn rebuild(&mut self, now: Instant, signature: u64) {
        self.signature = signature;
        if self.view.members.len() > 1 && self.swim.0.num_members() == 0 && !self.departed {
            self.recreate_swim();
            // The lost peer may be back already, and the regular hello could be seconds away.
            self.hello_soon(now);
            self.signature = swim::signature(&self.swim.0);
        }
        self.rebuild = false;
        let members: Vec<Identity> = self.swim.0.iter_members().map(|member| *member.id()).collect();
        for member in members {
            // Echo losses from before a restart do not count against the new process.
            if self.view.get(member.id).is_some_and(|known| known.boot != member.boot) {
                self.echo_history.remove(&member.id);
            }
            self.admit_if_joining(member.id);
        }
        let mut view = self.build();
        self.update_connectivity(now, &mut view);
        let suspected = |id: &MemberId| view.get(*id).is_some_and(|member| member.suspected);
        self.suspected_since.retain(|id, _| suspected(id));
        for member in view.members.iter().filter(|member| member.suspected) {
            self.suspected_since.entry(member.id).or_insert(now);
        }
        let old = std::mem::replace(&mut self.view, view);
        self.emit_changes(&old);
    }

    /// Updates [`Connectivity`]. After isolation, peers become reachable one by one, so the last few must not be
    /// suspected at once. There is no such grace period if the number of unresponsive peers fell only because some were
    /// confirmed down.
    fn update_connectivity(&mut self, now: Instant, view: &mut View) {
        let is_reachable = |id| view.get(id).is_some_and(|member| !member.is_unresponsive());
        self.connectivity = match self.connectivity {
            _ if view.assumes_isolated => Connectivity::Isolated,
            Connectivity::Isolated
                if !self.view.members.iter().any(|old| old.is_unresponsive() && is_reachable(old.id)) =>
            {
                Connectivity::Healthy
            }
            Connectivity::Isolated => {
                Connectivity::Recovering(now + self.config.timing.gossip_interval * RECOVERY_INTERVALS)
            }
            Connectivity::Recovering(until) if until <= now => Connectivity::Healthy,
            connectivity => connectivity,
        };
        if let Connectivity::Recovering(_) = self.connectivity {
            view.suppress_suspicions();
        }
    }

    fn replace(&mut self, id: MemberId) {
        let Some(known) = self.view.get(id) else { return };
        let identity =
            Identity { id, address: known.address, boot: known.boot, generation: known.generation };
        let after = self.member_view(&self.items.lock(), &identity, known.suspected);
        let has_changed = self.view.replace(after).is_some_and(|(before, after)| differs(&before, after));
        if has_changed && id != self.config.id {
            self.events.push_back(Event::MemberChanged(id));
        }
    }

    fn build(&self) -> View {
        let own = self.identity();
        let items = self.items.lock();
        let mut members = Vec::with_capacity(self.swim.0.num_members() + 1);
        members.push(self.member_view(&items, &own, false));
        for member in self.swim.0.iter_membership_state() {
            if member.state() != State::Down && member.id().id != own.id {
                members.push(self.member_view(&items, member.id(), member.state() == State::Suspect));
            }
        }
        View::new(members, own.id)
    }

    fn member_view(&self, items: &Items, identity: &Identity, suspected: bool) -> MemberView {
        // A metadata item from an earlier boot does not describe this process.
        let item = items.get(identity.id).filter(|item| item.head.boot == identity.boot);
        let echoes = self.echo_history.get(&identity.id);
        MemberView {
            id: identity.id,
            address: identity.address,
            boot: identity.boot,
            generation: identity.generation,
            state: item.map_or(MemberState::Joining, |item| item.state),
            metadata: item.map_or_else(|| Arc::new(Metadata::default()), |item| Arc::clone(&item.metadata)),
            serial: item.map_or(0, |item| item.serial),
            change_request: item.and_then(|item| item.change_request),
            admitted: self.pool == Pool::Directory
                || identity.id == self.config.id
                || self.met.get(&identity.id) == Some(&identity.boot)
                || item.is_none_or(|item| item.state != MemberState::Active),
            done: item.map_or(Digest(0), |item| item.done),
            known: item.is_some(),
            view_digest: item.map_or(Digest(0), |item| item.view_digest),
            liveness: Liveness::Alive,
            suspected,
            echo_failing: echoes.is_some_and(EchoHistory::is_failing),
            is_lossy: echoes.is_some_and(EchoHistory::is_lossy),
        }
    }

    /// Emits events for the differences from the `old` view. Both views are sorted by ID.
    fn emit_changes(&mut self, old: &View) {
        let own = self.config.id;
        let (mut before, mut after) = (old.members.iter().peekable(), self.view.members.iter().peekable());
        let mut gone = Vec::new();
        loop {
            let order = match (before.peek(), after.peek()) {
                (Some(before), Some(after)) => before.id.cmp(&after.id),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => break,
            };
            let before = if order.is_le() { before.next() } else { None };
            let after = if order.is_ge() { after.next() } else { None };
            match (before, after) {
                (Some(before), None) => {
                    // A refused member is in the view until its item arrives. Its removal is no failure.
                    let is_refused =
                        !before.known && self.items.lock().refused_process(before.id, before.boot).is_some();
                    let reason = if before.state == MemberState::Leaving || is_refused {
                        DownReason::Left
                    } else {
                        self.counters.confirmations += 1;
                        DownReason::Confirmed
                    };
                    self.events.push_back(Event::MemberDown { id: before.id, reason });
                    gone.push(before.id);
                }
                (None, Some(after)) if after.id != own => {
                    self.known_addresses.insert(after.id, after.address);
                    self.events.push_back(Event::MemberUp(after.id));
                    if after.liveness == Liveness::Suspect {
                        self.counters.suspicions += 1;
                        self.events.push_back(Event::Liveness { id: after.id, liveness: Liveness::Suspect });
                    }
                }
                (Some(before), Some(after)) if after.id != own => {
                    if before.boot != after.boot {
                        let reason = DownReason::Restarted;
                        self.events.push_back(Event::MemberDown { id: before.id, reason });
                        self.events.push_back(Event::MemberUp(after.id));
                    } else if differs(before, after) {
                        self.events.push_back(Event::MemberChanged(after.id));
                    }
                    if before.address != after.address {
                        self.known_addresses.insert(after.id, after.address);
                    }
                    if before.liveness != after.liveness {
                        self.counters.suspicions += u64::from(after.liveness == Liveness::Suspect);
                        self.events.push_back(Event::Liveness { id: after.id, liveness: after.liveness });
                    }
                }
                _ => {}
            }
        }
        for id in gone {
            self.met.remove(&id);
            self.echo_history.remove(&id);
            self.slow_answers.remove(&id);
            self.suspicion_notified.remove(&id);
            self.heard.remove(&id);
            self.warned_backends.remove(&id);
            self.warned_shared.remove(&id);
        }
    }

    fn compare_backends(&mut self, with: &[MemberId]) {
        let (own, ours) = (self.config.id, self.config.metadata.backends);
        let members = with.iter().filter_map(|id| self.view.get(*id));
        for member in members.filter(|member| member.known && member.id != own) {
            let theirs = member.metadata.backends;
            if theirs == ours {
                self.warned_backends.remove(&member.id);
            } else if self.warned_backends.insert(member.id, (theirs, ours)) != Some((theirs, ours)) {
                self.events.push_back(Event::Warning(Warning::BackendsDiffer(member.id)));
            }
        }
    }

    /// Returns true if `id` is in the view, in any state.
    pub(super) fn is_member(&self, id: MemberId) -> bool {
        self.view.get(id).is_some()
    }
}

/// Returns true if the member has changed in anything but counters and digests.
fn differs(before: &MemberView, after: &MemberView) -> bool {
    before.address != after.address
        || before.state != after.state
        || before.known != after.known
        || before.change_request != after.change_request
        || before.admitted != after.admitted
        || !Arc::ptr_eq(&before.metadata, &after.metadata) && before.metadata.differs_from(&after.metadata)
}
