//! Who is asked, and in which order.

use super::carried::Carried;
use super::elders::HOPS_OF_ELDERS;
use super::{MAX_HAND_OFFS, Rules};
use crate::WireVersion;
use crate::decide::{Decision, HandOff, Outcome, Tables, Verdict};
use crate::key::{FlowKey, UDP};
use crate::member::{Liveness, MemberSlot};
use crate::row::Row;

/// Bits of a row's name.
const ROW_NAME: u32 = 12;

/// Places as bits: the owner's, and those of both holders.
const OWNER: u8 = 0b01;
const HOLDERS: u8 = 0b11;

impl<T: Tables> Rules<'_, T> {
    /// Who is whom for the row of `key`.
    #[inline(always)]
    pub(super) fn find_members(&mut self, key: &FlowKey, hash: u64, site: u8) {
        let number = self.tables.row_of(key, hash, site);
        let case = &mut *self.case;
        case.carries.site = site;
        case.row = self.tables.row(number);
        (case.before, case.in_change) = match self.tables.previous_row(number) {
            Some(before) => (before, true),
            None => (Row::EMPTY, false),
        };
        let [owner, backup, _] = case.row.ranks;
        let (us, second) = (case.local.slot, case.row.second_backup());
        case.holds = owner == us || backup == us || second.is_some() && second == us;
        if self.arrival.hops > 1 || self.case.carried.asked != 0 {
            self.find_asked(site);
        }
        self.case.pair = match self.is_alive(second) {
            true if !self.is_alive(owner) => [backup, second],
            true if !self.is_alive(backup) => [owner, second],
            _ => [owner, backup],
        };
        self.case.acting = self.first_alive(self.case.pair);
        // Rule 10: the packet may be the first to say that the owner has no lease.
        if self.case.carried.unable & OWNER != 0 && owner != self.case.local.slot && self.is_alive(backup) {
            self.case.acting = backup;
        }
    }

    #[inline(always)]
    pub(super) fn first_alive(&self, [first, second]: [MemberSlot; 2]) -> MemberSlot {
        if self.is_alive(first) {
            first
        } else if self.is_alive(second) {
            second
        } else {
            MemberSlot::NONE
        }
    }

    #[inline(always)]
    pub(super) fn is_alive(&self, slot: MemberSlot) -> bool {
        slot.is_some()
            && if slot == self.case.local.slot {
                self.case.local.leased
            } else {
                matches!(self.tables.liveness(slot), Liveness::Alive)
            }
    }

    /// The places of a member, by the table and the one before, as bits.
    #[inline(always)]
    fn places(&self, slot: MemberSlot) -> u8 {
        let mut places = 0;
        let [owner, backup, third] = self.case.row.ranks;
        let [first, second, last] = self.case.before.ranks;
        for (place, other) in [owner, backup, third, first, second, last].into_iter().enumerate() {
            if other == slot {
                places |= 1 << place;
            }
        }
        places
    }

    /// Says of the places that the packet's way tells which they are in our rows: its sender may go by another table.
    #[inline(always)]
    pub(super) fn find_asked(&mut self, site: u8) {
        let Carried { asked, unable, site: theirs, .. } = self.case.carried;
        let rows = self.arrival.rows;
        let is_alike = if rows == 0 { theirs == site } else { rows == self.names_of_rows() };
        if !is_alike {
            self.case.carried.asked = self.in_our_rows(asked);
            self.case.carried.unable = self.in_our_rows(unable);
        }
        // Who has no place in its own table may have one in ours.
        if self.arrival.hops > 1 {
            let sender = self.tables.slot_of(self.arrival.learner.member);
            self.case.carried.asked |= self.places(sender);
        }
    }

    /// As [`Arrival::rows`](crate::Arrival::rows).
    #[inline(always)]
    pub(super) const fn names_of_rows(&self) -> u32 {
        (self.case.row.name() as u32) << ROW_NAME | self.case.before.name() as u32
    }

    #[inline(always)]
    fn in_our_rows(&self, places: u8) -> u8 {
        let (now, before) = (self.case.row.name(), self.case.before.name());
        let theirs = |name: u32, places: u8| {
            let is = |ours: u16| name != 0 && u32::from(ours) == name;
            (if is(now) { places } else { 0 }) | (if is(before) { places << 3 } else { 0 })
        };
        let rows = self.arrival.rows;
        theirs(rows >> ROW_NAME, places & 7) | theirs(rows & ((1 << ROW_NAME) - 1), places >> 3)
    }

    /// Whether a member has one of these places. Of most packets there are none.
    #[inline(always)]
    pub(super) fn is_among(&self, slot: MemberSlot, places: u8) -> bool {
        places != 0 && self.places(slot) & places != 0
    }

    /// Whether the packet has come by this place, which could decide.
    #[inline(always)]
    pub(super) fn has_said(&self, slot: MemberSlot) -> bool {
        let case = &*self.case;
        slot == case.local.slot && case.local.leased
            || self.is_among(slot, case.carried.asked & !case.carried.unable)
    }

    /// Rule 5: an owner that passes a SYN on goes by a table that makes us the owner. Further on the SYN would begin where the next packet
    /// may not look, or among another site's backends.
    #[inline(always)]
    pub(super) fn take_syn_of_owner(&mut self) {
        let (local, owner) = (&self.case.local, self.case.row.owner());
        if self.is_syn() && local.leased && local.site == self.case.site && self.has_said(owner) {
            self.case.acting = local.slot;
        }
    }

    /// Who is asked next: who answers, here and then in other sites, before who may be dead.
    #[inline(always)]
    pub(super) fn find_next(&mut self) {
        self.case.next = if self.may_hand_on() { self.next_alive() } else { MemberSlot::NONE };
    }

    #[inline(always)]
    pub(super) fn find_next_suspect(&mut self) {
        if !self.case.next.is_some() && self.may_hand_on() {
            self.case.next = self.next_suspect();
        }
    }

    #[inline(always)]
    fn may_hand_on(&self) -> bool {
        let hops = self.arrival.hops;
        hops < MAX_HAND_OFFS && !(self.is_of_elders() && hops >= HOPS_OF_ELDERS)
    }

    /// The holders of the row, the acting one first.
    #[inline(always)]
    fn holders(&self) -> [MemberSlot; 2] {
        let [first, second] = self.case.pair;
        if self.case.acting == second { [second, first] } else { [first, second] }
    }

    /// Rule 4: all holders of the row have gone, and there is no table without them. The last members are leaving.
    #[inline(always)]
    pub(super) fn is_deserted(&self) -> bool {
        let is_gone = |slot: MemberSlot| !slot.is_some() || self.tables.liveness(slot) == Liveness::Down;
        !self.case.holds && self.holders().into_iter().all(is_gone)
    }

    /// Rule 10.
    #[inline(always)]
    pub(super) fn stand_in(&mut self) {
        if !self.case.next.is_some() && !self.case.local.leased && self.tables.stands_in() {
            self.case.local.leased = true;
        }
    }

    /// The first of these, ourselves aside, that is thought to be like this and has none of the places `but`.
    #[inline(always)]
    fn first<const N: usize>(&self, members: [MemberSlot; N], liveness: Liveness, but: u8) -> MemberSlot {
        for slot in members {
            let is_other = slot.is_some() && slot != self.case.local.slot;
            if is_other && self.tables.liveness(slot) == liveness && !self.is_among(slot, but) {
                return slot;
            }
        }
        MemberSlot::NONE
    }

    /// Whether a record of the packet's connection was met. After an end, data and another end are rather of the tuple's next use.
    #[inline(always)]
    fn knows(&self) -> bool {
        self.case.newest.is_live()
            || self.case.newest.is_some() && self.packet.payload_length == 0 && !self.ends()
    }

    #[inline(always)]
    fn next_alive(&self) -> MemberSlot {
        let case = &*self.case;
        // Whoever knows the record's backend can say more than we.
        let can_say = case.local.leased && !case.is_strange;
        let mut next = self.first(self.holders(), Liveness::Alive, case.carried.asked);
        // A connection may just have begun at our site's owner of before, and the backup abroad know only the tuple's last use.
        if case.local.site != 0 && self.is_ours() && !case.newest.is_some() {
            let before = self.first([case.before.owner()], Liveness::Alive, case.carried.asked);
            next = if before.is_some() { before } else { next };
        }
        if !next.is_some() && !can_say {
            next = self.first(self.holders(), Liveness::Alive, case.carried.unable);
        }
        // A marked record does not decide on its own word alone, nor a silent end.
        let is_heard = case.carried.asked & !case.carried.unable & HOLDERS != 0;
        let is_unsure = case.newest.is_marked() && !is_heard || case.newest.is_over();
        if !next.is_some() && (self.is_syn() || !self.knows() || !can_say || is_unsure) {
            // A SYN goes no further than the two that rule 6 names.
            let second = if self.is_syn() { MemberSlot::NONE } else { case.row.second_backup() };
            let others = [case.before.owner(), case.before.backup(), second];
            next = self.first(others, Liveness::Alive, case.carried.asked);
        }
        next
    }

    #[inline(always)]
    fn next_suspect(&self) -> MemberSlot {
        let (case, asked) = (&*self.case, self.case.carried.asked);
        let mut next = MemberSlot::NONE;
        if !case.holds
            && self.holders().into_iter().all(|slot| !slot.is_some() || !self.is_among(slot, asked))
            || self.may_be_overtaken()
        {
            next = self.first(self.holders(), Liveness::Suspect, asked);
        }
        // Who has lost all others may have been cut off, and have missed the end of what is silent here.
        let is_unsure = case.newest.is_marked() && !case.newest.is_fresh() && !case.row.backup().is_some();
        // A SYN has nothing to lose.
        if !next.is_some() && (!self.knows() || is_unsure) && !self.is_syn() && self.may_wait() {
            next = self.first([case.before.owner(), case.before.backup()], Liveness::Suspect, asked);
        }
        next
    }

    /// Whether the packet goes to a suspect rather than by a guess. A segment that is lost comes again. A datagram does not, and may be a first
    /// one: it waits only for a suspicion that is new.
    #[inline(always)]
    pub(super) fn may_wait(&self) -> bool {
        self.packet.key.protocol != UDP || self.tables.has_new_suspect()
    }

    /// Hands the packet to `to`, with the newest record.
    #[inline(always)]
    pub(super) fn hand_on(&mut self, decision: &mut Decision, to: MemberSlot, outcome: Outcome) {
        let hand_off = HandOff {
            to,
            hops: self.arrival.hops.wrapping_add(1),
            bypassed: MemberSlot::NONE,
            known: false,
            wire_version: WireVersion(0),
            meta: 0,
            rows: 0,
            ports: self.case.ports,
            token: 0,
        };
        let hand_off = self.for_elders(hand_off);
        decision.end(Verdict::HandOff(hand_off), outcome);
        self.mark(self.case.local.leased);
        let newest = &self.case.newest;
        if newest.is_some() {
            self.case.carries =
                self.case.carries.with_record(self.tables.name_of(newest.entry.backend), newest);
        }
    }

    /// Says that we were asked; and the same of holders of before that have started anew, to who does not know that yet.
    #[inline(always)]
    fn mark(&mut self, can_say: bool) {
        let us = self.places(self.case.local.slot);
        self.case.carries.said = true;
        self.case.carries.entry = self.case.site;
        let reborn = if self.case.in_change { self.places(MemberSlot::NONE) & HOLDERS << 3 } else { 0 };
        self.case.carries.asked = self.case.carried.asked | reborn | us;
        self.case.carries.unable = self.case.carried.unable | reborn | if can_say { 0 } else { us };
    }

    /// The packet goes on with its record as it came.
    #[inline(always)]
    pub(super) fn give_back(&mut self, decision: &mut Decision) {
        self.hand_on(decision, self.case.next, Outcome::HandedOff);
        self.case.carries = self.case.carried;
        self.mark(false);
    }
}
