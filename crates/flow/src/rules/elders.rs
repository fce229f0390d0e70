//! Members of version 0.1. They hand a packet off twice at the most, tell of a record no more than when its connection
//! began, and give a packet back to who has a newer one.

use super::records::Source;
use super::{MAX_HAND_OFFS, Rules, Step};
use crate::WireVersion;
use crate::decide::{HandOff, Tables};
use crate::member::MemberSlot;

/// So often at the most they hand a packet on.
pub(super) const HOPS_OF_ELDERS: u8 = 2;

impl<T: Tables> Rules<'_, T> {
    /// One of them has handed us the packet.
    #[inline(always)]
    pub(super) const fn is_of_elders(&self) -> bool {
        self.arrival.hops > 0 && !self.case.carried.said
    }

    /// The hand-off with what they understand of it.
    #[inline(always)]
    pub(super) fn for_elders(&self, hand_off: HandOff) -> HandOff {
        let (own, newest) = (&self.case.own, &self.case.newest);
        let is_returned = self.is_of_elders() && self.arrival.known;
        let is_better = newest.source == Source::Carried || self.case.is_strange;
        if is_returned || self.is_syn() || !own.is_some() || is_better {
            return hand_off;
        }
        HandOff { bypassed: self.case.local.slot, known: true, ..hand_off }
    }

    /// Where one of them has a newer record than we, it gets the packet back: that of the connection which a SYN has begun, too. What comes back
    /// to us by them is ours to forward.
    #[inline(always)]
    pub(super) fn step_for_elders(&mut self) -> Option<Step> {
        let arrival = self.arrival;
        if !self.is_of_elders() || arrival.ports.is_some() || arrival.hops >= MAX_HAND_OFFS {
            return None;
        }
        let own = &self.case.own;
        let asker = match arrival.bypassed {
            Some(asker) if arrival.known => self.tables.slot_of(asker),
            _ => MemberSlot::NONE,
        };
        let is_newer = self.is_syn()
            || !own.is_some()
            || WireVersion::of(&own.entry).is_replaced_by(arrival.wire_version);
        if is_newer && asker.is_some() && asker != self.case.local.slot {
            self.case.next = asker;
            return Some(Step::HandOn);
        }
        let is_back = self.is_syn() && arrival.hops > 1 && own.is_live() && own.is_fresh();
        if is_back { Some(Step::Lend) } else { None }
    }
}
