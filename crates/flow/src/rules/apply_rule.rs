//! Stage 6: carries out the selected rule. It sets the verdict, the change to the flow table or the flow cache, and the
//! event for the daemon.

use super::classify_packet::Env;
use super::next_member::Route;
use super::owner_and_backups::origin_site;
use super::packet_context::PacketContext;
use super::record_lookup::{Candidate, Source};
use super::record_timestamp::{self, earlier_timestamp, first_timestamp, later_timestamp};
use super::select_rule::Step;
use super::stage_results::Facts;
use crate::cache_fill::Requester;
use crate::decide::{
    Action, Arrival, Began, Choice, Decision, DropReason, HandOff, Outcome, Tables, Verdict, is_unreported,
};
use crate::entry::{FlowEntry, FlowFlags, FlowState, advance, long_ago, low, picked};
use crate::member::{Liveness, MemberSlot};
use crate::packet::{Packet, PacketKind, tcp_flags};
use crate::source_nat::number_of;
use crate::{BackendIndex, FlowEventKind};

/// The results of all stages that write the [`PacketContext`].
pub(super) struct Resolution<'a, T> {
    pub(super) facts: Facts<'a, T>,
    pub(super) route: &'a Route,
    pub(super) step: Step,
}

impl<'a, T: Tables> Resolution<'a, T> {
    #[inline(always)]
    pub(super) const fn new(
        context: &'a PacketContext,
        packet: &'a Packet,
        arrival: &'a Arrival,
        tables: &'a T,
    ) -> Self {
        let PacketContext { input, records, holders, route, step } = context;
        Self {
            facts: Facts { env: Env { tables, packet, arrival, input }, records, holders },
            route,
            step: *step,
        }
    }

    /// Carries out the selected [`Step`], and writes its result to `decision`.
    #[inline(always)]
    pub(super) fn apply(&self, decision: &mut Decision) {
        let Facts { env, records, holders } = &self.facts;
        // With source NAT, the low bits of a record's creation time hold its source number.
        decision.source = number_of(records.newest.entry.created_at);
        match self.step {
            Step::None => {}
            Step::Use | Step::Decide if self.is_stray_reset() => {
                decision.entry = records.newest.entry;
                decision.event = Some(FlowEventKind::StrayReset);
                decision.end(Verdict::Forward(records.newest.entry.backend), Outcome::Hit);
            }
            Step::Use | Step::Decide => self.forward(decision),
            Step::ForwardStateless => {
                let outcome = if env.is_icmp_error() { Outcome::IcmpSteered } else { Outcome::Hit };
                decision.end(Verdict::Forward(records.newest.entry.backend), outcome);
            }
            Step::HandOff => self.hand_off_to_next(decision),
            Step::Return => self.hand_off(decision, self.route.next.to, Outcome::HandedOff),
            Step::Pick if env.input.service.has_source => self.end_unknown(decision, DropReason::NotJoined),
            Step::Pick => self.pick(decision, Began::Earlier),
            Step::PickFirst => self.pick(decision, Began::Now),
            Step::Begin => self.begin(decision),
            Step::TakeOver => self.take_over(decision),
            Step::Refuse => decision.refuse(DropReason::NotJoined),
            Step::Report => self.report(decision),
            Step::ReferToOwner => {
                self.hand_off(decision, holders.acting, Outcome::HandedOff);
                // The acting owner will move the flow. If the failed backend then recovered, a cache entry that is
                // still fresh would send the flow back to it.
                decision.erase_cache = !env.is_icmp_error();
            }
            Step::Reselect => self.reselect(decision),
        }
    }

