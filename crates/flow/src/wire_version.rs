//! The compact form of a record's version that hand-offs carry.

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
    /// The creation time in units of 2 ms, which wraps after 24 days.
    pub(crate) const CREATED_AT: u32 = Self::ENDED - 1;
}
