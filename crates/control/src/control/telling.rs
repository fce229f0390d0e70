//! What others are told of flows, and what follows from what they say.

use std::time::Instant;

use phalanx_flow::{FlowEvent, FlowEventKind, FlowFlags, FlowState};
use phalanx_forwarder::RowSet;
use phalanx_membership::MemberView;
use phalanx_replication::{Event as ReplicationEvent, TransferPlan, plan_refill};

use super::{COUNTERS_EVERY, Control, EVENTS_AT_ONCE, Event, TELL_AGAIN_EVERY, TOLD_AGAIN_AT_ONCE};

impl Control {
    pub(super) fn take_events(&mut self, now: Instant) {
        let mut events = Vec::new();
        self.forwarder.poll_events(&mut events, EVENTS_AT_ONCE);
        if self.resumed.is_some() {
            // Before the first view nobody can be asked whether a flow lives. It expires again.
            events.retain(|event| event.kind != FlowEventKind::Expired);
        }
        if !events.is_empty() {
            self.busy = Some(now);
        }
        for event in events {
            // What we begin in a suspected owner's place is its holders' to keep.
            if matches!(event.kind, FlowEventKind::New | FlowEventKind::Moved)
                && event.record.flags.has(FlowFlags::STALE)
                && !self.is_ours(&event.record)
            {
                self.aftermath.note_strangers(now);
            }
            self.tell(now, event);
        }
    }

    /// The others hear what has happened to a flow, if it concerns them.
    pub(super) fn tell(&mut self, now: Instant, event: FlowEvent) {
        let (replicator, mut flows) = self.with_flows(now);
        replicator.handle_event(now, &mut flows, event);
    }

    /// Sends records to who should have them.
    pub(super) fn send(&mut self, now: Instant, transfer: TransferPlan) {
        let (replicator, mut flows) = self.with_flows(now);
        replicator.begin_transfer(now, &mut flows, transfer);
        self.transferring = true;
    }

    /// Looks for what events would have said, if their queue overflowed; and whether packets come, if many members were lost.
    pub(super) fn look_at_counters_if_due(&mut self, now: Instant) {
        if !self.look_at_counters.is_due(now, COUNTERS_EVERY) {
            return;
        }
        let counters = self.forwarder.counters();
        let doubted = self.traffic.look(now, &counters);
        if self.planner.rows.doubt_lost(doubted) {
            self.events.push_back(Event::Doubting(doubted));
            self.install();
        }
        if counters.events_lost > self.events_lost {
            self.events_lost = counters.events_lost;
            self.find_missed(now);
            self.follow_up(now);
        }
    }

    /// Events are missing: whatever is not protected is looked at as if it had just changed.
    pub(super) fn find_missed(&mut self, now: Instant) {
        let mut missed = Vec::new();
        self.forwarder.visit(&RowSet::All, &mut |record| {
            if !record.flags.has(FlowFlags::PROTECTED) {
                missed.push(*record);
            }
        });
        self.events.push_back(Event::Missed(missed.len()));
        for record in missed {
            let is_new = record.state == FlowState::HalfOpen;
            let kind = if is_new { FlowEventKind::New } else { FlowEventKind::Changed };
            self.tell(now, FlowEvent::new(kind, record));
        }
    }

    /// The forwarder has seen packets while it had no daemon, and nobody was told: tells the owners, once there are any. Whose row has never
    /// changed hands hears of it in no other way, and would take its flow for idle.
    pub(super) fn tell_seen_if_due(&mut self, now: Instant) {
        let local = self.settings.local;
        let is_back = self.view.get(local).is_some_and(MemberView::is_in_force);
        let others = self.view.members.iter().any(|member| member.is_in_force() && member.id != local);
        if !self.to_tell_seen || !is_back || !others {
            return;
        }
        self.to_tell_seen = false;
        // Who was looked for what had changed when nobody else was in the view told nobody.
        self.find_missed(now);
        let mut seen = Vec::new();
        self.forwarder.visit(&RowSet::All, &mut |record| {
            if record.created_at != 0 && matches!(record.state, FlowState::Established | FlowState::Closing) {
                seen.push(*record);
            }
        });
        if self.settings.cache {
            seen.extend(self.forwarder.cached());
        }
        for record in seen {
            self.tell(now, FlowEvent::new(FlowEventKind::Touched, record));
        }
    }

    /// Tells of flows again that are unprotected though nothing is on its way.
    pub(super) fn tell_again_if_due(&mut self, now: Instant) {
        if !self.tell_again.is_due(now, TELL_AGAIN_EVERY) {
            return;
        }
        let (replicator, flows) = self.with_flows(now);
        replicator.tell_stalled(&flows, TOLD_AGAIN_AT_ONCE);
        self.follow_up(now);
    }

    /// Does what follows from what the replicator has heard.
    pub(super) fn follow_up(&mut self, now: Instant) {
        while let Some(event) = self.replicator.poll_event() {
            self.handle_replication(event, now);
        }
    }

    pub(super) fn handle_replication(&mut self, event: ReplicationEvent, now: Instant) {
        match event {
            ReplicationEvent::AllDone => self.transferring = false,
            ReplicationEvent::Time(created_at) => return self.forwarder.follow_timestamp(created_at),
            ReplicationEvent::Digests { from, digests } => return self.handle_digests(from, digests),
            ReplicationEvent::Differing { from, round, rows } => {
                return self.handle_differing(now, from, round, rows);
            }
            ReplicationEvent::Overflow { peer } => {
                let mut records = Vec::new();
                self.forwarder.visit(&RowSet::All, &mut |record| records.push(*record));
                // Also what it is to hold once a planned change is in force.
                let tables: Vec<_> =
                    [self.planner.rows.current()].into_iter().chain(self.planner.rows.pending()).collect();
                let mut records_sent = 0;
                for table in tables {
                    let refill = plan_refill(&*table, peer, records.iter().copied());
                    records_sent += refill.len();
                    self.send(now, refill);
                }
                self.events.push_back(Event::Refilled(peer, records_sent));
            }
            _ => {}
        }
        self.events.push_back(Event::Replication(event));
    }
}
