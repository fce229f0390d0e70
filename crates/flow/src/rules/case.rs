//! What is found out about a packet, and what is to be done with it.

use super::carried::Carried;
use super::records::Met;
use crate::decide::{Local, Service};
use crate::entry::{FlowEntry, NO_ENTRY};
use crate::member::MemberSlot;
use crate::row::Row;

/// What is done with a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Step {
    /// It is no service's.
    Nothing,
    /// Rules 2 and 10: nobody can be asked, and we may not decide.
    Refuse,
    /// Rule 1: forward by the newest record, and keep it up to date.
    Use,
    /// Rule 3: the same, since there is nobody else to ask.
    Decide,
    /// By the newest record, too, and nothing is recorded: an ICMP error, or a SYN while we have no lease.
    Lend,
    /// Rule 2: to the next place.
    HandOn,
    /// Rule 2: the next place has the packet's record, whose backend we do not know.
    GiveBack,
    /// A datagram whose backend is gone, to who may choose another.
    Refer,
    /// The same, and that is us.
    ChooseAnew,
    /// Rule 12.
    Report,
    /// Rule 4.
    Pick,
    /// Rule 4, of the first datagram of its flow.
    PickFirst,
    /// Rule 5, and 6 if a record was met.
    Begin,
    /// Rule 6, at the other holder.
    TakeOver,
}

/// All that is found out about a packet before anything is done with it.
///
/// It lies in memory of the caller's, and [`decide_into`](super::decide_into) reads it anew after each part of its work: the kernel's verifier would follow every
/// way through one part into all those of the next.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct Case {
    /// What the packet carries.
    pub(super) carried: Carried,
    /// What it will if it is handed off.
    pub(super) carries: Carried,
    /// Of a fragment, once they are known.
    pub(super) ports: Option<[[u8; 2]; 2]>,
    pub(super) local: Local,
    /// Where the packet entered: [`Local::site`] of that member.
    pub(super) site: u8,
    pub(super) service: Service,
    pub(super) row: Row,
    /// The row of the table before, while its holders are asked too.
    pub(super) before: Row,
    pub(super) in_change: bool,
    /// Nobody at another site hears of a flow that we do not hear of.
    pub(super) hears_all: bool,
    /// The two holders that are asked: owner and backup, but a second backup in the place of one that is not alive.
    pub(super) pair: [MemberSlot; 2],
    /// The first of them that is not suspected and has its lease.
    pub(super) acting: MemberSlot,
    /// Who acts for the owner where connections begin, if that is not the backup.
    pub(super) site_standby: MemberSlot,
    /// We hold the row.
    pub(super) holds: bool,
    /// What is known here, and the newest of that and what the packet carries.
    pub(super) own: Met,
    pub(super) newest: Met,
    /// What the cache has, if it was asked: where nothing else says more.
    pub(super) cached: FlowEntry,
    /// It carries a newer one whose backend we do not know.
    pub(super) is_strange: bool,
    /// Whose backend is gone, with all its flows.
    pub(super) is_gone: bool,
    /// The next place to ask.
    pub(super) next: MemberSlot,
    pub(super) step: Step,
}

impl Case {
    /// Of no packet.
    pub const NEW: Self = Self {
        carried: Carried::NOTHING,
        carries: Carried::NOTHING,
        ports: None,
        local: Local {
            slot: MemberSlot::NONE,
            leased: false,
            site: 0,
            seed: crate::FlowSeed([0; 2]),
            now_ms: 0,
            learns: false,
        },
        site: 0,
        service: Service { index: 0, idle_ms: 0, linger_ms: 0, replicate_syn: false, evict_failed: false },
        row: Row::EMPTY,
        before: Row::EMPTY,
        in_change: false,
        hears_all: true,
        pair: [MemberSlot::NONE; 2],
        acting: MemberSlot::NONE,
        site_standby: MemberSlot::NONE,
        holds: false,
        own: Met::NOTHING,
        newest: Met::NOTHING,
        cached: NO_ENTRY,
        is_strange: false,
        is_gone: false,
        next: MemberSlot::NONE,
        step: Step::Nothing,
    };

    /// The acting owner of the last packet's row; nobody if it went to no service, or no holder answers.
    pub const fn acting_owner(&self) -> MemberSlot {
        self.acting
    }

    /// The rule that the last packet went by; 0: none of them.
    pub const fn rule(&self) -> u8 {
        match self.step {
            Step::Nothing | Step::Refer | Step::ChooseAnew => 0,
            Step::Use | Step::Lend => 1,
            Step::HandOn | Step::GiveBack => 2,
            Step::Decide => 3,
            Step::Pick | Step::PickFirst => 4,
            Step::Begin => 5,
            Step::TakeOver => 6,
            Step::Refuse => 10,
            Step::Report => 12,
        }
    }
}
