//! Stage 4: chooses the member that gets the packet if this member hands it off (rule 2).
//!
//! A member that cannot trust its own record of a flow asks others by handing the packet to them, one after the other.
//!
//! [`Facts::route`] lists the candidates in order of priority. Those that exist only with several sites are in
//! `cross_site_hops`.

use super::owner_and_backups::OWNER_AND_BACKUP;
use super::stage_results::Facts;
use crate::decide::Tables;
use crate::member::{Liveness, MemberSlot};

/// Why a member is the next hop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum HopReason {
    /// The member is owner or backup of the row of the entry site, where the client may have reused the
    /// tuple.
    EntrySiteHolder,
    /// It takes new connections for the suspected owner of its site.
    SiteStandby,
    /// The member is owner or backup of the flow's row.
    Holder,
    /// The member was owner or backup of the flow's row in the previous table.
    PreviousHolder,
    /// The member is the second backup of the flow's row.
    SecondBackup,
    /// The member owns the flow's row at another site.
    RemoteOwner,
    /// The member is or was owner or backup of the flow's row and is suspected, but no other member is
    /// left to ask.
    SuspectedHolder,
    /// It is the global owner and is suspected, but it may have the only record.
    SuspectedGlobalOwner,
    /// It picks a backend at the entry site for a flow that no member knows.
    ReturnToEntrySite,
    /// The member is the acting owner, and must store a record that only this member's cache has.
    LastCopy,
}

/// The member that gets the packet if it is handed off, and why.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct Route {
    pub(super) next: Hop,
    /// The site cursor of the outgoing hand-off. Wherever the packet goes next, rule 13 asks no site twice.
    pub(super) site_cursor: u8,
    /// Rule 10: this member has its lease, or it acts without one because its daemon is only late and no other member can decide.
    pub(super) has_authority: bool,
}

/// A candidate for the next hop. It is not an `Option`, for the same reason as [`super::record_lookup::Candidate`].
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct Hop {
    /// [`MemberSlot::NONE`] if there is no such member.
    pub(super) to: MemberSlot,
    pub(super) reason: HopReason,
    /// The member's site if the reason is [`HopReason::RemoteOwner`], or else 0.
    pub(super) remote_site: u8,
}

impl Route {
    pub(super) const EMPTY: Self = Self { next: Hop::NONE, site_cursor: 0, has_authority: false };
}

impl Hop {
    pub(super) const NONE: Self = Self::new(MemberSlot::NONE, HopReason::Holder);

    #[inline(always)]
    pub(super) const fn new(to: MemberSlot, reason: HopReason) -> Self {
        Self { to, reason, remote_site: 0 }
    }

    #[inline(always)]
    pub(super) const fn is_some(self) -> bool {
        self.to.is_some()
    }
}

/// Evaluates the candidates in order, and stops at the first one that names a member. Closures would do the same, but LLVM does not
/// always inline them, and the XDP program has no stack to spare for calls.
macro_rules! first_hop {
    ($($candidate:expr),+ $(,)?) => {
        'found: {
            $(
                let hop: Hop = $candidate;
                if hop.is_some() {
                    break 'found hop;
                }
            )+
            Hop::NONE
        }
    };
}