    /// Rules 1 and 3: forwards by the newest record, and advances the record's state.
    #[inline(always)]
    fn forward(&self, decision: &mut Decision) {
        let Facts { env, records, holders } = &self.facts;
        let Candidate { mut entry, source, .. } = records.newest;
        let now_ms = env.input.local.now_ms;
        // With source NAT, only this member's entry notes the server's FIN. A newer record from the hand-off must not
        // erase that note.
        entry.keep_server_fin(&records.own.entry);
        let is_reset = records.backend_evicted && can_be_reset(env.packet);
        let (mut entry, changed) = advance(entry, env.packet, is_reset || entry.is_closed_by(env.packet));
        if is_reset {
            decision.end(Verdict::Reset(entry.backend), Outcome::Reset);
        } else {
            let outcome = if source == Source::Cache { Outcome::CacheHit } else { Outcome::Hit };
            decision.end(Verdict::Forward(entry.backend), outcome);
        }
        entry.last_seen_ms = now_ms;
        entry.last_passed_ms = low(now_ms);
        // Rule 3: no member has a newer record, so a holder's record is current from now on.
        if self.route.has_authority && self.step == Step::Decide {
            entry.flags = entry.flags.with(FlowFlags::STALE, !holders.is_holder);
        }
        // Rule 12: a holder that sees none of the flow's packets would expire its record. The owner need not report a
        // live flow to itself.
        if is_unreported(&entry, &env.input.service, now_ms) {
            entry.last_reported_ms = low(now_ms);
            if !env.is_local(holders.row.owner()) || !entry.flow_state().is_live() {
                decision.event = Some(FlowEventKind::Touched);
            }
        }
        if changed {
            // The record has a new version, which no backup has acknowledged yet.
            entry.update = entry.update.wrapping_add(1);
            entry.last_reported_ms = low(now_ms);
            entry.flags = entry.flags.with(FlowFlags::PROTECTED, false);
        }
        if source == Source::FlowTable {
            decision.action = Action::Update;
            if changed {
                decision.event = Some(FlowEventKind::Changed);
            }
            self.offer_cache_fill(decision, &mut entry, !changed && records.own.is_fresh());
        } else if holders.is_holder {
            // Rules 3 and 11: an owner or backup stores a record that it got from the flow cache or from the hand-off.
            decision.insert(entry);
            decision.event = self.replicated(FlowEventKind::Changed);
            decision.urgent = true;
        } else if source == Source::Cache {
            decision.action = Action::UpdateCache;
            if changed {
                decision.event = Some(FlowEventKind::Cached);
            }
        }
        decision.entry = entry;
    }

    /// Rule 7, at the member that has the record: tracks which member hands the flow's packets off, and has the daemon
    /// send that member the record when a cache fill is due.
    ///
    /// `was_fresh` means that the flow's previous packet also passed this member recently.
    #[inline(always)]
    fn offer_cache_fill(&self, decision: &mut Decision, entry: &mut FlowEntry, was_fresh: bool) {
        let env = &self.facts.env;
        let requester = env.arrival.requester;
        // The note of the server's FIN occupies the fields that would track the requester.
        if entry.has_server_fin() {
            return;
        }
        // The flow's packets arrive both from a router and through another member, so they take several paths. A cache
        // on one of those paths could miss the SYN that reuses the tuple.
        if env.arrival.hops == 0 && entry.has_requester() {
            entry.requester = Requester::SEVERAL;
        } else if requester.is_some() && entry.state == FlowState::Established as u8 {
            let (is_due, is_sprayed) = entry.track_requester(requester, was_fresh, env.input.local.now_ms);
            if is_due && decision.event.is_none() {
                decision.event = Some(FlowEventKind::CacheFill);
                decision.urgent = is_sprayed;
            }
        }
    }

    /// Rule 2: hands the packet off to the next member on its route.
    #[inline(always)]
    fn hand_off_to_next(&self, decision: &mut Decision) {
        let Facts { env, records, holders } = &self.facts;
        let next = self.route.next.to;
        let is_second_chance = holders.acting.is_some() && next != holders.acting && !env.is_syn();
        self.hand_off(decision, next, if is_second_chance { Outcome::Asked } else { Outcome::HandedOff });
        // A cache fill's token travels one hop only, so every member of the entry site requests its own fill.
        let is_at_entry = env.arrival.hops == 0
            || env.input.entry_site != 0 && env.input.entry_site == env.input.local.site;
        if env.is_syn() || env.is_fin_or_rst() {
            self.invalidate_own_record(decision);
        } else if !env.is_icmp_error()
            && env.input.local.uses_cache_fill
            && is_at_entry
            && (records.own.source != Source::FlowTable || records.is_obsolete(&records.own))
        {
            self.request_cache_fill(decision);
        }
    }

