//! The working memory of the packet decision, in which each stage leaves its result for the later ones.

use super::classify_packet::Input;
use super::next_member::{HopReason, Route};
use super::owner_and_backups::Holders;
use super::record_lookup::Records;
use super::select_rule::Step;
use crate::member::MemberSlot;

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
    /// A decision context that has seen no packet.
    pub const NEW: Self = Self {
        input: Input::EMPTY,
        records: Records::EMPTY,
        holders: Holders::EMPTY,
        route: Route::EMPTY,
        step: Step::None,
    };

    /// The acting owner of the last packet's row. [`MemberSlot::NONE`] if the packet matched no service,
    /// or no holder is alive.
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
