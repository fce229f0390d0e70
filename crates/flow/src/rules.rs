//! What happens to a packet.
//!
//! The rules stand with their reasons in docs/design/decision.md, by the numbers that this module and its tests cite.

use core::hint::black_box;

use self::carried::{Carried, later_birth};
pub use self::case::Case;
use self::case::Step;
use self::records::Source;
use crate::decide::{Arrival, Decision, DropReason, Outcome, ServiceMatch, Tables, Verdict, is_unreported};
use crate::entry::FlowEventKind;
use crate::hash::flow_hash;
use crate::key::{FlowKey, UDP};
use crate::member::MemberSlot;
use crate::packet::{Fragment, Packet, PacketKind, tcp_flags};
use crate::row::Row;

mod carried;
mod case;
mod elders;
mod fragments;
mod outcome;
mod places;
mod records;
mod sites;
#[cfg(test)]
mod tests;

/// A packet is handed on so often at the most.
pub const MAX_HAND_OFFS: u8 = 4;

struct Rules<'t, T> {
    tables: &'t T,
    packet: &'t Packet,
    arrival: &'t Arrival,
    case: &'t mut Case,
}

/// Decides on one packet.
pub fn decide<T: Tables>(packet: &Packet, arrival: &Arrival, tables: &T) -> Decision {
    let (mut case, mut decision) = (Case::NEW, Decision::PASS);
    decide_into(&mut case, &mut decision, packet, arrival, tables);
    decision
}

/// The same in memory of the caller's, whatever it held before: a decision is too large to be moved about for every packet.
#[inline(always)]
pub fn decide_into<T: Tables>(
    case: &mut Case,
    decision: &mut Decision,
    packet: &Packet,
    arrival: &Arrival,
    tables: &T,
) {
    decision.restart(&packet.key);
    case.carried = Carried::of(arrival);
    case.carries = Carried::NOTHING;
    case.ports = arrival.ports;
    case.step = Step::Nothing;
    case.local = tables.local();
    case.site = if case.carried.entry == 0 { case.local.site } else { case.carried.entry };
    if matches!(packet.kind, PacketKind::NeighbourDiscovery) {
        return;
    }
    let mut rules = Rules { tables, packet, arrival, case };
    if !matches!(packet.fragment, Fragment::Whole) && !rules.is_error() && !rules.find_ports(decision) {
        return rules.tell(decision);
    }
    rules.case = black_box(rules.case);
    if !rules.find_service(decision) {
        return;
    }
    rules.case = black_box(rules.case);
    decision.hash = flow_hash(rules.case.local.seed, &decision.key);
    rules.find_best(&decision.key, decision.hash);
    rules.find_own(&decision.key);
    rules.case = black_box(rules.case);
    rules.find_newest(&decision.key);
    rules.case = black_box(rules.case);
    rules.find_members(&decision.key, decision.hash, rules.site_of_row());
    rules.case = black_box(rules.case);
    rules.find_heir();
    rules.case = black_box(rules.case);
    rules.find_backend();
    rules.case = black_box(rules.case);
    rules.find_next();
    rules.case = black_box(rules.case);
    rules.find_next_abroad(&decision.key, decision.hash);
    rules.case = black_box(rules.case);
    rules.find_next_suspect();
    rules.case = black_box(rules.case);
    rules.find_way_home();
    rules.case = black_box(rules.case);
    rules.stand_in();
    rules.case.step = match rules.step_for_elders() {
        Some(step) => step,
        None if rules.case.is_strange && rules.case.next.is_some() => Step::GiveBack,
        None if rules.case.is_strange => Step::Refuse,
        None if rules.is_syn() => rules.step_of_syn(),
        None => rules.step_of_other(),
    };
    rules.case = black_box(rules.case);
    rules.carry_out(decision);
    rules.case = black_box(rules.case);
    rules.tell(decision);
}

/// The birth of a connection whose tuple nobody has used before.
#[inline(always)]
pub(crate) fn first_birth<T: Tables>(tables: &T) -> u64 {
    later_birth(tables.birth(), 0)
}

