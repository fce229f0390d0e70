//! The compact form of a record's version that hand-offs carry.

use crate::{FlowEntry, FlowFlags, TIMESTAMP_MS_BITS};

/// A [`Version`](crate::Version) in 32 bits, without the update counter. It identifies the record that a hand-off
/// refers to (docs/contributing/protocol.md).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(transparent)]
pub struct WireVersion(pub u32);

impl WireVersion {
    /// The record is a guess: no first packet created it.
    pub(crate) const RECOVERED: u32 = 1 << 31;
    /// The connection has ended.
    pub(crate) const ENDED: u32 = 1 << 30;
    /// The creation time in units of 2 ms, which wraps after 24 days. 0 means no timestamp yet, and sorts as the
    /// newest.
    pub(crate) const CREATED_AT: u32 = Self::ENDED - 1;
    /// The bit position of the 2 ms unit in a creation timestamp.
    const UNIT_SHIFT: u32 = TIMESTAMP_MS_BITS + 1;

    /// The version of `entry`.
    #[inline(always)]
    pub const fn of(entry: &FlowEntry) -> Self {
        #[expect(clippy::cast_possible_truncation, reason = "only the low bits are needed")]
        let low = (entry.created_at >> Self::UNIT_SHIFT) as u32 & Self::CREATED_AT;
        let stamped = (entry.created_at != 0) as u32;
        // 0 is reserved for records without a timestamp.
        let created_at = low | (low == 0) as u32 & stamped;
        let recovered = if entry.flags.has(FlowFlags::RECOVERED) { Self::RECOVERED } else { 0 };
        let ended = if entry.flow_state().is_live() { 0 } else { Self::ENDED };
        Self(created_at | recovered | ended)
    }

    /// Whether a record of version `other` replaces one of this version, in the order that
    /// [`Version::is_replaced_by`](crate::Version::is_replaced_by) defines for TCP.
    #[inline(always)]
    pub const fn is_replaced_by(self, other: Self) -> bool {
        let (ours, theirs) = (self.0 & Self::CREATED_AT, other.0 & Self::CREATED_AT);
        // Serial number arithmetic in 30 bits (RFC 1982).
        let later = ours != theirs
            && (theirs == 0 || ours != 0 && theirs.wrapping_sub(ours) & Self::CREATED_AT < 1 << 29);
        let (ours_is_guess, theirs_is_guess) =
            (self.0 & Self::RECOVERED != 0, other.0 & Self::RECOVERED != 0);
        if ours_is_guess == theirs_is_guess {
            ours != theirs && later != ours_is_guess
        } else if theirs_is_guess {
            self.0 & Self::ENDED != 0 && later
        } else {
            other.0 & Self::ENDED == 0 || later || ours == theirs
        }
    }
}