    /// Rule 9: stops this member from using its record of the tuple. The SYN, FIN or RST that it hands off is about to
    /// outdate that record.
    #[inline(always)]
    fn invalidate_own_record(&self, decision: &mut Decision) {
        let own = &self.facts.records.own;
        decision.erase_cache = true;
        if own.source == Source::FlowTable {
            // A stale record is still used while it is fresh, so its last packet is backdated too.
            let flags = own.entry.flags.with(FlowFlags::STALE, true);
            let last_passed_ms = long_ago(self.facts.env.input.local.now_ms);
            decision.entry = FlowEntry { flags, last_passed_ms, ..own.entry };
            decision.action = Action::Update;
        }
    }

    /// Rule 7, at the member that hands the packet off: puts a token into the hand-off, and stores the token in the
    /// flow cache. The member caches only a record that comes back with that token.
    #[inline(always)]
    fn request_cache_fill(&self, decision: &mut Decision) {
        let Verdict::HandOff(hand_off) = &mut decision.verdict else { return };
        let mut entry = self.facts.records.cached;
        let is_new_token = entry.await_record(self.facts.env.input.local.now_ms);
        hand_off.token = entry.token;
        if is_new_token {
            decision.action = Action::Await;
            decision.entry = entry;
        }
    }

    /// Rule 4: picks the hashed backend for the flow.
    #[inline(always)]
    fn pick(&self, decision: &mut Decision, began: Began) {
        let env = &self.facts.env;
        if !self.facts.may_pick(self.route) || self.all_holders_have_left() {
            return decision.refuse(DropReason::NotJoined);
        }
        let choice = self.hashed_backend(began);
        if choice.backend == BackendIndex::NONE {
            return decision.refuse(DropReason::NoBackend);
        }
        let is_guess = began == Began::Earlier;
        let outcome = match () {
            () if env.is_icmp_error() => Outcome::IcmpSteered,
            () if is_guess => Outcome::Recovered,
            () => Outcome::New,
        };
        decision.end(Verdict::Forward(choice.backend), outcome);
        // An ICMP error records nothing, and an unknown connection that ends with this RST needs no record.
        if env.is_icmp_error() || env.packet.tcp_flags() & tcp_flags::RST != 0 {
            return;
        }
        decision.insert(FlowEntry {
            created_at: first_timestamp(env.tables) | u64::from(env.input.entry_site),
            flags: self.new_record_flags().with(FlowFlags::RECOVERED, is_guess),
            ..picked(choice.backend, env.input.local.now_ms)
        });
        decision.event = self.replicated(FlowEventKind::New);
        decision.urgent = choice.remapped || is_guess || env.input.service.replicate_syn;
    }

    /// Rule 4 with source NAT, where no guess can find a connection's source. The sender gets a RST if it is certain that no
    /// member has the record.
    #[inline(always)]
    pub(super) fn end_unknown(&self, decision: &mut Decision, otherwise: DropReason) {
        let Facts { env, holders, .. } = &self.facts;
        // A RST ends the connection for good, so every member that could have the record must have been asked. During a
        // handover that includes the living previous holders, and no transfer may still be under way.
        let has_answered = |slot: MemberSlot| !slot.is_some() || holders.has_answered(env, slot);
        let has_nothing =
            |slot: MemberSlot| has_answered(slot) || env.tables.liveness(slot) == Liveness::Down;
        let is_certain = holders.is_holder
            && has_answered(holders.row.owner())
            && has_answered(holders.row.backup())
            && (!holders.in_handover
                || env.tables.is_settled()
                    && has_nothing(holders.previous.owner())
                    && has_nothing(holders.previous.backup()));
        if is_certain && can_be_reset(env.packet) {
            decision.end(Verdict::Reset(BackendIndex::NONE), Outcome::Reset);
        } else {
            decision.refuse(otherwise);
        }
    }

    /// Moves a UDP flow from its failed backend to its hashed backend.
    ///
    /// The new record is one tick older than the failed one, and the earlier of two UDP records wins. Two members that
    /// reselect at the same time thus create equal records.
    #[inline(always)]
    fn reselect(&self, decision: &mut Decision) {
        let failed = &self.facts.records.newest.entry;
        self.pick(decision, Began::Now);
        let site = origin_site(&self.facts.env, failed.created_at);
        decision.entry.created_at = earlier_timestamp(failed.created_at) | u64::from(site);
        decision.entry.flags = failed.flags.with(FlowFlags::LOCAL | FlowFlags::EVICTED, false);
        decision.urgent = true;
    }