impl<T: Tables> Rules<'_, T> {
    #[inline(always)]
    const fn is_syn(&self) -> bool {
        matches!(self.packet.kind, PacketKind::TcpSyn)
    }

    #[inline(always)]
    const fn is_error(&self) -> bool {
        matches!(self.packet.kind, PacketKind::IcmpError)
    }

    #[inline(always)]
    const fn ends(&self) -> bool {
        self.packet.tcp_flags() & (tcp_flags::RST | tcp_flags::FIN) != 0
    }

    /// Writes what the packet carries into its hand-off.
    #[inline(always)]
    const fn tell(&self, decision: &mut Decision) {
        if let Verdict::HandOff(hand_off) = &mut decision.verdict {
            (hand_off.told, hand_off.vintage) = self.case.carries.told();
            hand_off.rows = self.names_of_rows();
        }
    }

    /// We are the acting owner.
    #[inline(always)]
    fn is_ours(&self) -> bool {
        self.case.acting == self.case.local.slot
    }

    /// Rule 10: whether we may give a connection its backend. Where we are the only holder nobody else does.
    #[inline(always)]
    fn may_pick(&self) -> bool {
        let row = &self.case.row;
        let is_alone = row.owner() == self.case.local.slot && !row.backup().is_some();
        row.owner().is_some() && (self.case.local.leased || is_alone)
    }

    /// Whether what we record counts only while it is fresh, since others may have the row, or take it.
    #[inline(always)]
    const fn is_former(&self) -> bool {
        !self.case.holds || !self.case.local.leased
    }

    /// What others hear of a connection that begins: without a lease they are told nothing.
    #[inline(always)]
    const fn announced(&self) -> Option<FlowEventKind> {
        if self.case.local.leased { Some(FlowEventKind::New) } else { None }
    }

    /// Whether the packet goes to a service; if not, the decision is made.
    #[inline(always)]
    fn find_service(&mut self, decision: &mut Decision) -> bool {
        match self.tables.service(&decision.key) {
            ServiceMatch::Service(service) => {
                decision.service = service.index;
                self.case.service = service;
                return true;
            }
            ServiceMatch::Foreign => {}
            ServiceMatch::AddressOnly => {
                decision.learn_fragment = false;
                match self.packet.kind {
                    PacketKind::EchoRequest => decision.end(Verdict::EchoReply, Outcome::Echo),
                    PacketKind::Other | PacketKind::LaterFragment => {
                        decision.end(Verdict::Drop(DropReason::Protocol), Outcome::Dropped);
                    }
                    _ => decision.end(Verdict::Drop(DropReason::NoService), Outcome::Dropped),
                }
            }
        }
        false
    }

    /// Who is whom for the row of `key`.
    #[inline(always)]
    fn find_members(&mut self, key: &FlowKey, hash: u64, site: u8) {
        let number = self.tables.row_of(key, hash, site);
        let case = &mut *self.case;
        case.carries.site = site;
        case.row = self.tables.row(number);
        (case.before, case.in_change) = match self.tables.previous_row(number) {
            Some(before) => (before, true),
            None => (Row::EMPTY, false),
        };
        let [owner, backup, _] = case.row.ranks;
        case.holds = owner == case.local.slot || backup == case.local.slot;
        if self.arrival.hops > 1 || self.case.carried.asked != 0 {
            self.find_asked(site);
        }
        self.case.acting = self.acting(&self.case.row);
    }

    /// The acting owner of a row.
    #[inline(always)]
    fn acting(&self, row: &Row) -> MemberSlot {
        let [owner, backup, _] = row.ranks;
        if self.is_alive(owner) {
            owner
        } else if self.is_alive(backup) {
            backup
        } else {
            MemberSlot::NONE
        }
    }

    #[inline(always)]
    fn step_of_syn(&self) -> Step {
        let case = &*self.case;
        if case.carried.renewed && case.newest.is_some() {
            Step::TakeOver
        } else if !self.is_ours() && case.next.is_some() {
            Step::HandOn
        } else if case.newest.source == Source::Flow && case.newest.is_begun() && self.is_right() {
            // Sent again.
            Step::Use
        } else if self.may_pick() {
            Step::Begin
        } else if case.newest.is_live() {
            Step::Lend
        } else {
            Step::Refuse
        }
    }

    #[inline(always)]
    fn step_of_other(&self) -> Step {
        let case = &*self.case;
        let is_datagram = self.packet.key.protocol == UDP && !self.is_error();
        if case.newest.is_some() {
            let is_right = self.is_right();
            if case.is_gone && is_datagram {
                if self.is_ours() {
                    // Who knows better may have chosen already.
                    return if is_right || !case.next.is_some() { Step::ChooseAnew } else { Step::HandOn };
                }
                if case.acting.is_some() && self.arrival.hops < MAX_HAND_OFFS {
                    return Step::Refer;
                }
            }
            if is_right && !self.is_error() && self.is_due() {
                return Step::Report;
            }
            if is_right || !case.next.is_some() {
                return if self.is_error() {
                    Step::Lend
                } else if is_right {
                    Step::Use
                } else if case.row.owner().is_some() && (case.local.leased || case.newest.is_live()) {
                    Step::Decide
                } else {
                    // There is no place to decide at, or the tuple may have been used again.
                    Step::Refuse
                };
            }
        } else if is_datagram && !case.in_change && self.is_first_at_last() {
            return Step::PickFirst;
        }
        if case.next.is_some() { Step::HandOn } else { Step::Pick }
    }

    /// Rules 1, 8 and 10.
    #[inline(always)]
    fn is_right(&self) -> bool {
        let (case, met) = (&*self.case, &self.case.newest);
        if !met.is_live() {
            return self.is_ours() && met.is_fresh() && self.hears_of_entry();
        }
        let is_told = met.source == Source::Flow && case.holds && !self.is_former_entry(met);
        (met.is_fresh() || is_told && case.local.leased) && (self.is_ours() || !self.ends())
    }

    /// Whether the owner has long heard nothing of a connection that we forward and do not hold.
    #[inline(always)]
    fn is_due(&self) -> bool {
        let case = &*self.case;
        !case.holds
            && case.acting.is_some()
            && self.arrival.hops == 0
            && is_unreported(&case.newest.entry, &case.service, case.local.now_ms)
    }

    #[inline(always)]
    fn carry_out(&mut self, decision: &mut Decision) {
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
            Step::Refer => self.hand_on(decision, self.case.acting, Outcome::HandedOff),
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
            && self.arrival.hops == 0
            && (self.case.own.source != Source::Flow || self.is_left_behind(&self.case.own))
        {
            self.ask_to_learn(decision);
        }
    }
}
