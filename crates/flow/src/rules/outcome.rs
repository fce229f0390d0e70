//! What comes of a packet: where it goes, and what is recorded of its connection.

use super::carried::{earlier_timestamp, later_timestamp, whole};
use super::case::Step;
use super::records::{Met, Source};
use super::{MAX_HAND_OFFS, Rules, first_timestamp};
use crate::decide::{Action, Began, Choice, Decision, DropReason, Outcome, Tables, Verdict, is_unreported};
use crate::entry::{FlowEntry, FlowFlags, FlowState, advance, long_ago, low, picked};
use crate::learn::Learner;
use crate::packet::{Packet, PacketKind, tcp_flags};
use crate::{BackendIndex, FlowEventKind};

impl<T: Tables> Rules<'_, T> {
    #[inline(always)]
    pub(super) fn carry_out(&mut self, decision: &mut Decision) {
        match self.case.step {
            Step::Refuse => decision.end(Verdict::Drop(DropReason::NotJoined), Outcome::Dropped),
            Step::Nothing => {}
            Step::Use | Step::Decide => self.forward(decision),
            Step::Lend => {
                let outcome = if self.is_error() { Outcome::IcmpSteered } else { Outcome::Hit };
                decision.end(Verdict::Forward(self.case.newest.entry.backend), outcome);
            }
            Step::HandOn => self.go_on(decision),
            Step::GiveBack => self.give_back(decision),
            Step::Refer => {
                self.hand_on(decision, self.case.acting, Outcome::HandedOff);
                // The backend may be back while our copy is fresh.
                decision.erase_cache = !self.is_error();
            }
            Step::ChooseAnew => self.choose_anew(decision),
            Step::Report => self.report(decision),
            Step::Pick => self.pick(decision, false),
            Step::PickFirst => self.pick(decision, true),
            Step::Begin => self.begin(decision),
            Step::TakeOver => self.take_over(decision),
        }
    }

    #[inline(always)]
    fn go_on(&mut self, decision: &mut Decision) {
        let is_asked = self.case.acting.is_some() && self.case.next != self.case.acting && !self.is_syn();
        let outcome = if is_asked { Outcome::Asked } else { Outcome::HandedOff };
        self.hand_on(decision, self.case.next, outcome);
        if self.is_syn() || self.ends() {
            self.forget(decision);
        } else if !self.is_error()
            && self.case.local.learns
            && self.is_at_entry()
            && (self.case.own.source != Source::Flow || self.is_left_behind(&self.case.own))
        {
            self.ask_to_learn(decision);
        }
    }

    /// Rule 9.
    #[inline(always)]
    fn forget(&self, decision: &mut Decision) {
        let own = &self.case.own;
        decision.erase_cache = true;
        if own.source == Source::Flow {
            let flags = own.entry.flags.with(FlowFlags::STALE, true);
            let last_passed_ms = long_ago(self.case.local.now_ms);
            decision.entry = FlowEntry { flags, last_passed_ms, ..own.entry };
            decision.action = Action::Update;
        }
    }

    /// Rule 6, at the other holder. If that has a record which seems to be later, by a clock that is ahead, the new one is born again.
    #[inline(always)]
    fn take_over(&self, decision: &mut Decision) {
        let newest = &self.case.newest;
        let told = &self.case.carried;
        let backend = self.tables.named(told.backend);
        let is_later = newest.source != Source::Carried;
        let born = told.born(self.tables.timestamp());
        // Its daemon's word may have overtaken the SYN.
        let is_same = newest.is_live() && whole(newest.entry.created_at) == born;
        if is_later && (newest.is_begun() || is_same || backend == BackendIndex::NONE) {
            return decision.end(Verdict::Forward(newest.entry.backend), Outcome::Hit);
        }
        let created_at = if is_later {
            later_timestamp(born, newest.entry.created_at) | u64::from(told.site)
        } else {
            newest.entry.created_at
        };
        decision.end(Verdict::Forward(backend), Outcome::Hit);
        decision.insert(FlowEntry {
            flags: FlowFlags(0).with(FlowFlags::STALE, !self.case.holds),
            created_at,
            state: told.state,
            ..picked(backend, self.case.local.now_ms)
        });
        if is_later {
            decision.event = self.announced(FlowEventKind::New);
            decision.at_once = true;
        }
        if self.began_elsewhere(&self.case.own) {
            decision.event = self.announced(FlowEventKind::Moved);
        }
    }

    #[inline(always)]
    fn begin(&mut self, decision: &mut Decision) {
        let newest = self.case.newest;
        let choice = self.consistent(decision.hash, Began::Now);
        let backend = if newest.is_live() { newest.entry.backend } else { choice.backend };
        if backend == BackendIndex::NONE {
            return decision.end(Verdict::Drop(DropReason::NoBackend), Outcome::Dropped);
        }
        let mut entry = picked(backend, self.case.local.now_ms);
        if newest.is_live() {
            entry.state = newest.entry.state;
            entry.update = newest.entry.update;
        }
        // That of nothing is 0.
        entry.created_at =
            later_timestamp(self.tables.timestamp(), newest.entry.created_at) | u64::from(self.case.site);
        entry.flags = FlowFlags(0).with(FlowFlags::STALE, self.is_former());
        decision.insert(entry);
        let has_moved = newest.entry.is_other_than(backend) && newest.entry.is_recent(self.case.local.now_ms)
            || self.began_elsewhere(&newest);
        decision.event = self.announced(if has_moved { FlowEventKind::Moved } else { FlowEventKind::New });
        decision.at_once =
            choice.remapped || newest.is_some() || !self.case.holds || self.case.service.replicate_syn;
        let [first, second] = self.case.pair;
        let other = if first == self.case.local.slot || !self.is_alive(first) { second } else { first };
        // An heir is no place: the client's next packet comes to the backup.
        if (newest.is_some() || self.case.site_standby == self.case.local.slot)
            && other != self.case.local.slot
            && self.is_alive(other)
            && self.arrival.hops < MAX_HAND_OFFS
        {
            self.case.newest = Met { entry, source: Source::Flow, idle_time_ms: 0 };
            self.hand_on(decision, other, Outcome::New);
            self.case.carries.renewed = true;
            // One of version 0.1 gives it back.
            if let Verdict::HandOff(hand_off) = &mut decision.verdict {
                (hand_off.bypassed, hand_off.known) = (self.case.local.slot, true);
            }
        } else {
            decision.end(Verdict::Forward(backend), Outcome::New);
        }
    }

    #[expect(clippy::cast_possible_truncation, reason = "the slot is the low 16 bits of the hash")]
    #[inline(always)]
    fn consistent(&self, hash: u64, began: Began) -> Choice {
        self.tables.consistent(self.case.service.index, hash as u16, began)
    }

    /// The owner hears that the connection lives, and decides by what it has itself if that is newer.
    #[inline(always)]
    fn report(&mut self, decision: &mut Decision) {
        let now_ms = self.case.local.now_ms;
        self.hand_on(decision, self.case.acting, Outcome::HandedOff);
        let Met { entry, source, .. } = self.case.newest;
        let (last_reported_ms, last_passed_ms) = (low(now_ms), low(now_ms));
        decision.entry = FlowEntry { last_seen_ms: now_ms, last_reported_ms, last_passed_ms, ..entry };
        decision.action = if source == Source::Flow { Action::Update } else { Action::UpdateCache };
        // The packet may be lost, and the daemon may be dead: one of the two arrives.
        decision.event = Some(FlowEventKind::Touched);
    }

    /// Rule 7, at who hands on.
    #[inline(always)]
    fn ask_to_learn(&self, decision: &mut Decision) {
        let Verdict::HandOff(hand_off) = &mut decision.verdict else { return };
        let now_ms = self.case.local.now_ms;
        let mut entry = self.case.cached;
        let is_new = entry.await_record(now_ms);
        hand_off.token = entry.token;
        if is_new {
            decision.action = Action::Await;
            decision.entry = entry;
        }
    }

    #[inline(always)]
    fn pick(&self, decision: &mut Decision, is_first: bool) {
        if !self.may_pick() || self.is_deserted() {
            return decision.end(Verdict::Drop(DropReason::NotJoined), Outcome::Dropped);
        }
        let choice = self.consistent(decision.hash, if is_first { Began::Now } else { Began::Earlier });
        if choice.backend == BackendIndex::NONE {
            return decision.end(Verdict::Drop(DropReason::NoBackend), Outcome::Dropped);
        }
        let outcome = match () {
            () if self.is_error() => Outcome::IcmpSteered,
            () if is_first => Outcome::New,
            () => Outcome::Recovered,
        };
        decision.end(Verdict::Forward(choice.backend), outcome);
        // A connection that nobody knows and that ends here need not be known any more.
        if self.is_error() || self.packet.tcp_flags() & tcp_flags::RST != 0 {
            return;
        }
        let mut entry = picked(choice.backend, self.case.local.now_ms);
        entry.created_at = first_timestamp(self.tables) | u64::from(self.case.site);
        let made = if is_first { 0 } else { FlowFlags::RECOVERED };
        entry.flags = FlowFlags(made).with(FlowFlags::STALE, self.is_former());
        decision.insert(entry);
        decision.event = self.announced(FlowEventKind::New);
        decision.at_once = choice.remapped || !is_first || self.case.service.replicate_syn;
    }

    /// Of two records of datagrams the earlier stays, so that two members that do this make the same.
    #[inline(always)]
    fn choose_anew(&self, decision: &mut Decision) {
        let gone = &self.case.newest.entry;
        self.pick(decision, true);
        decision.entry.created_at =
            earlier_timestamp(gone.created_at) | u64::from(self.site_of(gone.created_at));
        decision.entry.flags = gone.flags.with(FlowFlags::LOCAL, false);
        decision.at_once = true;
    }

    #[inline(always)]
    fn forward(&self, decision: &mut Decision) {
        let case = &*self.case;
        let Met { entry, source, .. } = case.newest;
        let now_ms = case.local.now_ms;
        let is_reset = case.is_gone && is_to_be_reset(self.packet);
        let (mut entry, changed) = advance(entry, self.packet, is_reset);
        let outcome = if source == Source::Cache { Outcome::CacheHit } else { Outcome::Hit };
        if is_reset {
            decision.end(Verdict::Reset, Outcome::Reset);
        } else {
            decision.end(Verdict::Forward(entry.backend), outcome);
        }
        entry.last_seen_ms = now_ms;
        entry.last_passed_ms = low(now_ms);
        // What the last place decides is right from then on.
        if case.local.leased && matches!(case.step, Step::Decide) {
            entry.flags = entry.flags.with(FlowFlags::STALE, !case.holds);
        }
        if is_unreported(&entry, &case.service, now_ms) {
            entry.last_reported_ms = low(now_ms);
            if case.row.owner() != case.local.slot || !entry.flow_state().is_live() {
                decision.event = Some(FlowEventKind::Touched);
            }
        }
        if changed {
            entry.update = entry.update.wrapping_add(1);
            entry.last_reported_ms = low(now_ms);
            entry.flags = entry.flags.with(FlowFlags::PROTECTED, false);
        }
        if source == Source::Flow {
            decision.action = Action::Update;
            if changed {
                decision.event = Some(FlowEventKind::Changed);
            }
            self.teach(decision, &mut entry, !changed && case.own.is_fresh());
        } else if case.holds {
            // Rules 3 and 11.
            decision.insert(entry);
            decision.event = self.announced(FlowEventKind::Changed);
            decision.at_once = true;
        } else if source == Source::Cache {
            decision.action = Action::UpdateCache;
            if changed {
                decision.event = Some(FlowEventKind::Cached);
            }
        }
        decision.entry = entry;
    }

    /// Rule 7, at who decides. If the connection `is_used`, its last packet came here within [`FRESH_MS`](crate::learn::FRESH_MS).
    #[inline(always)]
    fn teach(&self, decision: &mut Decision, entry: &mut FlowEntry, is_used: bool) {
        let learner = self.arrival.learner;
        if self.arrival.hops == 0 && entry.has_learner() {
            entry.learner = Learner::SEVERAL;
        } else if learner.is_some() && entry.state == FlowState::Established as u8 {
            let (is_due, is_spread) = entry.note_learner(learner, is_used, self.case.local.now_ms);
            if is_due && decision.event.is_none() {
                decision.event = Some(FlowEventKind::CacheFill);
                decision.at_once = is_spread;
            }
        }
    }
}

/// Whether a segment to a backend that is gone is to be answered with a RST.
///
/// Only what acknowledges something can be answered exactly and without memory: the RST's sequence number is the segment's
/// acknowledgment number (RFC 9293 §3.10.7.1). A RST is never answered.
#[inline(always)]
const fn is_to_be_reset(packet: &Packet) -> bool {
    matches!(packet.kind, PacketKind::Tcp { flags } if flags & (tcp_flags::ACK | tcp_flags::RST) == tcp_flags::ACK)
}
