//! The progress of a TCP handshake, which follows from a record's state and update counter.

use crate::FlowState;

/// How far a connection's handshake has come. For a connection that was reset, it is how far it had come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Handshake {
    /// Only the client's SYN was seen.
    Requested,
    /// With source NAT, the backend's SYN-ACK was seen too. Members do not count it with other methods.
    Answered,
    /// The record's last update, other than a reset, has completed the handshake.
    JustCompleted,
    /// An earlier update has completed it.
    Completed,
}

impl Handshake {
    /// Reads the progress from a record's state and [update counter](crate::FlowEntry::update). `has_source` says whether
    /// its backend uses source NAT.
    #[inline(always)]
    pub const fn of(state: FlowState, update: u32, has_source: bool) -> Self {
        // The SYN-ACK is an update with source NAT, and so are the client's ACK and a reset.
        let completing_update = if has_source { 2 } else { 1 };
        let progress = if matches!(state, FlowState::Reset) { update.saturating_sub(1) } else { update };
        match state {
            FlowState::HalfOpen if has_source && update != 0 => Self::Answered,
            FlowState::HalfOpen => Self::Requested,
            FlowState::Reset if progress == 0 => Self::Requested,
            FlowState::Reset if progress < completing_update => Self::Answered,
            _ if progress == completing_update => Self::JustCompleted,
            _ => Self::Completed,
        }
    }

    /// Whether the backend is known to have accepted the SYN.
    #[inline(always)]
    pub const fn is_answered(self) -> bool {
        !matches!(self, Self::Requested)
    }

    /// Whether the client has acknowledged the backend's SYN-ACK.
    #[inline(always)]
    pub const fn is_complete(self) -> bool {
        matches!(self, Self::JustCompleted | Self::Completed)
    }
}

#[cfg(test)]
mod tests {
    use super::Handshake::{Answered, Completed, JustCompleted, Requested};
    use super::*;

    #[test]
    fn answer_is_an_update_only_with_source_nat() {
        // The progress without and with source NAT.
        for (state, update, expected) in [
            (FlowState::HalfOpen, 0, [Requested, Requested]),
            (FlowState::HalfOpen, 1, [Requested, Answered]),
            (FlowState::Established, 1, [JustCompleted, Completed]),
            (FlowState::Established, 2, [Completed, JustCompleted]),
            (FlowState::Closing, 2, [Completed, JustCompleted]),
            (FlowState::Closing, 3, [Completed, Completed]),
            (FlowState::Reset, 0, [Requested, Requested]),
            (FlowState::Reset, 1, [Requested, Requested]),
            (FlowState::Reset, 2, [JustCompleted, Answered]),
            (FlowState::Reset, 3, [Completed, JustCompleted]),
            (FlowState::Reset, 4, [Completed, Completed]),
        ] {
            let found = [false, true].map(|has_source| Handshake::of(state, update, has_source));
            assert_eq!(found, expected, "{state:?}, update {update}");
        }
    }
}
