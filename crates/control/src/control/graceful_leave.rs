//! Lets a member leave without breaking connections: it stays until the new owners and backups have its records.
//!
//! The member is *unranked* once the row table no longer includes it.
//!
//! ```text
//!  STAYING ─leave─► REQUESTED ─── unranked ───► HANDING OVER ─── handed over, or LEAVE_TIMEOUT ────────► READY ── LEAVE_GRACE ──► GONE
//!                     │                             ▲   │                                                 │ ▲
//!                     │                             └───┼── table switch: new holders ────────────────────┘ │
//!                     └──────────────── leave again ────┴───────────────────────────────────────────────────┘
//! ```

use std::time::{Duration, Instant};

use phalanx_membership::MemberState;

use super::{Control, Event};

/// An unranked member waits up to `LEAVE_TIMEOUT` for its transfers and for the other members to switch. It then stays
/// for `LEAVE_GRACE` to forward packets in flight, if any member is left to take them.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
const LEAVE_GRACE: Duration = Duration::from_millis(500);

/// This member's progress in leaving. The module documentation has the state diagram.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Leave {
    #[default]
    Staying,
    Requested,
    HandingOver {
        since: Instant,
    },
    Ready {
        /// The start of the handover, if there was one.
        since: Option<Instant>,
        at: Instant,
    },
    Gone,
}

impl Leave {
    /// The state after a leave request from the operator. A second request skips the waiting.
    const fn after_request(self, now: Instant) -> Self {
        match self {
            Self::Staying => Self::Requested,
            Self::Requested => Self::Ready { since: None, at: now },
            Self::HandingOver { since } => Self::Ready { since: Some(since), at: now },
            Self::Ready { since, .. } => Self::Ready { since, at: now },
            Self::Gone => Self::Gone,
        }
    }

    /// The state after a row table switch, which may give our rows other holders (owners or backups).
    pub(super) const fn table_switched(self) -> Self {
        match self {
            Self::Ready { since: Some(since), .. } => Self::HandingOver { since },
            Self::Ready { since: None, .. } => Self::Requested,
            other => other,
        }
    }

    /// Whether the member has stopped using its flow cache. A departed member can no longer report the packets that it
    /// forwards, so from here on they must go through their owners.
    pub(super) const fn is_over(self) -> bool {
        matches!(self, Self::Ready { .. } | Self::Gone)
    }
}

impl Control {
    /// Whether a leave was requested.
    pub fn leaving(&self) -> bool {
        self.leave != Leave::Staying
    }

    /// Starts a graceful leave. [`Event::ReadyToLeave`] follows once our records are handed over, or at once after a
    /// second call.
    pub fn begin_leave(&mut self, now: Instant) {
        self.leave = self.leave.after_request(now);
    }

    /// Advances the leave through the states in the module's diagram.
    pub(super) fn leave_if_due(&mut self, now: Instant) {
        let local = self.view.get(self.settings.local);
        let is_unranked = local.is_some_and(|local| local.state == MemberState::Leaving);
        if self.leave == Leave::Requested && is_unranked {
            self.leave = Leave::HandingOver { since: now };
        }
        if let Leave::HandingOver { since } = self.leave
            && is_unranked
            && (self.handed_over(now) || now.duration_since(since) >= LEAVE_TIMEOUT)
        {
            let grace = if self.view.ranked().next().is_some() { LEAVE_GRACE } else { Duration::ZERO };
            self.leave = Leave::Ready { since: Some(since), at: now + grace };
            // This member can no longer report cached flows, so their packets must go through their owners.
            self.forwarder.flush_cache();
        }
        if matches!(self.leave, Leave::Ready { at, .. } if at <= now) {
            self.leave = Leave::Gone;
            self.events.push_back(Event::ReadyToLeave);
        }
    }

    /// Whether the new owners and backups have all records of this leaving member.
    fn handed_over(&mut self, now: Instant) -> bool {
        // If no member is ranked, wait for a joining member to take the records.
        let has_successor = self.view.ranked().next().is_some()
            || self.view.members.iter().all(|member| member.state != MemberState::Joining);
        // The final digest comparison sends records that no transfer covered because their other holders were lost.
        has_successor && !self.transferring && self.all_switched() && self.final_comparison_done(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_transition_matches_the_diagram() {
        let now = crate::test_epoch();
        let (then, handing_over) = (now - LEAVE_GRACE, Leave::HandingOver { since: now });
        let ready = |since, at| Leave::Ready { since, at };
        for (from, after_request, table_switched) in [
            (Leave::Staying, Leave::Requested, Leave::Staying),
            (Leave::Requested, ready(None, now), Leave::Requested),
            (handing_over, ready(Some(now), now), handing_over),
            (ready(None, then), ready(None, now), Leave::Requested),
            (ready(Some(now), then), ready(Some(now), now), handing_over),
            (Leave::Gone, Leave::Gone, Leave::Gone),
        ] {
            assert_eq!(
                (from.after_request(now), from.table_switched()),
                (after_request, table_switched),
                "{from:?}"
            );
        }
    }
}