impl<T: Tables> Facts<'_, T> {
    /// Chooses the member that gets the packet if it is handed off, and finds out whether this member may decide on the
    /// flow itself (`has_authority`).
    ///
    /// Each candidate below names a member only if its case applies, and the first that does so wins. Members that are
    /// alive, at any site, come before suspected ones, because a packet that is sent to a dead member is lost.
    #[inline(always)]
    pub(super) fn route(&self) -> Route {
        let hop = first_hop![
            self.entry_site_holder(),
            self.site_standby(),
            self.previous_site_owner(),
            self.unvisited_holder(),
            self.visited_holder(),
            self.previous_holder(),
            self.second_backup(),
            self.remote_owner(),
            self.suspected_holder(),
            self.suspected_previous_holder(),
            self.suspected_global_owner(),
            self.return_to_entry_site(),
            self.owner_for_last_copy(),
        ];
        Route {
            next: hop,
            site_cursor: hop.remote_site.max(self.env.input.meta_in.site_cursor),
            has_authority: self.env.input.local.leased || !hop.is_some() && self.env.tables.in_lease_grace(),
        }
    }

    /// Whether the packet may go to a suspected member instead of to a guessed backend.
    ///
    /// A client retransmits a lost TCP segment. A datagram is not retransmitted and may be the first of its flow, so it takes that
    /// risk only while a suspicion is new.
    #[inline(always)]
    pub(super) fn may_try_suspect(&self) -> bool {
        !self.env.is_udp() || self.env.tables.has_new_suspect()
    }

    /// With several sites, the hop from an acting owner without a record to its site's previous owner.
    ///
    /// During a handover the flow may just have begun at this site's previous owner, while the remote backup still has the record of
    /// the tuple's earlier use.
    #[inline(always)]
    fn previous_site_owner(&self) -> Hop {
        let Self { env, records, holders } = self;
        if env.input.local.site == 0 || !self.is_acting_owner() || records.newest.is_some() {
            return Hop::NONE;
        }
        self.first([holders.previous.owner()], Liveness::Alive, holders.visited, HopReason::PreviousHolder)
    }

    /// The hop to a living holder that the packet has not visited, the acting owner first.
    #[inline(always)]
    fn unvisited_holder(&self) -> Hop {
        self.first(self.holders.acting_first(), Liveness::Alive, self.holders.visited, HopReason::Holder)
    }

    /// If this member cannot decide, the hop back to an owner or backup that could, although the packet has visited it.
    #[inline(always)]
    fn visited_holder(&self) -> Hop {
        if self.can_decide() {
            return Hop::NONE;
        }
        self.first(self.holders.acting_first(), Liveness::Alive, self.holders.abstained, HopReason::Holder)
    }

    /// During a handover, the hop to a living holder of the previous row table, whose records may not have been
    /// transferred yet.
    #[inline(always)]
    fn previous_holder(&self) -> Hop {
        if !self.env.is_syn() && !self.needs_more_records() {
            return Hop::NONE;
        }
        self.first(self.previous_pair(), Liveness::Alive, self.holders.visited, HopReason::PreviousHolder)
    }

    /// The hop to the second backup, if the records met so far do not settle the packet. A SYN skips it, and visits
    /// only the two holders of rule 6.
    #[inline(always)]
    fn second_backup(&self) -> Hop {
        if self.env.is_syn() || !self.needs_more_records() {
            return Hop::NONE;
        }
        let holders = self.holders;
        self.first([holders.row.second_backup()], Liveness::Alive, holders.visited, HopReason::SecondBackup)
    }

    /// The hop to a suspected holder, as a last resort. A packet must reach at least one holder, and also a backup that
    /// may have a newer record.
    #[inline(always)]
    fn suspected_holder(&self) -> Hop {
        let holders = self.holders;
        let is_visited = |slot: MemberSlot| slot.is_some() && holders.is_in(slot, holders.visited);
        let [first, second] = holders.pair;
        let reached_holder = holders.is_holder || is_visited(first) || is_visited(second);
        if reached_holder && !self.backup_may_have_newer_record() {
            return Hop::NONE;
        }
        self.first(holders.acting_first(), Liveness::Suspect, holders.visited, HopReason::SuspectedHolder)
    }

    /// The hop to a suspected previous holder, which may have the only record. A SYN skips it, because a new connection
    /// has no record to lose.
    #[inline(always)]
    fn suspected_previous_holder(&self) -> Hop {
        let (newest, holders) = (&self.records.newest, self.holders);
        // A member without a backup may be partitioned, and may have missed the end of a flow that is idle here.
        let may_have_missed_end = newest.is_stale() && !newest.is_fresh() && !holders.row.backup().is_some();
        if self.env.is_syn() || self.has_matching_record() && !may_have_missed_end || !self.may_try_suspect()
        {
            return Hop::NONE;
        }
        self.first(self.previous_pair(), Liveness::Suspect, holders.visited, HopReason::SuspectedHolder)
    }

    /// The first other member of `members` that has this liveness and is not in the holder mask `skip`.
    #[inline(always)]
    fn first<const N: usize>(
        &self,
        members: [MemberSlot; N],
        liveness: Liveness,
        skip: u8,
        reason: HopReason,
    ) -> Hop {
        let env = &self.env;
        if !env.has_hops_left() {
            return Hop::NONE;
        }
        for slot in members {
            let is_other = slot.is_some() && !env.is_local(slot);
            if is_other && env.tables.liveness(slot) == liveness && !self.holders.is_in(slot, skip) {
                return Hop::new(slot, reason);
            }
        }
        Hop::NONE
    }

    #[inline(always)]
    const fn previous_pair(&self) -> [MemberSlot; 2] {
        [self.holders.previous.owner(), self.holders.previous.backup()]
    }

    /// Whether this member has its lease, and knows the backend of the newest record.
    #[inline(always)]
    const fn can_decide(&self) -> bool {
        self.env.input.local.leased && !self.records.backend_unknown
    }

    /// Whether the newest record belongs to this packet's connection. If the record's connection has ended, a packet
    /// with data, a FIN or a RST more likely belongs to the tuple's next connection.
    #[inline(always)]
    const fn has_matching_record(&self) -> bool {
        let newest = &self.records.newest;
        newest.is_live()
            || newest.is_some() && self.env.packet.payload_length == 0 && !self.env.is_fin_or_rst()
    }

    /// Whether the records met so far leave the packet's backend in doubt, so that further members must be asked. A
    /// stale record counts only once an owner or backup has answered.
    #[inline(always)]
    const fn needs_more_records(&self) -> bool {
        let (newest, holders) = (&self.records.newest, self.holders);
        let holder_answered = holders.visited & !holders.abstained & OWNER_AND_BACKUP != 0;
        !self.has_matching_record()
            || !self.can_decide()
            || newest.is_stale() && !holder_answered
            || newest.is_reusable()
    }
}