    /// Rules 5 and 6, at the acting owner: creates the record for a SYN. The SYN then goes to the backend, or first to
    /// the other holder if that holder needs the record.
    #[inline(always)]
    fn begin(&self, decision: &mut Decision) {
        let Facts { env, records, holders } = &self.facts;
        let (newest, now_ms) = (&records.newest, env.input.local.now_ms);
        let choice = self.hashed_backend(Began::Now);
        let backend = if records.binds_syn { newest.entry.backend } else { self.new_backend(choice) };
        if backend == BackendIndex::NONE {
            return decision.refuse(DropReason::NoBackend);
        }
        let mut entry = picked(backend, now_ms);
        // The SYN may be a stray one of the open connection, so the record keeps its state.
        if records.binds_syn {
            entry.state = newest.entry.state;
            entry.update = newest.entry.update;
        }
        // The new record must win against any that the SYN has met. Without a record, `newest.entry.created_at` is 0.
        entry.created_at = later_timestamp(env.tables.timestamp(), newest.entry.created_at)
            | u64::from(env.input.entry_site);
        entry.flags = self.new_record_flags();
        decision.insert(entry);
        // Rule 9: other members may still forward by the earlier record. `Moved` has the daemon invalidate their
        // copies.
        let has_moved = newest.entry.is_other_than(backend) && newest.entry.is_recent(now_ms)
            || self.began_at_other_site(newest);
        decision.event = self.replicated(if has_moved { FlowEventKind::Moved } else { FlowEventKind::New });
        let may_have_copies = newest.is_some() && !newest.entry.has_ended_young();
        decision.urgent =
            choice.remapped || may_have_copies || !holders.is_holder || env.input.service.replicate_syn;

        // Rule 6: the client's ACK may reach the other holder before replication does. Without the new record, that
        // holder would use the tuple's earlier record or the hashed backend. A site standby is not a holder, so it
        // always sends its record on: the client's next packet goes to the backup.
        let other_needs_record = may_have_copies
            || env.is_local(holders.site_standby)
            || backend != choice.backend
            || env.input.service.has_source;
        let [first, second] = holders.pair;
        let other = if env.is_local(first) || !env.is_alive(first) { second } else { first };
        if other_needs_record && !env.is_local(other) && env.is_alive(other) && env.has_hops_left() {
            self.hand_off(decision, other, Outcome::New);
        } else {
            decision.end(Verdict::Forward(backend), Outcome::New);
        }
    }

    /// Rule 5: chooses the backend of a new connection. That is the service's next pick (least connections), or else
    /// the hashed backend.
    ///
    /// A reused tuple gets no pick, because it would usually move. Nor does a SYN at the hop limit, because it could
    /// not carry its record to the other holder.
    #[inline(always)]
    fn new_backend(&self, hashed: Choice) -> BackendIndex {
        let Facts { env, records, .. } = &self.facts;
        let takes_pick = env.input.service.has_picks
            && !records.newest.is_some()
            && env.input.local.leased
            && self.facts.is_acting_owner()
            && env.has_hops_left();
        if !takes_pick {
            return hashed.backend;
        }
        match env.tables.take_pick(env.input.service.index) {
            BackendIndex::NONE => hashed.backend,
            pick => pick,
        }
    }

    /// Rule 6, at the other holder (owner or backup): stores the record that the SYN carries, and forwards the SYN.
    ///
    /// If this member's own record looks newer because a clock is ahead, the SYN's record gets a later timestamp.
    #[inline(always)]
    fn take_over(&self, decision: &mut Decision) {
        let Facts { env, records, holders } = &self.facts;
        let (newest, meta) = (&records.newest, &env.input.meta_in);
        let backend = env.tables.backend_by_name(meta.backend);
        let received_at = record_timestamp::from_wire(meta.created_at, env.tables.timestamp());
        let own_looks_newer = newest.source != Source::HandOff;
        // Replication may have overtaken the SYN, so this member may have the SYN's record already.
        let is_same = newest.is_live() && record_timestamp::truncate(newest.entry.created_at) == received_at;
        let is_retransmission = newest.is_opening() && records.binds_syn;
        if own_looks_newer && (is_retransmission || is_same || backend == BackendIndex::NONE) {
            return decision.end(Verdict::Forward(newest.entry.backend), Outcome::Hit);
        }
        let created_at = if own_looks_newer {
            later_timestamp(received_at, newest.entry.created_at) | u64::from(meta.row_site)
        } else {
            newest.entry.created_at
        };
        decision.end(Verdict::Forward(backend), Outcome::Hit);
        decision.insert(FlowEntry {
            flags: FlowFlags(0).with(FlowFlags::STALE, !holders.is_holder),
            created_at,
            state: meta.state,
            update: if env.input.service.has_source { meta.update.into() } else { 0 },
            ..picked(backend, env.input.local.now_ms)
        });
        if own_looks_newer {
            decision.event = self.replicated(FlowEventKind::New);
            decision.urgent = true;
        }
        if self.began_at_other_site(&records.own) {
            decision.event = self.replicated(FlowEventKind::Moved);
        }
    }

