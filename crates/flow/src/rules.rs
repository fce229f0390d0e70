//! What happens to a packet.
//!
//! The rules stand with their reasons in docs/design/decision.md, by the numbers that this module and its tests cite.

use core::hint::black_box;

use self::carried::{Carried, later_timestamp};
pub use self::case::Case;
use self::case::Step;
use self::records::Source;
use crate::decide::{Arrival, Decision, DropReason, Outcome, ServiceMatch, Tables, Verdict, is_unreported};
use crate::hash::flow_hash;
use crate::key::UDP;
use crate::packet::{Fragment, Packet, PacketKind, tcp_flags};
use crate::{FlowEventKind, FlowFlags};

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

/// A packet is handed on so often at the most, and once more if that takes it back to the site where it entered.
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
    if !rules.anew().find_service(decision) {
        return;
    }
    decision.hash = flow_hash(rules.anew().case.local.seed, &decision.key);
    let (key, hash) = (&decision.key, decision.hash);
    // What is known of the connection, and who holds it.
    rules.find_best(key, hash);
    rules.find_own(key);
    rules.anew().find_newest(key);
    let site = rules.anew().site_of_row();
    rules.anew().find_members(key, hash, site);
    rules.anew().find_heir();
    rules.anew().take_syn_of_owner();
    rules.anew().find_backend();
    // Who could be asked next.
    rules.anew().find_next();
    rules.anew().find_next_abroad(key, hash);
    rules.anew().find_next_suspect();
    rules.anew().find_suspect_abroad(key, hash);
    rules.anew().find_way_home();
    rules.anew().find_next_at_home(key, hash);
    // What is done.
    rules.anew().find_step();
    rules.anew().carry_out(decision);
    rules.anew().tell(decision);
}

/// The birth of a connection whose tuple nobody has used before.
#[inline(always)]
pub(crate) fn first_timestamp<T: Tables>(tables: &T) -> u64 {
    later_timestamp(tables.timestamp(), 0)
}

impl<T: Tables> Rules<'_, T> {
    /// The same, of whose [`Case`] the compiler remembers nothing.
    #[inline(always)]
    fn anew(&mut self) -> Rules<'_, T> {
        Rules { case: black_box(self.case), ..*self }
    }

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
            (hand_off.meta, hand_off.wire_version) = self.case.carries.told();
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

    /// What others hear of what we record: without a lease they are told nothing.
    #[inline(always)]
    const fn announced(&self, kind: FlowEventKind) -> Option<FlowEventKind> {
        if self.case.local.leased { Some(kind) } else { None }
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

    #[inline(always)]
    fn find_step(&mut self) {
        self.stand_in();
        self.case.step = match self.step_for_elders() {
            Some(step) => step,
            None if self.case.is_strange && self.case.next.is_some() => Step::GiveBack,
            None if self.case.is_strange => Step::Refuse,
            None if self.is_syn() => self.step_of_syn(),
            None => self.step_of_other(),
        };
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
        } else if self.may_pick() && !self.is_stranded() {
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
            if case.is_gone && self.packet.key.protocol == UDP {
                if self.is_ours() && is_datagram {
                    // Who knows better may have chosen already.
                    return if is_right || !case.next.is_some() { Step::ChooseAnew } else { Step::HandOn };
                }
                if !self.is_ours() && case.acting.is_some() && self.arrival.hops < MAX_HAND_OFFS {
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

    /// Rule 6: whether a SYN that has met a record can reach no holder any more. They would answer the client's next packet by that record.
    #[inline(always)]
    const fn is_stranded(&self) -> bool {
        self.case.newest.is_some() && !self.case.holds && self.arrival.hops >= MAX_HAND_OFFS
    }

    /// Rules 1, 8 and 10.
    #[inline(always)]
    fn is_right(&self) -> bool {
        let (case, met) = (&*self.case, &self.case.newest);
        if !met.is_live() {
            let hears_of_next = self.hears_of_entry() && !met.is_marked();
            return self.is_ours() && met.is_fresh() && hears_of_next;
        }
        let is_told = met.source == Source::Flow && case.holds && !self.is_former_entry(met);
        // Another site may have the record that somebody has guessed.
        let is_hearsay =
            met.source == Source::Carried && met.entry.flags.has(FlowFlags::RECOVERED) && !case.hears_all;
        (met.is_fresh() && !is_hearsay || is_told && case.local.leased)
            && (self.is_ours() || !self.ends() && !self.may_have_begun_anew())
            && !self.may_be_overtaken()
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
}
