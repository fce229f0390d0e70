//! Stage 3: finds the holders (the owner and backups) of the flow's row, the acting owner among them, and
//! those that the packet has visited.
//!
//! A *holder mask* is a set of members. Bits 0 to 2 are the three ranks of the row in the current table, and bits 3 to
//! 5 those of the row in the previous table.

use super::classify_packet::Env;
use super::record_lookup::Records;
use crate::decide::Tables;
use crate::entry::site_of;
use crate::member::MemberSlot;
use crate::row::Row;

/// The bit of the owner in a holder mask, which is a set of positions in a row.
const OWNER: u8 = 0b01;
/// The bit of the backup in a holder mask.
pub(super) const BACKUP: u8 = 0b10;
/// The bits of the owner and the backup in a holder mask, which is a set of positions in a row.
pub(super) const OWNER_AND_BACKUP: u8 = 0b11;
/// The first bit of the previous row in a holder mask.
pub(super) const PREVIOUS_SHIFT: u32 = 3;

/// The width of a [`Row::name`].
const ROW_NAME_BITS: u32 = 12;

/// The owner and backups of one flow, and which of them the packet has visited.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct Holders {
    pub(super) row: Row,
    /// The row in the previous table during a handover, or else [`Row::EMPTY`].
    pub(super) previous: Row,
    /// The two holders (owners or backups) to ask: see [`acting_pair`].
    pub(super) pair: [MemberSlot; 2],
    /// The member that decides in the owner's place. [`MemberSlot::NONE`] if no holder is alive.
    pub(super) acting: MemberSlot,
    /// The member at the owner's site that takes new connections while the owner is suspected, or [`MemberSlot::NONE`].
    pub(super) site_standby: MemberSlot,
    /// The site that `row` belongs to.
    pub(super) site: u8,
    /// The owner and backups that the packet has visited, as a bit mask of their positions in the row.
    pub(super) visited: u8,
    /// The visited members that could not decide, as a bit mask of their positions in the row.
    pub(super) abstained: u8,
    pub(super) in_handover: bool,
    /// This member is owner or backup of `row`.
    pub(super) is_holder: bool,
}

impl Holders {
    pub(super) const EMPTY: Self = Self {
        row: Row::EMPTY,
        previous: Row::EMPTY,
        pair: [MemberSlot::NONE; 2],
        acting: MemberSlot::NONE,
        site_standby: MemberSlot::NONE,
        site: 0,
        visited: 0,
        abstained: 0,
        in_handover: false,
        is_holder: false,
    };

    /// Looks up the flow's row in the current and the previous table, and determines its acting owner.
    #[inline(always)]
    pub(super) fn find<T: Tables>(&mut self, env: &Env<'_, T>, records: &Records) {
        self.site = row_site(env, records);
        let number = env.row_number(self.site);
        self.row = env.tables.row(number);
        (self.previous, self.in_handover) = match env.tables.previous_row(number) {
            Some(previous) => (previous, true),
            None => (Row::EMPTY, false),
        };
        let second_backup = self.row.second_backup();
        self.is_holder = env.is_local(self.row.owner())
            || env.is_local(self.row.backup())
            || second_backup.is_some() && env.is_local(second_backup);
        (self.visited, self.abstained) = self.received_masks(env);
        self.pair = acting_pair(env, &self.row);

        let acting_holder = self.acting_holder(env);
        // With several sites, the standby takes the site's new connections while the owner cannot.
        let standby = self.row.site_standby();
        let standby_acts = standby.is_some() && acting_holder != self.row.owner() && env.is_alive(standby);
        self.site_standby = if standby_acts { standby } else { MemberSlot::NONE };
        self.acting = if env.is_syn() { self.acting_for_syn(env, acting_holder) } else { acting_holder };
    }

    /// The positions of one member in the current and the previous row, as a bit mask.
    #[inline(always)]
    pub(super) const fn holder_mask(&self, slot: MemberSlot) -> u8 {
        self.row.rank_mask(slot) | self.previous.rank_mask(slot) << PREVIOUS_SHIFT
    }

    /// Whether `mask` contains the member. The mask is empty for most packets, so that test comes first.
    #[inline(always)]
    pub(super) const fn is_in(&self, slot: MemberSlot, mask: u8) -> bool {
        mask != 0 && self.holder_mask(slot) & mask != 0
    }

    /// Whether the packet has passed this holder (owner or backup) while the holder was able to decide.
    #[inline(always)]
    pub(super) fn has_answered<T: Tables>(&self, env: &Env<'_, T>, slot: MemberSlot) -> bool {
        env.is_local(slot) && env.input.local.leased || self.is_in(slot, self.visited & !self.abstained)
    }

    /// The owner and the backup, with the one that acts as owner first.
    #[inline(always)]
    pub(super) fn acting_first(&self) -> [MemberSlot; 2] {
        let [first, second] = self.pair;
        if self.acting == second { [second, first] } else { [first, second] }
    }

