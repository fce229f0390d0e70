//! Member identifiers and liveness.

use core::fmt;

/// Identifies a member throughout the cluster. It is an index, or the member's IPv4 address as a number (claims 5 and
/// 6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(transparent)]
pub struct MemberId(pub u32);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A member's position in one forwarding plan's member list. It is local to that plan and never sent to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(transparent)]
pub struct MemberSlot(pub u16);

impl MemberSlot {
    /// No member, as in a row that has more positions than the cluster has members.
    pub const NONE: Self = Self(u16::MAX);

    /// Whether this slot refers to a member, unlike [`Self::NONE`].
    #[inline(always)]
    pub const fn is_some(self) -> bool {
        self.0 != Self::NONE.0
    }
}

/// The local member's view of another member, as far as forwarding needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Liveness {
    /// The member responds, or is not suspected yet.
    Alive = 0,
    /// SWIM suspects the member. It keeps its rows, but their traffic goes to the next member in the
    /// ranking.
    Suspect = 1,
    /// The member is confirmed down, has left, or is unknown.
    Down = 2,
}
