//! The order of a graceful leave: a member withdraws its VIPs first, and transfers its flows once packets have stopped
//! arriving.
//!
//! ```text
//!   Staying ── request ──► Withdrawn ── the delay passes, or a second request ──► Transferring
//! ```

use std::time::{Duration, Instant};

/// What the driver must do for a leave. Steps are listed in the order in which they occur.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaveStep {
    /// Withdraw the VIPs, and then call [`LeaveSequence::handle_withdrawn`].
    Withdraw,
    /// Call `begin_leave` of both the membership and [`Control`](crate::Control).
    Transfer,
    /// Call [`Control::begin_leave`](crate::Control::begin_leave) again, so that it waits for no transfer.
    Hurry,
}

/// A member's progress towards the transfer of its flows, as in the diagram above.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LeaveSequence {
    /// No leave was requested.
    #[default]
    Staying,
    /// The VIPs are withdrawn.
    Withdrawn {
        /// The time by which routers and neighbours have stopped sending.
        until: Instant,
    },
    /// The flows are moving to other members.
    Transferring,
}

impl LeaveSequence {
    /// Returns true if a leave was requested.
    pub fn is_requested(self) -> bool {
        self != Self::Staying
    }

    /// Handles a request to leave. A second request skips all waiting.
    pub fn handle_request(&mut self) -> &'static [LeaveStep] {
        match self {
            Self::Staying => &[LeaveStep::Withdraw],
            Self::Withdrawn { .. } => {
                *self = Self::Transferring;
                &[LeaveStep::Transfer, LeaveStep::Hurry]
            }
            Self::Transferring => &[LeaveStep::Hurry],
        }
    }

    /// Handles the end of [`LeaveStep::Withdraw`]. Packets may keep arriving for `delay`.
    pub fn handle_withdrawn(&mut self, now: Instant, delay: Duration) -> &'static [LeaveStep] {
        *self = Self::Withdrawn { until: now + delay };
        self.handle_timeout(now)
    }

    /// Handles the passing of time.
    pub fn handle_timeout(&mut self, now: Instant) -> &'static [LeaveStep] {
        match *self {
            Self::Withdrawn { until } if until <= now => {
                *self = Self::Transferring;
                &[LeaveStep::Transfer]
            }
            _ => &[],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LeaveStep::{Hurry, Transfer, Withdraw};
    use super::*;

    const DELAY: Duration = Duration::from_secs(1);

    #[test]
    fn flows_are_transferred_only_after_the_delay() {
        let (now, mut leave) = (crate::test_epoch(), LeaveSequence::default());
        assert_eq!(leave.handle_timeout(now), []);
        assert_eq!(leave.handle_request(), [Withdraw]);
        assert_eq!(leave.handle_withdrawn(now, DELAY), []);
        assert!(leave.is_requested());
        assert_eq!(leave.handle_timeout(now + DELAY / 2), []);
        assert_eq!(leave.handle_timeout(now + DELAY), [Transfer]);
        assert_eq!(leave.handle_timeout(now + DELAY), []);
        assert_eq!(leave.handle_request(), [Hurry]);
    }

    #[test]
    fn member_that_advertised_nothing_or_is_asked_twice_does_not_wait() {
        let now = crate::test_epoch();
        assert_eq!(LeaveSequence::Staying.handle_withdrawn(now, Duration::ZERO), [Transfer]);
        assert_eq!(LeaveSequence::Withdrawn { until: now + DELAY }.handle_request(), [Transfer, Hurry]);
    }
}
