//! Keeps BFD from coming up before BGP, unless the router insists on that order.
//!
//! FRR replaces its BFD session when BGP is established. If the old one was up, it takes that for a failure, and resets BGP.
//! Other routers accept BGP only once BFD is up (strict mode), which shows as refusals while they send BFD.

/// The refusals that a router that has just started may also give.
const EXCUSED_REFUSALS: u8 = 1;

/// Whether the router's BFD packets are passed to the session. The session sends its own in any case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BfdGate {
    /// The router is silent.
    #[default]
    Closed,
    /// The router sends BFD, so BGP should be tried soon.
    Knocking {
        /// The attempts that have failed since.
        refusals: u8,
    },
    /// The packets pass.
    Open,
}

impl BfdGate {
    /// Handles a BFD packet from the router, and returns true if it passes.
    pub fn admits_packet(&mut self) -> bool {
        if *self == Self::Closed {
            *self = Self::Knocking { refusals: 0 };
        }
        *self == Self::Open
    }

    /// Handles the end of an attempt to run BGP. `has_partner` is [`Bfd::has_partner`](crate::Bfd::has_partner).
    pub const fn handle_bgp_failure(&mut self, has_partner: bool) {
        *self = match *self {
            Self::Knocking { refusals: EXCUSED_REFUSALS.. } => Self::Open,
            Self::Knocking { refusals } => Self::Knocking { refusals: refusals + 1 },
            Self::Open if has_partner => Self::Open,
            Self::Open | Self::Closed => Self::Closed,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gate_opens_for_a_router_that_sends_bfd_and_keeps_refusing_bgp() {
        let mut gate = BfdGate::default();
        (0..5).for_each(|_| gate.handle_bgp_failure(false));
        let mut admits_after = |has_partner| {
            let admits = gate.admits_packet();
            gate.handle_bgp_failure(has_partner);
            admits
        };
        assert_eq!(
            [false, false, true, false, false].map(&mut admits_after),
            [false, false, true, true, false]
        );
    }
}
