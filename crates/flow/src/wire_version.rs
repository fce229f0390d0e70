//! When a connection began, as a hand-off tells it.

use crate::{FlowEntry, FlowFlags, TIMESTAMP_MS_BITS};

/// How a hand-off says which record it tells of (docs/protocol.md): a [`Version`](crate::Version) in 32 bits, of which the
/// update does not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(transparent)]
pub struct WireVersion(pub u32);

impl WireVersion {
    /// The record was not made by a first packet.
    pub(crate) const RECOVERED: u32 = 1 << 31;
    /// The connection has ended.
    pub(crate) const ENDED: u32 = 1 << 30;
    /// Its birth in steps of 2 ms; they wrap after 24 days. 0: not stamped yet, and later than any.
    pub(crate) const CREATED_AT: u32 = Self::ENDED - 1;
    /// Above so many bits of a birth its steps of 2 ms begin.
    const BELOW: u32 = TIMESTAMP_MS_BITS + 1;

    /// That of `entry`.
    #[inline(always)]
    pub const fn of(entry: &FlowEntry) -> Self {
        #[expect(clippy::cast_possible_truncation, reason = "the low bits are what is wanted")]
        let low = (entry.created_at >> Self::BELOW) as u32 & Self::CREATED_AT;
        let stamped = (entry.created_at != 0) as u32;
        // 0 is taken.
        let created_at = low | (low == 0) as u32 & stamped;
        let recovered = if entry.flags.has(FlowFlags::RECOVERED) { Self::RECOVERED } else { 0 };
        let ended = if entry.flow_state().is_live() { 0 } else { Self::ENDED };
        Self(created_at | recovered | ended)
    }

    /// Whether a record of `other` replaces one of this, as [`Version::is_replaced_by`](crate::Version::is_replaced_by) has it for connections.
    #[inline(always)]
    pub const fn is_replaced_by(self, other: Self) -> bool {
        let (ours, theirs) = (self.0 & Self::CREATED_AT, other.0 & Self::CREATED_AT);
        // Serial numbers of 30 bits (RFC 1982).
        let later = ours != theirs
            && (theirs == 0 || ours != 0 && theirs.wrapping_sub(ours) & Self::CREATED_AT < 1 << 29);
        let (guessed, guess) = (self.0 & Self::RECOVERED != 0, other.0 & Self::RECOVERED != 0);
        if guessed == guess {
            ours != theirs && later != guessed
        } else if guess {
            self.0 & Self::ENDED != 0 && later
        } else {
            other.0 & Self::ENDED == 0 || later || ours == theirs
        }
    }
}
