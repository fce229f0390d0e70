//! The results of the stages, and the read-only views through which later stages see them.

use super::holders::Holders;
use super::input::Input;
use super::records::Records;
use super::route::{HopReason, Route};
use super::step::Step;
use crate::decide::{Arrival, Tables};
use crate::key::UDP;
use crate::member::{Liveness, MemberSlot};
use crate::packet::{Packet, PacketKind, tcp_flags};
use crate::row::Row;

/// Scratch memory for one decision: a field for each stage.
///
/// The XDP program keeps it in a per-CPU map and does not clear it between packets, so a stage must overwrite every field of its
/// result that a later stage reads.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct PacketContext {
    pub(super) input: Input,
    pub(super) records: Records,
    pub(super) holders: Holders,
    pub(super) route: Route,
    pub(super) step: Step,
}

impl PacketContext {
    /// A context that has seen no packet.
    pub const NEW: Self = Self {
        input: Input::EMPTY,
        records: Records::EMPTY,
        holders: Holders::EMPTY,
        route: Route::EMPTY,
        step: Step::None,
    };

    /// The acting owner of the last packet's row. [`MemberSlot::NONE`] if the packet matched no service, or no holder is alive.
    pub const fn acting_owner(&self) -> MemberSlot {
        if matches!(self.step, Step::None) { MemberSlot::NONE } else { self.holders.acting }
    }

    /// The number of the rule that decided the last packet, or 0 if no numbered rule did.
    pub const fn rule(&self) -> u8 {
        self.step.rule()
    }

    /// Why the last packet's next hop was chosen, if rule 2 handed the packet off.
    pub const fn hop_reason(&self) -> Option<HopReason> {
        if matches!(self.step, Step::HandOff | Step::Return) { Some(self.route.next.reason) } else { None }
    }
}

/// What every stage after the first one reads.
pub(super) struct Env<'a, T> {
    pub(super) tables: &'a T,
    pub(super) packet: &'a Packet,
    pub(super) arrival: &'a Arrival,
    pub(super) input: &'a Input,
}

/// What the stages from routing onwards read.
pub(super) struct Facts<'a, T> {
    pub(super) env: Env<'a, T>,
    pub(super) records: &'a Records,
    pub(super) holders: &'a Holders,
}

impl<T: Tables> Env<'_, T> {
    #[inline(always)]
    pub(super) const fn is_syn(&self) -> bool {
        matches!(self.packet.kind, PacketKind::TcpSyn)
    }

    #[inline(always)]
    pub(super) const fn is_icmp_error(&self) -> bool {
        matches!(self.packet.kind, PacketKind::IcmpError)
    }

    #[inline(always)]
    pub(super) const fn is_fin_or_rst(&self) -> bool {
        self.packet.tcp_flags() & (tcp_flags::RST | tcp_flags::FIN) != 0
    }

    /// The flow is UDP. The packet itself may be an ICMP error about that flow.
    #[inline(always)]
    pub(super) const fn is_udp(&self) -> bool {
        self.packet.key.protocol == UDP
    }

    /// The packet has not reached the hop limit.
    #[inline(always)]
    pub(super) const fn has_hops_left(&self) -> bool {
        self.arrival.hops < super::MAX_HAND_OFFS
    }

    #[inline(always)]
    pub(super) const fn is_local(&self, slot: MemberSlot) -> bool {
        slot.0 == self.input.local.slot.0
    }

    /// Whether a member can decide: it is not suspected or, if it is this member, it has its lease.
    #[inline(always)]
    pub(super) fn is_alive(&self, slot: MemberSlot) -> bool {
        slot.is_some()
            && if self.is_local(slot) {
                self.input.local.leased
            } else {
                matches!(self.tables.liveness(slot), Liveness::Alive)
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

    /// The number of the flow's row at `site`. The row at site 0 is owned by the global owner.
    #[inline(always)]
    pub(super) fn row_number(&self, site: u8) -> u32 {
        self.tables.row_of(&self.input.key, self.input.hash, site)
    }

    /// The flow's row at `site`, in the current table.
    #[inline(always)]
    pub(super) fn row_at(&self, site: u8) -> Row {
        self.tables.row(self.row_number(site))
    }
}

impl<T: Tables> Facts<'_, T> {
    #[inline(always)]
    pub(super) const fn is_acting_owner(&self) -> bool {
        self.env.is_local(self.holders.acting)
    }
}
