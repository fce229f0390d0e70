//! A row: one hash bucket of flows, and the members that are its owner and backups.

use crate::member::{MemberId, MemberSlot};

/// The number of ranked positions in a row: the owner, the backup and a third member.
pub const RANKS: usize = 3;

/// A row as a forwarder reads it: its three best-ranked members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct Row {
    /// The members, best first. Positions beyond the number of members contain [`MemberSlot::NONE`].
    pub ranks: [MemberSlot; RANKS],
    /// Flag bits such as [`Row::SITE_STANDBY`], and the row's [name](Row::with_names).
    pub flags: u16,
}

const _: () = assert!(size_of::<Row>() == 8);

impl Row {
    /// The third member is in the owner's site and the backup is not, so the third member is the next owner.
    pub const SITE_STANDBY: u16 = 1;

    /// The third member is a second backup, and also stores the row's records (`backups = 2`).
    pub const HAS_SECOND_BACKUP: u16 = 2;

    /// The bit position of the name in `flags`.
    const NAME_SHIFT: u32 = 4;

    /// A row of a row table without members.
    pub const EMPTY: Self = Self { ranks: [MemberSlot::NONE; RANKS], flags: 0 };

    /// Adds the row's name, a 12-bit hash of its members' ids that is equal on all members. 0 means no name.
    ///
    /// A hand-off refers to members by rank. The name lets its receiver find the matching row even if it
    /// uses another table.
    #[must_use]
    pub const fn with_names(self, [owner, backup, third]: [MemberId; RANKS]) -> Self {
        if owner.0 == 0 {
            // The row has no members.
            return self;
        }
        let mixed = owner.0.wrapping_mul(0x9e37_79b1)
            ^ backup.0.wrapping_mul(0x85eb_ca6b).rotate_left(11)
            ^ third.0.wrapping_mul(0x27d4_eb2f).rotate_left(22);
        let name = mixed.wrapping_mul(0xc2b2_ae35) >> 20;
        let name = if name == 0 { 1 } else { name as u16 };
        Self { flags: self.flags | name << Self::NAME_SHIFT, ..self }
    }

    /// The row's name, a hash of its members' ids: see [`Self::with_names`].
    #[inline(always)]
    pub const fn name(&self) -> u16 {
        self.flags >> Self::NAME_SHIFT
    }

    /// The positions that the member `slot` has in this row, as bits 0 to 2.
    ///
    /// It compares the three 16-bit lanes of one word without branching. BPF has no instruction that turns a comparison
    /// into a bit, and with a branch for each rank the verifier would follow every possible result separately.
    #[inline(always)]
    pub const fn rank_mask(&self, slot: MemberSlot) -> u8 {
        const LANES: u64 = 0x0001_0001_0001;
        const LOW_BITS: u64 = LANES * 0x7fff;
        /// Multiplying by this moves bits 0, 16 and 32 to bits 32, 33 and 34.
        const GATHER: u64 = 1 << 32 | 1 << 17 | 1 << 2;
        let [first, second, third] = self.ranks;
        let ranks = first.0 as u64 | (second.0 as u64) << 16 | (third.0 as u64) << 32;
        let difference = ranks ^ LANES.wrapping_mul(slot.0 as u64);
        // The top bit of a lane is set if any bit of the lane is.
        let differs = (difference & LOW_BITS).wrapping_add(LOW_BITS) | difference;
        ((!differs >> 15 & LANES).wrapping_mul(GATHER) >> 32) as u8 & 0b111
    }

    /// The best-ranked member.
    #[inline(always)]
    pub const fn owner(&self) -> MemberSlot {
        self.ranks[0]
    }

    /// The member that succeeds the owner, or [`MemberSlot::NONE`] if that is the backup.
    #[inline(always)]
    pub const fn site_standby(&self) -> MemberSlot {
        if self.flags & Self::SITE_STANDBY == 0 { MemberSlot::NONE } else { self.ranks[2] }
    }

    /// The second member of the ranking, which takes over if the owner is lost.
    #[inline(always)]
    pub const fn backup(&self) -> MemberSlot {
        self.ranks[1]
    }

    /// The third member of the ranking, if the row has two backups.
    #[inline(always)]
    pub const fn second_backup(&self) -> MemberSlot {
        if self.flags & Self::HAS_SECOND_BACKUP == 0 { MemberSlot::NONE } else { self.ranks[2] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rank_mask_equals_a_comparison_of_each_rank() {
        let slots = [0, 1, 0x7fff, 0x8000, 0x8001, u16::MAX].map(MemberSlot);
        for n in 0..slots.len().pow(4) {
            let [slot, ranks @ ..] = [1, 6, 36, 216].map(|unit| slots[n / unit % 6]);
            let expected = (0..RANKS).map(|rank| u8::from(ranks[rank] == slot) << rank).sum::<u8>();
            assert_eq!(Row { ranks, flags: u16::MAX }.rank_mask(slot), expected, "{slot:?} in {ranks:?}");
        }
    }
}