    /// Rule 12: hands one packet of a flow off to the acting owner, so that the holders keep the flow's record. The
    /// owner forwards the packet by its own record if that is newer.
    #[inline(always)]
    fn report(&self, decision: &mut Decision) {
        let now_ms = self.facts.env.input.local.now_ms;
        self.hand_off(decision, self.facts.holders.acting, Outcome::HandedOff);
        let Candidate { entry, source, .. } = self.facts.records.newest;
        let (last_reported_ms, last_passed_ms) = (low(now_ms), low(now_ms));
        decision.entry = FlowEntry { last_seen_ms: now_ms, last_reported_ms, last_passed_ms, ..entry };
        decision.action = if source == Source::FlowTable { Action::Update } else { Action::UpdateCache };
        // The daemon reports too, since the packet may be lost. The packet covers the case that the daemon is dead.
        decision.event = Some(FlowEventKind::Touched);
    }

    /// Sets the verdict. The next stage fills in the hand-off's metadata.
    #[inline(always)]
    pub(super) const fn hand_off(&self, decision: &mut Decision, to: MemberSlot, outcome: Outcome) {
        let env = &self.facts.env;
        let hand_off = HandOff::new(to, env.arrival.hops.wrapping_add(1), env.input.ports);
        decision.end(Verdict::HandOff(hand_off), outcome);
    }

    #[inline(always)]
    fn hashed_backend(&self, began: Began) -> Choice {
        let env = &self.facts.env;
        env.tables.hashed_choice(env.input.service.index, env.input.slot, began)
    }

    /// A new record is stale from the start if another member holds the row, or may take it over.
    #[inline(always)]
    const fn new_record_flags(&self) -> FlowFlags {
        FlowFlags(0).with(FlowFlags::STALE, !self.facts.holders.is_holder || !self.route.has_authority)
    }

    /// The event that makes the daemon replicate a record. Rule 10: a member without authority replicates nothing.
    #[inline(always)]
    const fn replicated(&self, kind: FlowEventKind) -> Option<FlowEventKind> {
        if self.route.has_authority { Some(kind) } else { None }
    }

    /// Rule 4: whether all holders (owner and backups) of the row are gone. That happens when the last members are
    /// leaving, because no later row table then replaces them.
    #[inline(always)]
    fn all_holders_have_left(&self) -> bool {
        let Facts { env, holders, .. } = &self.facts;
        let has_left = |slot: MemberSlot| !slot.is_some() || env.tables.liveness(slot) == Liveness::Down;
        let [first, second] = holders.pair;
        !holders.is_holder && has_left(first) && has_left(second)
    }

    /// Rule 9: the record belongs to a use of the tuple through another site, whose holders (owner and backups) do not
    /// see this SYN.
    #[inline(always)]
    const fn began_at_other_site(&self, candidate: &Candidate) -> bool {
        let env = &self.facts.env;
        candidate.is_some() && origin_site(env, candidate.entry.created_at) != env.input.entry_site
    }
}

/// Whether a segment to a failed backend can be answered with a RST.
///
/// Only a segment with an ACK can be answered without state: the RST's sequence number is the segment's acknowledgment number
/// (RFC 9293 §3.10.7.1). A RST is never answered.
#[inline(always)]
const fn can_be_reset(packet: &Packet) -> bool {
    matches!(packet.kind, PacketKind::Tcp { flags } if flags & (tcp_flags::ACK | tcp_flags::RST) == tcp_flags::ACK)
}