    /// The visited and abstained masks of the hand-off, translated into this member's rows. The sender
    /// may use another table.
    #[inline(always)]
    fn received_masks<T: Tables>(&self, env: &Env<'_, T>) -> (u8, u8) {
        let (meta, arrival) = (&env.input.meta_in, env.arrival);
        let (mut visited, mut abstained) = (meta.visited, meta.abstained);
        if arrival.hops <= 1 && visited == 0 {
            return (visited, abstained);
        }
        // The masks hold positions in the sender's rows, which name other members if its rows differ from ours.
        let same_rows = match arrival.rows {
            0 => meta.row_site == self.site,
            rows => rows == row_names(&self.row, &self.previous),
        };
        if !same_rows {
            (visited, abstained) =
                (self.translate(arrival.rows, visited), self.translate(arrival.rows, abstained));
        }
        // The sender may be an owner or backup in our row table only; mark it visited.
        if arrival.hops > 1 {
            visited |= self.holder_mask(env.tables.slot_of(arrival.requester.member));
        }
        (visited, abstained)
    }

    /// Converts a holder mask from the sender's rows to this member's. `rows` is the sender's [`row_names`].
    ///
    /// Each half of `mask` moves to the local row, current or previous, that has the same name. A half without such a
    /// row is dropped.
    #[inline(always)]
    fn translate(&self, rows: u32, mask: u8) -> u8 {
        let half = |name: u32, ranks: u8| {
            let is = |row: &Row| name != 0 && u32::from(row.name()) == name;
            (if is(&self.row) { ranks } else { 0 })
                | (if is(&self.previous) { ranks << PREVIOUS_SHIFT } else { 0 })
        };
        half(rows >> ROW_NAME_BITS, mask & 0b111)
            | half(rows & ((1 << ROW_NAME_BITS) - 1), mask >> PREVIOUS_SHIFT)
    }

    /// The first holder that is alive.
    ///
    /// Rule 10: an owner that has abstained is skipped, because the hand-off may be the first sign that it has lost its
    /// lease.
    #[inline(always)]
    fn acting_holder<T: Tables>(&self, env: &Env<'_, T>) -> MemberSlot {
        let owner_abstained = self.abstained & OWNER != 0 && !env.is_local(self.row.owner());
        if owner_abstained && env.is_alive(self.row.backup()) {
            self.row.backup()
        } else {
            env.first_alive(self.pair)
        }
    }

    /// The member that creates the record for a SYN.
    #[inline(always)]
    fn acting_for_syn<T: Tables>(&self, env: &Env<'_, T>, acting_holder: MemberSlot) -> MemberSlot {
        let local = &env.input.local;
        // Rule 5: an owner that hands a SYN off uses a row table in which this member is the owner. Any further member
        // would create the record where the next packet does not look, or choose among another site's backends.
        if local.leased && local.site == env.input.entry_site && self.has_answered(env, self.row.owner()) {
            return local.slot;
        }
        // The standby creates the record, because it prefers the same backends as the owner. But the SYN visits the
        // backup first, which may know an earlier use of the tuple.
        let backup_was_asked = !acting_holder.is_some()
            || env.is_local(acting_holder)
            || self.is_in(acting_holder, self.visited);
        if self.site_standby.is_some() && backup_was_asked { self.site_standby } else { acting_holder }
    }
}

/// The owner and the backup. A second backup that is alive replaces the first of them that is not.
#[inline(always)]
pub(super) fn acting_pair<T: Tables>(env: &Env<'_, T>, row: &Row) -> [MemberSlot; 2] {
    let (owner, backup, second_backup) = (row.owner(), row.backup(), row.second_backup());
    match env.is_alive(second_backup) {
        true if !env.is_alive(owner) => [backup, second_backup],
        true if !env.is_alive(backup) => [owner, second_backup],
        _ => [owner, backup],
    }
}

/// The value of [`Arrival::rows`](crate::Arrival::rows).
#[inline(always)]
pub(super) const fn row_names(current: &Row, previous: &Row) -> u32 {
    (current.name() as u32) << ROW_NAME_BITS | previous.name() as u32
}

/// The site where the flow with this timestamp began, or 0 if rows do not depend on sites.
#[inline(always)]
pub(super) const fn origin_site<T>(env: &Env<'_, T>, created_at: u64) -> u8 {
    if env.input.local.site == 0 { 0 } else { site_of(created_at) }
}

/// The site whose row the packet uses. A flow keeps the row of the site where it began. A SYN or an unknown flow uses
/// the row of the entry site.
#[inline(always)]
const fn row_site<T: Tables>(env: &Env<'_, T>, records: &Records) -> u8 {
    if env.is_syn() {
        env.input.entry_site
    } else if records.backend_unknown {
        env.input.meta_in.row_site
    } else if records.newest.is_some() {
        origin_site(env, records.newest.entry.created_at)
    } else {
        env.input.entry_site
    }
}
